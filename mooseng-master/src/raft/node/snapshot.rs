//! Snapshot handling. The library decides when a snapshot is needed and at which index. The rows are transferred
//! separately, and the library is notified once all have arrived.

use std::time::Duration;

use mooseng_types::MasterId;
use raft::{SnapshotStatus, Storage as _, eraftpb};

use super::Node;
use crate::raft::convert::{from_library, to_library};
use crate::raft::memory_log::SnapshotPoint;
use crate::raft::{Message, validate};

impl Node {
    /// Reports that all rows of the snapshot in `message` have arrived. [`Output::install`](super::Output::install)
    /// follows if the snapshot is accepted.
    pub fn snapshot_received(&mut self, now: Duration, message: Message) {
        let message = to_library(message).and_then(|message| {
            validate::check_snapshot(&message, self.raw.raft.id)?;
            validate::check_against(&message, self.term(), self.last_index())?;
            Ok(message)
        });
        match message {
            Ok(message) => self.step_checked(now, message),
            Err(error) => tracing::warn!(%error, "dropped an invalid snapshot"),
        }
    }

    /// Becomes a follower without a leader, in at least this term, to await the snapshot of a force-recovered group.
    pub fn step_down(&mut self, term: u64) {
        self.raw.raft.become_follower(term.max(self.term()), raft::INVALID_ID);
    }

    /// Whether an accepted snapshot has yet to be reported in [`Output::install`](super::Output::install).
    #[must_use]
    pub fn has_accepted_snapshot(&self) -> bool {
        self.raw.raft.raft_log.unstable.snapshot.is_some()
    }

    /// Whether an accepted snapshot is not yet durable.
    pub(crate) fn is_installing(&self) -> bool {
        self.has_accepted_snapshot() || self.installing.is_some()
    }

    /// Returns the message of a snapshot at `index` or later, which does not interrupt the replication to `peer`. Returns
    /// `None` while the store has to be flushed, or the peer is sent a snapshot anyway.
    pub(crate) fn extra_snapshot(&self, peer: MasterId, index: u64) -> Option<Message> {
        let progress = self.raw.raft.prs().get(peer.raw())?;
        if progress.pending_snapshot != 0 {
            return None;
        }
        let mut message = eraftpb::Message::new();
        message.set_snapshot(self.raw.store().snapshot(index, peer.raw()).ok()?);
        message.set_msg_type(eraftpb::MessageType::MsgSnapshot);
        Some(Message { to: peer.raw(), from: self.raw.raft.id, term: self.term(), ..from_library(message) })
    }

    /// Reports whether the rows of a snapshot reached `peer`.
    pub fn snapshot_sent(&mut self, peer: MasterId, arrived: bool) {
        if !arrived
            && self.raw.raft.prs().get(peer.raw()).is_some_and(|progress| progress.pending_snapshot > 0)
        {
            self.backlog().release(peer.raw());
        }
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(peer.raw(), status);
    }

    /// Sets the index at which a snapshot can be sent, which is the store's durable index; `None` while the store is
    /// changing.
    pub fn set_snapshot_point(&mut self, index: Option<u64>) {
        let point = index.and_then(|index| Some(SnapshotPoint { index, term: self.term_of(index)? }));
        self.raw.mut_store().snapshot_point = point;
    }

    /// Whether a peer needs a snapshot, and [`Node::set_snapshot_point`] has not been recent enough for it. The call
    /// clears the flag, so it reports each request once.
    #[must_use]
    pub fn wants_snapshot(&self) -> bool {
        self.raw.store().snapshot_wanted.take()
    }

    /// Replaces the log with the snapshot in `ready`, and returns its index and term.
    pub(super) fn take_snapshot(&mut self, ready: &raft::Ready) -> Option<(u64, u64)> {
        if ready.snapshot().is_empty() {
            return None;
        }
        let metadata = ready.snapshot().get_metadata();
        self.raw
            .mut_store()
            .restart_after((metadata.index, metadata.term), metadata.get_conf_state().clone());
        Some((metadata.index, metadata.term))
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::MessageType;

    use super::super::Role;
    use super::super::testing::{NOW, drain_output, from, node};
    use super::*;
    use crate::raft::SnapshotMeta;

    #[test]
    fn pending_snapshot_blocks_campaign() {
        let mut node = node(3);
        let snapshot = SnapshotMeta { index: 117, term: 1, voters: vec![2], learners: vec![3] };
        let message = Message { snapshot: Some(snapshot), ..from(3, MessageType::MsgSnapshot, 1) };
        node.snapshot_received(NOW, message);
        assert!(node.has_accepted_snapshot());
        for tick in 1..200 {
            node.tick(Duration::from_millis(10 * tick));
        }
        assert_eq!(node.role(), Role::Follower);
        drain_output(&mut node);
        for tick in 200..400 {
            node.tick(Duration::from_millis(10 * tick));
        }
        assert_eq!(node.role(), Role::Leader, "the only voter of the group that the snapshot is of");
    }
}
