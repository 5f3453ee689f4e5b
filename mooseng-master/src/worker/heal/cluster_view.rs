//! Answers the repair planner's queries from the rows and the registry: a chunk's next step, and the servers with free
//! space for it.

mod busy;
mod shards;

use std::time::Duration;

use mooseng_meta::ServerMode;
use mooseng_types::{CHUNK_SIZE, ChunkId, FormatVersion, Goal, ServerId, Strictness};

use super::super::Round;
use super::regions;
use super::runs::{Needs, Runs};
use super::steps::next_step;
use crate::multiregion::placement::protection::{choose_across, takes_data};
use crate::multiregion::placement::{Candidate, Choice, PlacementRequest, choose};
use crate::repair::{
    Availability, ChunkState, ClusterView, CopyState, Inspector, Step, Targets, assess_shards, contributing,
    is_best_possible, is_small, keeps_labels,
};

/// The planner's view of the rows and the registry.
pub(super) struct RoundView<'a, 'b> {
    pub(super) round: &'a Round<'b>,
    runs: Option<&'a mut Runs>,
    /// The number of placements that this view has computed.
    placements: usize,
    assumed: Assumed,
    /// The chunks for which a placement has found no server.
    pub(super) unplaced: Vec<ChunkId>,
}

/// What a placement assumes of the servers, whatever they report. If a placement fails as they are but succeeds under
/// an assumption, that assumption shows the obstacle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Assumed {
    Nothing,
    Idle,
    IdleAndEmpty,
}

impl<'a, 'b> RoundView<'a, 'b> {
    pub(super) fn assuming(round: &'a Round<'b>, assumed: Assumed) -> Self {
        Self { round, runs: None, placements: 0, assumed, unplaced: Vec::new() }
    }

    /// Creates a view in which small chunks share their placements.
    pub(super) fn with_runs(round: &'a Round<'b>, runs: &'a mut Runs) -> Self {
        Self { runs: Some(runs), ..Self::assuming(round, Assumed::Nothing) }
    }

    /// Returns what decides the place of a chunk's next full copy.
    pub(super) fn needs(&self, chunk: ChunkId) -> Option<Needs> {
        let inspector = self.round.inspector();
        let row = self.round.state().chunk(chunk)?;
        let demand = inspector.demand(chunk, &row);
        let ChunkState::Known { row, view, .. } =
            inspector.chunk_state_of(chunk, Some(row), Some(&demand.goals))
        else {
            return None;
        };
        let good = |(_, state): &&(ServerId, CopyState)| matches!(state, CopyState::Good { .. });
        let has_one = view.listed.iter().chain(view.unlisted.iter().filter(good));
        // A chunk that lacks copies has no moves, but a draining server must not occupy a place that another could take.
        let is_drained = |server| {
            self.round.registry.get(server).is_some_and(|server| server.mode == ServerMode::Draining)
        };
        let stays = |(server, _): &&(ServerId, CopyState)| {
            !view.moves.leaving.contains(server) && !is_drained(*server)
        };
        Some(Needs {
            goals: demand.while_written(),
            strictness: demand.strictness,
            is_small: is_small(self.round.state().chunk_table().copy_length(&row)),
            has_one: has_one.map(|(server, _)| *server).collect(),
            staying: view.listed.iter().filter(good).filter(stays).map(|(server, _)| *server).collect(),
            leaving: view.moves.leaving.clone(),
            must_widen: view.moves.must_widen,
            only_matching: !view.moves.leaving.is_empty() && view.moves.only_matching,
            to: view.moves.to,
        })
    }

    /// Chooses the server for a new full copy.
    pub(super) fn place_copy(
        &self,
        chunk: ChunkId,
        needs: &Needs,
        targets: &Targets<'_>,
    ) -> Option<ServerId> {
        let mut candidates = self.candidates(&needs.has_one);
        let taken = self.known(needs.staying.iter().copied());
        self.keep_widening(&mut candidates, &taken, needs);
        if let Some(to) = needs.to {
            let has_space =
                candidates.iter().any(|candidate| candidate.server == to && candidate.free_bytes > 0);
            return (has_space && targets.is_free(to)).then_some(to);
        }
        // Index 0 stands for a full copy.
        let places = self.place_or_wait(&candidates, &needs.staying, targets, |among| {
            Vec::from_iter(self.place_copy_among(chunk, needs, among, &taken).map(|server| (0, server)))
        });
        places.first().map(|(_, server)| *server)
    }

