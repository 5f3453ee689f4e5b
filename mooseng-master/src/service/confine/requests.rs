//! Screens the requests that name sessions or objects.

use bytes::Bytes;
use mooseng_meta::{Command, ConfineCommand};
use mooseng_protocol::convert::id16;
use mooseng_protocol::limits::{INVALIDATE_MAX, LARGE_BATCH_MAX, OPEN_MAX, WRITE_BACK_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::pb::batch_change::Change;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::lock::LockMode;
use mooseng_types::{ChunkIndex, FileKind, FsError, SessionId};
use prost::Message as _;

use super::{Call, Outcome, Screen, is_denial};
use crate::registry::sessions::stored_client;
use crate::service::dispatch::{Action, at_most, decode, rejected, request};
use crate::service::metadata::changes::inode;

/// The most sessions of one export in a cell. It is twice the number of connections that a master accepts.
const SESSIONS_MAX: usize = 8192;

/// A request of a confined client.
pub(super) trait Screened: Rpc {
    /// The session that it names, or 0.
    fn session(&self) -> u64 {
        0
    }

    /// Masks every inode number in it, and withdraws wishes that the export cannot grant.
    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError>;

    /// Checks the permission for a read. This follows the handler, which first recalls other clients' buffered changes.
    fn check(&self, _screen: &Screen<'_>) -> Result<(), FsError> {
        Ok(())
    }

    /// Removes from an immediate reply what the client may not see. Returns a command that must be applied first.
    fn filter(&self, _reply: &mut Self::Reply, _screen: &Screen<'_>) -> Option<ConfineCommand> {
        None
    }
}

macro_rules! screened {
    ($($request:ident)*) => {
        /// Screens a request and passes it on. One that is not listed here is refused.
        pub(super) fn dispatch(call: &mut Call<'_>, body: Bytes) -> Result<Outcome, CallError> {
            match call.header.kind {
                $(pb::$request::KIND => run(call, decode::<pb::$request>(body)?),)*
                kind => Err(CallError::Forbidden { role: call.from.role, kind }),
            }
        }
    };
}

screened! {
    ResumeSessionRequest CloseSessionRequest AcknowledgeRecallRequest AcknowledgeForgetRequest ReleaseRequest
    LookupRequest GetAttrRequest ReaddirRequest ReadlinkRequest GetXattrRequest ListXattrRequest GetParentRequest
    OpenRequest LocateRequest MapDataRequest CheckSpaceRequest
    CreateRequest CreateUnnamedRequest LinkRequest UnlinkRequest RmdirRequest RenameRequest WhiteoutRequest
    SetAttrRequest SetXattrRequest RemoveXattrRequest SetAclRequest SetFlagsRequest SetAccessTimesRequest
    GrantWriteRequest CommitWriteRequest WriteInlineRequest ReleaseLeaseRequest FallocateRequest
    BatchRequest ReserveInodesRequest ReserveChunksRequest
    SetLockRequest QueryLockRequest ReturnLocksRequest ReportLocksRequest AcknowledgeRevocationRequest
    ExplainClassRequest SetClassRequest ListChunksRequest RescueChunkRequest
}

fn run<R: Screened>(call: &mut Call<'_>, mut request: R) -> Result<Outcome, CallError> {
    let state = call.leader()?.state();
    let named = call.guest.own_session(state, request.session())?;
    let screen = call.guest.screen(state, named);
    let confinement = *screen.view.confinement();
    if let Some(session) = screen.session.filter(|session| state.confinement(*session) != Some(confinement)) {
        return Ok(Outcome::Prepare(ConfineCommand::Session { session, confinement }));
    }
    let screened = request.screen(&screen);
    call.count_hidden(&screen);
    screened?;

    let result = call.forward(request.encode_to_vec());
    let state = call.groups.of(call.cell)?.state();
    let screen = call.guest.screen(state, named);
    match result {
        Ok(Action::Reply(body)) => {
            request.check(&screen)?;
            let mut reply = R::Reply::decode(Bytes::from(body)).map_err(|_| FsError::Io)?;
            let first = request.filter(&mut reply, &screen);
            Ok(first.map_or_else(|| Outcome::Done(Action::Reply(reply.encode_to_vec())), Outcome::Prepare))
        }
        // The handler's error could reveal what the permission protects, such as whether a name exists.
        Err(CallError::Refused(error)) => Err(request.check(&screen).err().unwrap_or(error).into()),
        // A change that will be denied must not recall a writer's lease first. It cannot be judged before other clients'
        // buffered changes have arrived, and a repeated one gets its stored reply.
        Ok(Action::Propose { request: Some(id), ref command, .. })
            if matches!(**command, Command::Attr(_) | Command::Content(_))
                && let Err(error) = screen.view.check_command(command)
                && is_denial(error)
                && state.stored_response(id.id).is_none()
                && call
                    .service
                    .delegation_conflicts(state, command, Some(id.id.session), call.now)
                    .is_empty() =>
        {
            Err(error.into())
        }
        other => other.map(Outcome::Done),
    }
}

pub(super) fn open_session(call: &mut Call<'_>, mut it: pb::OpenSessionRequest) -> Result<Action, CallError> {
    call.leader()?;
    if it.cell != u32::from(call.cell.raw()) {
        return rejected(format!(
            "a client of an export must open a session in its connection's {}",
            call.cell
        ));
    }
    let export = call.guest.confinement.export;
    let client = stored_client(export, id16(&it.client_id, "client_id")?);
    let is_new = call.leader()?.state().session_of(&client).is_none();
    if is_new && call.service.cell(call.cell).sessions.count_of(export) >= SESSIONS_MAX {
        return rejected(format!(
            "export {export} has {SESSIONS_MAX} sessions: unmount some clients, or evict their sessions"
        ));
    }
    it.client_id = Bytes::copy_from_slice(&client);
    call.forward(it.encode_to_vec())
}

fn session_of(meta: Option<pb::RequestMeta>) -> u64 {
    meta.map_or(0, |meta| meta.session)
}

/// Implements [`Screened`] for changes that only need their inode numbers masked.
macro_rules! masked {
    ($($request:ident { $($field:ident: $mask:ident),* })*) => {
        $(impl Screened for pb::$request {
            fn session(&self) -> u64 {
                session_of(self.meta)
            }

            fn screen(&mut self, _screen: &Screen<'_>) -> Result<(), CallError> {
                $(_screen.$mask(&mut self.$field);)*
                Ok(())
            }
        })*
    };
}

masked! {
    CreateRequest { parent: mask_parent }
    CreateUnnamedRequest { parent: mask }
    LinkRequest { inode: mask, new_parent: mask }
    UnlinkRequest { parent: mask_parent }
    RmdirRequest { parent: mask_parent }
    RenameRequest { parent: mask_parent, new_parent: mask_parent }
    SetAttrRequest { inode: mask }
    SetXattrRequest { inode: mask }
    RemoveXattrRequest { inode: mask }
    SetAclRequest { inode: mask }
    SetFlagsRequest { inode: mask }
    WriteInlineRequest { inode: mask }
    FallocateRequest { inode: mask }
    ReserveInodesRequest {}
    ReserveChunksRequest {}
    CloseSessionRequest {}
    // These affect only what the session holds.
    ReturnLocksRequest {}
    AcknowledgeRevocationRequest {}
}

/// Implements [`Screened`] for requests that affect only what their session holds.
macro_rules! of_own_session {
    ($($request:ident)*) => {
        $(impl Screened for pb::$request {
            fn session(&self) -> u64 {
                self.session
            }

            fn screen(&mut self, _: &Screen<'_>) -> Result<(), CallError> {
                Ok(())
            }
        })*
    };
}

of_own_session! { AcknowledgeRecallRequest ReleaseRequest ReportLocksRequest }

impl Screen<'_> {
    /// Whether the session may hold the delegation of an object, which makes other clients wait for it.
    pub(super) fn may_buffer(&self, raw: u64) -> bool {
        let (view, inode) = (&self.view, inode(raw));
        match self.state.getattr(inode) {
            Ok(attr) if attr.kind == FileKind::Directory => view.check_entries(inode).is_ok(),
            Ok(_) => view.check_owner(inode).is_ok(),
            Err(_) => view.check_writable().is_ok() && view.has_reserved(inode),
        }
    }

    /// Masks a file, unless the session has yet to end a write lease on one of these chunks.
    fn mask_unless_leased(&self, raw: &mut u64, indexes: impl Iterator<Item = u32>) {
        if !self.view.holds_lease(inode(*raw), indexes.map(ChunkIndex::from_raw)) {
            self.mask(raw);
        }
    }

    /// Masks the file of a lock and checks the permission, before the leader looks for conflicting locks.
    fn check_lock(&self, raw: &mut u64, mode: LockMode) -> Result<(), FsError> {
        self.mask(raw);
        self.view
            .check_lock_mode(inode(*raw), mode)
            .or_else(|error| if is_denial(error) { Err(error) } else { Ok(()) })
    }
}

