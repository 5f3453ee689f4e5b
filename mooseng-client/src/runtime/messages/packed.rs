//! The requests that reserve chunk ids and commit packed chunks. Both need format version 19.

use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::limits::RESERVED_CHUNKS_MAX;
use mooseng_protocol::pb;
use mooseng_types::{ChunkId, ChunkVersion, InodeId};

use super::{narrow, placements};
use crate::pure::file::PackedJob;
use crate::pure::writeback::reservations::{Reservation, ReserveRequest};

/// Builds the request that reserves chunk ids and returns reservations.
#[must_use]
pub fn reserve_chunks(meta: pb::RequestMeta, request: &ReserveRequest) -> pb::ReserveChunksRequest {
    let returned = |&(first, used): &(ChunkId, u32)| pb::ReturnedChunks { first: first.raw(), used };
    pb::ReserveChunksRequest {
        meta: Some(meta),
        class: request.class.map_or(0, |class| class.raw().into()),
        count: request.class.map_or(0, |_| RESERVED_CHUNKS_MAX),
        failed_servers: request.failed.iter().map(|server| server.raw()).collect(),
        returned: request.returned.iter().map(returned).collect(),
    }
}

/// Parses the reservation in the reply to `request`; `None` if none was asked for.
pub fn reserved(
    request: &ReserveRequest,
    reply: pb::ReserveChunksReply,
) -> Result<Option<Reservation>, BadMessage> {
    let Some(class) = request.class else { return Ok(None) };
    let fits = reply.first.checked_add(reply.count.into()).is_some();
    if !fits || !(1..=RESERVED_CHUNKS_MAX).contains(&reply.count) {
        return Err(BadMessage { field: "count" });
    }
    if reply.servers.is_empty() {
        return Err(BadMessage { field: "servers" });
    }
    Ok(Some(Reservation {
        class,
        first: ChunkId::from_raw(reply.first),
        count: reply.count,
        version: ChunkVersion::from_raw(reply.version),
        servers: placements(reply.servers),
        token: reply.token,
    }))
}

/// Builds the change that makes a stored chunk the content of a file.
#[must_use]
pub fn commit_packed(inode: InodeId, job: &PackedJob, chunk: ChunkId) -> pb::CommitPackedRequest {
    let length = narrow(job.piece.data.len() as u64);
    pb::CommitPackedRequest { inode: inode.raw(), chunk: chunk.raw(), length }
}