    fn place_copy_among(
        &self,
        chunk: ChunkId,
        needs: &Needs,
        candidates: &[Candidate<'_>],
        taken: &[Candidate<'_>],
    ) -> Option<ServerId> {
        let place = |goal: &Goal, taken: &[Candidate<'_>], only_matching: bool| {
            let placed = self.choose(chunk, goal, needs.strictness, candidates, taken).placed;
            placed.iter().find(|placed| placed.is_right || !only_matching).map(|placed| placed.server)
        };
        // This serves one goal by itself. Copies that do not count toward it do not occupy its failure domains, and
        // only a server that matches it is accepted, never a substitute.
        let for_own_goal = |goal: &Goal| {
            let others = Vec::from_iter(
                candidates
                    .iter()
                    .filter(|candidate| candidate.free_bytes > 0)
                    .map(|candidate| candidate.server),
            );
            let own = contributing(goal, &needs.staying, &others, self.round.registry);
            place(goal, &self.known(own.into_iter()), true)
        };
        // With several goals, or one that says what no two copies may share, each is first tried by itself. Then the
        // goals are tried against all staying copies. The last resort is a copy that no goal counts.
        let matching = needs
            .goals
            .iter()
            .filter(|goal| needs.goals.len() > 1 || goal.distinguish().is_some())
            .find_map(for_own_goal);
        matching
            .or_else(|| needs.goals.iter().find_map(|goal| place(goal, taken, needs.only_matching)))
            .or_else(|| self.place_uncounted_copy(chunk, needs, candidates, taken))
    }

    /// Chooses the server for a drained copy that a strict goal cannot count anywhere. It still adds redundancy, so it moves
    /// to a server that is no worse.
    fn place_uncounted_copy(
        &self,
        chunk: ChunkId,
        needs: &Needs,
        candidates: &[Candidate<'_>],
        taken: &[Candidate<'_>],
    ) -> Option<ServerId> {
        let Needs { goals, staying, leaving, .. } = needs;
        let registry = &*self.round.registry;
        let home = self.round.state().cells().home_region();
        if leaving.is_empty()
            || needs.only_matching
            || !is_best_possible(goals, staying, leaving, registry, home)
        {
            return None;
        }
        let suits =
            |to: &&Candidate<'_>| leaving.iter().all(|from| keeps_labels(goals, *from, to.server, registry));
        let candidates: Vec<_> = candidates.iter().filter(suits).copied().collect();
        let one_more = Goal::any(u8::try_from(taken.len() + 1).ok()?);
        self.choose(chunk, &one_more, needs.strictness, &candidates, taken)
            .placed
            .first()
            .map(|placed| placed.server)
    }

    /// Returns the eligible target servers, excluding those in `has_one`. One without space for a whole chunk counts as
    /// full, because it refuses every fetch.
    fn candidates(&self, has_one: &[ServerId]) -> Vec<Candidate<'a>> {
        let mut candidates =
            self.round.registry.candidates_for(self.round.group.state(), self.round.now, has_one);
        let rule = self.round.state().regions().protection();
        candidates.retain(|candidate| {
            self.round.ledger.availabilities.of(candidate.server) == Availability::Serving
                // The fetch could go to the hung disk, which may have an old copy, while writers wait for it.
                && self.round.registry.get(candidate.server).is_some_and(|server| !server.has_stalled_disk)
                && rule.is_none_or(|rule| takes_data(rule, candidate.region))
        });
        for candidate in &mut candidates {
            candidate.is_overloaded &= self.assumed == Assumed::Nothing;
            if self.assumed == Assumed::IdleAndEmpty {
                candidate.free_bytes = CHUNK_SIZE;
            } else if self.round.registry.get(candidate.server).is_none_or(|server| !server.can_fetch()) {
                candidate.free_bytes = 0;
            }
        }
        candidates
    }

    /// Limits the candidates for a copy to regions without one, if the copies that stay are in too few. Without a server
    /// there, any copy is better than none, unless the copy `must_widen`.
    fn keep_widening(&self, candidates: &mut Vec<Candidate<'a>>, staying: &[Candidate<'_>], needs: &Needs) {
        let Some(rule) = self.round.state().regions().protection() else { return };
        if rule.survives(staying.iter().map(|candidate| candidate.region), 1) {
            return;
        }
        let widens = |candidate: &Candidate<'_>| {
            rule.layout.holds_data(candidate.region)
                && staying.iter().all(|other| other.region != candidate.region)
        };
        if needs.must_widen
            || self.candidates(&[]).iter().any(|candidate| widens(candidate) && candidate.free_bytes > 0)
        {
            candidates.retain(widens);
        }
    }

    fn seed(&self, chunk: ChunkId) -> u64 {
        chunk.raw() ^ self.round.now.as_millis() as u64
    }

    fn known(&self, servers: impl Iterator<Item = ServerId>) -> Vec<Candidate<'a>> {
        servers.filter_map(|server| Some(self.round.registry.get(server)?.candidate(server))).collect()
    }

