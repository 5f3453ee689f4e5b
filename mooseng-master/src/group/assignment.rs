//! The parameters that a group takes from the cell map, which is the root cell's list of all other cells, and the end
//! of this master's replica of the group.

use mooseng_meta::MetaState;
use mooseng_types::CellId;

use super::{Effect, Event, Group, Peer, PeerMessages, Unready};

/// The parameters of a group whose cell is in the cell map.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Assignment {
    /// Whether the cell is known to have no group yet.
    pub(crate) may_bootstrap: bool,
    /// Whether all voters are in one region, so that Raft can use the timers of a local network.
    pub(crate) is_local: bool,
}

/// Whether the cell map of `root` controls a cell's group, and not the `cells` setting. That holds if the map lists the
/// cell or has removed it. It also holds after any forced recovery of the root cell (an epoch above 1), because that
/// may have lost the entry that created the cell.
pub(crate) fn follows_map(root: &MetaState, cell: CellId) -> bool {
    let map = root.cell_map();
    map.cell(cell).is_some() || map.was_removed(cell) || root.membership().epoch > 1
}

impl Group {
    /// Sets the group's parameters, and the masters that bootstrap it or are contacted to find it.
    pub(crate) fn assign(&mut self, assignment: Assignment, peers: Vec<Peer>) {
        self.assignment = Some(assignment);
        if self.config.peers != peers {
            self.config.peers = peers;
            self.effects.push(Effect::Relink);
        }
    }

    /// Whether the cell map decides on this group. Otherwise the configuration file does, as for the root group.
    pub(crate) fn is_assigned(&self) -> bool {
        self.assignment.is_some()
    }

    /// Drops the vote requests if this replica is empty and in no group. This master may have been removed from the
    /// cell, and have discarded a log that it had under the same member id. A candidate that does not know of the
    /// removal would count its vote, although the empty log cannot show that the candidate lacks committed entries.
    pub(super) fn withhold_votes(&self, batch: &mut PeerMessages) {
        if self.is_assigned() && self.is_outside() && !self.storage.is_storeless {
            batch.messages.retain(|message| !message.is_vote_request());
        }
    }

    /// Makes the next tick flush the rows of all applied entries, as it does after a membership change.
    pub(crate) fn flush_soon(&mut self) {
        self.flushing.group_changed = self.state.applied_index();
    }

    /// Ends this replica's part in the group, and refuses all proposals in progress.
    pub(crate) fn abandon(&mut self) {
        self.membership.removed = true;
        let proposed = std::mem::take(&mut self.waiting).into_values().filter_map(|(_, ticket)| ticket);
        let queued = std::mem::take(&mut self.queued).into_iter().map(|proposal| proposal.ticket);
        self.events
            .extend(proposed.chain(queued).map(|ticket| Event::Refused(ticket, Unready::LeaderChanged)));
        if self.led_term.take().is_some() {
            self.events.push(Event::LostLeadership);
        }
    }
}
