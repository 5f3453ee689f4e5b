//! Follows a forced recovery of the root group on a master that must keep running for other cells.
//!
//! The recovered group keeps such masters as learners, and continues at an index beyond every log of the old group. Once
//! a Hello confirms the later epoch, this master stops taking part in the old group and exchanges messages only with the
//! new one, whose snapshot replaces its state. Until then the old state, with its cell map, stays readable.

use super::Group;

/// How many terms one epoch has, as a power of two.
const TERM_BITS: u32 = 32;

/// Returns the lowest term of a force-recovered group with this epoch.
pub(crate) fn first_term(epoch: u64) -> u64 {
    epoch.saturating_sub(1).min(u64::from(u32::MAX) >> 2) << TERM_BITS
}

impl Group {
    /// Whether the state is of an epoch that a forced recovery has ended. The master must not stand for election.
    pub(super) fn is_superseded(&self) -> bool {
        self.recovered_epoch > self.members.epoch
    }

    /// Returns the epoch of the masters with which this one exchanges Raft messages.
    pub(super) fn peer_epoch(&self) -> u64 {
        self.members.epoch.max(self.recovered_epoch)
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::CellId;

    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::time::Duration;

    use mooseng_meta::{CellCommand, Member, Membership, MemoryStore, MetaState, MetaStore};
    use mooseng_types::{FileName, InodeId};

    use super::*;
    use crate::core::testing::Leader;
    use crate::group::testing::{advance, voter};
    use crate::group::{PeerHello, Proposal, Ticket};
    use crate::raft::{Message, SnapshotMeta};

    #[test]
    fn master_with_cells_steps_down_and_takes_the_recovered_state() {
        let mut leader = Leader::new();
        let path = vec![(InodeId::ROOT, FileName::parse(b"a").unwrap())];
        let command =
            CellCommand::Create { path, region: String::new(), voters: vec![2], after: CellId::ROOT }.into();
        leader.core.groups.root_mut().enqueue(Proposal::own(command, Ticket::UNAWAITED));
        leader.pass(Duration::from_millis(100));
        assert!(!leader.core.state().cell_map().is_empty());

        let acknowledged = BTreeMap::new();
        let had = BTreeMap::new();
        leader.core.hello_received(&PeerHello {
            number: 1,
            address: "m1:1".into(),
            epoch: 2,
            acknowledged,
            had,
        });
        leader.pass(Duration::from_secs(5));
        let group = leader.core.groups.root_mut();
        assert!(!group.leads() && !group.is_removed(), "even the only voter must not lead again");
        assert!(!group.state().cell_map().is_empty());

        let index = 1 << 40;
        let term = first_term(2);
        let store: Arc<dyn MetaStore> = Arc::new(MemoryStore::new());
        let mut state = MetaState::open(Arc::clone(&store), CellId::ROOT).unwrap();
        let members = vec![Member { voter: false, ..voter(1) }, voter(2)];
        state.bootstrap(index, term, Membership { epoch: 2, members });
        store.write(&state.freeze().unwrap());
        let snapshot = Some(SnapshotMeta { index, term, voters: vec![2], learners: vec![1] });
        let message = Message { kind: 7, to: 1, from: 2, term, snapshot, ..Default::default() };
        group.snapshot_received(leader.now.mono, message, store);
        advance(group, leader.now);
        assert_eq!((group.members().epoch, group.state().applied_index()), (2, index));
        assert!(!group.is_superseded());
    }
}
