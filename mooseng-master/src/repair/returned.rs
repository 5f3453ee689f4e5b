//! Sets aside replicas that have appeared in a bad place, as those of an adopted disk may. Repair makes new ones instead,
//! because nothing would move them later.

use mooseng_meta::ServerMode;
use mooseng_types::{Code, Goal, ServerId};

use super::{Availability, ChunkView, CopyState, Inspector, ShardView, is_no_worse, is_shard_no_worse};

fn is_good(state: CopyState) -> bool {
    matches!(state, CopyState::Good { .. })
}

/// Whether an unlisted replica has reappeared. One that repair has just made, in a place that it chose, is verified.
fn has_returned(state: CopyState) -> bool {
    is_good(state) && !state.is_verified()
}

impl Inspector<'_> {
    /// Hides the unlisted copies that would replace an absent one badly, while the chunk has a good one.
    pub(super) fn hide_badly_placed_copies(self, goals: &[Goal], view: &mut ChunkView) {
        if view.unlisted.is_empty() || !view.listed.iter().any(|(_, state)| is_good(*state)) {
            return;
        }
        let Some(&(absent, _)) = view.listed.iter().find(|(_, state)| !is_good(*state)) else { return };
        let listed: Vec<ServerId> = view.listed.iter().map(|(server, _)| *server).collect();
        let suits = |to| is_no_worse(goals, &listed, absent, to, self.registry);
        view.unlisted.retain(|(server, state)| {
            let is_hidden = has_returned(*state) && self.has_better(*server, &listed, suits);
            !is_hidden
        });
    }

    /// Does the same for shards, while the chunk has enough.
    pub(super) fn hide_badly_placed_shards(self, goal: &Goal, code: Code, view: &mut ShardView) {
        let good = view.listed.iter().filter(|(_, state)| is_good(*state)).count();
        if view.unlisted.is_empty() || good < code.data().into() {
            return;
        }
        let listed: Vec<ServerId> = view.listed.iter().map(|(server, _)| *server).collect();
        let absent: Vec<u8> = (1..)
            .zip(&view.listed)
            .filter(|(_, (_, state))| !is_good(*state))
            .map(|(index, _)| index)
            .collect();
        view.unlisted.retain(|&(server, index, state)| {
            let suits = |to| is_shard_no_worse(goal, code, &listed, index, to, self.registry);
            let is_hidden =
                has_returned(state) && absent.contains(&index) && self.has_better(server, &listed, suits);
            !is_hidden
        });
    }

    /// Whether a server does not suit, while one outside `listed` does and can take a replica.
    fn has_better(self, server: ServerId, listed: &[ServerId], suits: impl Fn(ServerId) -> bool) -> bool {
        let mut others = self.registry.of_cell(self.state).filter(|(id, other)| {
            !listed.contains(id)
                && self.ledger.availabilities.of(*id) == Availability::Serving
                && other.mode == ServerMode::Normal
                && other.can_fetch()
                && !other.has_stalled_disk
        });
        !suits(server) && others.any(|(id, _)| suits(id))
    }
}
