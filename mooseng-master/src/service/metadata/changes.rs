//! Converts mutating requests into commands.

use std::time::Duration;

use mooseng_meta::{
    AttrCommand, ClusterCommand, Command, CommittedChunk, ContentCommand, DeferredChange, Layout, MetaState,
    NameCommand, RenameMode, Stripe, XattrMode,
};
use mooseng_protocol::convert::{kind as kind_of, mode, ranges};
use mooseng_protocol::limits::{COMMIT_MAX, FAILED_MAX, INDEXES_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::allocation::BlockChanges;
use mooseng_types::{
    AclKind, ChunkId, ChunkIndex, ChunkVersion, ClassId, ClassState, FileKind, FileName, FormatVersion,
    FsError, Goal, InodeFlags, InodeId, ServerId, SessionId, SetAttr, StorageClass, Strictness, TimeNs,
};

use crate::conn::ConnId;
use crate::group::{Groups, Now};
use crate::lease::{Creation, EntryChange};
use crate::multiregion::placement::protection::choose_across;
use crate::multiregion::placement::{Choice, Place, PlacementRequest, choose};
use crate::service::dispatch::{Context, at_most};
use crate::service::protection::Chain;
use crate::service::reply::unknown_servers;
use crate::service::write_leases::chain::{Leased, Remedy};
use crate::service::{Service, ServiceConfig};

/// A mutating request.
#[derive(Debug)]
pub(crate) struct ChangeRequest {
    /// The session and sequence number of the request.
    pub(crate) meta: Option<pb::RequestMeta>,
    pub(crate) command: Command,
    /// The data needed to build the reply.
    pub(crate) context: Context,
    /// The user for whom the sticky bit is checked.
    pub(crate) remover: Option<u32>,
}

impl ChangeRequest {
    pub(crate) fn new(meta: Option<pb::RequestMeta>, command: impl Into<Command>, context: Context) -> Self {
        Self { meta, command: command.into(), context, remover: None }
    }
}

impl TryFrom<pb::CreateRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::CreateRequest) -> Result<Self, CallError> {
        let (kind, parent) = (kind_of(it.kind)?, inode(it.parent));
        let open = (it.open && kind == FileKind::File).then_some(it.open_number);
        let made = Creation {
            session: session_of(it.meta),
            parent,
            open,
            wants_content: it.delegate && open.is_some(),
            is_late: false,
            wants_entries: it.delegate_names,
            wants_locks: it.delegate_locks,
        };
        let command = NameCommand::Create {
            parent,
            name: FileName::parse(&it.name)?,
            kind,
            mode: mode(it.mode)?,
            umasked: mode(it.umasked)?,
            uid: it.uid,
            gid: it.gid,
            rdev: it.rdev,
            target: it.target,
        };
        Ok(Self::new(it.meta, command, Context::Creation(made)))
    }
}

/// Converts a create. Clients report the umask's effect at every format version, but older ones cannot log it.
pub(crate) fn create(groups: &Groups, it: pb::CreateRequest) -> Result<ChangeRequest, CallError> {
    let group = groups.of_session(session_of(it.meta));
    let has_acls = group.is_ok_and(|group| group.state().format_version() >= FormatVersion::POSIX);
    pb::CreateRequest { umasked: if has_acls { it.umasked } else { 0 }, ..it }.try_into()
}

impl TryFrom<pb::SetAclRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::SetAclRequest) -> Result<Self, CallError> {
        let kind = if it.is_default { AclKind::Default } else { AclKind::Access };
        let (value, clears_set_gid) = (it.value, it.clear_set_gid);
        let command = AttrCommand::SetAcl { inode: inode(it.inode), kind, value, clears_set_gid };
        Ok(Self::new(it.meta, command, Context::Attr))
    }
}

