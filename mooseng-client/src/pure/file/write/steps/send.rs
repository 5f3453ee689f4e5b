//! Takes dirty data from the write buffer, to send it down a chain or to store it inline. Pure.

use std::time::Duration;

use mooseng_types::{ByteRanges, CHUNK_SIZE, ChunkIndex, INLINE_MAX};

use super::acquire::{self, IfReleasing};
use super::{Progress, commit, earliest};
use crate::pure::file::content::Layout;
use crate::pure::file::erasure::pieces::Writable;
use crate::pure::file::piece::Piece;
use crate::pure::file::write::buffer::Take;
use crate::pure::file::write::discard;
use crate::pure::file::write::lease::Phase;
use crate::pure::file::{Action, File, InlineJob, LeaseKey, WriteJob};

/// Sends a piece that `which` allows, or advances its lease. Returns `Ready` if there is none.
pub(crate) fn next_step(file: &mut File, which: Take, if_releasing: IfReleasing, now: Duration) -> Progress {
    discard::overdue_chunks(file, now);
    if let Some(piece) = take_piece(file, which, if_releasing, now) {
        return Progress::Do(Action::Write(begin_write(file, piece, now)));
    }

    // No piece can be sent yet, so work on the leases.
    let mut must_wait = false;
    let mut poll_at = None;
    for index in file.buffer.waiting_chunks(which) {
        match acquire::next_step(file, index, if_releasing, now) {
            // Some data can never be written under this lease, so the lease must end first.
            Progress::Ready if has_pending(file, which, index, Writable::Never) => {
                return commit::end_encoded(file, index, now);
            }
            // Extents that may still grow are not waited for.
            Progress::Ready => {
                must_wait |= !which.continues() || has_pending(file, which, index, Writable::Now)
            }
            Progress::Do(action) => return Progress::Do(action),
            Progress::Wait(until) => {
                must_wait = true;
                poll_at = earliest(poll_at, until);
            }
        }
    }

    match take_piece(file, which, if_releasing, now) {
        Some(piece) => Progress::Do(Action::Write(begin_write(file, piece, now))),
        None if must_wait => Progress::Wait(poll_at),
        None => Progress::Ready,
    }
}

/// Whether a chunk has pending data that its lease classifies as `writable`.
fn has_pending(file: &File, which: Take, index: ChunkIndex, writable: Writable) -> bool {
    let Some(lease) = file.leases.get(&index) else { return false };
    file.buffer.any_waiting(which, index, |offset, length| {
        lease.writable(offset - index.start(), length) == writable
    })
}

/// Takes a piece of the chunk with the fewest requests in flight, so that one file keeps several disks busy.
fn take_piece(file: &mut File, which: Take, if_releasing: IfReleasing, now: Duration) -> Option<Piece> {
    if file.resizing {
        return None;
    }
    let mut chunks = file.buffer.waiting_chunks(which);
    chunks.sort_by_key(|index| file.leases.get(index).map(|lease| lease.requests_in_flight));

    for index in chunks {
        let Some(lease) = file.leases.get(&index) else { continue };
        // The writes to an open tail go one at a time. Otherwise its copies could have gaps.
        let is_tail = file.overwrites.ordered == Some(LeaseKey { index, number: lease.number });
        let is_usable = lease.phase == Phase::Held
            && (!lease.closing || if_releasing == IfReleasing::Proceed)
            && now >= lease.failures.not_before
            && !lease.is_lost()
            && (lease.requests_in_flight == 0 || !is_tail);
        if !is_usable {
            continue;
        }

        let is_writable = |offset: u64, length: usize, was_sent_before: bool| match lease
            .writable(offset - index.start(), length)
        {
            Writable::Now => true,
            Writable::Last => was_sent_before || !which.continues(),
            Writable::Never => false,
        };
        let whole_chunk = index.start()..index.start() + CHUNK_SIZE;
        if let Some(piece) = file.buffer.take_within(whole_chunk, which, is_writable) {
            return Some(piece);
        }
    }
    None
}

/// Starts a write under a lease that is held.
pub(crate) fn begin_write(file: &mut File, piece: Piece, now: Duration) -> WriteJob {
    let index = ChunkIndex::of_offset(piece.offset).unwrap_or(ChunkIndex::from_raw(u32::MAX));
    let lease = file.lease_of(index);
    lease.requests_in_flight += 1;
    if !piece.is_hole {
        lease.blocks.write(piece.offset - index.start(), piece.data.len() as u64);
    }
    WriteJob {
        lease: LeaseKey { index, number: lease.number },
        grant: lease.grant.clone().unwrap_or_else(|| unreachable!("a lease that is held has a grant")),
        piece,
        more: Vec::new(),
        continues: lease.is_unsynced(),
        exists: lease.confirmed > 0,
        sync: false,
        follows: lease.confirmed,
        begun: now,
    }
}

/// Records that every copy has `bytes` bytes at the job's offset.
pub(crate) fn acknowledge(file: &mut File, job: &WriteJob, bytes: usize) {
    let Some(lease) = file.lease(job.lease) else { return };
    let offset = job.offset_in_chunk();
    let length = bytes as u64;

    // A write that was confirmed meanwhile may have reached the copies after the sync.
    let is_synced = job.sync && lease.confirmed == job.follows;
    lease.confirm(job.grant.chunk.version, job.begun);
    if job.piece.is_hole {
        lease.blocks.punch(offset, length, lease.confirmed);
    } else {
        lease.blocks.write(offset, length);
    }
    if is_synced {
        lease.adopted(&job.grant, Some((lease.confirmed, &ByteRanges::default())), job.begun);
    }
    lease.pieces.add(offset);
    if let Some(patch) = &mut lease.patch {
        patch.confirm(offset, bytes);
    }

    let end = job.piece.offset + length;
    lease.acked_end = lease.acked_end.max(end);
    file.acked_end = file.acked_end.max(end);
    if job.lease.index.raw() == 0 {
        file.content.set_layout(Layout::Chunks);
    }
}

/// Sends the dirty data of a file that fits inline, one piece at a time.
pub(crate) fn inline_step(file: &mut File, last_write: u64) -> Progress {
    let fits_inline = file.is_small() && file.buffer.end() <= INLINE_MAX;
    if !fits_inline || file.buffer.is_clean_up_to(last_write) {
        return Progress::Ready;
    }
    if file.changing || file.resizing || file.buffer.has_request() {
        return Progress::Wait(None);
    }
    match file.buffer.take(Take::UpTo(last_write), |_, _, _| true) {
        Some(piece) => {
            file.changing = true;
            file.writing_inline = true;
            Progress::Do(Action::WriteInline(InlineJob { piece, append: None }))
        }
        None => Progress::Ready,
    }
}
