//! The consensus core. It is given the time and performs no I/O.
//!
//! ```text
//! tick, step, propose, persisted, applied  ->  Node  ->  Output { persist, messages, committed }
//! ```
//!
//! The larger topics are in `node/`: [`lease`] (when a leader may serve reads, and when a voter may help replace it),
//! [`group`] (membership and leadership transfer), [`quorum_first`] (quorum-first replication) and [`backlog`] (purged
//! entries for a lagging member).

mod backlog;
mod group;
mod invariants;
mod lease;
mod output;
mod pulse;
mod purge;
mod quorum_first;
mod snapshot;
#[cfg(test)]
mod testing;
mod timers;

pub(crate) use backlog::BacklogHandler;
#[doc(hidden)]
pub use backlog::{BacklogWork, Block};
pub use group::{ChangeError, MembershipChange};
pub use output::{Output, Persist};
pub(crate) use pulse::Pulse;
pub use timers::Timers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Entropy;
use mooseng_protocol::convert::BadMessage;
use mooseng_types::MasterId;
use raft::eraftpb::{self, MessageType};
use raft::{Config, GetEntriesContext, RawNode, StateRole};

use self::backlog::Backlog;
use self::lease::Lease;
use self::quorum_first::QuorumFirst;
use self::timers::TickRate;
use super::convert::{conf_state, from_log, to_library, to_log};
use super::memory_log::MemoryLog;
use super::{HardState, LogEntry, Message, Recovered, validate};

/// The duration of one tick of the core's clock.
const TICK: Duration = Duration::from_millis(10);
/// Entries proposed and not yet committed, in bytes; beyond it proposals are refused.
const UNCOMMITTED_MAX: u64 = 64 << 20;
/// Outputs that may wait for a follower's disk: twice a leader's window, and far less than the log writer's queue.
const UNPERSISTED_MAX: usize = 512;
/// Bytes of entries in one message to a peer.
pub(crate) const MESSAGE_MAX: u64 = 1 << 20;

/// The membership and timeouts of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This master.
    pub id: MasterId,
    /// The voters as of the last entry applied. Empty if this master is in no group yet.
    pub voters: Vec<MasterId>,
    /// All learners as of then.
    pub learners: Vec<MasterId>,
    /// Time between a leader's heartbeats.
    pub heartbeat: Duration,
    /// The shortest time without a leader after which a voter stands for election; the longest is twice that.
    pub election: Duration,
    /// The last index that the state machine has applied durably.
    pub applied: u64,
    /// Bytes of commands kept for members that lag behind; one that lags further gets a snapshot.
    pub keep_bytes: usize,
}

/// The current role of a master.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks for votes.
    Candidate,
    /// Leads.
    Leader,
}

impl Role {
    /// The role's name in status output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
        }
    }
}

/// The refusal of a proposal, which is certainly not in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// Only the leader proposes.
    #[error("not the leader")]
    NotLeader,
    /// Too much is waiting for the disks of a majority.
    #[error("too many operations wait for a majority of the masters")]
    Overloaded,
}

/// The consensus core of one master.
pub struct Node {
    raw: RawNode<MemoryLog>,
    entropy: Arc<dyn Entropy>,
    timers: Timers,
    tick_rate: TickRate,
    /// The last index of the log at two recent times, the older first.
    recent_ends: [(Duration, u64); 2],
    last_tick: Duration,
    /// Until this time, after a restart or a resignation, this master neither votes nor stands for election.
    silent_until: Duration,
    lease: Lease,
    quorum_first: QuorumFirst,
    backlog: Backlog,
    /// When a message from each other member last arrived.
    last_contact: BTreeMap<u64, Duration>,
    /// The term in which this leader has asked another master to take over.
    handed_over: Option<u64>,
    /// The members whose storage is full or damaged. They are the last choice as successors.
    pub(crate) impaired: BTreeSet<MasterId>,
    /// The members that cannot serve clients or chunkservers. They rank even lower.
    pub(crate) unfit: BTreeSet<MasterId>,
    election_timeout_ticks: usize,
    /// The numbers of the last output that needed persisting, and of the last output of any kind.
    submitted: u64,
    last_number: u64,
    /// The number of the last output that is durable.
    persisted: u64,
    /// The first output that is not yet durable, and when it was first seen waiting.
    stalled: Option<(u64, Duration)>,
    /// The term of the last output handed out for persisting, with that output's number.
    term_submitted: (u64, u64),
    /// The output that carried a snapshot, and that snapshot's index: applied as soon as it is durable.
    installing: Option<(u64, u64)>,
    reported_all_have: u64,
    /// The sender and term of the last rejected message, so that it is logged once.
    refused: (u64, u64),
    /// Messages that wait for the output with this number to be durable.
    after_persist: VecDeque<(u64, Vec<eraftpb::Message>)>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("role", &self.role()).field("term", &self.term()).finish_non_exhaustive()
    }
}