impl TryFrom<pb::SetFlagsRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::SetFlagsRequest) -> Result<Self, CallError> {
        let flags = InodeFlags::NONE
            .with(InodeFlags::IMMUTABLE, it.immutable)
            .with(InodeFlags::APPEND, it.append_only);
        Ok(Self::new(it.meta, AttrCommand::SetFlags { inode: inode(it.inode), flags }, Context::Attr))
    }
}

impl TryFrom<pb::SetAttrRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::SetAttrRequest) -> Result<Self, CallError> {
        let change = SetAttr::try_from(&it)?;
        let context = change.size.map_or(Context::Attr, |size| Context::Resized(inode(it.inode), size));
        let session = it.meta.map(|meta| session(meta.session));
        Ok(Self::new(it.meta, AttrCommand::SetAttr { inode: inode(it.inode), change, session }, context))
    }
}

impl TryFrom<pb::UnlinkRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::UnlinkRequest) -> Result<Self, CallError> {
        let (parent, name) = (inode(it.parent), FileName::parse(&it.name)?);
        let names = EntryChange {
            directories: [parent; 2],
            delegate_to: delegation_requester(it.meta, it.delegate_names),
        };
        Ok(Self {
            remover: it.remover,
            ..Self::new(it.meta, NameCommand::Unlink { parent, name }, Context::EntryChange(names))
        })
    }
}

impl TryFrom<pb::RmdirRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::RmdirRequest) -> Result<Self, CallError> {
        let (parent, name) = (inode(it.parent), FileName::parse(&it.name)?);
        let names = EntryChange {
            directories: [parent; 2],
            delegate_to: delegation_requester(it.meta, it.delegate_names),
        };
        Ok(Self {
            remover: it.remover,
            ..Self::new(it.meta, NameCommand::Rmdir { parent, name }, Context::EntryChange(names))
        })
    }
}

impl TryFrom<pb::LinkRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::LinkRequest) -> Result<Self, CallError> {
        let (new_parent, new_name) = (inode(it.new_parent), FileName::parse(&it.new_name)?);
        let command = NameCommand::Link { inode: inode(it.inode), new_parent, new_name };
        Ok(Self::new(it.meta, command, Context::Linked(new_parent)))
    }
}

impl TryFrom<pb::SetXattrRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::SetXattrRequest) -> Result<Self, CallError> {
        let mode = match (it.create, it.replace) {
            (false, false) => XattrMode::Any,
            (true, false) => XattrMode::Create,
            (false, true) => XattrMode::Replace,
            (true, true) => return Err(FsError::Invalid.into()),
        };
        let command = AttrCommand::SetXattr { inode: inode(it.inode), name: it.name, value: it.value, mode };
        Ok(Self::new(it.meta, command, Context::Empty))
    }
}

impl TryFrom<pb::RenameRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::RenameRequest) -> Result<Self, CallError> {
        let mode = match (it.no_replace, it.exchange) {
            (false, false) => RenameMode::Replace,
            (true, false) => RenameMode::NoReplace,
            (false, true) => RenameMode::Exchange,
            (true, true) => return Err(FsError::Invalid.into()),
        };
        let (parent, new_parent) = (inode(it.parent), inode(it.new_parent));
        let command = NameCommand::Rename {
            parent,
            name: FileName::parse(&it.name)?,
            new_parent,
            new_name: FileName::parse(&it.new_name)?,
            mode,
        };
        let delegate_to = delegation_requester(it.meta, it.delegate_names);
        let names = EntryChange { directories: [parent, new_parent], delegate_to };
        Ok(Self { remover: it.remover, ..Self::new(it.meta, command, Context::EntryChange(names)) })
    }
}

