//! What a group contributes to the decision whether its leader can serve, and the ways in which that leader gives way.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_types::MasterId;

use super::Group;
use crate::raft::Role;

impl Group {
    /// Sets the members that cannot serve. No automatic transfer chooses one of them while another voter qualifies.
    pub(crate) fn set_unfit(&mut self, unfit: BTreeSet<MasterId>) {
        self.node.unfit = unfit;
    }

    /// Whether a transfer of the leadership to this voter would succeed.
    pub(crate) fn can_take_over(&self, voter: MasterId) -> bool {
        self.node.has_caught_up(voter) && !self.storage.is_damaged(voter)
    }

    /// Whether this master follows a leader, and would store an entry at once. If it lacks entries, they do not arrive.
    pub(crate) fn awaits_entries(&self) -> bool {
        self.node.role() == Role::Follower
            && self.node.leader().is_some()
            && !self.node.is_persisting()
            && !self.node.is_installing()
            && !self.is_saturated()
            && !self.needs_store()
    }

    /// Leaves the leadership to an election among the other voters, none of which has the whole log.
    pub(crate) fn resign(&mut self, now: Duration) {
        self.node.resign(now);
    }
}
