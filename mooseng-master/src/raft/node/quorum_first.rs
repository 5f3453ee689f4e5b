//! Quorum-first replication: decides which voters get a new entry first.
//!
//! The leader sends an entry immediately only to as many voters as a majority needs. The others get it a moment later,
//! batched with the following entries into one message and one sync. With three masters this saves most of one
//! follower's work, and the leader's work for it.
//!
//! A race picks the preferred voters: once a second all get an entry at the same time, and the first to acknowledge are
//! preferred from then on. While that majority is slow, because a member is dead or the leader's disk is busy, all get
//! every entry immediately. So changes are delayed by [`DEFER_MAX`] at most once a second.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::eraftpb::{self, MessageType};

use super::{Node, Role};
use crate::raft::Message;
use crate::raft::convert::from_library;

/// The maximum time for which entries are deferred. It is also the extra latency of a change when a preferred master
/// has died.
const DEFER_MAX: Duration = Duration::from_millis(5);
/// The maximum number of deferred messages.
const DEFERRED_MAX: usize = 64;
/// The interval between races, and how long nothing is deferred after a majority was slow.
const RACE: Duration = Duration::from_secs(1);

/// A leader's quorum-first replication state.
#[derive(Debug, Default)]
pub(super) struct QuorumFirst {
    /// The term to which this state applies.
    term: u64,
    /// The voters that get entries immediately. While they are too few for a majority, all do.
    first: BTreeSet<u64>,
    /// Acknowledgements of this entry or a later one count for the race.
    race_from: u64,
    /// The time of the next race.
    next_race: Option<Duration>,
    /// Whether a majority was slow. No voter is then preferred until the next race.
    slow: bool,
    /// The deferred messages, in order.
    deferred: Vec<eraftpb::Message>,
    /// When the oldest deferred message was first seen.
    since: Option<Duration>,
}

impl Node {
    /// Defers the messages for masters that the majority does not need, and returns the rest.
    pub(super) fn defer_unneeded(&mut self, mut messages: Vec<eraftpb::Message>) -> Vec<eraftpb::Message> {
        let term = self.term();
        let leads = self.role() == Role::Leader;
        if !leads || self.quorum_first.term != term {
            self.quorum_first = QuorumFirst { term, ..QuorumFirst::default() };
        }
        if leads && self.quorum_first.first.len() >= self.needed() {
            let can_wait = |message: &mut eraftpb::Message| {
                message.msg_type == MessageType::MsgAppend && !self.quorum_first.first.contains(&message.to)
            };
            self.quorum_first.deferred.extend(messages.extract_if(.., can_wait));
        }
        messages
    }

    /// How many voters must confirm an entry, besides the leader.
    fn needed(&self) -> usize {
        self.raw.store().conf_state.voters.len() / 2
    }

    /// Returns the time by which [`Node::take_deferred`] has messages to send.
    #[must_use]
    pub fn deferred_until(&self) -> Option<Duration> {
        let QuorumFirst { deferred, since, .. } = &self.quorum_first;
        (!deferred.is_empty()).then(|| since.map_or(Duration::ZERO, |since| since + DEFER_MAX))
    }

    /// Returns the deferred messages once they are due.
    pub fn take_deferred(&mut self, now: Duration) -> Vec<Message> {
        if self.quorum_first.slow && self.quorum_first.next_race.is_none_or(|next| now >= next) {
            self.race(now);
        }
        let Some(oldest) = self.quorum_first.deferred.first() else {
            self.quorum_first.since = None;
            return Vec::new();
        };
        let waited = now.saturating_sub(*self.quorum_first.since.get_or_insert(now));
        if waited < DEFER_MAX && self.quorum_first.deferred.len() < DEFERRED_MAX {
            return Vec::new();
        }
        // The majority is slow if the oldest message has waited its full time, and none of its entries is committed
        // yet. Its `index` is that of the entry before them.
        let is_slow =
            waited >= DEFER_MAX && self.commit_index() <= oldest.index && !oldest.entries.is_empty();
        // A slow majority starts a race at once, which ends the preference for its voters. Otherwise the race waits for
        // its time, which is set here if none is scheduled yet.
        if is_slow || now >= *self.quorum_first.next_race.get_or_insert(now + RACE) {
            self.race(now);
        }
        self.quorum_first.slow = is_slow;
        self.quorum_first.since = None;
        std::mem::take(&mut self.quorum_first.deferred).into_iter().map(from_library).collect()
    }

    /// Stops deferring messages, because a preferred voter may be gone.
    pub(super) fn stop_deferring(&mut self) {
        self.quorum_first.first.clear();
        // A start in the distant past makes the deferred messages due at once.
        self.quorum_first.since = Some(Duration::ZERO);
    }