/// Converts a request for a write lease, after deciding what becomes of a chain that its holder cannot use.
pub(crate) fn grant_write(
    service: &mut Service,
    state: &MetaState,
    now: Now,
    conn: ConnId,
    mut it: pb::GrantWriteRequest,
) -> Result<ChangeRequest, CallError> {
    at_most(it.failed_servers.len(), FAILED_MAX, "failed_servers")?;
    at_most(it.full_servers.len(), FAILED_MAX, "full_servers")?;
    let (session, inode, index) = (session_of(it.meta), inode(it.inode), ChunkIndex::from_raw(it.index));
    if !(it.failed_servers.is_empty() && it.full_servers.is_empty())
        && let Some((_, chunk, row)) = state.locate(inode, index, 1).unwrap_or_default().pop()
        && row.lease == Some(session)
    {
        match service.remedy(Leased { state, chunk, row: &row, request: &it }, now)? {
            Remedy::AsRequested => {}
            Remedy::DropFull => it.failed_servers.append(&mut it.full_servers),
            Remedy::Renew => it.renew = true,
            Remedy::Join(server, replica) => {
                let (granted, shard) = (row.granted, replica.index());
                let command = ContentCommand::JoinChain { session, inode, chunk, granted, server, shard };
                return Ok(ChangeRequest::new(it.meta, command, Context::Grant(session, inode, index)));
            }
        }
    }
    place_grant(service, state, now.mono, conn, &it)
}

fn place_grant(
    service: &mut Service,
    state: &MetaState,
    now: Duration,
    conn: ConnId,
    it: &pb::GrantWriteRequest,
) -> Result<ChangeRequest, CallError> {
    let mut failed: Vec<ServerId> = it.failed_servers.iter().map(|id| ServerId::from_raw(*id)).collect();
    let choice = place(service, state, now, (inode(it.inode), service.location_of(conn)), &failed);
    let is_as_asked = choice.missing.is_empty() && choice.placed.iter().all(|placed| placed.is_right);
    let candidates = choice.servers();
    let (session, inode, index) = (session_of(it.meta), inode(it.inode), ChunkIndex::from_raw(it.index));
    let found = state.locate(inode, index, 1);
    let is_new = found.as_ref().is_ok_and(Vec::is_empty);
    let layout = if is_new {
        shard_layout(service, state, now, (inode, service.location_of(conn)), it.piece)
    } else {
        None
    };
    if let Some(layout) = layout {
        let command = ContentCommand::GrantParts { session, inode, index, layout };
        return Ok(ChangeRequest::new(it.meta, command, Context::Grant(session, inode, index)));
    }
    let found_one = found.iter().flatten().next();
    // A write to an erasure-coded chunk goes to a separate chunk.
    let is_new =
        is_new || found_one.is_some_and(|(.., row)| row.layout.code().is_some() && row.lease.is_none());
    let having = found_one.and_then(|(_, _, row)| row.layout.copies().ok());
    let having: Vec<ServerId> = having.into_iter().flatten().copied().collect();
    if !service.registry.knows(&having) {
        return Err(unknown_servers());
    }
    // No copy is dropped in favor of a server that has lost its disk. A copy that is being created is reported to the
    // leader later.
    let up = found_one.map_or_else(Vec::new, |(_, chunk, row)| {
        service.registry.up_with(*chunk, !row.is_uncommitted(), &having, now)
    });
    // The missing heartbeats arrive soon, whereas too few copies, wrong placement or a no-space error would be
    // permanent.
    if !is_as_asked && service.is_young(now) && service.registry.awaits(&failed) && is_new {
        let message = "some chunkservers have not contacted this master yet".into();
        return Err(CallError::Unavailable { message });
    }
    if is_new && candidates.is_empty() && service.awaits_servers(state, inode, now) {
        return Err(CallError::Unavailable {
            message: "the chunkservers of the storage class are down".into(),
        });
    }
    if choice.must_wait && is_new {
        let message = "the chunkservers of the storage class are overloaded".into();
        return Err(CallError::Unavailable { message });
    }
    if is_new && candidates.is_empty() && service.awaits_space(state, (inode, index), now) {
        return Err(FsError::LeaseHeld.into());
    }
    if index.start() >= mooseng_types::FILE_SIZE_MAX {
        return Err(FsError::FileTooLarge.into());
    }
    let (nothing_written, mut renew) = (it.nothing_written, it.renew);
    // Only the chunk's servers have the uncommitted data. The writer waits for them instead of starting a new chunk.
    let has_written = !nothing_written && found_one.is_some_and(|(.., row)| row.lease == Some(session));
    let candidates = if has_written { Vec::new() } else { candidates };
    if found.is_ok() && !(is_new && candidates.is_empty() && failed.is_empty()) {
        let existing = found_one.filter(|_| !is_new).map(|(_, chunk, row)| (*chunk, row));
        let (at, failed, renew) = ((inode, index), &mut failed, &mut renew);
        service.protect(state, now, Chain { at, existing, conn, candidates: &candidates, failed, renew })?;
    }
    let command =
        ContentCommand::GrantWrite { session, inode, index, candidates, failed, up, nothing_written, renew };
    Ok(ChangeRequest::new(it.meta, command, Context::Grant(session, inode, index)))
}

