//! Saves round trips of a flush: one request carries several pieces of a chunk, and also syncs it. Pure.

use mooseng_protocol::limits::{EXTENTS_BYTES_MAX, EXTENTS_MAX};
use mooseng_types::CHUNK_SIZE;

use super::buffer::Take;
use super::lease::WriteLease;
use crate::pure::file::{File, WriteJob};

/// Whether the chunk is written as ordinary full copies: it is neither a patch nor erasure-coded.
fn is_replicated(lease: &WriteLease) -> bool {
    lease.patch.is_none() && lease.code().is_none()
}

impl File {
    /// Lets flushes set [`WriteJob::more`] and [`WriteJob::sync`], which the executor must honour. It needs format
    /// version 19.
    pub fn gather_writes(&mut self) {
        self.gathers = true;
    }
}

/// Adds later pieces of the same chunk to a write that has just begun.
pub(crate) fn add_pieces(file: &mut File, job: &mut WriteJob, which: Take) {
    let start = job.lease.index.start();
    let may_gather = file.gathers && !job.piece.is_hole;
    let Some(lease) = file.leases.get_mut(&job.lease.index) else { return };
    if !may_gather || !is_replicated(lease) {
        return;
    }
    let mut bytes = job.piece.data.len();
    while job.more.len() + 1 < EXTENTS_MAX && bytes < EXTENTS_BYTES_MAX {
        let last = job.more.last().unwrap_or(&job.piece);
        let rest = last.offset + last.data.len() as u64..start + CHUNK_SIZE;
        // The buffer reports a hole as sent before, so this condition excludes holes too.
        let fits = |_, length, was_sent_before: bool| !was_sent_before && bytes + length <= EXTENTS_BYTES_MAX;
        let Some(piece) = file.buffer.take_within(rest, which, fits) else { break };
        bytes += piece.data.len();
        lease.blocks.write(piece.offset - start, piece.data.len() as u64);
        job.more.push(piece);
    }
}

/// Whether a write should also sync its chunk: it is the last of the chunk's writes up to `mark`, and no other is in
/// flight. Within a region no other chunk may need a sync, because separate syncs run in parallel.
pub(crate) fn may_sync_with(file: &File, job: &WriteJob, mark: u64) -> bool {
    let index = job.lease.index;
    let is_only_chunk = || {
        file.leases
            .iter()
            .all(|(other, lease)| *other == index || (!lease.is_unsynced() && lease.requests_in_flight == 0))
            && file.buffer.waiting_chunks(Take::UpTo(mark)).is_empty()
    };
    (file.timers.is_wan() || (file.gathers && is_only_chunk()))
        && file.leases.get(&index).is_some_and(|lease| lease.requests_in_flight == 1 && is_replicated(lease))
        && !file.buffer.holds_other(1 + job.more.len(), index, mark)
}

/// Records that every copy has the further pieces of a write.
pub(crate) fn acknowledge_added_pieces(file: &mut File, job: &WriteJob) {
    let Some(lease) = file.leases.get_mut(&job.lease.index) else { return };
    for piece in &job.more {
        let length = piece.data.len() as u64;
        lease.blocks.write(piece.offset - job.lease.index.start(), length);
        lease.acked_end = lease.acked_end.max(piece.offset + length);
        file.acked_end = file.acked_end.max(piece.offset + length);
    }
}
