//! Raft membership changes and leadership transfer.
//!
//! Members change one at a time, each change an entry of the log that counts when it is applied (Ongaro §4.1): any
//! majority of the old voters and any of the new ones then share a master. A new master is a learner first, and becomes
//! a voter when it has caught up.

use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::group_entry::ChangeEntry;
use mooseng_types::MasterId;
use raft::eraftpb::{self, ConfChangeType};

use super::timers::is_recent;
use super::{Node, Role};
use crate::raft::LogEntry;

/// A leader whose disk has been busy with one batch for this many election timeouts gives up leadership.
const STALL_ELECTIONS: u32 = 2;
/// The shortest election timeouts for which a leader that has resigned neither stands nor votes: three elections.
const RESIGNED_ELECTIONS: u32 = 6;
/// Entries that a member may lack and still count as caught up.
const CATCH_UP_LAG: u64 = 64;

/// A single membership change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MembershipChange {
    /// The master becomes a voter.
    Voter(MasterId),
    /// The master becomes a learner, which replicates the log but does not vote.
    Learner(MasterId),
    /// The master leaves the group.
    Remove(MasterId),
}

/// Why a membership change was not proposed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeError {
    /// Only the leader proposes.
    #[error("not the leader")]
    NotLeader,
    /// Another change is in progress.
    #[error("another membership change is in progress")]
    Busy,
}

impl MembershipChange {
    /// Returns the affected master.
    #[must_use]
    pub fn node(self) -> MasterId {
        match self {
            Self::Voter(id) | Self::Learner(id) | Self::Remove(id) => id,
        }
    }

    /// Returns the library's type of the change, and the number by which a log entry encodes it.
    fn kind(self) -> (ConfChangeType, u32) {
        match self {
            Self::Voter(_) => (ConfChangeType::AddNode, 0),
            Self::Remove(_) => (ConfChangeType::RemoveNode, 1),
            Self::Learner(_) => (ConfChangeType::AddLearnerNode, 2),
        }
    }

    fn to_library(self) -> eraftpb::ConfChange {
        let mut change = eraftpb::ConfChange::default();
        let (change_type, _) = self.kind();
        change.set_change_type(change_type);
        change.node_id = self.node().raw();
        change
    }

    /// Decodes the change in an entry and its context. Returns `None` if the entry holds none.
    #[must_use]
    pub fn of_entry(entry: &LogEntry) -> Option<(Self, Bytes)> {
        let change = ChangeEntry::decode(entry.data.clone())?;
        let id = MasterId::from_raw(change.node);
        let decoded = match change.kind {
            0 => Self::Voter(id),
            1 => Self::Remove(id),
            2 => Self::Learner(id),
            _ => return None,
        };
        (change.node != 0).then_some((decoded, change.context))
    }
}

impl Node {
    /// Proposes a change of the group; returns the index it will have if it is committed by this leader. `context`
    /// comes back from [`MembershipChange::of_entry`].
    pub fn propose_change(&mut self, change: MembershipChange, context: &[u8]) -> Result<u64, ChangeError> {
        if self.role() != Role::Leader || self.is_handing_over() {
            return Err(ChangeError::NotLeader);
        }
        // The library would replace a second change with an empty entry.
        if self.raw.raft.has_pending_conf() {
            return Err(ChangeError::Busy);
        }
        let mut encoded = change.to_library();
        encoded.context = Bytes::copy_from_slice(context);
        match self.raw.propose_conf_change(Vec::new(), encoded) {
            Ok(()) => Ok(self.raw.raft.raft_log.last_index()),
            Err(_) => Err(ChangeError::Busy),
        }
    }

    /// Applies the committed change at `index`. Returns whether it took effect; one that would leave no voter does not.
    pub fn apply_change(&mut self, index: u64, change: MembershipChange) -> bool {
        match self.raw.apply_conf_change(&change.to_library()) {
            Ok(state) => {
                let log = self.raw.mut_store();
                log.conf_state = state;
                log.conf_index = index;
                self.stop_deferring();
                self.step_down_if_removed();
                true
            }
            Err(error) => {
                tracing::error!(%error, ?change, "failed to apply a membership change; skipping it");
                false
            }
        }
    }

    /// Steps down if this master has been removed, which another leader may have proposed. A non-member must not lead
    /// or campaign, because the library would look up its missing progress.
    fn step_down_if_removed(&mut self) {
        if !self.is_member() && self.role() != Role::Follower {
            let term = self.term();
            self.raw.raft.become_follower(term, 0);
        }
    }