    fn choose(
        &self,
        chunk: ChunkId,
        goal: &Goal,
        strictness: Strictness,
        candidates: &[Candidate<'_>],
        taken: &[Candidate<'_>],
    ) -> Choice {
        let seed = self.seed(chunk);
        let request = PlacementRequest { goal, strictness, candidates, taken, writer: None, seed };
        match self.round.state().regions().protection() {
            Some(rule) if goal.code().is_none() => choose_across(&request, rule, &|_| false),
            _ => choose(&request),
        }
    }
}

impl ClusterView for RoundView<'_, '_> {
    fn step(&mut self, chunk: ChunkId, failing: &[ServerId]) -> Option<(Step, u64)> {
        let inspector = Inspector { avoided: failing, ..self.round.inspector() };
        let row = self.round.state().chunk(chunk);
        if let Some(search) = row.as_ref().and_then(|row| inspector.search(chunk, row)) {
            // Its steps read no data, and so count as those of a tiny copy.
            return search.step().map(|(_, step)| (step, 1));
        }
        match inspector.chunk_state_of(chunk, row, None) {
            ChunkState::Known { row, view, shards } => {
                let (_, next) = next_step(self.round, chunk, &view, shards.as_deref());
                let (_, step) = next?;
                Some((step, self.round.state().chunk_table().copy_length(&row)))
            }
            ChunkState::Encoded { row, view, code } => {
                let (_, next) = assess_shards(&view, code);
                let (_, step) = next?;
                Some((
                    regions::permitted(self.round, chunk, step)?,
                    self.round.state().chunk_table().copy_length(&row),
                ))
            }
            ChunkState::Unknown(copies) => Some((Step::Quarantine { copies }, 0)),
            ChunkState::Nothing => None,
        }
    }

    fn target(&mut self, chunk: ChunkId, targets: &Targets<'_>) -> Option<ServerId> {
        let needs = self.needs(chunk)?;
        // Small chunks with the same needs share one placement, a run, so that their server fetches them in one batch.
        let is_batched = self.has_batches() && needs.is_small && targets.failing.is_empty();
        let target = if is_batched
            && let Some(runs) = &mut self.runs
            && let Some(target) = runs.reuse(&needs, &|server| targets.is_free(server))
        {
            target
        } else {
            self.placements += 1;
            let target = self.place_copy(chunk, &needs, targets);
            if is_batched && let Some(runs) = &mut self.runs {
                runs.begin(needs, target);
            }
            target
        };
        if target.is_none() {
            self.unplaced.push(chunk);
        }
        target
    }

    fn places(&mut self, chunk: ChunkId, indexes: &[u8], targets: &Targets<'_>) -> Vec<(u8, ServerId)> {
        self.placements += 1;
        let places = self.place_replicas(chunk, indexes, targets);
        if places.is_empty() {
            self.unplaced.push(chunk);
        }
        places
    }

    fn distance(&self, from: ServerId, to: ServerId) -> Duration {
        self.round.registry.distance(from, to)
    }

    fn has_in_doubt(&self, server: ServerId, chunk: ChunkId) -> bool {
        self.round.registry.has_in_doubt(server, chunk)
    }

    fn is_fetching(&self, server: ServerId, chunk: ChunkId) -> bool {
        self.round
            .registry
            .get(server)
            .is_some_and(|known| known.fetching.contains(&chunk) && !known.is_slow())
    }

    fn disks(&self, server: ServerId) -> usize {
        let Some(known) = self.round.registry.get(server) else { return 1 };
        known.disks.iter().filter(|disk| !disk.failed).count()
    }

    fn has_batches(&self) -> bool {
        self.round.state().format_version() >= FormatVersion::RESILIENCE
    }

    fn placements(&self) -> usize {
        self.placements
    }
}
