//! Assesses chunks, and records in the ledger their health and what they need.
//!
//! A chunk is *marked* if it is to be examined at a given time. To *quiesce* a chunk is to keep writers away from it,
//! so that repair can work on it. A chunk is *sought* while repair looks for it on other servers, or under other
//! versions, than its row has.

use mooseng_meta::ChunkRow;
use mooseng_types::{ChunkId, Goal};

use super::obstacles::obstacle;
use super::regions;
use super::runs::Runs;
use super::steps::{has_reported, needed_step, next_step};
use crate::repair::{
    ChunkState, ChunkView, Condition, Jobs, Mark, Obstacle, Search, ShardView, Step, Tally, Urgency,
    assess_shards,
};
use crate::worker::Round;

/// Examines some chunks against one state.
pub(super) struct Examiner<'a, 'b> {
    pub(super) round: &'a mut Round<'b>,
    pub(super) jobs: &'a mut Jobs,
    pub(super) runs: &'a mut Runs,
    /// The goal that these chunks have in common, if it is known. It does not apply to shared or detached ones.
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

    /// Examines a marked chunk. One whose row keeps changing stays marked, which shows that its reports may lag.
    fn examine_marked(&mut self, chunk: ChunkId, mark: Mark) {
        if mark.ready_at > self.round.now {
            self.round.ledger.mark(chunk, mark.ready_at);
        }
        self.examine(chunk, self.round.state().chunk(chunk));
    }

