//! Leader leases, and the rules they impose on voters.
//!
//! With each heartbeat the leader asks its peers for a confirmation (the read-index protocol, Ongaro §6.4) that carries
//! the time at which it asked. Once a majority has answered, no other leader can be elected before that time plus the
//! lease's length, because
//! - a voter grants no vote for a while after contact with a leader: for the shortest election timeout (§6.4.1), or for
//!   the length of a lease if its connection to the leader broke, which alone proves nothing about the leader;
//! - a restarted voter is silent for the longest election time-out;
//! - a leader that asks another to take over, whose election no voter refuses, gives up its lease for good in that term.
//!
//! Timers may differ between masters. Each voter states the length of its promise with its confirmation, and the lease is
//! only as long as a majority has promised. The leader treats its lease as expired a tenth early, to allow for clock drift.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::validate::Violation;
use mooseng_types::{MasterId, invariant};
use raft::{CAMPAIGN_TRANSFER, eraftpb};

use super::{Node, Role};

/// A master's knowledge of the current leader's lease, whether its own or another's.
#[derive(Debug)]
pub(super) struct Lease {
    length: Duration,
    /// The promise assumed of a voter that states none, as earlier releases do.
    unstated: Duration,
    /// As leader: each voter's last confirmation.
    confirmations: BTreeMap<u64, Confirmation>,
    /// As leader: the expiry time of the lease, and its term.
    until: Duration,
    term: u64,
    /// The term in which the lease was last requested.
    asked_in: u64,
    /// The number of the last heartbeat interval, counted from the clock's origin.
    beat: u128,
    /// As voter: the time of the last contact with the leader.
    last_contact: Option<Duration>,
    /// As voter: the end of the promises made before the length last changed.
    promised_until: Duration,
    lost: Option<Lost>,
}

/// A voter's reply to a request for the lease.
#[derive(Clone, Copy, Debug)]
struct Confirmation {
    /// The term and time of the request.
    request: (u64, Duration),
    promise: Duration,
}

/// Decodes the term and time in the context of a heartbeat.
fn request_of(context: &[u8]) -> Option<(u64, Duration)> {
    let (term, at) = context.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*term), Duration::from_nanos(u64::from_be_bytes(at.try_into().ok()?))))
}

/// A leader whose connection broke.
#[derive(Clone, Copy, Debug)]
struct Lost {
    leader: u64,
    term: u64,
    at: Duration,
    /// When to stand for election next, once its lease is over.
    campaign_at: Option<Duration>,
}

impl Lease {
    pub(super) fn new(length: Duration) -> Self {
        Self {
            length,
            unstated: length,
            confirmations: BTreeMap::new(),
            promised_until: Duration::ZERO,
            until: Duration::ZERO,
            term: 0,
            asked_in: 0,
            beat: 0,
            last_contact: None,
            lost: None,
        }
    }

    /// Changes the length of future promises. The one that was made at the last contact keeps its old length.
    pub(super) fn set_length(&mut self, length: Duration) {
        let until = self.last_contact.map_or(Duration::ZERO, |last_contact| last_contact + self.length);
        self.promised_until = self.promised_until.max(until);
        self.length = length;
    }

    pub(super) fn record_leader_contact(&mut self, now: Duration) {
        self.last_contact = Some(now);
        self.lost = None;
    }

    /// As voter: whether a promise still holds that was made before the length last changed.
    pub(super) fn has_earlier_promise(&self, now: Duration) -> bool {
        now < self.promised_until
    }

    /// As voter: whether a leader may still rely on this master for its lease.
    fn is_promised(&self, now: Duration) -> bool {
        self.has_earlier_promise(now)
            || self.last_contact.is_some_and(|last_contact| now < last_contact + self.length)
    }

    /// As leader: checks that a majority of the voters has made promises that last as long as the renewed lease.
    fn validate_renewal(&self, voters: usize) -> Result<(), Violation> {
        let covers = |confirmation: &&Confirmation| {
            let (term, asked_at) = confirmation.request;
            term == self.term && asked_at.saturating_add(confirmation.promise) >= self.until
        };
        // The leader counts as one of them.
        let promised = 1 + self.confirmations.values().filter(covers).count();
        invariant!(
            2 * promised > voters,
            "the lease outlasts the promises of all but {promised} of {voters} voters"
        );
        Ok(())
    }
}