impl Node {
    /// Creates a node from the `recovered` log. `now` must come from the clock that all later calls use.
    ///
    /// # Panics
    /// If the log does not reach back to what is applied, or holds entries of a kind that this release does not know:
    /// the caller opened it with the store it belongs to.
    #[must_use]
    pub fn new(config: &NodeConfig, recovered: Recovered, now: Duration, entropy: Arc<dyn Entropy>) -> Self {
        let alone = config.voters == [config.id];
        let restarted = recovered.hard_state != HardState::default();
        let last = recovered.entries.last().map_or(recovered.purged.0, |entry| entry.index);
        assert!(
            recovered.purged.0 <= config.applied && config.applied <= last,
            "the log holds entries {}..={last}, but the store is at {}",
            recovered.purged.0 + 1,
            config.applied
        );
        let entries: Option<Vec<_>> = recovered.entries.into_iter().map(from_log).collect();
        let Some(entries) = entries else {
            panic!("the log holds an entry of a kind that this release does not know")
        };
        let mut hard_state = eraftpb::HardState::default();
        hard_state.term = recovered.hard_state.term;
        hard_state.vote = recovered.hard_state.vote;
        hard_state.commit = recovered.hard_state.commit.clamp(config.applied, last);
        let raw_ids = |ids: &[MasterId]| ids.iter().map(|id| id.raw()).collect();
        let members = conf_state(raw_ids(&config.voters), raw_ids(&config.learners));
        let mut log = MemoryLog::new(hard_state, members, recovered.purged, entries);
        log.keep_bytes = config.keep_bytes;
        let term = log.hard_state.term;
        let mut raw = match RawNode::new(
            &library_config(config),
            log,
            &slog::Logger::root(slog::Discard, slog::o!()),
        ) {
            Ok(raw) => raw,
            Err(error) => panic!("the consensus core refuses its configuration: {error}"),
        };
        // A restarted voter does not remember the last leader contact, so it must let every lease that it helped renew
        // expire.
        let silence = if restarted && !alone { config.election * 2 } else { Duration::ZERO };
        if alone {
            // The only voter needs no other votes, so it campaigns immediately.
            drop(raw.campaign());
        }
        let timers = Timers::local(config.heartbeat, config.election, config.keep_bytes);
        Self {
            raw,
            entropy,
            timers,
            tick_rate: TickRate::new(config),
            recent_ends: [(now, last); 2],
            last_tick: now,
            silent_until: now + silence,
            lease: Lease::new(timers.promise()),
            quorum_first: QuorumFirst::default(),
            backlog: Backlog::default(),
            last_contact: BTreeMap::new(),
            handed_over: None,
            impaired: BTreeSet::new(),
            unfit: BTreeSet::new(),
            election_timeout_ticks: 0,
            submitted: 0,
            last_number: 0,
            persisted: 0,
            stalled: None,
            term_submitted: (term, 0),
            installing: None,
            reported_all_have: 0,
            refused: (0, 0),
            after_persist: VecDeque::new(),
        }
    }

