//! Determines the next step of a chunk in full copies.

use std::time::Duration;

use mooseng_types::{ChunkId, FormatVersion, ServerId};

use super::regions;
use crate::repair::{ChunkView, CopyState, ShardView, Step, Tally, Urgency, assess, next_encoding_step};
use crate::worker::Round;

/// A chunk's health, which is `None` before its first commit, and its next repair step, if it needs one.
type Assessment = (Option<Tally>, Option<(Urgency, Step)>);

/// Returns a chunk's health, and the step that may be taken now.
pub(super) fn next_step(
    round: &Round<'_>,
    chunk: ChunkId,
    view: &ChunkView,
    shards: Option<&ShardView>,
) -> Assessment {
    let (tally, next) = needed_step(round, chunk, view, shards);
    // An *open tail* is a file's last chunk whose copies may have synced bytes beyond the committed length. A change of
    // it would be refused, and repeated only a minute later. So it gets no step: closing the tail has the chunk
    // assessed again.
    if next.as_ref().is_some_and(|(_, step)| step.is_change()) && is_open_tail(round, chunk) {
        return (tally, None);
    }
    // The copy that is removed may be the only one left, unless the reports on all copies are current.
    let is_safe_now = |step: &Step| match step {
        Step::Remove { server } => {
            view.unreported.is_empty()
                && view.listed.iter().all(|copy @ (holder, _)| holder != server || has_reported(round, copy))
        }
        _ => true,
    };
    (tally, next.filter(|(_, step)| is_safe_now(step)))
}

fn is_open_tail(round: &Round<'_>, chunk: ChunkId) -> bool {
    let tails = round.state().session_table().tails();
    if tails.is_empty() {
        return false;
    }
    let tail = round.state().chunk(chunk).and_then(|row| tails.get(&row.inode));
    tail.is_some_and(|tail| tail.chunk == chunk)
}

/// Like [`next_step`], and includes a step that waits for reports.
pub(super) fn needed_step(
    round: &Round<'_>,
    chunk: ChunkId,
    view: &ChunkView,
    shards: Option<&ShardView>,
) -> Assessment {
    let (tally, next) = assess(view).unzip();
    // Masters of an earlier release cannot decode these entries.
    let is_supported = |step: &Step| {
        let reconciles = matches!(step, Step::BeginReconcile { .. } | Step::EndReconcile { .. });
        !reconciles || round.state().format_version() >= FormatVersion::CLASSES
    };
    let next = next.flatten().filter(|(_, step)| is_supported(step));
    let is_committed = tally.is_some();
    let next = match shards {
        Some(shards) if is_committed && round.state().format_version() >= FormatVersion::CODES => {
            next_encoding_step(shards, next)
        }
        _ => next,
    };
    (tally, next.and_then(|(urgency, step)| Some((urgency, regions::permitted(round, chunk, step)?))))
}

/// Whether a copy's state can be trusted. A lost or stale state needs a recent report, because a silent server may hold
/// data written since its last one. Any other state is trusted.
pub(super) fn has_reported(round: &Round<'_>, (server, state): &(ServerId, CopyState)) -> bool {
    let heard = || round.registry.get(*server).filter(|server| !server.is_in_full_report())?.heard;
    let is_recent = |heard: Duration| round.now.saturating_sub(heard) < round.limits.report_lag / 2;
    !matches!(state, CopyState::Lost | CopyState::Stale { .. }) || heard().is_some_and(is_recent)
}
