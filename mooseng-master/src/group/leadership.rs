//! The ways in which a leader gives way to another master.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_types::MasterId;

use super::Group;
use crate::raft::Node;

/// Transfers the leadership, or gives it up.
pub(crate) struct LeadershipHandler<'a> {
    node: &'a mut Node,
    successor_until: &'a mut Duration,
}

impl Group {
    pub(crate) fn leadership(&mut self) -> LeadershipHandler<'_> {
        LeadershipHandler { node: &mut self.node, successor_until: &mut self.successor_until }
    }

    /// Transfers leadership to the most up-to-date voter before this master stops. Returns the successor, or `None` if
    /// this master does not lead or no voter qualifies.
    pub fn hand_over(&mut self, now: Duration) -> Option<MasterId> {
        let to = self.node.successor()?;
        self.leadership().hand_over_to(now, to);
        self.node.is_handing_over().then_some(to)
    }

    /// Whether a new leader is expected soon, so that redirecting requests would be premature.
    pub(crate) fn awaits_successor(&self, now: Duration) -> bool {
        self.node.is_handing_over() || (self.node.leader().is_none() && now < self.successor_until)
    }
}

impl LeadershipHandler<'_> {
    /// Sets the members that cannot serve. No automatic transfer chooses one of them while another voter qualifies.
    pub(crate) fn set_unfit(&mut self, unfit: BTreeSet<MasterId>) {
        self.node.unfit = unfit;
    }

    /// Steps down, and leaves the choice of a successor to an election. This is for a leader that cannot transfer its
    /// leadership, because no other voter has the whole log.
    pub(crate) fn resign(&mut self, now: Duration) {
        self.node.resign(now);
    }

    /// Transfers leadership to `to`.
    pub(crate) fn hand_over_to(&mut self, now: Duration, to: MasterId) {
        self.node.hand_over(to);
        *self.successor_until = now + self.node.timers().election;
    }
}