    /// Quiesces continuously written chunks that need repair.
    pub(super) fn poll_quiesced(&mut self) {
        let now = self.round.now;
        // A write may have voided a job without ending it.
        for chunk in self.round.ledger.quiescer.turn(now) {
            self.jobs.forget(chunk);
        }
        for chunk in self.round.ledger.quiescer.held().collect::<Vec<_>>() {
            self.examine(chunk, self.round.state().chunk(chunk));
            if self.jobs.is_fetching(chunk) {
                self.round.ledger.quiescer.await_fetch(chunk, now);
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
        let needs_attention = new.tally.conditions().next().is_some();
        let tally = needs_attention.then_some(new.tally);
        if needs_attention {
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
        // `assess` consumes the row, so a copy is kept, but only if regions are in use.
        let kept_row = self.round.state().regions().protection().map(|_| row.clone());
        self.assess(chunk, row);
        if let Some(row) = kept_row {
            regions::note_dependence(self.round, chunk, row.as_ref(), is_settled);
        }
    }

    /// Marks the chunk whose search this one may affect, in a cell that has been restored. If this chunk is a successor
    /// (the result of merging a patch), that is the patch. If it is a patch, that is its base, provided that the base
    /// is sought.
    fn mark_relatives(&mut self, chunk: ChunkId, row: Option<&ChunkRow>) {
        let state = self.round.state();
        if !state.timelines().was_restored() {
            return;
        }
        let patch = if row.is_none_or(ChunkRow::is_detached) {
            state.shared_chunks().predecessor(chunk)
        } else {
            None
        };
        let base = row.and_then(|row| Some(row.below.as_ref()?.chunk));
        if let Some(relative) = patch.or(base.filter(|base| self.round.ledger.sought.contains(*base))) {
            self.round.ledger.mark(relative, self.round.now);
        }
    }

    /// Returns the goals of a chunk, or `None` if it has no row or the common goal applies. Also records in the ledger
    /// whether its holders have different goals, and whether they must be scanned.
    fn own_goals(&mut self, chunk: ChunkId, row: Option<&ChunkRow>) -> Option<Vec<Goal>> {
        let row = row.filter(|row| self.goal.is_none() || row.is_detached() || row.is_shared());
        let demand = row.map(|row| self.round.inspector().demand(chunk, row));
        let ledger = &mut *self.round.ledger;
        match &demand {
            Some(demand) if demand.is_mixed => ledger.mixed.insert(chunk),
            _ => ledger.mixed.remove(chunk),
        }
        match &demand {
            Some(demand) if demand.needs_scan => ledger.holder_scans.request(chunk),
            _ => ledger.holder_scans.forget(chunk),
        }
        demand.map(|demand| demand.goals)
    }

    /// Records a chunk's health and next step in the ledger, and ends its job if that no longer serves the step.
    fn assess(&mut self, chunk: ChunkId, row: Option<ChunkRow>) {
        self.mark_relatives(chunk, row.as_ref());
        if self.examine_uncommitted(chunk, row.as_ref()) {
            return;
        }
        let goals = self.own_goals(chunk, row.as_ref());
        let round = &mut *self.round;
        let search = row.as_ref().and_then(|row| round.inspector().search(chunk, row));
        if search.is_some() {
            round.ledger.sought.insert(chunk);
        } else if !round.ledger.awaits_report(chunk, round.now) {
            round.ledger.sought.remove(chunk);
        }
        let state = round.inspector().chunk_state_of(
            chunk,
            row,
            goals.as_deref().or(self.goal.as_ref().map(std::slice::from_ref)),
        );
        self.expect_reports(chunk, &state);
        if self.round.inspector().depends_on_one_host(&state) {
            self.round.ledger.on_one_host.insert(chunk);
        } else {
            self.round.ledger.on_one_host.remove(chunk);
        }
        let ledger = &mut *self.round.ledger;
        let step = match state {
            ChunkState::Known { row, view, shards } => {
                self.assess_copies(chunk, &row, &view, shards.as_deref(), search)
            }
            // The chunk was just encoded and its servers have not reported yet. A waiting writer is not delayed for
            // those reports.
            ChunkState::Encoded { .. }
                if ledger.awaits_report(chunk, self.round.now) && !ledger.is_decode_wanted(chunk) =>
            {
                return ledger.quiescer.end(chunk);
            }
            ChunkState::Encoded { row, view, code } => {
                ledger.quiescer.end(chunk);
                if view.committed == view.granted {
                    ledger.release_version(chunk);
                }
                let (tally, next) = assess_shards(&view, code);
                let step = self.record(chunk, &row, Some(tally), search.map_or(next, Search::step));
                if step.is_none() {
                    self.note_misplacement(chunk, view.obstacle);
                }
                step
            }
            ChunkState::Unknown(copies) => {
                ledger.quiescer.end(chunk);
                ledger.note_unknown(chunk, Some(Urgency::TooMany));
                Some(Step::Quarantine { copies })
            }
            ChunkState::Nothing => {
                ledger.quiescer.end(chunk);
                ledger.release_version(chunk);
                ledger.note(chunk, None, None);
                None
            }
        };
        let may_find_data =
            matches!(step, Some(Step::Verify { .. } | Step::Add { .. } | Step::MoveShard { .. }));
        if may_find_data && self.round.ledger.is_missing(chunk) {
            self.round.ledger.sought.insert(chunk);
        }
        if step.is_none() && self.round.ledger.quiescer.knows(chunk) {
            // Without a step, `follow` would also forget the chunk's failed attempts. This chunk only waits for its
            // writer, so they must still count.
            self.jobs.forget(chunk);
        } else {
            self.jobs.follow(chunk, step.as_ref());
        }
    }

    /// Records which versions the servers of a chunk have yet to report.
    fn expect_reports(&mut self, chunk: ChunkId, state: &ChunkState) {
        let expected = match state {
            ChunkState::Known { view, .. } => {
                self.round.inspector().expectations(chunk, view, self.round.limits.report_lag)
            }
            _ => Vec::new(),
        };
        self.round.ledger.expectations.set(chunk, expected);
    }

    fn assess_copies(
        &mut self,
        chunk: ChunkId,
        row: &ChunkRow,
        view: &ChunkView,
        shards: Option<&ShardView>,
        search: Option<Search>,
    ) -> Option<Step> {
        if view.is_quiet() {
            self.round.ledger.release_version(chunk);
        }
        let (tally, next) = next_step(self.round, chunk, view, shards);
        let step = self.record(chunk, row, tally, search.map_or(next, Search::step));
        self.follow_writer(chunk, view);
        if step.is_none() {
            self.note_misplacement(chunk, view.moves.blocked_by());
        }
        let round = &mut *self.round;
        // A copy may seem lost or stale only because its server's report is old, so the chunk is examined again.
        if !round.ledger.awaits_report(chunk, round.now)
            && view.listed.iter().any(|copy| !has_reported(round, copy))
        {
            round.ledger.mark(chunk, round.now + round.limits.report_lag / 2);
        }
        step
    }

    /// Records a chunk's health and the urgency of its next step. Returns that step, unless it must wait.
    fn record(
        &mut self,
        chunk: ChunkId,
        row: &ChunkRow,
        tally: Option<Tally>,
        next: Option<(Urgency, Step)>,
    ) -> Option<Step> {
        let ledger = &mut *self.round.ledger;
        // A holder that has not been read yet may need the copies that seem to be surplus.
        let lacks_copies = || {
            tally.is_some_and(|tally| tally.conditions().any(|condition| condition <= Condition::UnderGoal))
        };
        let must_wait = next.is_some() && ledger.holder_scans.is_unknown(chunk) && !lacks_copies();
        let next = if must_wait { None } else { next };
        let was_stuck = ledger.stuck.contains(chunk);
        // Health counts the chunks of files. The loss of a detached one only repeats a transfer.
        let counted = if row.is_detached() { None } else { tally };
        ledger.note(chunk, counted, next.as_ref().map(|(urgency, _)| *urgency));
        let (_, step) = next?;
        // A chunk that was stuck is set aside again if an obstacle remains.
        if was_stuck && self.find_obstacle(chunk, &step) {
            return None;
        }
        Some(step)
    }

    /// Records why a misplaced chunk has no step, unless it has one that waits for a writer or for another obstacle.
    fn note_misplacement(&mut self, chunk: ChunkId, obstacle: Option<Obstacle>) {
        let ledger = &mut *self.round.ledger;
        if let Some(obstacle) = obstacle
            && !ledger.quiescer.knows(chunk)
            && !ledger.stuck.contains(chunk)
        {
            ledger.note_stuck(chunk, obstacle);
        }
    }

    /// Sets a chunk aside if its step cannot be taken, and returns whether it did.
    pub(super) fn find_obstacle(&mut self, chunk: ChunkId, step: &Step) -> bool {
        let Some(obstacle) = obstacle(self.round, self.runs, chunk, step) else { return false };
        self.round.ledger.note_stuck(chunk, obstacle);
        true
    }

    /// Has a chunk quiesced while writers keep it from a step that is possible. No client is granted the lease until
    /// all steps are done.
    fn follow_writer(&mut self, chunk: ChunkId, view: &ChunkView) {
        if !view.leased && !self.round.ledger.quiescer.knows(chunk) {
            return;
        }
        let idle = if view.leased { &view.as_if_idle() } else { view };
        match needed_step(self.round, chunk, idle, None).1 {
            // The guard sets the chunk aside if its step is impossible, and then its writer is left alone.
            Some((_, step)) if self.find_obstacle(chunk, &step) => {}
            Some((urgency, _)) if view.leased => {
                self.round.ledger.quiescer.need(chunk, urgency, self.round.now)
            }
            Some(_) => {}
            None => self.round.ledger.quiescer.end(chunk),
        }
    }
}