impl TryFrom<pb::CommitWriteRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::CommitWriteRequest) -> Result<Self, CallError> {
        at_most(it.chunks.len(), COMMIT_MAX, "chunks")?;
        let chunk = |chunk: &pb::CommittedChunk| {
            Ok(CommittedChunk {
                index: ChunkIndex::from_raw(chunk.index),
                chunk: ChunkId::from_raw(chunk.chunk),
                version: ChunkVersion::from_raw(chunk.version),
                release: chunk.release,
                written: ranges(&chunk.written)?,
                blocks: chunk.blocks.as_ref().map(block_changes).transpose()?,
            })
        };
        let command = ContentCommand::CommitWrite {
            session: session_of(it.meta),
            inode: inode(it.inode),
            size_at_least: it.size_at_least,
            mtime: it.mtime_ns.map(TimeNs::from_raw),
            chunks: it.chunks.iter().map(chunk).collect::<Result<_, CallError>>()?,
        };
        Ok(Self::new(it.meta, command, Context::Attr))
    }
}

fn block_changes(it: &pb::BlockChanges) -> Result<BlockChanges, CallError> {
    Ok(BlockChanges::new(ranges(&it.written)?, ranges(&it.punched)?))
}

impl TryFrom<pb::RemoveXattrRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::RemoveXattrRequest) -> Result<Self, CallError> {
        let command = AttrCommand::RemoveXattr { inode: inode(it.inode), name: it.name };
        Ok(Self::new(it.meta, command, Context::Empty))
    }
}

impl TryFrom<pb::WriteInlineRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::WriteInlineRequest) -> Result<Self, CallError> {
        let pb::WriteInlineRequest { meta, offset, data, append, content_version, made_ns, .. } = it;
        let mut command =
            Command::from(ContentCommand::WriteInline { inode: inode(it.inode), offset, append, data });
        if content_version.is_some() {
            command = DeferredChange::new(command, TimeNs::from_raw(made_ns), content_version)?.into();
        }
        Ok(Self::new(meta, command, Context::Recalling(inode(it.inode), ChunkIndex::from_raw(0))))
    }
}

impl TryFrom<pb::ReleaseLeaseRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::ReleaseLeaseRequest) -> Result<Self, CallError> {
        at_most(it.indexes.len(), INDEXES_MAX, "indexes")?;
        let indexes = it.indexes.iter().map(|index| ChunkIndex::from_raw(*index)).collect();
        let session = session_of(it.meta);
        let command = ContentCommand::ReleaseLease { session, inode: inode(it.inode), indexes };
        Ok(Self::new(it.meta, command, Context::Empty))
    }
}

impl TryFrom<pb::CloseSessionRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::CloseSessionRequest) -> Result<Self, CallError> {
        let session = session_of(it.meta);
        Ok(Self::new(it.meta, ClusterCommand::CloseSession { session }, Context::ClosedSession(session)))
    }
}

