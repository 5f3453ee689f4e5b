//! Handlers of the namespace requests that the leader answers without a log entry.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::MetaState;
use mooseng_protocol::limits::{CONTENTS_MAX, LISTING_MAX, LOCATE_MAX, RELEASE_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::{CHUNK_SIZE, CellId, ChunkIndex, FileKind, FileName, FsError, InodeId};
use prost::Message;

use super::changes::{inode, session};
use super::unknown;
use crate::conn::ConnId;
use crate::group::{Groups, Now};
use crate::lease::{Access, Rights};
use crate::registry::Registry;
use crate::registry::sessions::Sessions;
use crate::service::Service;
use crate::service::dispatch::{Action, at_most, decode, respond};
use crate::service::reply::{leased_attr_reply, location};

/// The maximum size of one file's content in a listing, so that all fit into a frame. A chunk with many shards and
/// patches may exceed it.
const CONTENT_BYTES_MAX: usize = 8 << 10;

pub(super) fn read(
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
            // The alias of `lost+found` stands for the one in the session's cell.
            let is_alias = inode(it.parent) == InodeId::LOST_AND_FOUND;
            let cell = if is_alias { session(it.session).cell() } else { inode(it.parent).cell() };
            let state = state_in(groups, cell, now)?;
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
            statfs(&service.registry, groups, state_in(groups, service.out.cell_of(conn), now)?, now.mono)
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
pub(super) fn reply_with_content(
    mut access: Access<'_>,
    state: &MetaState,
    raw: u64,
    reply: &impl Message,
) -> Result<Action, CallError> {
    access.object(&state.getattr(inode(raw))?);
    access.reply(reply)
}

/// Returns the state that holds an inode, if this master may serve reads of it now.
pub(super) fn state_of(groups: &Groups, raw: u64, now: Now) -> Result<&MetaState, CallError> {
    state_in(groups, inode(raw).cell(), now)
}

/// Returns the state of a cell, if this master may serve reads of it now.
fn state_in(groups: &Groups, cell: CellId, now: Now) -> Result<&MetaState, CallError> {
    let group = groups.of(cell)?;
    group.must_serve_reads(now.mono)?;
    Ok(group.state())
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

fn statfs(
    registry: &Registry,
    groups: &Groups,
    state: &MetaState,
    now: Duration,
) -> Result<Action, CallError> {
    let totals = state.totals();
    let copies = u64::from(state.settings().map_or(1, |settings| settings.copies)).max(1);
    let region = groups.root().state().cell_map().cell(state.cell()).map_or("", |cell| &cell.region);
    let (total_bytes, free_bytes) = registry.capacity_in(region, now);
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
