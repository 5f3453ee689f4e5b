//! Keeps a commit from extending a file over data that it does not include. Pure.
//!
//! A program may go on writing during a flush, and its pieces are acknowledged in any order. A length that included
//! the last of them would show other clients zeros in place of the others.

use mooseng_types::{CHUNK_SIZE, ChunkIndex};

use crate::pure::file::{CommitJob, File};

/// Erasure-coded chunks that one commit can include.
#[derive(Debug, Default)]
pub(super) struct EncodedRun {
    /// The chunks with full copies that extend the file before them, and so must be committed first.
    pub(super) preceding: Vec<ChunkIndex>,
    pub(super) encoded: Vec<ChunkIndex>,
}

/// Whether data that extends the file is still in the buffer before this chunk.
pub(super) fn has_gap_before(file: &File, index: ChunkIndex) -> bool {
    file.buffer.first_byte_from(committed_size(file)).is_some_and(|gap| gap < index.start())
}

fn committed_size(file: &File) -> u64 {
    file.content.attr().map_or(0, |attr| attr.size)
}

/// Returns the first uncommitted erasure-coded chunks among those `in_scope`, if there are any.
pub(super) fn first_encoded_run(file: &File, in_scope: impl Fn(&ChunkIndex) -> bool) -> Option<EncodedRun> {
    let mut run = EncodedRun::default();
    for (index, lease) in &file.leases {
        if !in_scope(index) || !lease.is_uncommitted() {
            continue;
        }
        if lease.code().is_some() {
            run.encoded.push(*index);
        } else if lease.acked_end <= committed_size(file) {
            // This chunk was only overwritten, so skipping it leaves no gap. If it had to be committed first, a steady
            // series of overwrites would keep the erasure-coded chunks waiting.
        } else if run.encoded.is_empty() {
            run.preceding.push(*index);
        } else {
            break;
        }
    }
    if run.encoded.is_empty() { None } else { Some(run) }
}

/// Returns the last chunk in which the writes so far may have left anything to flush.
pub(super) fn last_written_chunk(file: &File) -> Option<ChunkIndex> {
    let last_byte = file.size.max(file.acked_end).saturating_sub(1);
    let last_leased = file.leases.keys().next_back().copied();
    ChunkIndex::of_offset(last_byte).max(last_leased)
}

/// Shortens a commit so that it ends before the first byte that it cannot include, but not below `flushed_size`, which
/// is the length that its flush has promised.
pub(super) fn end_before_gap(file: &mut File, job: &mut CommitJob, flushed_size: u64) {
    // Only a lease that goes on can commit the rest later.
    if job.commit.release {
        return;
    }
    let Some(chunk) = job.commit.chunks.last_mut() else { return };
    let Some(lease) = file.leases.get_mut(&chunk.index) else { return };
    let start = chunk.index.start();
    let from = flushed_size.max(start);
    let end = job.commit.size_at_least.min(start + CHUNK_SIZE);
    if from >= end {
        return;
    }
    let mut gap = file.buffer.first_byte_from(from).unwrap_or(end);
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
    // The data behind the gap stays uncommitted, so a loss of the lease must be reported. Counting one more change
    // keeps the lease uncommitted after this commit.
    lease.confirmed += 1;
}