/// Returns the placement of a new chunk of a file, according to its class.
pub(crate) fn place(
    service: &Service,
    state: &MetaState,
    now: Duration,
    (inode, writer): (InodeId, Option<Place<'_>>),
    leave_out: &[ServerId],
) -> Choice {
    place_in(service, state, now, (state.class_for(inode).as_ref(), writer), leave_out)
}

/// Returns the placement of a new chunk of a class, as full copies.
pub(super) fn place_in(
    service: &Service,
    state: &MetaState,
    now: Duration,
    (class, writer): (Option<&StorageClass>, Option<Place<'_>>),
    leave_out: &[ServerId],
) -> Choice {
    let goal = class.map_or_else(
        || Goal::any(copies(&service.config, state)),
        |class| class.goal(ClassState::Create).while_written(),
    );
    let strictness = class.map_or(Strictness::default(), |class| class.strictness);
    choose_for(service, state, now, (&state.across_regions(goal), strictness), writer, leave_out)
}

/// Returns the shard placement of a new chunk that is written `piece_bytes` at a time, or `None` if it must be written
/// as full copies first.
fn shard_layout(
    service: &Service,
    state: &MetaState,
    now: Duration,
    (inode, writer): (InodeId, Option<Place<'_>>),
    piece_bytes: u32,
) -> Option<Layout> {
    let class = state.class_for(inode).filter(|_| state.format_version() >= FormatVersion::DIRECT)?;
    let goal = class.goal(ClassState::Create);
    // With regions the chunk is encoded later, because a writer may commit without some of its shards.
    let code = goal.code().filter(|_| state.regions().protection().is_none())?;
    let is_whole_rows = piece_bytes > 0 && u64::from(piece_bytes).is_multiple_of(code.row_bytes());
    // If parity belongs on different servers, the shards are placed when the chunk is encoded.
    let is_uniform = goal.shard_group(1).1.len() == usize::from(code.shards());
    if !is_whole_rows || !is_uniform {
        return None;
    }
    let choice = choose_for(service, state, now, (goal, class.strictness), writer, &[]);
    if !choice.missing.is_empty() || choice.must_wait {
        return None;
    }
    Stripe::new(code.data(), code.parity(), choice.servers()).map(Layout::Striped)
}

fn choose_for(
    service: &Service,
    state: &MetaState,
    now: Duration,
    (goal, strictness): (&Goal, Strictness),
    writer: Option<Place<'_>>,
    leave_out: &[ServerId],
) -> Choice {
    let request = PlacementRequest {
        goal,
        strictness,
        candidates: &service.registry.candidates_for(state, now, leave_out),
        taken: &[],
        writer,
        seed: service.entropy.next_u64(),
    };
    let Some(rule) = state.regions().protection() else { return choose(&request) };
    let (registry, from) = (&service.registry, writer.map_or("", |writer| writer.region));
    let has_failed = |region: &str| leave_out.iter().any(|server| registry.region_of(*server) == region);
    choose_across(&request, rule, &|region| {
        region != from && (registry.links.is_down(from, region) || has_failed(region))
    })
}

/// Returns the number of copies of a chunk in the default class.
pub(crate) fn copies(config: &ServiceConfig, state: &MetaState) -> u8 {
    let default = state.class(ClassId::from_raw(0));
    let goal = default.map(|class| u8::try_from(class.keep.copies().len()).unwrap_or(u8::MAX));
    goal.or_else(|| Some(state.settings()?.copies)).unwrap_or(config.copies)
}

pub(crate) fn inode(raw: u64) -> InodeId {
    InodeId::from_raw(raw)
}

pub(crate) fn session(raw: u64) -> SessionId {
    SessionId::from_raw(raw)
}

/// Returns the session, if it requests a directory delegation.
fn delegation_requester(meta: Option<pb::RequestMeta>, delegate_names: bool) -> Option<SessionId> {
    delegate_names.then(|| session_of(meta))
}

pub(crate) fn session_of(meta: Option<pb::RequestMeta>) -> SessionId {
    session(meta.map_or(0, |meta| meta.session))
}