impl Node {
    /// Whether this master leads, has applied all entries of former leaders, and holds a lease that is valid at `now`.
    /// Its applied state is then current.
    #[must_use]
    pub fn may_serve_reads(&self, now: Duration) -> bool {
        self.role() == Role::Leader
            && self.lease.term == self.term()
            && now < self.lease.until
            && self.handed_over != Some(self.term())
            && self.raw.raft.apply_to_current_term()
    }

    /// Whether a vote request arrives while a leader may rely on its lease. The library discards that leader whenever
    /// any message carries a new term.
    pub(super) fn breaks_lease(&self, now: Duration, request: &eraftpb::Message) -> bool {
        request.context[..] != *CAMPAIGN_TRANSFER && self.lease.is_promised(now)
    }

    /// The connection to `peer` broke. If that one leads, a new leader is sought as soon as its lease is over: there is
    /// no need to wait for the election time-out. The first round only asks (pre-vote), so it disturbs no leader whom
    /// the others still hear.
    pub fn peer_lost(&mut self, now: Duration, peer: MasterId) {
        self.raw.report_unreachable(peer.raw());
        self.stop_deferring();
        let leads = self.raw.raft.leader_id == peer.raw() && self.role() == Role::Follower;
        if leads && self.lease.lost.is_none() {
            self.lease.lost =
                Some(Lost { leader: peer.raw(), term: self.term(), at: now, campaign_at: None });
        }
    }

    /// Stands for election after the connection to the leader broke, once the leader's lease is over and it is this
    /// voter's turn.
    pub(super) fn replace_lost_leader(&mut self, now: Duration) {
        let Some(mut lost) = self.lease.lost else { return };
        let replaced = self.raw.raft.leader_id != 0 && self.raw.raft.leader_id != lost.leader;
        // After four election timeouts, the regular election has taken over.
        let late = now.saturating_sub(lost.at) > self.timers.election * 4;
        if replaced || late || self.role() == Role::Leader || !self.raw.raft.promotable() {
            self.lease.lost = None;
            return;
        }
        if !self.may_campaign(now) || self.lease.is_promised(now) {
            return;
        }
        let campaign_at = match lost.campaign_at {
            None => {
                // The lease has expired. Clearing the leader lets this voter respond to other candidates.
                if self.term() == lost.term && self.role() == Role::Follower {
                    self.raw.raft.become_follower(lost.term, 0);
                }
                now + self.campaign_delay(lost.leader)
            }
            Some(at) if now >= at => {
                drop(self.raw.campaign());
                now + self.timers.round
            }
            Some(at) => at,
        };
        lost.campaign_at = Some(campaign_at);
        self.lease.lost = Some(lost);
    }

    /// Returns how long this voter waits for others to campaign first.
    fn campaign_delay(&self, lost: u64) -> Duration {
        let own = self.raw.raft.id;
        let voters = &self.raw.store().conf_state.voters;
        let before = voters.iter().filter(|voter| **voter != lost && **voter < own).count();
        self.timers.stagger * u32::try_from(before).unwrap_or(0)
    }

    /// Sends a heartbeat if one is due, and requests the lease with it. A new leader requests it as soon as it has
    /// committed an entry of its own, before which no peer would reply. Its clients stall until the replies arrive.
    ///
    /// All groups of a process send heartbeats at the same times, so that those for one master are batched.
    pub(super) fn beat(&mut self, now: Duration) {
        if self.role() != Role::Leader {
            return;
        }
        let beat = now.as_nanos() / self.timers.heartbeat.as_nanos().max(1);
        let term = self.term();
        let may_ask = self.raw.raft.commit_to_current_term();
        let is_first_request = may_ask && self.lease.asked_in != term;
        if !is_first_request && self.lease.beat == beat {
            return;
        }
        self.lease.beat = beat;
        if !may_ask {
            return self.raw.ping();
        }
        self.lease.asked_in = term;
        let context = [term.to_be_bytes(), u64::try_from(now.as_nanos()).unwrap_or(0).to_be_bytes()].concat();
        self.raw.read_index(context);
    }

    /// Records a voter's reply to a heartbeat, with the promise that it has stated.
    pub(super) fn record_confirmation(&mut self, reply: &eraftpb::Message, promise: Option<Duration>) {
        let voters = &self.raw.store().conf_state.voters;
        let Some(request) = request_of(&reply.context) else { return };
        if !voters.contains(&reply.from) {
            return;
        }
        let confirmation = Confirmation { request, promise: promise.unwrap_or(self.lease.unstated) };
        let confirmations = &mut self.lease.confirmations;
        confirmations.retain(|voter, _| voters.contains(voter));
        if confirmations.get(&reply.from).is_none_or(|known| known.request <= request) {
            confirmations.insert(reply.from, confirmation);
        }
    }