impl Screened for pb::ResumeSessionRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        at_most(self.open_inodes.len(), OPEN_MAX, "open_inodes")?;
        at_most(self.delegated.len(), WRITE_BACK_MAX, "delegated")?;
        self.open_inodes.retain(|raw| screen.admits(*raw));
        // Buffered changes may themselves remove the permission, or follow one that did.
        let may_write = screen.view.check_writable().is_ok();
        let is_owner = |raw| screen.view.check_owner(inode(raw)).is_ok();
        self.delegated
            .retain(|raw| may_write && screen.admits(*raw) && (screen.may_buffer(*raw) || is_owner(*raw)));
        Ok(())
    }
}

impl Screened for pb::AcknowledgeForgetRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        at_most(self.open_inodes.len(), INVALIDATE_MAX, "open_inodes")?;
        at_most(self.still_delegated.len(), WRITE_BACK_MAX, "still_delegated")?;
        self.open_inodes.retain(|raw| screen.admits(*raw));
        self.still_delegated.retain(|raw| screen.admits(*raw) && screen.may_buffer(*raw));
        Ok(())
    }
}

impl Screened for pb::WhiteoutRequest {
    fn session(&self) -> u64 {
        session_of(self.meta)
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        self.rename.as_mut().map_or(Ok(()), |rename| rename.screen(screen))
    }
}

