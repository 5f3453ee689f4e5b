//! The writes that carry several pieces in one request. The payload is the data of the pieces, in order. Both need
//! format version 19.

use mooseng_protocol::{checksum, pb};
use mooseng_types::{ChunkId, ReplicaId};

use super::{WriteOptions, chain_tail, narrow};
use crate::pure::chunk::Grant;

/// Builds the request that creates small chunks. `reservation` has the first chunk of a reservation, its version, its
/// token and its chain.
#[must_use]
pub fn write_packed(reservation: &Grant, chunks: &[(ChunkId, &[u8])]) -> pb::WritePackedRequest {
    let describe = |&(chunk, data): &(ChunkId, &[u8])| pb::PackedChunk {
        chunk: chunk.raw(),
        length: narrow(data.len() as u64),
        checksums: checksum::of_range(ReplicaId::full_copy(chunk), 0, data),
    };
    pb::WritePackedRequest {
        token: reservation.chunk.token.clone(),
        version: reservation.chunk.version.raw(),
        chunks: chunks.iter().map(describe).collect(),
        chain: chain_tail(reservation),
    }
}

/// Builds the write of several extents of a chunk with full copies. Each is an offset in the chunk and its data.
#[must_use]
pub fn write_extents(
    grant: &Grant,
    extents: &[(u64, &[u8])],
    options: WriteOptions,
) -> pb::WriteExtentsRequest {
    let chunk = &grant.chunk;
    let describe = |&(offset, data): &(u64, &[u8])| pb::WrittenExtent {
        offset: narrow(offset),
        length: narrow(data.len() as u64),
        checksums: checksum::of_range(ReplicaId::full_copy(chunk.chunk), offset, data),
    };
    pb::WriteExtentsRequest {
        token: chunk.token.clone(),
        chunk: chunk.chunk.raw(),
        version: chunk.version.raw(),
        extents: extents.iter().map(describe).collect(),
        chain: chain_tail(grant),
        sync: options.sync,
        continues: options.continues,
        exists: options.exists,
    }
}
