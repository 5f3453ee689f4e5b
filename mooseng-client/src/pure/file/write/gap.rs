//! Keeps a commit from extending a file over data that is still in the write buffer. Pure.
//!
//! A program may go on writing during a flush, and its pieces are acknowledged in any order. A length that included
//! the last of them would show other clients zeros in place of the others.

use mooseng_types::ChunkIndex;

use super::gather::is_replicated;
use crate::pure::file::{CommitJob, File};

impl File {
    /// Returns the last chunk in which the writes so far may have left anything to flush.
    pub(super) fn last_written_chunk(&self) -> Option<ChunkIndex> {
        let last_byte = self.size.max(self.acked_end).saturating_sub(1);
        let last_leased = self.leases.keys().next_back().copied();
        ChunkIndex::of_offset(last_byte).max(last_leased)
    }

    /// Shortens a commit to the first unacknowledged byte behind `flushed_size`, the length that its flush has promised.
    pub(super) fn end_before_gap(&mut self, job: &mut CommitJob, flushed_size: u64) {
        let Some(gap) = self.buffer.first_byte_from(flushed_size) else { return };
        // Only a lease that goes on can commit the rest later.
        if gap >= job.commit.size_at_least || job.commit.release {
            return;
        }
        let Some((key, _)) = job.leases.last() else { return };
        let Some(lease) = self.lease(*key) else { return };
        if ChunkIndex::of_offset(gap) == Some(key.index) && is_replicated(lease) {
            job.commit.size_at_least = gap;
            // The data behind the gap is still uncommitted, so a loss of the lease must be reported.
            lease.confirmed += 1;
        }
    }
}