    /// Advances timers. Must be called at least every 10 ms. Missed ticks are made up for at most one heartbeat, so
    /// that a paused process does not start an election at once.
    pub fn tick(&mut self, now: Duration) {
        let passed = now.saturating_sub(self.last_tick);
        let ticks =
            (passed.as_millis() / TICK.as_millis()).min(self.timers.heartbeat.as_millis() / TICK.as_millis());
        if ticks == 0 {
            return;
        }
        self.last_tick = now;
        for _ in 0..ticks {
            if self.role() != Role::Leader && !self.may_campaign(now) {
                break;
            }
            if self.tick_rate.tick(self.timers.election) {
                self.randomise();
                self.raw.tick();
            }
        }
        self.sample_log_end(now);
        self.replace_lost_leader(now);
        self.transfer_if_disk_stalled(now);
        self.end_failed_handover();
        self.beat(now);
    }

    /// Handles a peer's message. Invalid messages, and vote requests in the silent period after a restart, are dropped;
    /// the peer resends what matters.
    pub fn step(&mut self, now: Duration, message: Message) {
        self.step_promised(now, message, None);
    }

    /// Like [`Node::step`], for a sender that has stated its [promise](Timers::promise).
    pub fn step_promised(&mut self, now: Duration, message: Message, promise: Option<Duration>) {
        let Ok(message) = to_library(message) else {
            tracing::warn!("dropped a malformed message of a peer");
            return;
        };
        if message.to != self.raw.raft.id {
            // The message is for an earlier incarnation of this master that is still a member.
            return;
        }
        // A master whose disk is far behind drops the messages whose replies would wait for it too. Only the reply to a
        // heartbeat of a durable term does not wait.
        let (_, term_output) = self.term_submitted;
        let is_durable_term = message.term == self.term() && term_output <= self.persisted;
        let reply_waits = message.msg_type != MessageType::MsgHeartbeat || !is_durable_term;
        if self.is_backlogged() && reply_waits {
            return;
        }
        let checked = validate::check(&message, self.raw.raft.id)
            .and_then(|()| validate::check_against(&message, self.term(), self.last_index()));
        if let Err(error) = checked {
            self.refuse(&message, error);
            return;
        }
        match message.msg_type {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
                if now < self.silent_until || self.breaks_lease(now, &message) =>
            {
                return;
            }
            // Only the leader may request a leadership transfer.
            MessageType::MsgTimeoutNow
                if message.from != self.raw.raft.leader_id
                    || message.term != self.term()
                    || !self.can_campaign() =>
            {
                return;
            }
            // A node requests votes only once its log is durable, so an earlier response is unsolicited.
            MessageType::MsgRequestVoteResponse if !self.is_log_durable() => return,
            MessageType::MsgHeartbeatResponse => self.record_confirmation(&message, promise),
            _ => {}
        }
        self.step_checked(now, message);
    }

    fn refuse(&mut self, message: &eraftpb::Message, error: BadMessage) {
        let whose = (message.from, message.term);
        if self.refused != whose {
            self.refused = whose;
            tracing::warn!(%error, from = message.from, term = message.term, "dropped an invalid peer message");
        }
    }

    /// Whether this master may stand for election now.
    fn may_campaign(&self, now: Duration) -> bool {
        // A candidate votes for itself, and a promise under longer timers can outlast the present election timeout.
        let may_vote = now >= self.silent_until && !self.lease.has_earlier_promise(now);
        may_vote && self.can_campaign() && !self.is_backlogged()
    }

    /// Whether so much waits for the disk that this master takes on no more.
    fn is_backlogged(&self) -> bool {
        self.after_persist.len() >= UNPERSISTED_MAX && self.role() != Role::Leader
    }

    /// Whether this master could be elected. It cannot be with a snapshot that is not yet durable. The only voter,
    /// which wins as soon as it stands, also needs all its entries to be durable.
    fn can_campaign(&self) -> bool {
        let alone = self.raw.store().conf_state.voters == [self.raw.raft.id];
        !self.is_installing() && (!alone || self.is_log_durable())
    }

    fn is_log_durable(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        log.last_index() == log.persisted
    }

