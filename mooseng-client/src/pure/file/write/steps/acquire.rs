//! Obtains the write lease of a chunk, and prepares its copies. Pure.

use std::time::Duration;

use mooseng_types::ChunkIndex;

use super::Progress;
use crate::Loss;
use crate::pure::chunk::PIECE_SIZE;
use crate::pure::file::write::buffer::Take;
use crate::pure::file::write::lease::Phase;
use crate::pure::file::{Action, File, GrantParams, LeaseKey};

/// What a step does about a lease that is being released.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfReleasing {
    /// It waits for the next lease, as all new work must.
    Wait,
    /// It uses the lease, to finish the work that was begun under it.
    Proceed,
}

/// Advances a chunk's lease. Returns `Ready` once it is usable.
pub(crate) fn next_step(
    file: &mut File,
    index: ChunkIndex,
    if_releasing: IfReleasing,
    now: Duration,
) -> Progress {
    // A lease on chunk 0 would make the masters refuse the inline write in flight.
    if file.resizing || (file.writing_inline && index.raw() == 0) {
        return Progress::Wait(None);
    }

    // Without the history of the previous lease, the wait for a failing server would start again.
    let past_failures = file.past_failures.remove(&index);
    let lease = file.lease_of(index);
    if let Some(past_failures) = past_failures
        && past_failures.is_recent(now)
        && lease.failures.since.is_none()
    {
        lease.failures = past_failures;
    }
    if lease.closing && if_releasing == IfReleasing::Wait {
        return Progress::Wait(None);
    }

    // Every copy may lack the unsynced data, so the next `fsync` must not report success.
    if lease.is_lost() {
        lease.give_up_unsynced();
        file.losses.note(Loss::Interrupted);
        file.wakeup = true;
    }

    // A piece size of 0 asks for full copies instead of erasure-coded shards.
    let encoded_piece_bytes = if may_encode(file, index) { PIECE_SIZE as u32 } else { 0 };
    let lease = file.lease_of(index);
    let key = LeaseKey { index, number: lease.number };
    if now < lease.failures.not_before {
        return Progress::Wait(Some(lease.failures.not_before));
    }
    match lease.phase {
        Phase::Wanted if lease.must_drain() => Progress::Wait(None),
        Phase::Wanted => {
            let params = GrantParams { piece: encoded_piece_bytes, ..lease.begin_grant_at(now) };
            Progress::Do(Action::Grant(key, params))
        }
        Phase::Granting | Phase::Preparing { running: true } => Progress::Wait(None),
        Phase::Preparing { running: false } => match (lease.grant.clone(), lease.begin_prepare()) {
            (Some(grant), Some(step)) => {
                lease.requests_in_flight += 1;
                Progress::Do(Action::Prepare(key, grant, step))
            }
            _ => Progress::Wait(None),
        },
        Phase::Held => Progress::Ready,
    }
}

/// Advances the lease of a later chunk while earlier pieces are still being sent, so that its round trip does not drain
/// the pipeline.
pub(crate) fn step_ahead(file: &mut File, which: Take, now: Duration) -> Option<Action> {
    for index in file.buffer.waiting_chunks(which) {
        if let Progress::Do(action) = next_step(file, index, IfReleasing::Wait, now) {
            return Some(action);
        }
    }
    None
}

/// Whether to ask for shards: the chunk is encodable, and enough unsent data begins at its start.
fn may_encode(file: &File, index: ChunkIndex) -> bool {
    is_encodable(file, index) && file.buffer.begins_with(index.start()) >= file.options.parts_from
}

/// Whether a chunk could be erasure-coded directly if it were written from its start.
pub(crate) fn is_encodable(file: &File, index: ChunkIndex) -> bool {
    let is_new = file.leases.get(&index).is_none_or(|lease| lease.grant.is_none());
    let has_inline_content = file.inline().is_some_and(|content| !content.is_empty());
    is_new && !has_inline_content && file.streams
}
