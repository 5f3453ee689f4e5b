//! Assesses chunks, and records in the ledger their health and what they need.

use std::time::Duration;

use mooseng_meta::ChunkRow;
use mooseng_types::{ChunkId, FormatVersion, Goal, ServerId};

use super::cluster_view::RoundView;
use super::regions;
use crate::repair::{
    ChunkState, ChunkView, ClusterView, CopyState, Jobs, Mark, Search, ShardView, Step, Tally, Urgency,
    assess, assess_shards, next_encoding_step,
};
use crate::worker::Round;

/// Examines some chunks against one state.
pub(super) struct Examiner<'a, 'b> {
    pub(super) round: &'a mut Round<'b>,
    pub(super) jobs: &'a mut Jobs,
    /// The goal that these chunks have in common, if it is known.
    pub(super) goal: Option<Goal>,
}

impl Examiner<'_, '_> {
    /// Examines up to `limit` marked chunks that are due. Returns whether more are.
    pub(super) fn examine_marks(&mut self, limit: usize) -> bool {
        for (chunk, mark) in self.round.ledger.take_due(self.round.now, limit) {
            self.examine_marked(chunk, mark);
        }
        self.round.ledger.is_mark_due(self.round.now)
    }

    /// Examines a marked chunk. If its row has just changed again, only its needs during the write are considered,
    /// because a copy that its server has not yet reported again would look stale.
    fn examine_marked(&mut self, chunk: ChunkId, mark: Mark) {
        let (row, is_settled) = (self.round.state().chunk(chunk), mark.ready_at <= self.round.now);
        if is_settled || row.as_ref().is_some_and(|row| row.lease.is_some()) {
            self.assess(chunk, row.clone());
        } else {
            self.round.ledger.mark(chunk, mark.ready_at);
        }
        regions::note_dependence(self.round, chunk, row.as_ref(), is_settled);
    }

    /// Quiesces continuously written chunks that need repair.
    pub(super) fn poll_quiesced(&mut self) {
        self.round.ledger.quiescer.turn(self.round.now);
        for chunk in self.round.ledger.quiescer.held().collect::<Vec<_>>() {
            let row = self.round.state().chunk(chunk);
            if self.examine_uncommitted(chunk, row.as_ref()) {
                continue;
            }
            let ChunkState::Known { view, .. } = self.round.inspector().chunk_state(chunk) else {
                // Erasure-coded chunks are not written.
                self.round.ledger.quiescer.end(chunk);
                continue;
            };
            // A copy may look stale only because its server has not yet reported the last write. In that case the row's
            // mark triggers the check.
            let seems_old = view
                .listed
                .iter()
                .any(|(_, state)| matches!(state, CopyState::Stale { .. } | CopyState::Lost));
            if view.leased || !seems_old {
                self.examine(chunk, row);
            }
        }
    }

    /// Counts a chunk that has no commit yet, and has its lease recalled if a drain waits for it. Returns `false` for any other chunk.
    fn examine_uncommitted(&mut self, chunk: ChunkId, row: Option<&ChunkRow>) -> bool {
        let round = &mut *self.round;
        let Some(new) = row.and_then(|row| round.inspector().uncommitted_of(chunk, row)) else {
            return false;
        };
        if new.blocks_drain {
            round.ledger.quiescer.need(chunk, Urgency::Misplaced, round.now);
        } else {
            round.ledger.quiescer.end(chunk);
        }
        // The matrix counts the chunks of files. This one joins them early only if it needs attention.
        let tally = Some(new.tally).filter(|tally| tally.conditions().next().is_some());
        if tally.is_some() {
            // No row changes when the writer's session lapses.
            round.ledger.mark(chunk, round.now + round.limits.report_lag);
        }
        round.ledger.note(chunk, tally, None);
        self.jobs.follow(chunk, None);
        true
    }

