//! Handlers of namespace requests.

pub(crate) mod batch;
pub(crate) mod changes;
mod inodes;
mod sparse;

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{ClusterCommand, MetaState, Request, SessionRow};
use mooseng_protocol::convert::id16;
use mooseng_protocol::limits::{
    CLIENT_NAME_MAX, CONTENTS_MAX, LISTING_MAX, LOCATE_MAX, OPEN_MAX, RELEASE_MAX, UNACKED_MAX,
    WRITE_BACK_MAX,
};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::{self, Rpc};
use mooseng_protocol::status::CallError;
use mooseng_types::{CHUNK_SIZE, ChunkIndex, FileKind, FileName, FormatVersion, FsError, InodeId, SessionId};
use prost::Message;

use self::changes::{ChangeRequest, copies, inode, session};
use super::dispatch::{Action, Context, at_most, decode, request, require_version, respond};
use super::reply::{leased_attr_reply, location, master_addresses, region_map};
use super::{Service, ServiceConfig, locks};
use crate::conn::ConnId;
use crate::group::{Groups, Now};
use crate::lease::{Access, Rights, TERM, epoch_at};
use crate::registry::Registry;
use crate::registry::sessions::{Sessions, Traffic};
use crate::wire::read_cell;

/// The maximum size of one file's content in a listing, so that all fit into a frame. A chunk with many shards and
/// patches may exceed it.
const CONTENT_BYTES_MAX: usize = 8 << 10;

pub(super) fn dispatch(
    service: &mut Service,
    groups: &Groups,
    now: Now,
    from: &Principal,
    conn: ConnId,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    match kind {
        pb::OpenSessionRequest::KIND => open_session(service, groups, from, decode(body)?),
        pb::ResumeSessionRequest::KIND => {
            resume_session(service, groups, now.mono, from, conn, &decode(body)?)
        }
        pb::AcknowledgeRecallRequest::KIND => service.acknowledge_recall(groups, from, conn, decode(body)?),
        pb::AcknowledgeForgetRequest::KIND => {
            service.acknowledge_invalidation(groups, now.mono, from, &decode(body)?)
        }
        pb::LookupRequest::KIND
        | pb::GetAttrRequest::KIND
        | pb::ReaddirRequest::KIND
        | pb::ReadlinkRequest::KIND
        | pb::GetXattrRequest::KIND
        | pb::ListXattrRequest::KIND
        | pb::GetParentRequest::KIND
        | pb::StatFsRequest::KIND
        | pb::OpenRequest::KIND
        | pb::ReleaseRequest::KIND
        | pb::LocateRequest::KIND => read(service, groups, now, from, conn, kind, body),
        pb::CheckSpaceRequest::KIND => {
            let it: pb::CheckSpaceRequest = decode(body)?;
            sparse::check_space(service, state_of(groups, it.inode, now)?, now.mono, &it)
        }
        pb::MapDataRequest::KIND => {
            let it: pb::MapDataRequest = decode(body)?;
            let state = state_of(groups, it.inode, now)?;
            let reply = sparse::map_data(state, &it)?;
            reply_with_content(service.access(state, from, it.session, now), state, it.inode, &reply)
        }
        _ => change(service, groups, now.mono, from, conn, kind, body),
    }
}

