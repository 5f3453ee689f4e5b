//! The invariants of the consensus core.

use mooseng_types::invariant;
use mooseng_types::validate::{Validate, Violation};
use raft::eraftpb::MessageType;

use super::{Node, Role};
use crate::raft::Message;

impl Validate for Node {
    fn validate(&self) -> Result<(), Violation> {
        let raft = &self.raw.raft;
        let (purged, _) = self.raw.store().purged();
        let (submitted_term, _) = self.term_submitted;
        let applied = raft.raft_log.applied;
        let commit = self.commit_index();
        let last = self.last_index();
        invariant!(commit <= last, "entry {commit} is committed, but the log ends at {last}");
        invariant!(
            applied.max(purged) <= commit,
            "an entry after the commit index {commit} is applied or purged"
        );
        invariant!(submitted_term <= self.term(), "the term has fallen below the stored one");
        invariant!(
            self.role() != Role::Leader || raft.vote == raft.id,
            "the leader has voted for another master"
        );
        invariant!(
            self.after_persist.is_empty() || self.is_persisting(),
            "messages wait for a log that is durable"
        );
        Ok(())
    }
}

impl Node {
    /// Checks that no message of a new output vouches for a vote or for entries while the log is being written.
    pub(super) fn validate_immediate(&self, messages: &[Message]) -> Result<(), Violation> {
        for message in messages.iter().filter(|message| self.is_persisting() && !message.reject) {
            let is = |kind: MessageType| message.kind == kind as u32;
            let vouches = is(MessageType::MsgRequestVoteResponse)
                || (is(MessageType::MsgAppendResponse) && message.index > 0);
            invariant!(!vouches, "{message:?} is sent before the log is durable");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::assert_violates;
    use crate::raft::node::testing::{from, node};

    #[test]
    fn commit_beyond_the_log_is_detected() {
        let mut node = node(3);
        assert_eq!(node.validate(), Ok(()));
        node.raw.raft.raft_log.committed = node.last_index() + 1;
        assert_violates(node.validate(), "the log ends");
    }

    #[test]
    fn vote_before_the_sync_is_detected() {
        let mut node = node(3);
        let vote = [from(1, MessageType::MsgRequestVoteResponse, 1)];
        assert_eq!(node.validate_immediate(&vote), Ok(()));
        node.submitted += 1;
        assert_violates(node.validate_immediate(&vote), "before the log is durable");
    }
}
