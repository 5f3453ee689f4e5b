//! Drops dirty data that cannot be written, and records the loss for the programs that wrote it. Pure.

use std::time::Duration;

use mooseng_types::{ChunkCause, ChunkIndex};

use super::lease::{FaultOutcome, Phase, WriteLease};
use crate::pure::chunk::{Fault, Grant};
use crate::pure::file::piece::Piece;
use crate::pure::file::{File, LeaseKey};
use crate::{ClientError, Loss};

/// Forgets all dirty data and leases, without recording an error. Returns whether any data was not durable.
pub(crate) fn all(file: &mut File) -> bool {
    file.wakeup = true;
    let had_buffered_data = file.buffer.clear();
    let lost = had_buffered_data || file.leases.values().any(WriteLease::is_at_risk);
    file.leases.clear();
    file.mtime = None;
    file.acked_end = 0;
    file.content.invalidate_locations();
    if let Some(attr) = file.content.attr() {
        file.size = attr.size;
    }
    lost
}

/// Keeps lost data from extending the file at the next commit. Called after a lease was reset.
pub(crate) fn drop_acked_length(file: &mut File) {
    let uncommitted = file.leases.values().filter(|lease| lease.is_uncommitted());
    let surviving_end = uncommitted.map(|lease| lease.acked_end).max().unwrap_or(0);
    if surviving_end < file.acked_end {
        file.acked_end = surviving_end;
        hide_dropped(file);
    }
}

/// Hides the length, time and cached pages of dropped dirty data from programs.
pub(crate) fn hide_dropped(file: &mut File) {
    if file.buffer.is_empty() && file.acked_end == 0 {
        file.mtime = None;
    }
    let committed = file.content.attr().map_or(0, |attr| attr.size);
    file.size = committed.max(file.buffer.end()).max(file.acked_end);
    file.content.touch();
}

/// Handles a chain failure of a request other than a piece write.
pub(crate) fn chain_failed(file: &mut File, key: LeaseKey, grant: &Grant, fault: Fault, now: Duration) {
    let Some(lease) = file.lease(key) else { return };
    match lease.failed(grant, fault, now) {
        FaultOutcome::Again => {}
        FaultOutcome::Full => give_up_chunk(file, key.index, fault.cause),
        FaultOutcome::NoWritableCopy => chunk_without_copies(file, key, fault.cause),
    }
}

/// Handles a chunk with no writable copy: its pending data and its acknowledged but non-durable data are lost.
pub(crate) fn chunk_without_copies(file: &mut File, key: LeaseKey, cause: ChunkCause) {
    let has_lost_acked_data = match file.lease(key) {
        Some(lease) => lease.reset(),
        None => false,
    };
    if has_lost_acked_data {
        file.losses.note(Loss::Unwritable(cause));
        drop_acked_length(file);
    }
    give_up_chunk(file, key.index, cause);
}

/// Drops a chunk's unsent data, and fails the appends that wait for its lease.
fn give_up_chunk(file: &mut File, index: ChunkIndex, cause: ChunkCause) {
    let (count, _) = file.given_up;
    file.given_up = (count + 1, Some((index, cause)));
    lose_chunk(file, index, Loss::Unwritable(cause));
}

/// Drops a chunk's unsent data and records the loss.
fn lose_chunk(file: &mut File, index: ChunkIndex, loss: Loss) {
    if file.buffer.discard_chunk(index) {
        file.losses.note(loss);
        hide_dropped(file);
    }
}

/// Drops and reports data that could not be written for too long; keeping it would eventually block every other writer.
pub(crate) fn overdue_chunks(file: &mut File, now: Duration) {
    let overdue: Vec<_> = file
        .leases
        .iter()
        .filter(|(_, lease)| lease.failures.lasts(now) >= file.options.patience)
        .map(|(index, lease)| (*index, lease.failures.cause))
        .collect();
    file.wakeup |= !overdue.is_empty();

    for (index, cause) in overdue {
        // Some shards may have a piece that others lack, so they do not form a valid chunk.
        if let Some(lease) = file.leases.get(&index)
            && lease.code().is_some()
        {
            let key = LeaseKey { index, number: lease.number };
            chunk_without_copies(file, key, cause.unwrap_or(ChunkCause::Silent));
        }
        if file.buffer.discard_chunk(index) {
            file.losses.note(cause.map_or(Loss::NoAnswer, Loss::Unwritable));
        }

        let lease = file.lease_of(index);
        lease.failures = Default::default();
        let is_unused = lease.requests_in_flight == 0 && !lease.is_unsynced() && !lease.is_uncommitted();
        if is_unused && lease.phase == Phase::Wanted {
            file.leases.remove(&index);
        }
    }
}

/// Drops a piece that was in flight, and records the loss.
pub(crate) fn piece(file: &mut File, piece: &Piece, loss: Loss) {
    file.buffer.finish(piece);
    hide_dropped(file);
    file.losses.note(loss);
}

/// Maps the error of a failed commit or grant to the loss of its data.
pub(crate) fn loss_of(error: &ClientError) -> Loss {
    match error {
        ClientError::Refused(refusal) => Loss::Refused(*refusal),
        ClientError::Lost(loss) => *loss,
        _ => Loss::NoAnswer,
    }
}