    /// All voters, as of the last entry applied.
    #[must_use]
    pub fn voters(&self) -> Vec<MasterId> {
        self.raw.store().conf_state.voters.iter().map(|id| MasterId::from_raw(*id)).collect()
    }

    /// Whether this master is in the group, as far as it knows.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.raw.raft.prs().get(self.raw.raft.id).is_some()
    }

    /// Returns the last index that `peer` has on disk, as known to the leader; 0 on other masters.
    #[must_use]
    pub fn matched(&self, peer: MasterId) -> u64 {
        self.raw.raft.prs().get(peer.raw()).map_or(0, |progress| progress.matched)
    }

    /// Whether a message from `peer` arrived within the last election timeout; every follower answers heartbeats. (The
    /// library's own flag is reset for all peers once per timeout, until the next heartbeat reply.)
    #[must_use]
    pub fn is_active(&self, peer: MasterId) -> bool {
        is_recent(self.last_contact.get(&peer.raw()), self.last_tick, &self.timers)
    }

    /// Records that a message from a peer arrived.
    pub(super) fn record_contact(&mut self, now: Duration, peer: u64) {
        if let Some(last_contact) = self.last_contact.get_mut(&peer) {
            *last_contact = now;
            return;
        }
        let members = self.raw.raft.prs();
        if members.get(peer).is_some() {
            self.last_contact.retain(|peer, _| members.get(*peer).is_some());
            self.last_contact.insert(peer, now);
        }
    }

    /// Whether `peer` is active and has nearly all of the leader's log, including the snapshot that precedes it. Always
    /// false on other masters.
    #[must_use]
    pub fn has_caught_up(&self, peer: MasterId) -> bool {
        let has = self.matched(peer);
        // Under load, a learner or a distant member always lacks the entries in flight, so it is compared with an
        // earlier end of the log.
        let may_trail = self.timers.is_distant || self.raw.store().conf_state.learners.contains(&peer.raw());
        let [(_, earlier_end), _] = self.recent_ends;
        let due = if may_trail { earlier_end.min(self.last_index()) } else { self.last_index() };
        let (purged, _) = self.raw.store().purged();
        self.role() == Role::Leader
            && self.is_active(peer)
            && has >= purged.max(1)
            && has + CATCH_UP_LAG >= due
    }

    /// Remembers where the log ended up to one election timeout ago. A distant member cannot have later entries yet.
    pub(super) fn sample_log_end(&mut self, now: Duration) {
        let [_, newer] = self.recent_ends;
        if now >= newer.0 + self.timers.election / 2 {
            self.recent_ends = [newer, (now, self.last_index())];
        }
    }

    /// Returns the best successor: an active voter that can serve, with sound storage and the most complete log.
    #[must_use]
    pub fn successor(&self) -> Option<MasterId> {
        let ready = |id: &MasterId| id.raw() != self.raw.raft.id && self.is_active(*id);
        // Among equals, the lowest id wins.
        self.voters().into_iter().filter(ready).max_by_key(|id| {
            (!self.unfit.contains(id), !self.impaired.contains(id), self.matched(*id), u64::MAX - id.raw())
        })
    }

    /// Asks `peer` to take over. Nothing is proposed meanwhile; within an election timeout either another master leads,
    /// or this one stands for election again.
    pub fn hand_over(&mut self, peer: MasterId) {
        if self.role() == Role::Leader && self.voters().contains(&peer) && !self.is_handing_over() {
            self.handed_over = Some(self.term());
            self.raw.transfer_leader(peer.raw());
        }
    }

    /// Steps down without a successor, and stays out of the election that follows, which its longer log would win.
    pub(crate) fn resign(&mut self, now: Duration) {
        self.step_down(self.term());
        self.silent_until = now + self.timers.election * RESIGNED_ELECTIONS;
    }

    /// Whether this leader waits for another to take over.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        self.role() == Role::Leader && self.handed_over == Some(self.term())
    }

    /// Steps down after a failed transfer. The transfer message may still be in flight, and its recipient is elected
    /// regardless of leases. So this term has no lease any more, and a new term voids the message.
    pub(super) fn end_failed_handover(&mut self) {
        if self.is_handing_over() && self.raw.raft.lead_transferee.is_none() {
            tracing::warn!("the leadership transfer timed out; stepping down for a new election");
            let term = self.term();
            self.raw.raft.become_follower(term, 0);
        }
    }

    /// Transfers leadership to a peer with all proposed entries if the leader's disk has stalled.
    pub(super) fn transfer_if_disk_stalled(&mut self, now: Duration) {
        if !self.is_persisting() {
            self.stalled = None;
            return;
        }
        let oldest_unpersisted = self.persisted + 1;
        let since = match self.stalled {
            Some((number, since)) if number == oldest_unpersisted => since,
            _ => {
                self.stalled = Some((oldest_unpersisted, now));
                now
            }
        };
        if self.role() != Role::Leader || now.saturating_sub(since) < self.timers.election * STALL_ELECTIONS {
            return;
        }
        let last = self.raw.raft.raft_log.last_index();
        if let Some(peer) = self.successor().filter(|peer| self.matched(*peer) >= last) {
            tracing::warn!(to = %peer, "the log disk has stalled; transferring leadership");
            self.stalled = None;
            self.hand_over(peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::MessageType;

    use super::super::testing::{NOW, campaign, drain_output, from, node};
    use super::*;
    use crate::raft::Message;

    /// Returns master 2 of three, whose log holds another leader's entry to remove it, not known to be committed.
    fn about_to_be_removed() -> Node {
        let mut node = node(3);
        let data = ChangeEntry { kind: 1, node: 2, ..Default::default() }.encode().into();
        let entry = LogEntry { kind: 1, term: 1, index: 1, data };
        node.step(NOW, Message { entries: vec![entry], ..from(1, MessageType::MsgAppend, 1) });
        assert_eq!(drain_output(&mut node), []);
        node
    }

    #[test]
    fn forged_commit_index_is_ignored() {
        let mut node = node(3);
        for commit in [1, 1 << 40, 1 << 62] {
            node.step(NOW, Message { commit, ..from(1, MessageType::MsgHeartbeat, 1) });
            drain_output(&mut node);
        }
        assert_eq!(node.commit_index(), 0);
        let entry = LogEntry { term: 1, index: 1, ..Default::default() };
        let append = Message { entries: vec![entry], commit: 1, ..from(1, MessageType::MsgAppend, 1) };
        node.step(NOW, append);
        drain_output(&mut node);
        assert_eq!((node.commit_index(), node.leader()), (1, Some(MasterId::from_raw(1))));
        node.step(NOW, from(1, MessageType::MsgHeartbeat, 1 << 62));
        assert_eq!(node.term(), 1, "a forged message cannot exhaust the terms");
    }

    #[test]
    fn removed_leader_steps_down() {
        let mut node = about_to_be_removed();
        campaign(&mut node);
        node.step(NOW, from(3, MessageType::MsgRequestVoteResponse, 2));
        drain_output(&mut node);
        assert_eq!((node.role(), node.term()), (Role::Leader, 2));
        node.step(NOW, Message { index: 2, ..from(3, MessageType::MsgAppendResponse, 2) });
        assert_eq!(drain_output(&mut node), [MembershipChange::Remove(MasterId::from_raw(2))]);
        assert_eq!(node.role(), Role::Follower);
        node.tick(Duration::from_secs(2));
        drain_output(&mut node);
        assert_eq!((node.role(), node.is_member()), (Role::Follower, false));
    }

    #[test]
    fn sole_voter_campaigns_only_with_durable_log() {
        let mut node = node(2);
        let data = ChangeEntry { kind: 1, node: 1, ..Default::default() }.encode().into();
        let entry = LogEntry { kind: 1, term: 1, index: 1, data };
        let append = from(1, MessageType::MsgAppend, 1);
        node.step(NOW, Message { entries: vec![entry], commit: 1, ..append.clone() });
        assert_eq!(drain_output(&mut node), [MembershipChange::Remove(MasterId::from_raw(1))]);
        let entry = LogEntry { term: 1, index: 2, ..Default::default() };
        node.step(NOW, Message { entries: vec![entry], index: 1, log_term: 1, ..append });
        let pass = |node: &mut Node, from: u64| {
            for beat in from..from + 20 {
                node.tick(Duration::from_millis(50 * beat));
            }
        };
        pass(&mut node, 1);
        assert_eq!(node.role(), Role::Follower);
        drain_output(&mut node);
        pass(&mut node, 21);
        assert_eq!(node.role(), Role::Leader);
    }

    #[test]
    fn removed_candidate_is_not_elected() {
        let mut node = about_to_be_removed();
        campaign(&mut node);
        assert_eq!((node.role(), node.term()), (Role::Candidate, 2));
        // A vote message may carry the commit index.
        node.raw.raft.raft_log.commit_to(1);
        assert_eq!(drain_output(&mut node), [MembershipChange::Remove(MasterId::from_raw(2))]);
        node.step(NOW, from(3, MessageType::MsgRequestVoteResponse, 2));
        drain_output(&mut node);
        assert_eq!(node.role(), Role::Follower);
    }
}