fn read(
    service: &mut Service,
    groups: &Groups,
    now: Now,
    from: &Principal,
    conn: ConnId,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    match kind {
        pb::LookupRequest::KIND => {
            let it: pb::LookupRequest = decode(body)?;
            let state = state_of(groups, it.parent, now)?;
            lookup(service, state, now, (from, conn), &it)
        }
        pb::GetAttrRequest::KIND => {
            let it: pb::GetAttrRequest = decode(body)?;
            let state = state_of(groups, it.inode, now)?;
            let attr = state.getattr(inode(it.inode))?;
            let by = session(it.session);
            let delegate = it.delegate
                && !service.pending.is_changed_by_other(attr.inode, by)
                && (attr.kind == FileKind::File
                    || (state.session_exists(by) && service.may_delegate(state, by, attr.inode, now.mono)));
            let mut access = service.access(state, from, it.session, now);
            let rights = access.attributes(&attr, delegate);
            access.reply(&leased_attr_reply(attr, rights))
        }
        pb::ReaddirRequest::KIND => {
            let it: pb::ReaddirRequest = decode(body)?;
            let state = state_of(groups, it.inode, now)?;
            readdir(service, state, now, (from, conn), &it)
        }
        pb::ReadlinkRequest::KIND => {
            let it: pb::ReadlinkRequest = decode(body)?;
            let target = state_of(groups, it.inode, now)?.readlink(inode(it.inode))?;
            respond(&pb::ReadlinkReply { target })
        }
        pb::GetXattrRequest::KIND => {
            let it: pb::GetXattrRequest = decode(body)?;
            let value = state_of(groups, it.inode, now)?.getxattr(inode(it.inode), &it.name)?;
            respond(&pb::GetXattrReply { value })
        }
        pb::ListXattrRequest::KIND => {
            let it: pb::ListXattrRequest = decode(body)?;
            let names = state_of(groups, it.inode, now)?.listxattr(inode(it.inode))?;
            respond(&pb::ListXattrReply { names })
        }
        pb::GetParentRequest::KIND => get_parent(service, groups, now, from, decode(body)?),
        pb::StatFsRequest::KIND => {
            statfs(&service.registry, state_of(groups, InodeId::ROOT.raw(), now)?, now.mono)
        }
        pb::OpenRequest::KIND => {
            let it: pb::OpenRequest = decode(body)?;
            let state = state_of(groups, it.inode, now)?;
            service.may_use(from, session(it.session))?;
            let reply = open(&mut service.cell(state.cell()).sessions, state, now.mono, &it)?;
            reply_with_content(service.access(state, from, it.session, now), state, it.inode, &reply)
        }
        pb::ReleaseRequest::KIND => release(service, groups, now, from, decode(body)?),
        pb::LocateRequest::KIND => {
            let it: pb::LocateRequest = decode(body)?;
            let state = state_of(groups, it.inode, now)?;
            service.may_use(from, session(it.session))?;
            let reply = locate(service, state, now, conn, &it)?;
            reply_with_content(service.access(state, from, it.session, now), state, it.inode, &reply)
        }
        _ => Err(unknown(kind)),
    }
}

fn get_parent(
    service: &mut Service,
    groups: &Groups,
    now: Now,
    from: &Principal,
    it: pb::GetParentRequest,
) -> Result<Action, CallError> {
    let state = state_of(groups, it.inode, now)?;
    let parent = state.directory_of(inode(it.inode))?;
    let mut access = service.access(state, from, it.session, now);
    if let Some(parent) = parent {
        // Another session may have moved the object out of a delegated directory.
        access.entries(parent);
    }
    access.reply(&pb::GetParentReply { parent: parent.map(InodeId::raw) })
}

fn release(
    service: &mut Service,
    groups: &Groups,
    now: Now,
    from: &Principal,
    it: pb::ReleaseRequest,
) -> Result<Action, CallError> {
    at_most(it.inodes.len(), RELEASE_MAX, "inodes")?;
    let group = groups.of_session(session(it.session))?;
    group.must_serve_reads(now.mono)?;
    service.may_use(from, session(it.session))?;
    let here = service.cell(group.cell());
    for raw in it.inodes {
        here.sessions.release(session(it.session), inode(raw), it.number);
        here.leases.release(session(it.session), inode(raw), Rights::BUFFER_CONTENT);
    }
    respond(&pb::Empty {})
}

fn lookup(
    service: &mut Service,
    state: &MetaState,
    now: Now,
    (from, conn): (&Principal, ConnId),
    it: &pb::LookupRequest,
) -> Result<Action, CallError> {
    let mut access = service.access(state, from, it.session, now);
    let parent = inode(it.parent);
    let parent_leased = access.entries(parent);
    if access.must_wait() {
        return Ok(access.wait());
    }
    let attr = state.lookup(parent, &FileName::parse(&it.name)?)?;
    let leased = access.object(&attr);
    if access.must_wait() {
        return Ok(access.wait());
    }
    let attr = pb::Attr::from(attr);
    let content =
        (it.content && leased).then(|| content(service, state, now, (it.session, conn), &attr)).flatten();
    respond(&pb::AttrReply { attr: Some(attr), leased, parent_leased, content, ..Default::default() })
}

/// Returns what a reader of a single-chunk file would request next. The session has just been granted a read lease on
/// it, so the session belongs to the caller.
fn content(
    service: &Service,
    state: &MetaState,
    now: Now,
    (session, conn): (u64, ConnId),
    attr: &pb::Attr,
) -> Option<pb::LocateReply> {
    if attr.kind != u32::from(FileKind::File.raw()) || !(1..=CHUNK_SIZE).contains(&attr.size) {
        return None;
    }
    locate(
        service,
        state,
        now,
        conn,
        &pb::LocateRequest { session, inode: attr.inode, first_index: 0, count: 1 },
    )
    .ok()
}

