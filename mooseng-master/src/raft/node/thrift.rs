//! Quorum-first replication: decides which voters get a new entry first.
//!
//! The leader sends an entry immediately only to as many voters as a majority needs. The others get it a moment later,
//! batched with the following entries into one message and one sync. With three masters this saves most of one
//! follower's work, and the leader's work for it.
//!
//! A race picks the preferred voters: once a second all get an entry at the same time, and the first to acknowledge are
//! preferred from then on. While that majority is slow, because a member is dead or the leader's disk is busy, all get
//! every entry immediately. So changes are delayed by [`HOLD`] at most once a second.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::eraftpb::{self, MessageType};

use super::{Node, Role};
use crate::raft::Message;
use crate::raft::convert::from_library;

/// The maximum time for which entries are deferred. It is also the extra latency of a change when a preferred master
/// has died.
const HOLD: Duration = Duration::from_millis(5);
/// The maximum number of deferred messages.
const HELD_MAX: usize = 64;
/// The interval between races, and how long nothing is deferred after a majority was slow.
const RACE: Duration = Duration::from_secs(1);

/// A leader's quorum-first replication state.
#[derive(Debug, Default)]
pub(super) struct Thrift {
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
    held: Vec<eraftpb::Message>,
    /// When the oldest deferred message was first seen.
    since: Option<Duration>,
}

impl Node {
    /// Defers the messages for masters that the majority does not need, and returns the rest.
    pub(super) fn first_to_those_needed(
        &mut self,
        mut messages: Vec<eraftpb::Message>,
    ) -> Vec<eraftpb::Message> {
        let (term, leads) = (self.term(), self.role() == Role::Leader);
        if !leads || self.thrift.term != term {
            self.thrift = Thrift { term, ..Thrift::default() };
        }
        if leads && self.thrift.first.len() >= self.needed() {
            let can_wait = |it: &mut eraftpb::Message| {
                it.msg_type == MessageType::MsgAppend && !self.thrift.first.contains(&it.to)
            };
            self.thrift.held.extend(messages.extract_if(.., can_wait));
        }
        messages
    }

    /// How many voters must confirm an entry, besides the leader.
    fn needed(&self) -> usize {
        self.raw.store().conf_state.voters.len() / 2
    }

    /// Returns the time by which [`Node::take_held`] has messages to send.
    #[must_use]
    pub fn held_until(&self) -> Option<Duration> {
        let Thrift { held, since, .. } = &self.thrift;
        (!held.is_empty()).then(|| since.map_or(Duration::ZERO, |since| since + HOLD))
    }

    /// Returns the deferred messages once they are due.
    pub fn take_held(&mut self, now: Duration) -> Vec<Message> {
        if self.thrift.slow && self.thrift.next_race.is_none_or(|next| now >= next) {
            self.race(now);
        }
        let Some(oldest) = self.thrift.held.first() else {
            self.thrift.since = None;
            return Vec::new();
        };
        let waited = now.saturating_sub(*self.thrift.since.get_or_insert(now));
        if waited < HOLD && self.thrift.held.len() < HELD_MAX {
            return Vec::new();
        }
        let is_slow = waited >= HOLD && self.commit_index() <= oldest.index && !oldest.entries.is_empty();
        if is_slow || now >= *self.thrift.next_race.get_or_insert(now + RACE) {
            self.race(now);
        }
        self.thrift.slow = is_slow;
        self.thrift.since = None;
        std::mem::take(&mut self.thrift.held).into_iter().map(from_library).collect()
    }

    /// Stops deferring messages, because a preferred voter may be gone.
    pub(super) fn stop_holding(&mut self) {
        self.thrift.first.clear();
        self.thrift.since = Some(Duration::ZERO);
    }

    /// Starts a race: the next entry goes to all members at once.
    fn race(&mut self, now: Duration) {
        self.thrift.next_race = Some(now + RACE);
        self.thrift.slow = false;
        self.thrift.first.clear();
        self.thrift.race_from = self.last_index() + 1;
    }