    /// Examines a chunk that has this row, or none.
    pub(super) fn examine(&mut self, chunk: ChunkId, row: Option<ChunkRow>) {
        let is_settled = !self.round.ledger.awaits_report(chunk, self.round.now);
        let with_regions = self.round.state().regions().protection().map(|_| row.clone());
        self.assess(chunk, row);
        if let Some(row) = with_regions {
            regions::note_dependence(self.round, chunk, row.as_ref(), is_settled);
        }
    }

    /// After a restore, news of a successor concern its patch, and news of a patch concern the chunk underneath it.
    fn mark_relatives(&mut self, chunk: ChunkId, row: Option<&ChunkRow>) {
        let state = self.round.state();
        if !state.was_restored() {
            return;
        }
        let patch = row.is_none_or(ChunkRow::is_detached).then(|| state.predecessor(chunk)).flatten();
        let base = row.and_then(|row| Some(row.below.as_ref()?.chunk));
        if let Some(relative) = patch.or(base.filter(|base| self.round.ledger.sought.contains(*base))) {
            self.round.ledger.mark(relative, self.round.now);
        }
    }

    fn assess(&mut self, chunk: ChunkId, row: Option<ChunkRow>) {
        self.mark_relatives(chunk, row.as_ref());
        if self.examine_uncommitted(chunk, row.as_ref()) {
            return;
        }
        let round = &mut *self.round;
        let search = row.as_ref().and_then(|row| round.inspector().search(chunk, row));
        if search.is_some() {
            round.ledger.sought.insert(chunk);
        } else if !round.ledger.awaits_report(chunk, round.now) {
            round.ledger.sought.remove(chunk);
        }
        let step = match round.inspector().chunk_state_of(chunk, row, self.goal.as_ref()) {
            ChunkState::Known { row, view, shards } => {
                if view.is_quiet() {
                    round.ledger.release_version(chunk);
                }
                let (mut tally, next) = next_step(round, chunk, &view, shards.as_deref());
                let next = search.map_or(next, Search::step);
                // The tally is shown to users and allows for pending reports; repair assumes that unreported copies may
                // be lost.
                let awaits_report = round.ledger.awaits_report(chunk, round.now);
                // A writer's retries change the row of a missing chunk, but create no copy.
                if view.accepted.is_none()
                    && awaits_report
                    && !(view.leased && round.ledger.is_missing(chunk))
                {
                    tally = next_step(round, chunk, &view.as_if_reported(), shards.as_deref()).0;
                }
                follow_writer(round, chunk, &view, next.as_ref());
                // Health counts the chunks of files. The loss of a detached one only repeats a transfer.
                let tally = tally.filter(|_| !row.is_detached());
                round.ledger.note(chunk, tally, next.as_ref().map(|(urgency, _)| *urgency));
                if !awaits_report && view.listed.iter().any(|copy| !has_reported(round, copy)) {
                    round.ledger.mark(chunk, round.now + round.limits.report_lag / 2);
                }
                next.map(|(_, step)| step)
            }
            // The chunk was just encoded and its servers have not reported yet. A waiting writer is not delayed for
            // those reports.
            ChunkState::Encoded { .. }
                if round.ledger.awaits_report(chunk, round.now) && !round.ledger.is_decode_wanted(chunk) =>
            {
                return;
            }
            ChunkState::Encoded { row, view, code } => {
                round.ledger.quiescer.end(chunk);
                if view.committed == view.granted {
                    round.ledger.release_version(chunk);
                }
                let (tally, next) = assess_shards(&view, code);
                let next = search.map_or(next, Search::step);
                round.ledger.note(
                    chunk,
                    Some(tally).filter(|_| !row.is_detached()),
                    next.as_ref().map(|(urgency, _)| *urgency),
                );
                next.map(|(_, step)| step)
            }
            ChunkState::Unknown(copies) => {
                round.ledger.note_unknown(chunk, Some(Urgency::TooMany));
                Some(Step::Quarantine { copies })
            }
            ChunkState::Nothing => {
                round.ledger.quiescer.end(chunk);
                round.ledger.release_version(chunk);
                round.ledger.note(chunk, None, None);
                None
            }
        };
        let is_finding =
            matches!(step, Some(Step::Verify { .. } | Step::Add { .. } | Step::MoveShard { .. }));
        if is_finding && round.ledger.is_missing(chunk) {
            round.ledger.sought.insert(chunk);
        }
        self.jobs.follow(chunk, step.as_ref());
    }
}