/// Returns the reply to an access to a file's content.
fn reply_with_content(
    mut access: Access<'_>,
    state: &MetaState,
    raw: u64,
    reply: &impl Message,
) -> Result<Action, CallError> {
    access.object(&state.getattr(inode(raw))?);
    access.reply(reply)
}

/// Returns the state that holds an inode, if this master may serve reads of it now.
fn state_of(groups: &Groups, raw: u64, now: Now) -> Result<&MetaState, CallError> {
    let group = groups.of_inode(inode(raw))?;
    group.must_serve_reads(now.mono)?;
    Ok(group.state())
}

/// Returns the state that holds an inode, if this master accepts changes to it.
fn changing(groups: &Groups, raw: u64) -> Result<&MetaState, CallError> {
    let group = groups.of_inode(inode(raw))?;
    group.must_take_changes()?;
    Ok(group.state())
}

fn read_change<R: Rpc>(body: Bytes) -> Result<ChangeRequest, CallError>
where
    ChangeRequest: TryFrom<R, Error = CallError>,
{
    decode::<R>(body)?.try_into()
}

fn change(
    service: &mut Service,
    groups: &Groups,
    now: Duration,
    from: &Principal,
    conn: ConnId,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    let change = match kind {
        pb::CreateRequest::KIND => changes::create(groups, decode(body)?)?,
        pb::SetAclRequest::KIND => read_change::<pb::SetAclRequest>(body)?,
        pb::SetFlagsRequest::KIND => read_change::<pb::SetFlagsRequest>(body)?,
        pb::SetAttrRequest::KIND => read_change::<pb::SetAttrRequest>(body)?,
        pb::LinkRequest::KIND => read_change::<pb::LinkRequest>(body)?,
        pb::UnlinkRequest::KIND => read_change::<pb::UnlinkRequest>(body)?,
        pb::RmdirRequest::KIND => read_change::<pb::RmdirRequest>(body)?,
        pb::RenameRequest::KIND => read_change::<pb::RenameRequest>(body)?,
        pb::SetXattrRequest::KIND => read_change::<pb::SetXattrRequest>(body)?,
        pb::RemoveXattrRequest::KIND => read_change::<pb::RemoveXattrRequest>(body)?,
        pb::CommitWriteRequest::KIND => sparse::commit(groups, decode(body)?)?,
        pb::FallocateRequest::KIND => sparse::fallocate(groups, &decode(body)?)?,
        pb::WriteInlineRequest::KIND => read_change::<pb::WriteInlineRequest>(body)?,
        pb::ReleaseLeaseRequest::KIND => read_change::<pb::ReleaseLeaseRequest>(body)?,
        pb::CreateUnnamedRequest::KIND => read_change::<pb::CreateUnnamedRequest>(body)?,
        pb::WhiteoutRequest::KIND => read_change::<pb::WhiteoutRequest>(body)?,
        pb::SetAccessTimesRequest::KIND => read_change::<pb::SetAccessTimesRequest>(body)?,
        pb::BatchRequest::KIND => sparse::batch(groups, decode(body)?)?,
        pb::CloseSessionRequest::KIND => read_change::<pb::CloseSessionRequest>(body)?,
        pb::ReserveInodesRequest::KIND => {
            let it: pb::ReserveInodesRequest = decode(body)?;
            let session = session(it.meta.map_or(0, |meta| meta.session));
            require_version(
                groups.of_session(session)?.state(),
                FormatVersion::DELEGATED_OPS,
                "reserved inode numbers",
            )?;
            ChangeRequest::new(it.meta, ClusterCommand::ReserveInodes, Context::Reserved)
        }
        // Placement uses the current state of the servers.
        pb::GrantWriteRequest::KIND => {
            let it: pb::GrantWriteRequest = decode(body)?;
            changes::grant_write(service, changing(groups, it.inode)?, now, conn, &it)?
        }
        _ => return Err(unknown(kind)),
    };
    propose_change(service, groups, now, from, change)
}

/// Returns the proposal for a numbered request, if its sender may make it now.
pub(super) fn propose_change(
    service: &mut Service,
    groups: &Groups,
    now: Duration,
    from: &Principal,
    ChangeRequest { meta, command, context }: ChangeRequest,
) -> Result<Action, CallError> {
    let request = request(meta.as_ref())?;
    // A session's requests go to its cell, where files of other cells are not found.
    let group = groups.of_session(request.id.session)?;
    group.must_take_changes()?;
    service.may_use(from, request.id.session)?;
    let cell = group.cell();
    service.cell(cell).sessions.touch(request.id.session, now);
    must_acknowledge(group.state(), request)?;
    let command = locks::with_delegations(group.state(), request.id.session, command, &context);
    Ok(Action::Propose { cell, request: Some(request), command: Box::new(command), context })
}

