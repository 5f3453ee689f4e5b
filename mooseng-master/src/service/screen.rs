//! The screen that hides the outside of an export, and what a request must declare to pass it.

pub(super) mod queries;

use std::cell::Cell;

use bytes::Bytes;
use mooseng_meta::confinement::nowhere;
use mooseng_meta::{ConfineCommand, Confinement, MetaState, View};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::lock::LockMode;
use mooseng_types::{ChunkIndex, FileKind, FileName, FsError, InodeId, SessionId};

use super::decoding::{inode, rejected};
use crate::registry::sessions::{ClientId, export_of};

/// Hides the outside of an export from one request.
pub(super) struct Screen<'a> {
    pub(super) state: &'a MetaState,
    pub(super) view: View<'a>,
    pub(super) session: Option<SessionId>,
    /// An object that the request named and may not see.
    pub(super) hidden: Cell<Option<InodeId>>,
}

impl Screen<'_> {
    /// Whether the client may name an inode: it sees the object, or is about to create it. An existing object that it
    /// may not name is recorded in `hidden`.
    pub(super) fn admits(&self, raw: u64) -> bool {
        let inode = InodeId::from_raw(raw);
        let is_admitted = self.view.sees(inode) || self.view.has_reserved(inode);
        if !is_admitted && self.state.namespace().attributes(inode).is_ok() {
            self.hidden.set(Some(inode));
        }
        is_admitted
    }

    /// Replaces an inode number that the client may not name by one that does not exist.
    pub(super) fn mask(&self, raw: &mut u64) {
        if !self.admits(*raw) {
            *raw = nowhere(self.state.cell()).raw();
        }
    }

    /// Like `mask`, for a directory that may be the alias of `lost+found`.
    pub(super) fn mask_parent(&self, raw: &mut u64) {
        if *raw != InodeId::LOST_AND_FOUND.raw() {
            self.mask(raw);
        }
    }

    /// Whether the session may hold the delegation of an object, which makes other clients wait for it.
    pub(super) fn may_buffer(&self, raw: u64) -> bool {
        let view = &self.view;
        let inode = inode(raw);
        match self.state.namespace().attributes(inode) {
            Ok(attr) if attr.kind == FileKind::Directory => view.check_entries(inode).is_ok(),
            Ok(_) => view.check_owner(inode).is_ok(),
            // The object does not exist, so it must be one that the session is about to create.
            Err(_) => view.check_writable().is_ok() && view.has_reserved(inode),
        }
    }

    /// Masks a file, unless the session has yet to end a write lease on one of these chunks.
    pub(super) fn mask_unless_leased(&self, raw: &mut u64, indexes: impl Iterator<Item = u32>) {
        if !self.view.holds_lease(inode(*raw), indexes.map(ChunkIndex::from_raw)) {
            self.mask(raw);
        }
    }

    /// Masks the file of a lock and checks the permission, before the leader looks for conflicting locks.
    pub(super) fn check_lock(&self, raw: &mut u64, mode: LockMode) -> Result<(), FsError> {
        self.mask(raw);
        match self.view.check_lock_mode(inode(*raw), mode) {
            Err(error) if is_denial(error) => Err(error),
            // Any other error, such as a missing file, is left to the ordinary handler.
            _ => Ok(()),
        }
    }

    /// Returns the command that makes these entries' objects visible by number, if any is not.
    pub(super) fn record<'n>(
        &self,
        directory: u64,
        entries: impl Iterator<Item = (u64, &'n Bytes)>,
    ) -> Option<ConfineCommand> {
        let directory = inode(directory);
        let unrecorded = entries.filter(|(raw, name)| !self.view.is_recorded(inode(*raw), directory, name));
        let names: Vec<FileName> = unrecorded.filter_map(|(_, name)| FileName::parse(name).ok()).collect();
        (!names.is_empty()).then_some(ConfineCommand::RecordLinks { directory, names })
    }

    pub(super) fn may_read(&self, content: &pb::LocateReply) -> bool {
        content.attr.as_ref().is_some_and(|attr| self.view.check_read(inode(attr.inode)).is_ok())
    }

    /// Returns the parent that an object shows. Like the root of a file system, the top of a visible tree is its own.
    pub(super) fn shown_parent(&self, raw: u64, parent: u64) -> Option<u64> {
        let is_top = inode(raw) == self.view.confinement().root;
        if is_top {
            Some(raw)
        } else if self.view.sees(inode(parent)) {
            Some(parent)
        } else {
            None
        }
    }
}

/// A request of a confined client.
pub(super) trait Screened: Rpc {
    /// The session that it names, or 0.
    fn session(&self) -> u64;

    /// Masks every inode number in it, and withdraws the options that the export cannot grant.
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

/// A confined client in one cell.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConfinedClient {
    pub(super) confinement: Confinement,
    /// Its stored id; `None` if it acts for all clients of the export.
    pub(super) client: Option<ClientId>,
}

impl ConfinedClient {
    pub(super) fn screen<'a>(&self, state: &'a MetaState, named: Option<SessionId>) -> Screen<'a> {
        let session = named.or_else(|| state.session_table().session_of(&self.client?));
        // A new leader's copy of the exports may be older than its predecessor's, so the confinement stored with the
        // session applies if it is newer.
        let stored = session.and_then(|session| state.session_table().confinement(session));
        let confinement = stored
            .filter(|stored| stored.generation > self.confinement.generation)
            .unwrap_or(self.confinement);
        Screen {
            state,
            view: state.session_table().view(confinement, session),
            session,
            hidden: Cell::new(None),
        }
    }

    /// Returns the open session that a request names, and refuses another client's. Returns `None` if the request names
    /// no session (0), or one that has ended.
    pub(super) fn own_session(&self, state: &MetaState, raw: u64) -> Result<Option<SessionId>, CallError> {
        let session = SessionId::from_raw(raw);
        let is_own = |client: ClientId| {
            export_of(&client) == Some(self.confinement.export) && self.client.is_none_or(|own| own == client)
        };
        match state.session_table().client_of(session) {
            Some(client) if is_own(client) => Ok(Some(session)),
            None if raw == 0
                || (session.cell() == state.cell() && state.session_table().session_has_ended(session)) =>
            {
                Ok(None)
            }
            _ => rejected(format!("session {session} is another client's")),
        }
    }
}

/// Whether an error means that the export's options or a permission forbid the request.
pub(super) fn is_denial(error: FsError) -> bool {
    matches!(error, FsError::AccessDenied | FsError::NotPermitted | FsError::ReadOnly)
}
