//! The parts of a fetch that are specific to clones, whose source is a chunk with another id.

use std::time::Duration;

use mooseng_protocol::{checksum, convert, pb, schema};
use mooseng_types::{ByteRanges, ChunkId, ReplicaId};

use super::{Fetch, FetchError};
use crate::repair::delta::Delta;
use crate::store::StoreError;

/// A limited import requests the data of this many milliseconds ahead.
const AHEAD_MS: u64 = 250;

/// A clone from another cell requests ahead what it receives in this many milliseconds, so that it builds no long queue
/// on a slow link.
const WINDOW_MS: u64 = 2000;
/// It may always request this many bytes ahead.
const WINDOW_MIN: u64 = 1 << 20;

/// Whether a command is no clone, or a valid one.
pub(super) fn is_valid(command: &schema::CopyChunk) -> bool {
    let is_clone = command.source_chunk != 0;
    if !is_clone {
        return command.only.is_empty();
    }
    let reads_shards = command.data_parts != 0;
    let names_shards = !command.parts.is_empty();
    let makes_one_full_copy = command.part == 0 && command.others.is_empty();
    // If `only` has ranges, the clone is a patch of them, and must end where the last one does.
    command.only.last().is_none_or(|last| last.to == command.length)
        && command.source_chunk != command.chunk
        && makes_one_full_copy
        && reads_shards == names_shards
}

impl Fetch {
    pub(super) fn is_clone(&self) -> bool {
        self.command.source_chunk != 0
    }

    /// Returns the id of the chunk that is read.
    pub(super) fn source_chunk(&self) -> u64 {
        if self.is_clone() { self.command.source_chunk } else { self.command.chunk }
    }

    /// Returns how many more bytes a clone takes at most; `None` if the fetch is no clone.
    pub(super) fn clone_remainder(&self) -> Option<u64> {
        self.is_clone().then(|| u64::from(self.command.length).saturating_sub(self.length))
    }

    /// Whether the copy is for a replication round.
    pub(crate) fn is_import(&self) -> bool {
        self.command.is_import
    }

    /// Returns the time that receiving `bytes` must take at least; zero if the command sets no rate limit.
    #[must_use]
    pub fn time_for(&self, bytes: u64) -> Duration {
        let nanos = bytes.saturating_mul(1_000_000_000).checked_div(self.command.bytes_per_s);
        Duration::from_nanos(nanos.unwrap_or(0))
    }

    /// Returns the bytes received from the source so far, which count against an import's limit.
    #[must_use]
    #[doc(hidden)]
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Tells the leader what crossed the link, if that may differ from the chunk's length.
    pub(super) fn report_traffic(&self) {
        if Delta::suits(&self.command) || (self.command.is_remote && self.is_patch()) {
            self.events.imported(self.replica().chunk(), self.received_bytes);
        }
    }

    /// Returns the requests for up to `bytes_max` that a delta makes after the next, on the same connection.
    pub(crate) fn following(&self, bytes_max: usize) -> Option<Vec<pb::ReadChunkRequest>> {
        self.delta.as_ref().map(|delta| delta.following(bytes_max))
    }

    /// Passes a reply to the delta, and appends its output. Returns whether the fetch is complete.
    pub(super) fn take_delta(
        &mut self,
        reply: &pb::ReadChunkReply,
        piece: &[u8],
    ) -> Result<bool, FetchError> {
        let wanted = self.request().version;
        if reply.version != wanted && !self.delta.as_ref().is_some_and(Delta::reads_base) {
            // The source has been written since the snapshot, so a whole read would fail too and only waste the link.
            // The leader must locate the clone that has the snapshot's data.
            return Err(FetchError::Version { found: reply.version, wanted });
        }
        if let Some(delta) = &mut self.delta {
            let continues = delta.take(reply, piece);
            if !continues {
                self.delta = None;
            }
        }
        if let Some(changed) = self.delta.as_mut().and_then(Delta::take_changes) {
            self.end_with_comparison(&changed);
            return Ok(true);
        }
        while let Some((bytes, is_last)) = self.delta.as_mut().and_then(Delta::next_output) {
            self.is_last = is_last;
            self.append_decoded(&bytes)?;
        }
        Ok(self.is_last)
    }

    /// Discards the copy, and tells the leader in which blocks the source differs from the base.
    fn end_with_comparison(&mut self, changed: &ByteRanges) {
        self.incoming = None;
        self.report_traffic();
        let Some(base) = &self.command.base else { return };
        // The leader identifies a patched base by its topmost patch.
        let highest = base.upper_patches.last().or(base.patch.as_ref());
        let (base_chunk, base_version) =
            highest.map_or((base.source_chunk, base.made_of), |patch| (patch.chunk, patch.version));
        self.events.compared(&schema::Comparison {
            chunk: self.command.chunk,
            base_chunk,
            base_version,
            base_length: base.length,
            changed: convert::ranges_to_wire(changed),
        });
    }

    /// Returns how many bytes may be requested beyond the next piece, when the fetch has run for `elapsed`.
    pub(crate) fn ahead_max(&self, elapsed: Duration) -> usize {
        let window = self.received_bytes * WINDOW_MS / (elapsed.as_millis() as u64).max(1);
        let by_link = self.command.is_remote.then_some(window.max(WINDOW_MIN));
        let by_rate = match self.command.bytes_per_s {
            0 => None,
            rate => Some(rate.saturating_mul(AHEAD_MS) / 1000),
        };
        // Each of the three limits may be absent, and the lowest of the others applies.
        let limit = self.clone_remainder().into_iter().chain(by_rate).chain(by_link).min();
        limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
    }

    /// Verifies a piece of a full copy against the source's checksums, and appends it with those of the new id.
    /// Returns whether the copy is complete.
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
            if self.verify_at_source {
                return Err(StoreError::DamagedOnTheWay { part: source }.into());
            }
            self.verify_at_source = true;
            return Ok(false);
        }
        self.verify_at_source = false;
        self.failures = 0;
        self.is_last = self.length + piece.len() as u64 >= reply.copy_length.into();
        // The last span may extend beyond the end of the source's copy, where it has only patched bytes and zeros.
        let span_bytes =
            if self.is_last { self.read_length().max(piece.len() as u64) } else { piece.len() as u64 };
        self.append_span(piece, span_bytes)
    }
}