/// Makes a request wait if it is too far ahead of its session's acknowledgements. The state would refuse it
/// permanently.
fn must_acknowledge(state: &MetaState, Request { id, acked_below }: Request) -> Result<(), CallError> {
    let acked = state.acked_below(id.session).unwrap_or(0).max(acked_below);
    if id.seq.saturating_sub(acked) < UNACKED_MAX {
        return Ok(());
    }
    let message = format!("{UNACKED_MAX} replies of the session are unacknowledged");
    Err(CallError::Unavailable { message })
}

/// Opens a session. With `replaces`, a disconnected session of the same name is assumed to belong to the mount's dead
/// predecessor. That session expires soon, so that its leases block no one, unless it shows activity first: two mounts
/// may share a name.
fn open_session(
    service: &mut Service,
    groups: &Groups,
    from: &Principal,
    it: pb::OpenSessionRequest,
) -> Result<Action, CallError> {
    let group = groups.of(read_cell(it.cell)?)?;
    group.must_take_changes()?;
    let cell = group.cell();
    let client = id16(&it.client_id, "client_id")?;
    if !from.may_act_for(client) {
        return Err(CallError::Rejected {
            message: "a client must open sessions under the id of its hello".into(),
        });
    }
    let mut name = it.name;
    name.truncate(name.floor_char_boundary(CLIENT_NAME_MAX));
    if it.replaces {
        for SessionRow { session, .. } in group.state().sessions().iter().filter(|row| row.name == name) {
            service.cell(cell).sessions.replaced(*session);
        }
    }
    let command = Box::new(ClusterCommand::OpenSession { client, name }.into());
    Ok(Action::Propose {
        cell,
        request: None,
        command,
        context: Context::OpenedSession(client, it.read_epoch),
    })
}

/// Returns the reply for a newly opened session.
pub(super) fn session_reply(
    config: &ServiceConfig,
    state: &MetaState,
    session: SessionId,
) -> pb::OpenSessionReply {
    let copies = copies(config, state).into();
    pb::OpenSessionReply {
        session: session.raw(),
        timeout_ms: timeout_ms(config),
        copies,
        read_lease_ms: None,
        write_back_bytes: None,
        locks: locks::are_supported(state),
        locks_revoked: state.locks().is_revoked(session),
        regions: None,
    }
}

fn timeout_ms(config: &ServiceConfig) -> u32 {
    u32::try_from(config.session_timeout.as_millis()).unwrap_or(u32::MAX)
}

fn resume_session(
    service: &mut Service,
    groups: &Groups,
    now: Duration,
    from: &Principal,
    conn: ConnId,
    it: &pb::ResumeSessionRequest,
) -> Result<Action, CallError> {
    let id = session(it.session);
    let group = groups.of_session(id)?;
    group.must_serve_reads(now)?;
    if !group.state().session_is_active(id) || service.cell(group.cell()).sessions.is_lapsed(id) {
        return Err(FsError::SessionExpired.into());
    }
    service.may_use(from, id)?;
    at_most(it.open_inodes.len(), OPEN_MAX, "open_inodes")?;
    at_most(it.delegated.len(), WRITE_BACK_MAX, "delegated")?;
    let cell = service.cell(group.cell());
    if cell.sessions.is_evicted(id) {
        return Err(CallError::Unavailable { message: "the session is being evicted".into() });
    }
    cell.sessions.resumed(id, conn, now);
    cell.sessions.set_losses(id, it.recent_losses);
    if let Some(pb::Traffic { read_bytes, written_bytes, clock_ms }) = it.traffic {
        cell.sessions.set_traffic(id, Traffic { read_bytes, written_bytes, clock_ms });
    }
    if it.list_follows {
        cell.sessions.list_open(id, it.as_of, it.open_inodes.iter().map(|raw| inode(*raw)));
    }
    let epoch = epoch_at(group.state().format_version(), it.read_epoch);
    if !it.list_follows && cell.leases.is_new_epoch(id, epoch) {
        // The session has given up read leases under which files may be open.
        cell.sessions.mark_unconfirmed(id);
    }
    let counts = cell.leases.resumed(id, epoch, now);
    if counts {
        cell.leases.reclaim(id, it.delegated.iter().map(|raw| inode(*raw)));
    }
    service.send_recalls(group.cell(), now);
    service.poll_invalidations(group.cell(), now);
    respond(&pb::ResumeSessionReply {
        timeout_ms: timeout_ms(&service.config),
        masters: master_addresses(group),
        locks: locks::are_supported(group.state()),
        locks_revoked: group.state().locks().is_revoked(id),
        regions: region_map(groups.root()),
        write_back_bytes: Some(service.reserve(group.state(), id, now)),
        read_lease_ms: (epoch > 0).then_some(if counts { TERM.as_millis() as u32 } else { 0 }),
    })
}

