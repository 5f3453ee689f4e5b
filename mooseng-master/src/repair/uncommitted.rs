//! Assesses a chunk that is being written and has no commit yet. Repair cannot copy it, but it counts for health and for drains.

use mooseng_meta::{ChunkRow, ServerMode};
use mooseng_types::{ChunkId, RegionState, ServerId};

use super::{Condition, CopyState, Inspector, Tally};

/// A chunk under its first write lease.
#[derive(Debug)]
pub(crate) struct Uncommitted {
    pub(crate) row: ChunkRow,
    /// Its copies or shards, each with its index. One on a server that is up counts as good: the writer drops those that fail.
    pub(crate) replicas: Vec<(ServerId, u8, CopyState)>,
    pub(crate) tally: Tally,
    /// A server or disk that has a piece is being drained, or the chunk must move to another region.
    pub(crate) blocks_drain: bool,
}

impl Inspector<'_> {
    /// Returns the state of a chunk under its first write lease, or `None` if the chunk has a commit or no writer.
    pub(crate) fn uncommitted(self, chunk: ChunkId) -> Option<Uncommitted> {
        self.uncommitted_of(chunk, &self.state.chunk(chunk)?)
    }

    /// Like [`Self::uncommitted`], given the chunk's row.
    pub(crate) fn uncommitted_of(self, chunk: ChunkId, row: &ChunkRow) -> Option<Uncommitted> {
        let Self { state, registry, ledger, now, .. } = self;
        if !row.is_uncommitted() || row.lease.is_none() {
            return None;
        }
        let row = row.clone();
        let good = CopyState::Good { version: row.granted, verified: false };
        let state_on = |server| good.or_away(ledger.availabilities.of(server));
        let replicas: Vec<_> = row
            .layout
            .replicas(chunk)
            .map(|(server, replica)| (server, replica.index(), state_on(server)))
            .collect();
        // While the regions recover, a chunk that depends on one of them must move to another.
        let is_exposed = state.regions().protection().is_some_and(|rule| {
            *rule.state == RegionState::Recovering
                && !registry.survives(rule, chunk, &row.layout, |_, _| true)
        });
        let blocks_drain = is_exposed
            || row.layout.replicas(chunk).any(|(server, replica)| {
                registry.get(server).is_some_and(|server| server.mode == ServerMode::Draining)
                    || registry.copy(server, replica).is_some_and(|copy| copy.leaving)
            });
        let (needed, wanted) = match row.layout.code() {
            Some(code) => (code.data().into(), code.shards().into()),
            None => (
                1,
                state.goals().goal_for(&row, now).map_or(1, |(goal, _)| goal.while_written().copies().len()),
            ),
        };
        let live = replicas.iter().filter(|(.., state)| matches!(state, CopyState::Good { .. })).count();
        let condition = if row.lease.is_some_and(|holder| !state.session_table().session_is_active(holder)) {
            // The writer may be dead, and then the chunk never becomes part of a file.
            None
        } else if live < needed {
            Some(Condition::Missing)
        } else if live >= wanted {
            None
        } else if live == needed {
            Some(Condition::Endangered)
        } else {
            Some(Condition::UnderGoal)
        };
        let tally = Tally::with(wanted, live, condition.into_iter());
        Some(Uncommitted { row, replicas, tally, blocks_drain })
    }
}
