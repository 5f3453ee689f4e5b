//! Finds the chunks that the failure of one host would make unreadable, and the move that ends that.
//!
//! Such a move comes after all others, and serves the goal's labels and the spread over racks and regions as well as
//! before. It leaves fewer replicas in excess on any host, and balancing adds none, so the moves end.

use std::collections::BTreeMap;

use mooseng_meta::{ChunkRow, ServerMode};
use mooseng_types::{ChunkId, Code, Goal, ServerId};

use super::readiness::{Readiness, tie_breaker};
use super::{
    ChunkState, ChunkView, CopyState, Inspector, Obstacle, ShardView, is_no_worse, is_shard_no_worse,
    keeps_labels,
};
use crate::registry::Registry;

/// The good replicas of a chunk, by host.
struct Spread<'a> {
    registry: &'a Registry,
    by_host: BTreeMap<&'a str, Vec<ServerId>>,
    /// How many replicas the chunk can lose.
    tolerated: usize,
}

impl<'a> Spread<'a> {
    /// Returns `None` unless one host has more of the replicas on `servers` than the chunk can lose.
    fn if_crowded(servers: &[ServerId], tolerated: usize, registry: &'a Registry) -> Option<Self> {
        let host = |server: &ServerId| registry.get(*server).map(|known| known.location().host);
        let is_crowded =
            |server| servers.iter().filter(|other| host(other) == host(server)).count() > tolerated;
        // A chunk with a single copy tolerates no loss, wherever that is. Every assessment comes here, so the table is
        // built only for the few crowded chunks.
        if tolerated == 0 || !servers.iter().any(is_crowded) {
            return None;
        }
        let mut by_host: BTreeMap<&str, Vec<ServerId>> = BTreeMap::new();
        for server in servers {
            by_host.entry(host(server)?).or_default().push(*server);
        }
        Some(Self { registry, by_host, tolerated })
    }

    fn of_copies(servers: &[ServerId], registry: &'a Registry) -> Option<Self> {
        Self::if_crowded(servers, servers.len().saturating_sub(1), registry)
    }

    fn of_shards(servers: &[ServerId], code: Code, registry: &'a Registry) -> Option<Self> {
        Self::if_crowded(servers, code.parity().into(), registry)
    }

    /// Returns the servers on the hosts with too many replicas.
    fn crowded(&self) -> impl Iterator<Item = ServerId> {
        self.by_host.values().filter(|servers| servers.len() > self.tolerated).flatten().copied()
    }

    /// Returns how many replicas the host of a server has.
    fn neighbours(&self, server: ServerId) -> usize {
        let on_host = self.registry.get(server).and_then(|known| self.by_host.get(known.location().host));
        on_host.map_or(0, Vec::len)
    }

    /// Whether the host of a server can take another replica.
    fn admits(&self, server: ServerId) -> bool {
        self.neighbours(server) < self.tolerated
    }
}

/// What can be done for a chunk that depends on one host.
enum Separation {
    Move {
        from: ServerId,
        to: ServerId,
    },
    /// A suitable server exists, but cannot take a replica now.
    Blocked(Obstacle),
    /// Only a change of the servers or of the goal helps, which has all chunks assessed again.
    Impossible,
}

fn good_servers(listed: &[(ServerId, CopyState)]) -> Vec<ServerId> {
    let good = listed.iter().filter(|(_, state)| matches!(state, CopyState::Good { .. }));
    good.map(|(server, _)| *server).collect()
}