fn readdir(
    service: &mut Service,
    state: &MetaState,
    now: Now,
    (from, conn): (&Principal, ConnId),
    it: &pb::ReaddirRequest,
) -> Result<Action, CallError> {
    let mut access = service.access(state, from, it.session, now);
    let entries_max = usize::try_from(it.entries_max).unwrap_or(LISTING_MAX).clamp(1, LISTING_MAX);
    let leased = access.entries(inode(it.inode));
    if access.must_wait() {
        return Ok(access.wait());
    }
    let listing = state.readdir(inode(it.inode), it.cookie, entries_max)?;
    let entries = listing.entries.into_iter().map(|entry| {
        let attr = it.plus.then(|| state.getattr(entry.inode).ok()).flatten();
        let leased = attr.as_ref().is_some_and(|attr| access.object(attr));
        pb::DirEntry {
            inode: entry.inode.raw(),
            name: entry.name.into_bytes().into(),
            kind: entry.kind.raw().into(),
            cookie: entry.cookie,
            attr: attr.map(Into::into),
            leased,
        }
    });
    let entries: Vec<pb::DirEntry> = entries.collect();
    if access.must_wait() {
        return Ok(access.wait());
    }
    let files = entries.iter().filter(|entry| entry.leased).filter_map(|entry| entry.attr.as_ref());
    let contents = files.filter_map(|attr| content(service, state, now, (it.session, conn), attr));
    let contents = contents.filter(|content| content.encoded_len() <= CONTENT_BYTES_MAX);
    let contents = contents.take(it.contents_max.min(CONTENTS_MAX) as usize).collect();
    respond(&pb::ReaddirReply { entries, end: listing.end, parent: listing.parent.raw(), leased, contents })
}

fn statfs(registry: &Registry, state: &MetaState, now: Duration) -> Result<Action, CallError> {
    let totals = state.totals();
    let copies = u64::from(state.settings().map_or(1, |settings| settings.copies)).max(1);
    let (total_bytes, free_bytes) = registry.capacity(now);
    respond(&pb::StatFsReply {
        total_bytes: total_bytes / copies,
        free_bytes: free_bytes / copies,
        inodes: totals.inodes,
        used_bytes: totals.used_bytes,
    })
}

fn open(
    sessions: &mut Sessions,
    state: &MetaState,
    now: Duration,
    it: &pb::OpenRequest,
) -> Result<pb::OpenReply, CallError> {
    let (id, target) = (session(it.session), inode(it.inode));
    if !state.session_is_active(id) {
        return Err(FsError::SessionExpired.into());
    }
    let attr = state.getattr(target)?;
    sessions.touch(id, now);
    sessions.open(id, target, it.number);
    let inline = if attr.kind == FileKind::File { state.inline(target) } else { None };
    Ok(pb::OpenReply { attr: Some(attr.into()), inline })
}

fn locate(
    service: &Service,
    state: &MetaState,
    now: Now,
    conn: ConnId,
    it: &pb::LocateRequest,
) -> Result<pb::LocateReply, CallError> {
    let target = inode(it.inode);
    let attr = state.getattr(target)?;
    let found = state.locate(target, ChunkIndex::from_raw(it.first_index), it.count.min(LOCATE_MAX))?;
    let covers_start = u64::from(it.first_index) * CHUNK_SIZE == 0;
    let inline = if covers_start { state.inline(target) } else { None };
    // A chunk that was never committed reads as a hole, whatever its copies hold, or as its underlying chunk if it is a
    // patch.
    let committed = found.into_iter().filter_map(|(index, chunk, row)| match &row.below {
        _ if !row.is_uncommitted() => Some((index, chunk, row)),
        Some(below) => Some((index, below.chunk, state.chunk(below.chunk)?)),
        None => None,
    });
    let reader = service.location_of(conn);
    let chunks = committed
        .map(|found| location(service, state, now, (session(it.session), reader.as_ref()), &found))
        .collect::<Result<_, _>>()?;
    Ok(pb::LocateReply { attr: Some(attr.into()), inline, chunks })
}

fn unknown(kind: u16) -> CallError {
    CallError::Rejected { message: format!("unknown request {} ({kind:#x})", rpc::name(kind)) }
}