    fn step_checked(&mut self, now: Duration, message: eraftpb::Message) {
        let claims_to_lead = matches!(
            message.msg_type,
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        );
        let from = message.from;
        let term = message.term;
        self.record_contact(now, from);
        match message.msg_type {
            MessageType::MsgAppendResponse if message.reject => self.backlog().record_rejection(now, from),
            MessageType::MsgAppendResponse => self.record_ack(from, message.index),
            _ => {}
        }
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(%error, "dropped a message of a peer");
        }
        if claims_to_lead && from == self.raw.raft.leader_id && term == self.term() {
            self.lease.record_leader_contact(now);
        }
        self.beat(now);
    }

    /// Proposes a command; returns the index it will have if it is committed by this leader.
    pub fn propose(&mut self, data: Vec<u8>) -> Result<u64, ProposeError> {
        if self.role() != Role::Leader {
            return Err(ProposeError::NotLeader);
        }
        match self.raw.propose(Vec::new(), data) {
            Ok(()) => Ok(self.raw.raft.raft_log.last_index()),
            Err(raft::Error::ProposalDropped) if !self.is_handing_over() => Err(ProposeError::Overloaded),
            Err(_) => Err(ProposeError::NotLeader),
        }
    }

    /// Reports that the state machine has applied everything up to `index`.
    pub fn applied(&mut self, index: u64) {
        self.raw.advance_apply_to(index);
    }

    /// Returns this master's role.
    #[must_use]
    pub fn role(&self) -> Role {
        match self.raw.raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Follower => Role::Follower,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
        }
    }

    /// Returns the leader, if known.
    #[must_use]
    pub fn leader(&self) -> Option<MasterId> {
        Some(self.raw.raft.leader_id).filter(|id| *id != 0).map(MasterId::from_raw)
    }

    /// The current term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// The last index known to be committed.
    #[must_use]
    pub fn commit_index(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// Returns the last index of the log, including entries still being written.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    /// The term of an entry still kept, or of the last one purged.
    #[must_use]
    pub fn term_of(&self, index: u64) -> Option<u64> {
        self.raw.raft.raft_log.term(index).ok()
    }

    /// Returns the entries after `index`, including those still being written.
    #[must_use]
    pub fn entries_after(&self, index: u64) -> Vec<LogEntry> {
        let entries = self.raw.raft.raft_log.entries(index + 1, None, GetEntriesContext::empty(false));
        entries.unwrap_or_default().iter().map(to_log).collect()
    }

    /// Draws the election time-out from our own entropy, so that a simulation repeats itself.
    fn randomise(&mut self) {
        let raft = &mut self.raw.raft;
        // A timeout is drawn when the election timer has restarted, or none has been drawn yet.
        if raft.election_elapsed == 0 || self.election_timeout_ticks == 0 {
            let low = ticks(self.tick_rate.configured);
            let high = 2 * ticks(self.tick_rate.configured);
            let spread = u64::try_from(high - low).unwrap_or(1).max(1);
            self.election_timeout_ticks =
                low + usize::try_from(self.entropy.next_u64() % spread).unwrap_or(0);
        }
        raft.set_randomized_election_timeout(self.election_timeout_ticks);
    }
}

fn ticks(duration: Duration) -> usize {
    usize::try_from(duration.as_millis() / TICK.as_millis()).unwrap_or(usize::MAX).max(1)
}

fn library_config(config: &NodeConfig) -> Config {
    Config {
        election_tick: ticks(config.election),
        // `Node::beat` sends the heartbeats, so the library's own are made as rare as possible.
        heartbeat_tick: ticks(config.election).saturating_sub(1).max(1),
        applied: config.applied,
        max_size_per_msg: MESSAGE_MAX,
        max_inflight_msgs: 256,
        check_quorum: true,
        pre_vote: true,
        max_uncommitted_size: UNCOMMITTED_MAX,
        // Followers learn of a commit with the next entries or heartbeat. A separate message would cause a reply, and
        // nothing waits for a follower to apply.
        skip_bcast_commit: true,
        ..Config::new(config.id.raw())
    }
}