impl Inspector<'_> {
    /// Whether the failure of one host would make a chunk unreadable, although its cell has another host.
    pub(crate) fn depends_on_one_host(self, state: &ChunkState) -> bool {
        let spread = match state {
            ChunkState::Known { row, view, .. } if !row.is_detached() && view.wanted > 1 => {
                Spread::of_copies(&good_servers(&view.listed), self.registry)
            }
            ChunkState::Encoded { row, view, code } if !row.is_detached() => {
                Spread::of_shards(&good_servers(&view.listed), *code, self.registry)
            }
            _ => None,
        };
        spread.is_some() && self.has_several_hosts()
    }

    fn has_several_hosts(self) -> bool {
        let home = self.state.cells().home_region();
        let staying =
            self.registry.iter().filter(|(_, server)| server.mode_for(home) != ServerMode::Draining);
        let mut hosts = staying.map(|(_, server)| server.location().host);
        let first = hosts.next();
        hosts.any(|host| Some(host) != first)
    }

    /// Moves a copy to another host if all are on one, and nothing else must move.
    pub(super) fn separate_copies(
        self,
        chunk: ChunkId,
        row: &ChunkRow,
        goals: &[Goal],
        view: &mut ChunkView,
    ) {
        let good = good_servers(&view.listed);
        let is_at_rest = view.moves.leaving.is_empty() && view.moves.changing_disk.is_empty();
        if !is_at_rest || good.len() < view.wanted || row.is_detached() {
            return;
        }
        if good.len() > view.wanted {
            self.keep_copy_on_other_host(goals, &good, view);
            return;
        }
        let Some(spread) = Spread::of_copies(&good, self.registry) else { return };
        let unlisted =
            |server| view.unlisted.iter().find(|(other, _)| *other == server).map(|(_, state)| *state);
        let has_arrived = |server| matches!(unlisted(server), Some(CopyState::Good { version, .. }) if version == view.committed);
        // Any other leftover on the target is removed first, which a pending move would prevent.
        let is_free = |server| {
            view.listed.iter().all(|(other, _)| *other != server)
                && (unlisted(server).is_none() || has_arrived(server))
        };
        let allows = |from, to| is_free(to) && self.allows_copy_move(goals, &good, from, to);
        match self.separation(chunk, &spread, has_arrived, allows) {
            Separation::Move { from, to } => {
                view.moves.replacements = if has_arrived(to) { vec![to] } else { Vec::new() };
                view.moves.leaving = vec![from];
                view.moves.to = Some(to);
                view.moves.only_matching = false;
            }
            Separation::Blocked(obstacle) => view.moves.obstacle = Some(obstacle),
            Separation::Impossible => {}
        }
    }

    /// Picks another surplus copy if removing the first choice would leave all copies on one host. That removal would
    /// undo a move, which would then begin again.
    fn keep_copy_on_other_host(self, goals: &[Goal], good: &[ServerId], view: &mut ChunkView) {
        let Some(surplus) = view.moves.first_to_remove(good) else { return };
        let rest: Vec<ServerId> = good.iter().copied().filter(|server| *server != surplus).collect();
        let Some(spread) = Spread::of_copies(&rest, self.registry) else { return };
        if spread.admits(surplus)
            && let Some(other) =
                spread.crowded().find(|from| self.allows_copy_move(goals, &rest, *from, surplus))
        {
            view.moves.spare.insert(0, other);
        }
    }

    fn allows_copy_move(self, goals: &[Goal], servers: &[ServerId], from: ServerId, to: ServerId) -> bool {
        self.keeps_protection(from, to)
            && keeps_labels(goals, from, to, self.registry)
            && is_no_worse(goals, servers, from, to, self.registry)
    }

    /// With regions, a replica stays in its own, as in balancing.
    fn keeps_protection(self, from: ServerId, to: ServerId) -> bool {
        self.state.regions().protection().is_none()
            || self.registry.region_of(from) == self.registry.region_of(to)
    }

    /// Moves a shard off a host that has more than the code can lose, if nothing else must move.
    pub(super) fn separate_shards(self, chunk: ChunkId, row: &ChunkRow, goal: &Goal, view: &mut ShardView) {
        let Some(code) = view.code else { return };
        if view.wanted != view.code || goal.code() != view.code {
            return;
        }
        let servers = good_servers(&view.listed);
        let is_at_rest = view.transfer.is_none() && view.leaving.is_empty() && view.changing_disk.is_empty();
        if !is_at_rest || servers.len() < view.listed.len() || row.is_detached() {
            return;
        }
        let Some(spread) = Spread::of_shards(&servers, code, self.registry) else { return };
        let index_on = |server: ServerId| (1..=u8::MAX).zip(&servers).find(|(_, other)| **other == server);
        let has_arrived = |to| {
            view.unlisted
                .iter()
                .any(|(server, _, state)| *server == to && state.version() == Some(view.committed))
        };
        let allows = |from, to| {
            let Some((index, _)) = index_on(from) else { return false };
            !servers.contains(&to)
                && self.keeps_protection(from, to)
                && keeps_labels(std::slice::from_ref(goal), from, to, self.registry)
                && is_shard_no_worse(goal, code, &servers, index, to, self.registry)
        };
        match self.separation(chunk, &spread, has_arrived, allows) {
            Separation::Move { from, to } => view.transfer = Some((from, to)),
            Separation::Blocked(obstacle) => view.obstacle = view.obstacle.or(Some(obstacle)),
            Separation::Impossible => {}
        }
    }

    /// Chooses among the moves that `allows` accepts. That check is costly, so the best targets are tried first.
    /// `has_arrived` tells whether a server already has the replica, although the row does not list it.
    fn separation(
        self,
        chunk: ChunkId,
        spread: &Spread<'_>,
        has_arrived: impl Fn(ServerId) -> bool,
        allows: impl Fn(ServerId, ServerId) -> bool,
    ) -> Separation {
        let home = self.state.cells().home_region();
        let mut targets = Vec::new();
        for (id, server) in self.registry.iter() {
            if server.mode_for(home) == ServerMode::Normal && spread.admits(id) {
                targets.push((self.readiness(id, has_arrived(id)), id));
            }
        }
        // The best target is ready, has the replica already, is not avoided, and has the fewest replicas on its host.
        targets.sort_by_cached_key(|&(readiness, id)| {
            (
                readiness,
                !has_arrived(id),
                self.avoided.contains(&id),
                spread.neighbours(id),
                tie_breaker(chunk, id),
            )
        });
        for (readiness, to) in targets {
            let Some(from) = spread.crowded().find(|from| allows(*from, to)) else { continue };
            return match readiness {
                Readiness::Ready => Separation::Move { from, to },
                Readiness::Full => Separation::Blocked(Obstacle::NoSpace),
                Readiness::Down | Readiness::Excluded => Separation::Blocked(Obstacle::NoServer),
            };
        }
        Separation::Impossible
    }
}
