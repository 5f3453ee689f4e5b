//! Chooses the servers for new, lost and leaving shards, and for the full copies that replace shards.

use std::collections::BTreeSet;

use mooseng_types::{ChunkId, Code, Goal, ServerId, Strictness};

use super::RoundView;
use super::busy::{Places, without_failing};
use crate::multiregion::placement::protection::ShardRoom;
use crate::multiregion::placement::{Candidate, Placed, PlacementRequest, choose_shards};
use crate::repair::{ChunkState, CopyState, Targets};

/// The shards of a chunk that need servers.
#[derive(Clone, Copy)]
struct Shards<'a> {
    chunk: ChunkId,
    goal: &'a Goal,
    strictness: Strictness,
    indexes: &'a [u8],
    /// The servers of its other shards.
    staying: &'a [ServerId],
    /// Those that lack the labels for their shard.
    mislabelled: &'a [ServerId],
}

impl<'a> RoundView<'a, '_> {
    /// Chooses the servers for these shards, or for the full copies that replace shards. Index 0 stands for a full
    /// copy. An empty result means that no transfer can start now.
    pub(in crate::worker::heal) fn place_replicas(
        &self,
        chunk: ChunkId,
        indexes: &[u8],
        targets: &Targets<'_>,
    ) -> Places {
        let (row, view) = match self.round.inspector().chunk_state(chunk) {
            ChunkState::Known { row, shards: Some(view), .. } | ChunkState::Encoded { row, view, .. } => {
                (row, view)
            }
            _ => return Vec::new(),
        };
        let demand = self.round.inspector().demand(chunk, &row);
        let goal = demand.goal();
        let strictness = demand.strictness;
        let is_shard = |index: u8| index > 0;
        let builds_shards = indexes.iter().copied().any(is_shard);
        // A server holds at most one shard, and may also hold a full copy.
        let listed =
            view.indexes().zip(&view.listed).map(|(index, (server, state))| (*server, index, *state));
        // Only replicas of this version count as present: the committed one if shards join an existing layout, and the
        // granted one for a new layout. Leftovers of a failed attempt have a different version and are replaced.
        let current_version =
            if view.code.is_some() && builds_shards { view.committed } else { view.granted };
        // A surplus shard is removed only once the chunk is healthy, so it must not prevent its server from taking
        // another. Nor must the successor of a leaving shard, which waits for the lost ones.
        let unlisted = view
            .unlisted
            .iter()
            .copied()
            .filter(|(_, index, _)| indexes.contains(index) || !view.has_shard(*index));
        let present = listed.chain(unlisted).filter(|(_, index, state)| {
            matches!(state, CopyState::Good { version, .. } if *version == current_version)
                && is_shard(*index) == builds_shards
        });
        let present: Vec<(ServerId, u8)> = match view.code {
            None if builds_shards => {
                view.spread(current_version).into_iter().map(|(index, (server, _))| (server, index)).collect()
            }
            _ => present.map(|(server, index, _)| (server, index)).collect(),
        };
        let occupied: Vec<ServerId> = present.iter().map(|(server, _)| *server).collect();
        let candidates = self.candidates(&occupied);
        // Shards that are leaving and duplicate shards do not occupy a placement slot.
        let mut seen = BTreeSet::new();
        let stays = |(server, index): &&(ServerId, u8)| {
            !view.leaving.contains(server) && (!is_shard(*index) || seen.insert(*index))
        };
        let staying: Vec<ServerId> = present.iter().filter(stays).map(|(server, _)| *server).collect();
        if !builds_shards {
            let goal = goal.while_written();
            let taken = self.known(staying.iter().copied());
            return self.place_or_wait(&candidates, &staying, targets, |among| {
                let placed = self.choose(chunk, &goal, strictness, among, &taken).placed;
                indexes.iter().copied().zip(placed.iter().map(|placed| placed.server)).collect()
            });
        }
        let is_good = |index: &u8| present.iter().any(|(_, other)| other == index);
        // The chunk has a code only if it is stored as shards already. Unless lost shards are being rebuilt, an absent
        // shard that may return keeps its place.
        let are_lost = view.code.is_some() && !indexes.iter().any(is_good);
        let away =
            view.listed.iter().filter(|(_, state)| view.code.is_some() && !are_lost && state.may_return());
        let staying: Vec<ServerId> = staying.into_iter().chain(away.map(|(server, _)| *server)).collect();
        let mislabelled = &self.mislabelled(goal, &present);
        let shards = Shards { chunk, goal, strictness, indexes, staying: &staying, mislabelled };
        let has_regions = self.round.state().regions().protection().is_some();
        let limiting_code = if has_regions { view.code.or(view.wanted) } else { None };
        let place = |among: &[Candidate<'a>]| match limiting_code {
            Some(code) => self.place_within_limits(shards, code, are_lost, among.to_vec()),
            None => self.place_together(shards, among),
        };
        // If the shards of a new layout need different labels, an early shard could take the only server that suits a
        // later one. So they start all together, or not at all.
        if view.code.is_none() && goal.copies().windows(2).any(|pair| pair[0] != pair[1]) {
            let place_all =
                |among: &[Candidate<'a>]| Some(place(among)).filter(|all| all.len() == indexes.len());
            let places = place_all(&without_failing(&candidates, targets)).or_else(|| place_all(&candidates));
            let can_start = |places: &Places| places.iter().all(|(_, server)| targets.is_free(*server));
            return places.filter(can_start).unwrap_or_default();
        }
        self.place_or_wait(&candidates, &staying, targets, place)
    }

    /// Returns the servers of those shards whose labels they lack.
    fn mislabelled(&self, goal: &Goal, shards: &[(ServerId, u8)]) -> Vec<ServerId> {
        let is_wrong = |(id, index): &&(ServerId, u8)| {
            let (required, _) = goal.shard_group(*index);
            self.round
                .registry
                .get(*id)
                .is_some_and(|server| !required.wants_in(&server.place.labels, &server.place.region))
        };
        shards.iter().filter(is_wrong).map(|(id, _)| *id).collect()
    }

    /// Chooses the servers for these shards in one selection. They share the domain of a mislabelled shard if they must,
    /// since that moves away afterwards.
    fn place_together(&self, shards: Shards<'_>, candidates: &[Candidate<'_>]) -> Places {
        let Shards { chunk, goal, strictness, indexes, staying, mislabelled } = shards;
        let place = |ignored: &[ServerId]| {
            let taken = &self.known(staying.iter().copied().filter(|server| !ignored.contains(server)));
            let seed = self.seed(chunk);
            choose_shards(
                &PlacementRequest { goal, strictness, candidates, taken, writer: None, seed },
                indexes,
            )
        };
        let places = place(&[]);
        if places.is_empty() && !mislabelled.is_empty() { place(mislabelled) } else { places }
    }

    /// Chooses a server for each of these shards, so that no region gets more than the code may lose.
    /// Lost shards exceed that limit if they must and may: they move again when a region has room.
    fn place_within_limits(
        &self,
        shards: Shards<'_>,
        code: Code,
        may_exceed: bool,
        mut free: Vec<Candidate<'a>>,
    ) -> Places {
        let Shards { chunk, goal, strictness, indexes, staying, .. } = shards;
        let Some(rule) = self.round.state().regions().protection() else { return Vec::new() };
        let mut room = ShardRoom::new(rule, code);
        let mut taken = self.known(staying.iter().copied());
        for shard in &taken {
            room.take(shard.region);
        }
        let open: Vec<_> = free.iter().filter(|candidate| room.has(candidate.region)).copied().collect();
        let together = self.place_together(shards, &open);
        // The joint choice is used only if it places every shard within the limits. `take` uses up a region's room, so
        // the test runs on a copy of `room`.
        let mut left = room.clone();
        if together.len() == indexes.len()
            && together.iter().all(|(_, id)| left.take(self.round.registry.region_of(*id)))
        {
            return together;
        }
        // The limit outranks the labels, so the shards now choose one by one.
        let all = self.candidates(staying);
        let mut places = Vec::new();
        for &index in indexes {
            let is_open = |candidate: &Candidate<'_>| {
                room.has(candidate.region) && taken.iter().all(|other| other.server != candidate.server)
            };
            // A shard may go to a region without room only if the caller allows that, the regions are not protected at
            // present, and no region with room has a server for it.
            let exceeds = may_exceed && !rule.is_protected() && !all.iter().any(is_open);
            let allowed: Vec<_> =
                free.iter().filter(|candidate| exceeds || is_open(candidate)).copied().collect();
            // Shards of other groups would fill this group's slots, so only the limit accounts for them.
            let choice = self.choose(chunk, &goal.shard_group(index).0, strictness, &allowed, &[]);
            // The best server has the right labels, and then the fewest other shards on its host.
            let rank = |placed: &&Placed| {
                let chosen = allowed.iter().find(|candidate| candidate.server == placed.server);
                let is_on_same_host = |other: &&Candidate<'_>| {
                    chosen.is_some_and(|chosen| (chosen.region, chosen.host) == (other.region, other.host))
                };
                (!placed.is_right, taken.iter().filter(is_on_same_host).count())
            };
            let best = choice.placed.iter().min_by_key(rank).map(|placed| placed.server);
            if let Some(at) = free.iter().position(|candidate| Some(candidate.server) == best) {
                let chosen = free.remove(at);
                room.take(chosen.region);
                places.push((index, chosen.server));
                taken.push(chosen);
            }
        }
        places
    }
}
