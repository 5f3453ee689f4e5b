//! Checks the writes that carry several pieces in one payload: new small chunks, or extents of one chunk.

use mooseng_protocol::limits::{EXTENTS_BYTES_MAX, EXTENTS_MAX, PACKED_BYTES_MAX, RESERVED_CHUNKS_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::token::ReservationToken;
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkCause, ChunkId, ChunkVersion, ReplicaId};

use crate::scheduler::Owner;
use crate::service::completion::fault;
use crate::store::{PackedCopy, Store, StoreError};

/// An admitted `WritePackedRequest`.
#[derive(Debug)]
pub(crate) struct PackedWrite {
    /// The disk that gets the copies.
    pub(super) disk: usize,
    /// The first chunk of the request.
    pub(super) first: ChunkId,
    pub(super) owner: Owner,
    version: ChunkVersion,
    chunks: Vec<pb::PackedChunk>,
}

impl PackedWrite {
    /// Checks the request against its token and its payload, and chooses a disk.
    pub(super) fn admit(
        store: &Store,
        token: &ReservationToken,
        request: &pb::WritePackedRequest,
        payload_length: usize,
    ) -> Result<Self, CallError> {
        let pieces = request.chunks.iter().map(|chunk| (0, chunk.length, chunk.checksums.len()));
        check_pieces("chunks", pieces, RESERVED_CHUNKS_MAX as usize, PACKED_BYTES_MAX, payload_length)?;
        if request.version != token.version.raw() {
            let message = "the token does not allow writing this version of the chunks";
            return Err(fault(ChunkCause::TokenInvalid, message));
        }
        let mut ids: Vec<_> = request.chunks.iter().map(|chunk| ChunkId::from_raw(chunk.chunk)).collect();
        let first = ids.first().copied().unwrap_or(token.first);
        if let Some(other) = ids.iter().find(|id| !token.covers(**id)) {
            let message =
                format!("the token is for {} chunks from {}, not for {other}", token.count, token.first);
            return Err(fault(ChunkCause::TokenInvalid, message));
        }
        ids.sort_unstable();
        if let Some(twice) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(rejected(format!("a packed write names {} twice", twice[0])));
        }
        let disk = store.disk_for_packed(first).ok_or_else(|| no_disk(store, ReplicaId::full_copy(first)))?;
        let owner = Owner::Client(token.session);
        Ok(Self { disk, first, owner, version: token.version, chunks: request.chunks.clone() })
    }

    /// Stores the copies durably.
    pub(super) fn execute(&self, store: &Store, payload: &[u8]) -> Result<(), CallError> {
        let copies: Vec<_> = split(&self.chunks, |chunk| chunk.length, payload)
            .map(|(chunk, bytes)| PackedCopy {
                chunk: ChunkId::from_raw(chunk.chunk),
                bytes,
                checksums: &chunk.checksums,
            })
            .collect();
        Ok(store.write_packed(self.disk, self.version, &copies)?)
    }
}

/// Explains why no disk takes a new copy.
fn no_disk(store: &Store, part: ReplicaId) -> StoreError {
    if store.disks().iter().all(|disk| disk.failed()) {
        StoreError::NoDisk { part }
    } else {
        StoreError::NoSpace { part }
    }
}

/// Checks the extents of a `WriteExtentsRequest` against the chunk and the payload.
pub(super) fn check_extents(extents: &[pb::WrittenExtent], payload_length: usize) -> Result<(), CallError> {
    let pieces = extents.iter().map(|extent| (extent.offset, extent.length, extent.checksums.len()));
    check_pieces("extents", pieces, EXTENTS_MAX, EXTENTS_BYTES_MAX, payload_length)?;
    let bounds = extents
        .iter()
        .flat_map(|extent| [extent.offset.into(), u64::from(extent.offset) + u64::from(extent.length)]);
    // The extents are ascending, disjoint and within the chunk if their starts and ends, and then its size, are sorted.
    if !bounds.chain([CHUNK_SIZE]).is_sorted() {
        return Err(rejected(
            "the extents of a write must be ascending, disjoint and within the chunk".into(),
        ));
    }
    Ok(())
}

/// Checks that the pieces, each an offset, a length and a number of checksums, make up the payload exactly.
fn check_pieces(
    noun: &str,
    pieces: impl ExactSizeIterator<Item = (u32, u32, usize)>,
    count_max: usize,
    bytes_max: usize,
    payload_length: usize,
) -> Result<(), CallError> {
    let count = pieces.len();
    if !(1..=count_max).contains(&count) || payload_length > bytes_max {
        return Err(rejected(format!(
            "a write has 1 to {count_max} {noun} and at most {bytes_max} bytes, not {count} and {payload_length}"
        )));
    }
    let mut total = 0;
    for (offset, length, checksums) in pieces {
        let offset = u64::from(offset);
        let length = u64::from(length);
        if length == 0 || checksums as u64 != (offset % BLOCK_SIZE + length).div_ceil(BLOCK_SIZE) {
            return Err(rejected(format!("the {noun} of a write need data, and one checksum per block")));
        }
        total += length;
    }
    if total != payload_length as u64 {
        return Err(rejected(format!(
            "the {noun} of a write have {total} bytes, its payload {payload_length}"
        )));
    }
    Ok(())
}

/// Pairs each admitted piece with its data.
pub(super) fn split<'a, T>(
    pieces: &'a [T],
    length: impl Fn(&T) -> u32,
    mut payload: &'a [u8],
) -> impl Iterator<Item = (&'a T, &'a [u8])> {
    pieces.iter().map(move |piece| {
        let (bytes, rest) = payload.split_at(payload.len().min(length(piece) as usize));
        payload = rest;
        (piece, bytes)
    })
}

fn rejected(message: String) -> CallError {
    CallError::Rejected { message }
}

#[cfg(test)]
mod tests;
