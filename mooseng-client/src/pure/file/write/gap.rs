//! Keeps a commit from extending a file over data that is still in the write buffer. Pure.
//!
//! A program may go on writing during a flush, and its pieces are acknowledged in any order. A length that included
//! the last of them would show other clients zeros in place of the others.

use mooseng_types::{CHUNK_SIZE, ChunkIndex};

use crate::pure::file::{CommitJob, File};

impl File {
    /// Returns the last chunk in which the writes so far may have left anything to flush.
    pub(super) fn last_written_chunk(&self) -> Option<ChunkIndex> {
        let last_byte = self.size.max(self.acked_end).saturating_sub(1);
        let last_leased = self.leases.keys().next_back().copied();
        ChunkIndex::of_offset(last_byte).max(last_leased)
    }

    /// Shortens a commit to the first byte behind `flushed_size` that it cannot include. That is the length which its flush
    /// has promised.
    pub(super) fn end_before_gap(&mut self, job: &mut CommitJob, flushed_size: u64) {
        // Only a lease that goes on can commit the rest later.
        if job.commit.release {
            return;
        }
        let Some(chunk) = job.commit.chunks.last_mut() else { return };
        let Some(lease) = self.leases.get_mut(&chunk.index) else { return };
        let start = chunk.index.start();
        let from = flushed_size.max(start);
        let end = job.commit.size_at_least.min(start + CHUNK_SIZE);
        if from >= end {
            return;
        }
        let mut gap = self.buffer.first_byte_from(from).unwrap_or(end);
        if let Some(patch) = &lease.patch {
            // A commit includes only the synced ranges of a patch.
            let later = (from - start) as u32..CHUNK_SIZE as u32;
            if let Some(unsynced) = patch.confirmed().overlapping(later).next() {
                gap = gap.min(from.max(start + u64::from(unsynced.start)));
            }
        }
        if gap >= end {
            return;
        }
        job.commit.size_at_least = gap;
        // The masters would drop a patch's ranges beyond the end, so those wait for the next commit.
        chunk.written.remove((gap - start) as u32..u32::MAX);
        // The data behind the gap is still uncommitted, so a loss of the lease must be reported.
        lease.confirmed += 1;
    }
}