    /// Records that a peer has acknowledged the log up to `index`.
    pub(super) fn note_confirmed(&mut self, peer: u64, index: u64) {
        let is_voter = self.raw.store().conf_state.voters.contains(&peer);
        if is_voter
            && !self.thrift.slow
            && index >= self.thrift.race_from
            && self.thrift.first.len() < self.needed()
        {
            self.thrift.first.insert(peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, from, let_happen, node, stand};
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns master 2 as the leader of this many voters.
    fn leader(voters: u64) -> Node {
        let mut node = node(voters);
        stand(&mut node);
        (4..voters).for_each(|id| node.step(NOW, from(id, MessageType::MsgRequestPreVoteResponse, 2)));
        let_happen(&mut node);
        (3..=voters).for_each(|id| node.step(NOW, from(id, MessageType::MsgRequestVoteResponse, 1)));
        let_happen(&mut node);
        assert_eq!(node.role(), Role::Leader);
        node
    }

    /// Returns a leader whose first entry all peers have acknowledged, in this order.
    fn confirmed<const N: usize>(voters: u64, order: [u64; N]) -> Node {
        let mut node = leader(voters);
        order.iter().for_each(|peer| confirm(&mut node, *peer, NOW));
        // Discard the deferred commit notifications.
        drop([NOW, HOLD].map(|now| node.take_held(now)));
        node
    }

    fn confirm(node: &mut Node, peer: u64, now: Duration) {
        let index = node.last_index();
        node.step(now, Message { index, ..from(peer, MessageType::MsgAppendResponse, 1) });
        let_happen(node);
    }

    /// Proposes a command and returns the peers to which it is sent immediately.
    fn propose(node: &mut Node) -> BTreeSet<u64> {
        node.propose(b"x".to_vec()).unwrap();
        let mut told = BTreeSet::new();
        while let Some(output) = node.output() {
            told.extend(output.messages.iter().filter(|it| !it.entries.is_empty()).map(|it| it.to));
            output.persist.iter().for_each(|persist| drop(node.persisted(persist.number)));
        }
        told
    }

    fn sent_later(node: &mut Node, now: Duration) -> Vec<(u64, usize)> {
        node.take_held(now).iter().map(|it| (it.to, it.entries.len())).collect()
    }

    #[test]
    fn entries_go_to_a_majority_at_once_and_to_the_others_together() {
        let mut node = confirmed(3, [3, 1]);
        for _ in 0..3 {
            assert_eq!(propose(&mut node), BTreeSet::from([3]));
            confirm(&mut node, 3, NOW);
        }
        assert_eq!(node.commit_index(), node.last_index());
        assert_eq!(sent_later(&mut node, MS), []);
        assert_eq!(node.held_until(), Some(MS + HOLD));
        assert_eq!(sent_later(&mut node, MS + HOLD), [(1, 1); 3]);
        assert_eq!(node.held_until(), None);
    }

    #[test]
    fn everybody_is_told_at_once_for_a_second_after_a_majority_was_slow() {
        let mut node = confirmed(3, [3, 1]);
        assert_eq!(propose(&mut node), BTreeSet::from([3]));
        assert_eq!(sent_later(&mut node, MS), []);
        assert_eq!(sent_later(&mut node, MS + HOLD), [(1, 1)], "3 has said nothing");
        for _ in 0..3 {
            assert_eq!(propose(&mut node), BTreeSet::from([1, 3]));
            confirm(&mut node, 1, MS + HOLD);
        }
        assert_eq!(sent_later(&mut node, MS + HOLD + RACE), []);
        assert_eq!(propose(&mut node), BTreeSet::from([1, 3]), "a race");
        confirm(&mut node, 1, MS + HOLD + RACE);
        assert_eq!(propose(&mut node), BTreeSet::from([1]));
    }

    #[test]
    fn nobody_waits_for_a_master_whose_connection_broke() {
        let mut node = confirmed(3, [3, 1]);
        assert_eq!(propose(&mut node), BTreeSet::from([3]));
        node.peer_lost(NOW, mooseng_types::MasterId::from_raw(3));
        assert_eq!(node.held_until(), Some(HOLD), "at once");
        assert_eq!(sent_later(&mut node, HOLD), [(1, 1)]);
    }

    #[test]
    fn of_five_masters_two_are_told_at_once() {
        assert_eq!(propose(&mut confirmed(5, [3, 5, 1, 4])), BTreeSet::from([3, 5]));
    }
}