    /// Renews the lease from the latest request that a majority has confirmed.
    pub(super) fn take_lease(&mut self, confirmed: &[raft::ReadState]) {
        let Some((term, at)) = confirmed.last().and_then(|state| request_of(&state.request_ctx)) else {
            return;
        };
        let others = self.lease.confirmations.values().filter(|confirmation| {
            let (asked_in, asked_at) = confirmation.request;
            asked_in == term && asked_at >= at
        });
        // `Duration::MAX` stands for the leader's own promise. In descending order, the promise at half the number of
        // voters is the longest that a majority has made.
        let mut promises: Vec<Duration> = others.map(|other| other.promise).chain([Duration::MAX]).collect();
        promises.sort_unstable_by(|one, other| other.cmp(one));
        // Too few are left only if the membership has just changed; the next heartbeat renews the lease.
        let Some(promised) = promises.get(self.raw.store().conf_state.voters.len() / 2) else { return };
        self.lease.term = term;
        self.lease.until = at + self.lease.length.min(*promised) * 9 / 10;
        debug_assert_eq!(self.lease.validate_renewal(self.raw.store().conf_state.voters.len()), Ok(()));
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use raft::eraftpb::MessageType;

    use super::super::testing::{NOW, campaign, drain_output, from, node};
    use super::*;
    use crate::invariants::assert_violates;
    use crate::raft::{Message, Timers};

    /// Counts the heartbeats that a node has to send to master 3.
    fn beats(node: &mut Node) -> usize {
        let mut beats = 0;
        while let Some(output) = node.output() {
            let is_beat =
                |message: &&Message| message.to == 3 && message.kind == MessageType::MsgHeartbeat as u32;
            beats += output.messages.iter().filter(is_beat).count();
            for entry in &output.committed {
                node.applied(entry.index);
            }
            if let Some(persist) = &output.persist {
                drop(node.persisted(persist.number));
            }
        }
        beats
    }

    #[test]
    fn heartbeats_align_with_clock() {
        let mut node = node(3);
        campaign(&mut node);
        node.step(NOW, from(3, MessageType::MsgRequestVoteResponse, 1));
        drain_output(&mut node);
        assert_eq!(node.role(), Role::Leader);
        let heartbeat = node.timers.heartbeat;
        let pass = |node: &mut Node, times: Range<u64>| -> Vec<u64> {
            let beat_at = |ms: u64| {
                let now = Duration::from_millis(ms);
                node.tick(now);
                // A follower must respond, or the leader would step down.
                node.step(now, from(3, MessageType::MsgHeartbeatResponse, 1));
                (beats(node) > 0).then_some(ms)
            };
            times.step_by(10).filter_map(beat_at).collect()
        };
        let ms = u64::try_from(heartbeat.as_millis()).unwrap();
        assert_eq!(pass(&mut node, 20..4 * ms), [ms, 2 * ms, 3 * ms], "nothing is committed yet");
        let now = Duration::from_millis(4 * ms + 10);
        node.step(now, Message { index: 1, ..from(3, MessageType::MsgAppendResponse, 1) });
        assert_eq!(beats(&mut node), 1, "it asks for its lease");
        // Here the library sends one of its own, as it does once in an election time-out.
        pass(&mut node, 4 * ms + 20..5 * ms + 10);
        assert_eq!(pass(&mut node, 5 * ms + 10..8 * ms), [6 * ms, 7 * ms]);
    }

    /// Returns the terms of the votes that a node grants.
    fn votes(node: &mut Node) -> Vec<u64> {
        let mut votes = Vec::new();
        while let Some(output) = node.output() {
            let mut messages = output.messages;
            messages.extend(output.persist.into_iter().flat_map(|persist| node.persisted(persist.number)));
            let is_vote = |message: &&Message| {
                message.kind == MessageType::MsgRequestVoteResponse as u32 && !message.reject
            };
            votes.extend(messages.iter().filter(is_vote).map(|vote| vote.term));
        }
        votes
    }

    #[test]
    fn voter_honors_lease_despite_later_term() {
        let mut node = node(3);
        let now = Duration::from_secs(1);
        node.step(now, from(1, MessageType::MsgHeartbeat, 1));
        assert_eq!((votes(&mut node), node.leader()), (vec![], Some(MasterId::from_raw(1))));
        // This is the reply to a pre-vote sent before contact with the leader resumed.
        node.step(now, Message { reject: true, ..from(3, MessageType::MsgRequestPreVoteResponse, 2) });
        assert_eq!((votes(&mut node), node.term(), node.leader()), (vec![], 2, None));
        let length = node.lease.length;
        node.step(now + length - Duration::from_millis(1), from(3, MessageType::MsgRequestVote, 3));
        assert_eq!(votes(&mut node), [0; 0], "the leader of term 1 may answer reads yet");
        node.step(now + length, from(3, MessageType::MsgRequestVote, 3));
        assert_eq!(votes(&mut node), [3]);
    }

    #[test]
    fn new_leader_requests_lease_on_first_commit() {
        let mut node = node(3);
        campaign(&mut node);
        node.step(NOW, from(3, MessageType::MsgRequestVoteResponse, 1));
        node.tick(Duration::from_millis(10));
        drain_output(&mut node);
        assert_eq!(node.role(), Role::Leader);
        let now = Duration::from_millis(12);
        node.step(now, Message { index: 1, ..from(3, MessageType::MsgAppendResponse, 1) });
        let output = node.output().unwrap();
        let asked =
            output.messages.iter().find(|message| message.to == 3 && !message.context.is_empty()).unwrap();
        assert_eq!(asked.kind, MessageType::MsgHeartbeat as u32);
        assert!(!node.may_serve_reads(now));
        for entry in &output.committed {
            node.applied(entry.index);
        }
        let context = asked.context.clone();
        node.step(now, Message { context, ..from(3, MessageType::MsgHeartbeatResponse, 1) });
        drain_output(&mut node);
        assert!(node.may_serve_reads(now));
    }

    fn with_election(node: &mut Node, ms: u64) {
        node.set_timers(Timers { election: Duration::from_millis(ms), ..node.timers() });
    }

    #[test]
    fn lease_never_outlasts_the_voters_promise() {
        let ms = Duration::from_millis;
        for (stated, expected) in
            [(None, 135), (Some(ms(300)), 270), (Some(ms(600)), 540), (Some(ms(900)), 540)]
        {
            let mut node = node(3);
            with_election(&mut node, 1000);
            campaign(&mut node);
            node.step(NOW, from(3, MessageType::MsgRequestVoteResponse, 1));
            drain_output(&mut node);
            node.step(NOW, Message { index: 1, ..from(3, MessageType::MsgAppendResponse, 1) });
            drain_output(&mut node);
            let context = [1u64.to_be_bytes(), [0; 8]].concat().into();
            node.step_promised(
                NOW,
                Message { context, ..from(3, MessageType::MsgHeartbeatResponse, 1) },
                stated,
            );
            drain_output(&mut node);
            assert!(
                node.may_serve_reads(ms(expected - 1)) && !node.may_serve_reads(ms(expected)),
                "{stated:?}"
            );
        }
    }

    #[test]
    fn voter_keeps_its_promise_when_timers_shrink() {
        let mut node = node(3);
        with_election(&mut node, 1000);
        node.step(NOW, from(1, MessageType::MsgHeartbeat, 1));
        node.step(NOW, Message { reject: true, ..from(3, MessageType::MsgRequestPreVoteResponse, 2) });
        with_election(&mut node, 250);
        node.step(Duration::from_millis(599), from(3, MessageType::MsgRequestVote, 3));
        assert_eq!(votes(&mut node), [0; 0]);
        node.step(Duration::from_millis(600), from(3, MessageType::MsgRequestVote, 3));
        assert_eq!(votes(&mut node), [3]);
    }

    #[test]
    fn voter_does_not_campaign_during_its_promise_when_timers_shrink() {
        let mut node = node(3);
        with_election(&mut node, 2000);
        node.step(NOW, from(1, MessageType::MsgHeartbeat, 1));
        with_election(&mut node, 250);
        let campaigns_at = |ms: &u64| {
            node.tick(Duration::from_millis(*ms));
            drain_output(&mut node);
            node.role() != Role::Follower
        };
        let first_campaign_ms = (10..3000).step_by(10).find(campaigns_at).unwrap();
        assert!(first_campaign_ms >= 1200, "{first_campaign_ms} ms");
    }

    #[test]
    fn lease_beyond_a_promise_is_detected() {
        let promise = Duration::from_secs(1);
        let mut lease = Lease { until: promise, ..Lease::new(promise) };
        lease.confirmations.insert(2, Confirmation { request: (0, Duration::ZERO), promise });
        assert_eq!(lease.validate_renewal(3), Ok(()));
        lease.until *= 2;
        assert_violates(lease.validate_renewal(3), "outlasts");
    }
}