/// Has a chunk quiesced while a writer keeps it from a step that is possible. No client is granted the lease until the
/// step is done.
fn follow_writer(round: &mut Round<'_>, chunk: ChunkId, view: &ChunkView, next: Option<&(Urgency, Step)>) {
    if !view.leased && !round.ledger.quiescer.knows(chunk) {
        return;
    }
    let wanted =
        if view.leased { next_step(round, chunk, &view.as_if_idle(), None).1 } else { next.cloned() };
    match wanted.filter(|(_, step)| is_possible(round, chunk, step)) {
        Some((urgency, _)) if view.leased => round.ledger.quiescer.need(chunk, urgency, round.now),
        Some(_) => {}
        None => round.ledger.quiescer.end(chunk),
    }
}

/// Returns a chunk's health and its next repair step.
pub(super) fn next_step(
    round: &Round<'_>,
    chunk: ChunkId,
    view: &ChunkView,
    shards: Option<&ShardView>,
) -> (Option<Tally>, Option<(Urgency, Step)>) {
    let (tally, next) = assess(view).unzip();
    // A copy that appears lost may be the only one left.
    let is_early = |copy: &(ServerId, CopyState)| {
        let seems_lost = matches!(copy.1, CopyState::Lost | CopyState::Stale { .. });
        seems_lost && (round.ledger.awaits_report(chunk, round.now) || !has_reported(round, copy))
    };
    let is_in_time = |step: &Step| match step {
        Step::Remove { server } => !view.listed.iter().any(|copy| copy.0 == *server && is_early(copy)),
        _ => true,
    };
    // Masters of an earlier release cannot decode these entries.
    let is_known = |step: &Step| {
        let settles = matches!(step, Step::BeginReconcile { .. } | Step::EndReconcile { .. });
        !settles || round.state().format_version() >= FormatVersion::CLASSES
    };
    let next = next.flatten().filter(|(_, step)| is_known(step) && is_in_time(step));
    let is_committed = tally.is_some();
    let next = match shards {
        Some(shards) if is_committed && round.state().format_version() >= FormatVersion::CODES => {
            next_encoding_step(shards, next)
        }
        _ => next,
    };
    (tally, next.and_then(|(urgency, step)| Some((urgency, regions::permitted(round, chunk, step)?))))
}

/// Whether a copy's lost or stale state is backed by a recent report. A silent server may hold data written since its
/// last one.
fn has_reported(round: &Round<'_>, (server, state): &(ServerId, CopyState)) -> bool {
    let heard = || round.registry.get(*server).filter(|it| !it.is_in_full_report())?.heard;
    let is_late = |heard: Duration| round.now.saturating_sub(heard) < round.limits.report_lag / 2;
    !matches!(state, CopyState::Lost | CopyState::Stale { .. }) || heard().is_some_and(is_late)
}

/// Whether a server is available for the step.
fn is_possible(round: &Round<'_>, chunk: ChunkId, step: &Step) -> bool {
    let responds = |id: &ServerId| round.registry.get(*id).is_none_or(|server| !server.has_stalled_disk);
    match step {
        Step::Fetch { .. } => RoundView::new(round).target(chunk, &|_| true).is_some(),
        Step::Refetch { server, .. } | Step::Reconcile { server, .. } => responds(server),
        Step::Verify { copies } => copies.iter().all(|(server, _)| responds(server)),
        Step::Quarantine { copies } => copies.iter().all(|(server, ..)| responds(server)),
        _ => true,
    }
}