    /// Starts a race: the next entry goes to all members at once.
    fn race(&mut self, now: Duration) {
        self.quorum_first.next_race = Some(now + RACE);
        self.quorum_first.slow = false;
        self.quorum_first.first.clear();
        self.quorum_first.race_from = self.last_index() + 1;
    }

    /// Records that a peer has acknowledged the log up to `index`. A voter becomes preferred if the entry counts for
    /// the race and the preferred ones are still too few, unless a majority was slow.
    pub(super) fn record_ack(&mut self, peer: u64, index: u64) {
        let is_voter = self.raw.store().conf_state.voters.contains(&peer);
        if is_voter
            && !self.quorum_first.slow
            && index >= self.quorum_first.race_from
            && self.quorum_first.first.len() < self.needed()
        {
            self.quorum_first.first.insert(peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, campaign, drain_output, from, node};
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns master 2 as the leader of this many voters.
    fn leader(voters: u64) -> Node {
        let mut node = node(voters);
        campaign(&mut node);
        for id in 4..voters {
            node.step(NOW, from(id, MessageType::MsgRequestPreVoteResponse, 2));
        }
        drain_output(&mut node);
        for id in 3..=voters {
            node.step(NOW, from(id, MessageType::MsgRequestVoteResponse, 1));
        }
        drain_output(&mut node);
        assert_eq!(node.role(), Role::Leader);
        node
    }

    /// Returns a leader whose first entry all peers have acknowledged, in this order.
    fn confirmed<const N: usize>(voters: u64, order: [u64; N]) -> Node {
        let mut node = leader(voters);
        for peer in &order {
            confirm(&mut node, *peer, NOW);
        }
        // Discard the deferred commit notifications.
        drop([NOW, DEFER_MAX].map(|now| node.take_deferred(now)));
        node
    }

    fn confirm(node: &mut Node, peer: u64, now: Duration) {
        let index = node.last_index();
        node.step(now, Message { index, ..from(peer, MessageType::MsgAppendResponse, 1) });
        drain_output(node);
    }

    /// Proposes a command and returns the peers to which it is sent immediately.
    fn propose(node: &mut Node) -> BTreeSet<u64> {
        node.propose(b"x".to_vec()).unwrap();
        let mut recipients = BTreeSet::new();
        while let Some(output) = node.output() {
            recipients.extend(
                output
                    .messages
                    .iter()
                    .filter(|message| !message.entries.is_empty())
                    .map(|message| message.to),
            );
            if let Some(persist) = &output.persist {
                drop(node.persisted(persist.number));
            }
        }
        recipients
    }

    fn sent_later(node: &mut Node, now: Duration) -> Vec<(u64, usize)> {
        node.take_deferred(now).iter().map(|message| (message.to, message.entries.len())).collect()
    }

    #[test]
    fn entries_go_to_quorum_first() {
        let mut node = confirmed(3, [3, 1]);
        for _ in 0..3 {
            assert_eq!(propose(&mut node), BTreeSet::from([3]));
            confirm(&mut node, 3, NOW);
        }
        assert_eq!(node.commit_index(), node.last_index());
        assert_eq!(sent_later(&mut node, MS), []);
        assert_eq!(node.deferred_until(), Some(MS + DEFER_MAX));
        assert_eq!(sent_later(&mut node, MS + DEFER_MAX), [(1, 1); 3]);
        assert_eq!(node.deferred_until(), None);
    }

    #[test]
    fn slow_quorum_disables_deferral() {
        let mut node = confirmed(3, [3, 1]);
        assert_eq!(propose(&mut node), BTreeSet::from([3]));
        assert_eq!(sent_later(&mut node, MS), []);
        assert_eq!(sent_later(&mut node, MS + DEFER_MAX), [(1, 1)], "3 has not acknowledged");
        for _ in 0..3 {
            assert_eq!(propose(&mut node), BTreeSet::from([1, 3]));
            confirm(&mut node, 1, MS + DEFER_MAX);
        }
        assert_eq!(sent_later(&mut node, MS + DEFER_MAX + RACE), []);
        assert_eq!(propose(&mut node), BTreeSet::from([1, 3]), "a race");
        confirm(&mut node, 1, MS + DEFER_MAX + RACE);
        assert_eq!(propose(&mut node), BTreeSet::from([1]));
    }

    #[test]
    fn lost_peer_ends_deferral() {
        let mut node = confirmed(3, [3, 1]);
        assert_eq!(propose(&mut node), BTreeSet::from([3]));
        node.peer_lost(NOW, mooseng_types::MasterId::from_raw(3));
        assert_eq!(node.deferred_until(), Some(DEFER_MAX), "at once");
        assert_eq!(sent_later(&mut node, DEFER_MAX), [(1, 1)]);
    }

    #[test]
    fn five_voters_prefer_two_followers() {
        assert_eq!(propose(&mut confirmed(5, [3, 5, 1, 4])), BTreeSet::from([3, 5]));
    }
}