impl Screened for pb::SetAccessTimesRequest {
    fn session(&self) -> u64 {
        session_of(self.meta)
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        at_most(self.accesses.len(), LARGE_BATCH_MAX, "accesses")?;
        self.accesses.iter_mut().for_each(|access| screen.mask(&mut access.inode));
        Ok(())
    }
}

impl Screened for pb::GrantWriteRequest {
    fn session(&self) -> u64 {
        session_of(self.meta)
    }

    /// The handler counts a blocked write against a region before the permission is checked.
    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        let is_repeated = screen.state.stored_response(request(self.meta.as_ref())?.id).is_some();
        match screen.view.check_write(inode(self.inode)) {
            Err(FsError::ReadOnly) if !is_repeated => return Err(FsError::ReadOnly.into()),
            // Another client's buffered change may yet permit the write. The writer then tries the same servers again.
            Err(_) if !self.failed_servers.is_empty() => {
                self.failed_servers.clear();
                self.renew = true;
            }
            _ => {}
        }
        Ok(())
    }
}

impl Screened for pb::CommitWriteRequest {
    fn session(&self) -> u64 {
        session_of(self.meta)
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask_unless_leased(&mut self.inode, self.chunks.iter().map(|chunk| chunk.index).take(1));
        Ok(())
    }
}

impl Screened for pb::ReleaseLeaseRequest {
    fn session(&self) -> u64 {
        session_of(self.meta)
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        at_most(self.indexes.len(), mooseng_protocol::limits::INDEXES_MAX, "indexes")?;
        screen.mask_unless_leased(&mut self.inode, self.indexes.iter().copied());
        Ok(())
    }
}

impl Screened for pb::BatchRequest {
    fn session(&self) -> u64 {
        session_of(self.meta)
    }

    /// The objects of a delegated operation are checked when it is applied; nothing looks at them earlier.
    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        at_most(self.changes.len(), LARGE_BATCH_MAX, "changes")?;
        for inode in self.changes.iter().filter_map(|it| it.inode) {
            // This only has the attempt counted.
            screen.admits(inode);
        }
        self.changes.iter_mut().filter_map(|it| it.change.as_mut()).try_for_each(|change| match change {
            Change::Create(it) => it.screen(screen),
            Change::Link(it) => it.screen(screen),
            Change::Unlink(it) => it.screen(screen),
            Change::Rmdir(it) => it.screen(screen),
            Change::Rename(it) => it.screen(screen),
            Change::SetAttr(it) => it.screen(screen),
            Change::SetXattr(it) => it.screen(screen),
            Change::RemoveXattr(it) => it.screen(screen),
            Change::WriteInline(it) => it.screen(screen),
            Change::CommitWrite(it) => it.screen(screen),
            Change::CommitPacked(it) => {
                screen.mask(&mut it.inode);
                Ok(())
            }
        })
    }
}

impl Screened for pb::SetLockRequest {
    fn session(&self) -> u64 {
        session_of(self.meta)
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        self.delegate &= screen.view.check_writable().is_ok();
        match &self.lock {
            // A lock can be released wherever its file is now.
            _ if self.unlock => Ok(()),
            Some(lock) => Ok(screen.check_lock(&mut self.inode, lock.to_lock(SessionId::from_raw(0))?.mode)?),
            None => Ok(()),
        }
    }
}

impl Screened for pb::QueryLockRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        let mode = match (self.action(), &self.lock) {
            (pb::LockQuery::Cancel, _) => return Ok(()),
            (pb::LockQuery::Wait, Some(lock)) => lock.to_lock(SessionId::from_raw(0))?.mode,
            (pb::LockQuery::Test | pb::LockQuery::Wait, _) => LockMode::Shared,
        };
        Ok(screen.check_lock(&mut self.inode, mode)?)
    }
}
