//! Turns the moves that a chunk's shards need into a transfer, or names what prevents one.

use mooseng_meta::{ChunkRow, ServerMode};
use mooseng_types::{ChunkId, Goal, ServerId};

use super::moves::has_rules;
use super::readiness::{Readiness, tie_breaker};
use super::shard_places::{ShardPlaces, VACANT};
use super::{CopyState, Inspector, Obstacle, ShardView, keeps_labels};
use crate::multiregion::placement::protection::{ShardRoom, takes_data};
use crate::registry::KnownServer;

fn is_good(state: &CopyState) -> bool {
    matches!(state, CopyState::Good { .. })
}

impl Inspector<'_> {
    /// Adds one of three results to the view of a readable chunk: a `transfer` that brings it closer to its goal, a
    /// `clearing` transfer that makes room for a lost or leaving shard, or the `obstacle` that prevents a transfer.
    pub(super) fn move_misplaced_shard(
        self,
        chunk: ChunkId,
        row: &ChunkRow,
        goal: &Goal,
        view: &mut ShardView,
    ) {
        let Some(code) = goal.code() else { return };
        if view.wanted != Some(code) || view.code != Some(code) {
            return;
        }
        // A move is planned only if none is running, no absent shard may return, and the good shards suffice for a
        // read.
        let is_steady = view.transfer.is_none()
            && view.listed.iter().all(|(_, state)| !state.may_return())
            && view.listed.iter().filter(|(_, state)| is_good(state)).count() >= code.data().into();
        if !is_steady || !has_rules(goal) || row.is_detached() {
            return;
        }
        // `VACANT` takes the position of a lost or leaving shard.
        let staying = |(id, state): &(ServerId, CopyState)| {
            if is_good(state) && !view.leaving.contains(id) { *id } else { VACANT }
        };
        let servers: Vec<ServerId> = view.listed.iter().map(staying).collect();
        let places = ShardPlaces::of(goal, &servers, self.registry);
        if places.misplaced().next().is_none() {
            return;
        }
        let mover = Mover { inspector: self, chunk, view, places, strict: self.demand(chunk, row).strict };
        if servers.contains(&VACANT) {
            view.clearing = mover.clearing();
        } else if let Some(transfer) = mover.transfer() {
            view.transfer = Some(transfer);
        } else {
            view.obstacle = mover.obstacle();
        }
    }
}

/// Chooses a move for one chunk, given the servers' present state.
struct Mover<'a> {
    inspector: Inspector<'a>,
    chunk: ChunkId,
    view: &'a ShardView,
    places: ShardPlaces<'a>,
    /// The strict goals of the files and snapshots that hold the chunk.
    strict: Vec<Goal>,
}

impl Mover<'_> {
    /// Returns the shard that should move next and its possible targets, whose readiness is `worst` or better.
    /// From best to worst, a server is `Ready`, `Full` or `Down`.
    fn next_move_tolerating(&self, worst: Readiness) -> Option<(usize, Vec<ServerId>)> {
        self.places.next_move(|shard, id| self.readiness(shard, id) <= worst)
    }

    fn transfer(&self) -> Option<(ServerId, ServerId)> {
        let (shard, targets) = self.next_move_tolerating(Readiness::Ready)?;
        Some((self.places.servers[shard], self.best(shard, targets)?))
    }

    fn obstacle(&self) -> Option<Obstacle> {
        if self.next_move_tolerating(Readiness::Full).is_some() {
            return Some(Obstacle::NoSpace);
        }
        let needs_server = !self.strict.is_empty()
            || self.places.needs_exchange()
            || self.next_move_tolerating(Readiness::Down).is_some();
        needs_server.then_some(Obstacle::NoServer)
    }

    /// Returns the transfer that makes room for a lost or leaving shard, or that moves a leaving one itself. Only a
    /// strict goal needs one, because it admits no substitute server.
    fn clearing(&self) -> Option<(ServerId, ServerId)> {
        if self.strict.is_empty() {
            None
        } else if self.next_move_tolerating(Readiness::Down).is_some() {
            self.transfer().filter(|(from, _)| *from != VACANT)
        } else {
            self.drain_misplaced()
        }
    }

    /// Moves a leaving shard that no server suits. Its present server must contribute nothing to the goal, so that any ready
    /// server is as good.
    fn drain_misplaced(&self) -> Option<(ServerId, ServerId)> {
        let ShardPlaces { goal, registry, .. } = &self.places;
        let listed = &self.view.listed;
        if !listed.iter().all(|(_, state)| is_good(state)) {
            return None;
        }
        let servers: Vec<ServerId> = listed.iter().map(|(id, _)| *id).collect();
        let misplaced = |servers: &[ServerId]| ShardPlaces::of(goal, servers, registry).misplaced().count();
        let contributes_nothing = |shard: &usize| {
            let mut rest = servers.clone();
            rest[*shard] = VACANT;
            misplaced(&rest) == misplaced(&servers)
        };
        let shard = (0..servers.len())
            .filter(|shard| self.places.servers[*shard] == VACANT)
            .find(contributes_nothing)?;
        let free = registry.iter().map(|(id, _)| id).filter(|id| !servers.contains(id));
        Some((
            servers[shard],
            self.best(shard, free.filter(|id| self.readiness(shard, *id) == Readiness::Ready))?,
        ))
    }

    fn best(&self, shard: usize, targets: impl IntoIterator<Item = ServerId>) -> Option<ServerId> {
        targets.into_iter().min_by_key(|&id| {
            let is_avoided = self.inspector.avoided.contains(&id);
            (
                !self.has_arrived(shard, id),
                is_avoided,
                self.places.crowding(shard, id),
                tie_breaker(self.chunk, id),
            )
        })
    }

    /// Whether a server already has the shard at this position, although the row does not list it. Indexes start at 1.
    fn has_arrived(&self, shard: usize, id: ServerId) -> bool {
        self.view.unlisted.iter().any(|(server, index, state)| {
            (*server, usize::from(*index), state.version()) == (id, shard + 1, Some(self.view.committed))
        })
    }

    fn readiness(&self, shard: usize, id: ServerId) -> Readiness {
        match self.inspector.registry.get(id) {
            Some(server) if self.is_eligible(shard, id, server) => {
                self.inspector.readiness(id, self.has_arrived(shard, id))
            }
            _ => Readiness::Excluded,
        }
    }

    /// Whether a server may take a shard when it is up and has space. Surviving the loss of a region outranks labels.
    fn is_eligible(&self, shard: usize, id: ServerId, server: &KnownServer) -> bool {
        let Inspector { state, registry, .. } = self.inspector;
        let places = &self.places;
        // `leaving` also names servers whose unlisted shard exceeds their region's limit. The region may have room for
        // just this shard, so a server that has received it does not count as leaving.
        let is_leaving = self.view.leaving.contains(&id) && !self.has_arrived(shard, id);
        // While regions are protected, each may hold only as many shards as the code can lose.
        let region_has_room = || {
            let Some(rule) = state.regions().protection() else { return true };
            let Some(code) = places.goal.code() else { return true };
            let mut room = ShardRoom::new(rule, code);
            for other in places.others(shard) {
                room.take(&other.place.region);
            }
            takes_data(rule, &server.place.region) && room.has(&server.place.region)
        };
        server.mode_for(state.cells().home_region()) == ServerMode::Normal
            && !is_leaving
            && keeps_labels(&self.strict, self.view.listed[shard].0, id, registry)
            && region_has_room()
    }
}
