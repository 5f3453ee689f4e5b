//! A group's *pulses*: the heartbeats, or replies to them, that another thread sends while the event loop is blocked.
//! They postpone an election, but renew no leader lease.

use mooseng_types::{CellId, MasterId};

use super::{Group, PeerMessages};
use crate::raft::Pulse;

/// A pulse with what its envelope needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupPulse {
    cell: CellId,
    epoch: u64,
    pulse: Pulse,
}

impl GroupPulse {
    /// Returns the recipient and the batch for it.
    pub(crate) fn batch(&self) -> (MasterId, PeerMessages) {
        let message = self.pulse.message();
        let to = MasterId::from_raw(message.to);
        (to, PeerMessages { messages: vec![message], epoch: self.epoch, ..PeerMessages::of(self.cell) })
    }
}

impl Group {
    /// Returns the pulses that keep the current leader in place.
    pub(crate) fn pulses(&self) -> impl Iterator<Item = GroupPulse> {
        let cell = self.cell();
        let epoch = self.peer_epoch();
        let takes_part = !self.membership.removed && !self.is_superseded();
        let pulses = takes_part.then(|| self.node.pulses());
        pulses.into_iter().flatten().map(move |pulse| GroupPulse { cell, epoch, pulse })
    }
}
