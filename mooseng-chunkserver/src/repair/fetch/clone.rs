//! The parts of a fetch that are specific to clones, whose source is a chunk with another id.

use std::time::Duration;

use mooseng_protocol::{checksum, pb};
use mooseng_types::{ChunkId, ReplicaId};

use super::{Fetch, FetchError, READ_LENGTH};
use crate::store::StoreError;

/// A limited import requests the data of this many milliseconds ahead.
const AHEAD_MS: u64 = 250;

/// Whether a command is no clone, or a valid one.
pub(super) fn is_valid(command: &pb::CopyChunk) -> bool {
    let reads_shards = command.data_parts != 0;
    command.source_chunk == 0
        || (command.source_chunk != command.chunk
            && command.part == 0
            && command.others.is_empty()
            && reads_shards != command.parts.is_empty())
}

/// Whether a command imports a full copy that one request can read.
pub(crate) fn is_small_import(command: &pb::CopyChunk) -> bool {
    command.is_import && command.length <= READ_LENGTH && command.data_parts == 0 && command.others.is_empty()
}

impl Fetch {
    pub(super) fn is_clone(&self) -> bool {
        self.command.source_chunk != 0
    }

    /// Returns the id of the chunk that is read.
    pub(super) fn source_chunk(&self) -> u64 {
        if self.is_clone() { self.command.source_chunk } else { self.command.chunk }
    }

    /// Returns how many more bytes a clone takes at most.
    pub(super) fn clone_remainder(&self) -> Option<u64> {
        self.is_clone().then(|| u64::from(self.command.length).saturating_sub(self.length))
    }

    /// Whether the copy is for a replication round.
    pub(crate) fn is_import(&self) -> bool {
        self.command.is_import
    }

    /// Returns the time that receiving `bytes` must take at least.
    #[must_use]
    pub fn time_for(&self, bytes: u64) -> Duration {
        let nanos = bytes.saturating_mul(1_000_000_000).checked_div(self.command.bytes_per_s);
        Duration::from_nanos(nanos.unwrap_or(0))
    }

    /// Returns how many bytes may be requested beyond the next piece.
    pub(crate) fn ahead_max(&self) -> usize {
        let by_rate = Some(self.command.bytes_per_s.saturating_mul(AHEAD_MS) / 1000)
            .filter(|_| self.command.bytes_per_s > 0);
        let limit = self.clone_remainder().into_iter().chain(by_rate).min();
        limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
    }

    /// Verifies a piece of a full copy against the source's checksums, and appends it with those of the new id.
    pub(super) fn take_cloned(
        &mut self,
        reply: &pb::ReadChunkReply,
        piece: &[u8],
    ) -> Result<bool, FetchError> {
        let source = ReplicaId::full_copy(ChunkId::from_raw(self.source_chunk()));
        if piece.is_empty() && self.length < reply.copy_length.into() {
            return Err(FetchError::Short);
        }
        if !checksum::matches(source, self.length, piece, &reply.checksums) {
            if std::mem::replace(&mut self.verify_at_source, true) {
                return Err(StoreError::DamagedOnTheWay { part: source }.into());
            }
            return Ok(false);
        }
        (self.verify_at_source, self.failures) = (false, 0);
        self.is_last = self.length + piece.len() as u64 >= reply.copy_length.into();
        self.append_decoded(piece)
    }
}
