//! The invariants between the log, the state and the store of a group, at the end of a turn.

use mooseng_types::invariant;
use mooseng_types::validate::{Validate, Violation};

use super::Group;

impl Validate for Group {
    fn validate(&self) -> Result<(), Violation> {
        self.node.validate()?;
        invariant!(self.waiting.is_empty() || self.led_term.is_some(), "a follower has pending proposals");
        // One has a log and no state, and the other a state and no log yet.
        if self.storage.is_storeless || self.membership.bootstrapping {
            return Ok(());
        }
        let purged = self.flushing.purged;
        let durable = self.flushing.durable;
        let applied = self.state.applied_index();
        let commit = self.node.commit_index();
        invariant!(purged <= durable, "the log is purged up to {purged}, but the store is at {durable}");
        invariant!(durable <= applied, "the store is at {durable}, ahead of the state at {applied}");
        invariant!(applied <= commit, "entry {applied} is applied, but only {commit} is committed");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::Leader;
    use crate::invariants::assert_violates;

    #[test]
    fn purge_beyond_the_store_is_detected() {
        let mut leader = Leader::new();
        let group = leader.core.groups.root_mut();
        group.flushing.purged = group.flushing.durable + 1;
        assert_violates(group.validate(), "is purged");
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "is applied, but only")]
    fn turn_panics_once_an_uncommitted_entry_is_applied() {
        let mut leader = Leader::new();
        let group = leader.core.groups.root_mut();
        group.state.skip(group.node.commit_index() + 1);
        leader.pass(crate::core::MasterCore::next_tick());
    }
}
