//! Handlers for chunk reservations and the commits of their chunks.

use std::time::Duration;

use mooseng_meta::chunk_reservation::{
    self, CHUNK_RESERVATIONS_MAX, RESERVED_CHUNKS_MAX, RESERVED_VERSION, ReturnedChunks,
};
use mooseng_meta::{ContentCommand, MetaState, ReserveChunks, Response};
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::limits::{self, FAILED_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{ChunkId, ClassId, FormatVersion, FsError, ServerId, SessionId};

use super::changes::{ChangeRequest, inode, place_in, session_of};
use crate::conn::ConnId;
use crate::group::{Groups, Now};
use crate::service::Service;
use crate::service::dispatch::{Context, at_most};
use crate::service::reply::{addresses, mismatched, unknown_servers};

const _: () = assert!(RESERVED_CHUNKS_MAX == limits::RESERVED_CHUNKS_MAX, "clients rely on this limit");
const _: () = assert!(
    chunk_reservation::PACKED_BYTES_MAX as usize == limits::PACKED_BYTES_MAX,
    "clients rely on this limit"
);

/// Converts a request for a reservation. It is proposed even without servers, because it may return others.
pub(super) fn reserve(
    service: &Service,
    groups: &Groups,
    now: Duration,
    conn: ConnId,
    it: &pb::ReserveChunksRequest,
) -> Result<ChangeRequest, CallError> {
    at_most(it.count as usize, RESERVED_CHUNKS_MAX as usize, "count")?;
    at_most(it.failed_servers.len(), FAILED_MAX, "failed_servers")?;
    at_most(it.returned.len(), CHUNK_RESERVATIONS_MAX, "returned")?;
    let class = ClassId::from_raw(it.class.try_into().map_err(|_| BadMessage { field: "class" })?);
    let session = session_of(it.meta);
    let group = groups.of_session(session)?;
    group.must_take_changes()?;
    if group.state().format_version() < FormatVersion::PACKED {
        return Err(FsError::NotSupported.into());
    }
    let failed: Vec<ServerId> = it.failed_servers.iter().copied().map(ServerId::from_raw).collect();
    let servers = (it.count > 0).then(|| place(service, group.state(), now, (class, conn), &failed));
    let returned =
        |it: &pb::ReturnedChunks| ReturnedChunks { first: ChunkId::from_raw(it.first), used: it.used };
    let command = ReserveChunks {
        session,
        returned: it.returned.iter().map(returned).collect(),
        class,
        count: it.count,
        servers: servers.flatten().unwrap_or_default(),
    };
    Ok(ChangeRequest::new(it.meta, command, Context::ReservedChunks(session, it.count)))
}

/// Returns the servers of a reservation, unless the class could have better ones. A reservation fixes the servers of many
/// files, so in a temporary shortage the client uses grants, which decide for each chunk and can wait.
fn place(
    service: &Service,
    state: &MetaState,
    now: Duration,
    (class, conn): (ClassId, ConnId),
    failed: &[ServerId],
) -> Option<Vec<ServerId>> {
    let class = state.at_home(state.class(class)?);
    let choice = place_in(service, state, now, (Some(&class), service.location_of(conn)), failed);
    let is_complete =
        choice.missing.is_empty() || choice.placed.len() >= service.copies_possible(state, &class);
    let is_right = choice.placed.iter().all(|placed| placed.is_right);
    (is_complete && is_right && !choice.must_wait).then(|| choice.servers())
}

/// Builds the reply to a session's request for `count` ids.
pub(in crate::service) fn reply(
    service: &mut Service,
    state: &MetaState,
    now: Now,
    (session, conn): (SessionId, ConnId),
    (count, response): (u32, &Response),
) -> Result<pb::ReserveChunksReply, CallError> {
    let first = match *response {
        Response::Chunks(first) => first,
        Response::Done if count == 0 => return Ok(pb::ReserveChunksReply::default()),
        Response::Done => return Err(FsError::NoSpace.into()),
        _ => return Err(mismatched(response)),
    };
    // A repeated request may get the stored reply about a reservation that has ended.
    let row = state.chunk_reservation(first).filter(|row| row.session == session).ok_or(FsError::NoSpace)?;
    // The commit vouches for every server, so the chain must leave none out.
    let writer = service.location_of(conn).map_or("", |place| place.region);
    let chain = service.registry.chain(writer, first, &row.servers, now.mono);
    if chain.len() < row.servers.len() {
        let is_forgotten = |id: &ServerId| state.servers().iter().all(|known| known.server != *id);
        return Err(if row.servers.iter().any(is_forgotten) {
            FsError::NoSpace.into()
        } else {
            unknown_servers()
        });
    }
    row.servers.iter().for_each(|server| service.registry.record_assignment(*server));
    Ok(pb::ReserveChunksReply {
        first: first.raw(),
        count: row.count,
        version: RESERVED_VERSION.raw(),
        servers: addresses(service, state, chain),
        token: service.tokens.for_reservation(now, first, &row),
    })
}

/// Converts a commit in a batch.
pub(super) fn commit(meta: Option<pb::RequestMeta>, it: pb::CommitPackedRequest) -> ChangeRequest {
    let (session, chunk) = (session_of(meta), ChunkId::from_raw(it.chunk));
    let command = ContentCommand::CommitPacked { session, inode: inode(it.inode), chunk, length: it.length };
    ChangeRequest::new(meta, command, Context::Attr)
}
