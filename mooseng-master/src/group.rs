//! A Raft group of masters that replicates one state. It consumes inputs and produces effects and events.
//!
//! A group knows nothing of connections or requests. Its inputs are commands, each with a [`Ticket`], peer messages and
//! the time. It reports the outcome of commands as [`News`], which the service reads in order, and requests disk and
//! network I/O from the runtime as an [`Effect`].

mod alike;
mod apply;
mod change;
mod digests;
mod door;
mod effect;
mod flush;
mod groups;
mod install;
mod leaderless;
mod message;
mod news;
mod peer;
mod propose;
#[cfg(test)]
pub(crate) mod testing;
mod unready;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Entropy;
use mooseng_meta::{Membership, MetaState};
use mooseng_types::{CellId, Levels, MasterId, TimeNs};

pub use self::apply::level_needed;
pub use self::door::{Acknowledged, Greeting};
pub use self::effect::Effect;
pub use self::groups::Groups;
pub use self::message::{Differing, Join, PeerMessages, View};
pub use self::peer::Peer;
pub use self::unready::Unready;

pub(crate) use self::change::known_group;
pub(crate) use self::door::{Door, Knock};
pub(crate) use self::news::News;
pub(crate) use self::propose::{ENTRY_MAX, Proposal, Ticket};

use self::digests::Digests;
use self::flush::Flushing;
use self::install::Received;
use self::leaderless::Leaderless;
use crate::raft::{Message, Node, Output, Recovered, Role};

/// The current time: `mono` for timeouts and leases, `wall` for user-visible timestamps.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The monotonic time.
    pub mono: Duration,
    /// The wall-clock time, which may jump.
    pub wall: TimeNs,
}

/// The configuration of the master that hosts a group.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// This master's number and incarnation.
    pub id: MasterId,
    /// This master's name.
    pub name: String,
    /// The address at which peers reach this master.
    pub address: String,
    /// The masters that bootstrap the group or are contacted to find it, including this one.
    pub peers: Vec<Peer>,
    /// Time between heartbeats.
    pub heartbeat: Duration,
    /// The shortest election time-out.
    pub election: Duration,
    /// Bytes of the log kept for masters that lag behind.
    pub log_keep_bytes: usize,
    /// The format levels that this master accepts.
    pub levels: Levels,
    /// Whether this master was in a group and its data is damaged. It then never bootstraps another.
    pub lost_group: bool,
}

/// One master's replica of a group.
#[derive(Debug)]
pub struct Group {
    config: GroupConfig,
    /// Its members, as of the last entry applied.
    members: Membership,
    door: Door,
    node: Node,
    state: MetaState,
    entropy: Arc<dyn Entropy>,
    /// Commands that wait for the log to be idle, so that all that arrive during a sync share the next one.
    gathered: Vec<Proposal>,
    /// Pending proposals by log index. The term shows whether the entry applied at that index is the proposed one.
    waiting: BTreeMap<u64, (u64, Option<Ticket>)>,
    effects: Vec<Effect>,
    news: Vec<News>,
    led_term: Option<u64>,
    leaderless: Leaderless,
    flushing: Flushing,
    received: Option<Received>,
    digests: Digests,
    /// The time until which commands wait for an expected new leader.
    successor_until: Duration,
}

impl Group {
    /// Creates a group from this master's recovered log and store.
    #[must_use]
    pub fn new(
        config: GroupConfig,
        state: MetaState,
        recovered: Recovered,
        now: Duration,
        entropy: Arc<dyn Entropy>,
    ) -> Self {
        let applied = state.applied_index();
        let purged = recovered.purged.0;
        let members = change::group_of(&config, &state, &recovered);
        let mut node = change::node(&config, &members, applied, recovered, now, &entropy);
        node.set_snapshot_point(Some(applied).filter(|applied| *applied > 0));
        let mut group = Self {
            config,
            members,
            door: Door::default(),
            node,
            state,
            entropy,
            gathered: Vec::new(),
            waiting: BTreeMap::new(),
            effects: Vec::new(),
            news: Vec::new(),
            led_term: None,
            leaderless: Leaderless::default(),
            flushing: Flushing::new(now, applied, purged),
            received: None,
            digests: Digests::new(),
            successor_until: Duration::ZERO,
        };
        group.relink();
        group
    }

    /// Advances timers. Must be called at least every 10 ms.
    pub fn tick(&mut self, now: Now) {
        if self.door.removed {
            return;
        }
        self.node.tick(now.mono);
        self.look_for_leader(now.mono);
        self.keep_group(now.mono);
        self.flush_if_due(now.mono);
    }

    /// Handles messages from another master.
    pub fn hear(&mut self, now: Duration, mut said: PeerMessages) {
        self.hear_of_group(now, &mut said);
        if self.door.removed || !self.is_of_this_epoch(&said) {
            return;
        }
        self.hear_digest(&said);
        self.node.told_all_have(said.all_have);
        for message in said.messages {
            if message.entries.iter().all(|entry| apply::is_readable(entry, self.config.levels)) {
                self.node.step(now, message);
            } else {
                tracing::warn!(
                    from = message.from,
                    "dropped entries that cannot be read; run the same release on all masters"
                );
            }
        }
    }

    /// Reports that the connection to another master broke.
    pub fn peer_lost(&mut self, now: Duration, peer: MasterId) {
        self.node.peer_lost(now, peer);
    }

    /// Reports that the log is durable up to this batch.
    pub fn persisted(&mut self, number: u64) {
        let messages = self.node.persisted(number);
        self.send(messages);
    }

    /// Proposes the queued commands and processes the next output of the consensus core. Returns whether there was any
    /// work; the service then reads the events and calls again.
    pub(crate) fn advance(&mut self, now: Now) -> bool {
        let held = self.node.take_held(now.mono);
        self.send(held);
        self.propose_gathered(now);
        let Some(Output { persist, messages, snapshots, install, committed }) = self.node.output() else {
            self.follow_role();
            return !self.news.is_empty();
        };
        self.send(messages);
        for message in snapshots {
            self.effects.push(Effect::SendSnapshot(MasterId::from_raw(message.to), message));
        }
        if let Some(index) = install {
            self.install(index);
        }
        if let Some(persist) = persist {
            self.effects.push(Effect::Persist(persist));
        }
        for entry in committed {
            self.apply(&entry);
        }
        true
    }

    /// Returns the events since the last call, in order.
    pub(crate) fn take_news(&mut self) -> Vec<News> {
        std::mem::take(&mut self.news)
    }

    /// Returns the effects since the last call, in order.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    fn follow_role(&mut self) {
        let leads = (self.node.role() == Role::Leader).then(|| self.node.term());
        if leads == self.led_term {
            return;
        }
        let led = self.led_term.is_some();
        self.led_term = leads;
        tracing::info!(role = self.node.role().name(), term = self.node.term(), "role changed");
        if led {
            let tickets = std::mem::take(&mut self.waiting).into_values().filter_map(|(_, ticket)| ticket);
            self.news.extend(tickets.map(|ticket| News::Refused(ticket, Unready::LeaderChanged)));
            self.news.push(News::LeadsNoMore);
        }
        if leads.is_some() {
            self.news.push(News::Leads);
        }
    }

    fn send(&mut self, messages: Vec<Message>) {
        let mut by_peer: BTreeMap<u64, Vec<Message>> = BTreeMap::new();
        for message in messages {
            by_peer.entry(message.to).or_default().push(message);
        }
        let all_have = if self.node.role() == Role::Leader { self.node.all_have() } else { 0 };
        for (to, messages) in by_peer {
            let (digest, epoch) = (self.digests.latest(), self.members.epoch);
            let said = PeerMessages { messages, all_have, digest, epoch, ..self.nothing_said() };
            self.effects.push(Effect::Send(MasterId::from_raw(to), said));
        }
    }

    fn nothing_said(&self) -> PeerMessages {
        PeerMessages::of(self.cell())
    }

    /// Returns the group's cell.
    #[must_use]
    pub fn cell(&self) -> CellId {
        self.state.cell()
    }

    /// Whether this master has been excluded from the group.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.door.removed
    }

    /// Returns this master's configuration.
    #[must_use]
    pub fn config(&self) -> &GroupConfig {
        &self.config
    }

    /// Simulates a restart with a release that supports these levels.
    #[cfg(test)]
    pub(crate) fn upgrade(&mut self, levels: Levels) {
        self.config.levels = levels;
    }

    /// Returns the members, as of the last entry applied.
    #[must_use]
    pub fn members(&self) -> &Membership {
        &self.members
    }

    /// Returns the consensus core.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the namespace.
    #[must_use]
    pub fn state(&self) -> &MetaState {
        &self.state
    }

    /// Returns the local, unreplicated membership state.
    pub(crate) fn door(&self) -> &Door {
        &self.door
    }

    /// Whether this master leads. A leader that the others have continued without does not.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.node.role() == Role::Leader && !self.door.removed
    }

    /// Returns the leader's address, if another master leads.
    #[must_use]
    pub fn leader_address(&self) -> Option<String> {
        let leader = self.node.leader().filter(|id| *id != self.config.id)?;
        Some(self.members.get(leader)?.address.clone())
    }

    /// Returns the error with which a non-leader refuses requests.
    pub(crate) fn not_leader(&self) -> Unready {
        Unready::NotLeader { leader: self.leader_address() }
    }

    /// Fails unless this master leads, since only the leader accepts commands.
    pub(crate) fn must_lead(&self) -> Result<(), Unready> {
        if self.leads() { Ok(()) } else { Err(self.not_leader()) }
    }

    /// Fails unless this master leads and the state has been bootstrapped.
    pub(crate) fn must_take_changes(&self) -> Result<(), Unready> {
        self.must_lead()?;
        if self.state.settings().is_some() { Ok(()) } else { Err(Unready::Founding) }
    }

    /// Fails unless this master is certain to be the only leader, as reads require.
    pub(crate) fn must_serve_reads(&self, now: Duration) -> Result<(), Unready> {
        self.must_lead()?;
        let sure = self.node.may_serve_reads(now) && self.state.settings().is_some();
        if sure { Ok(()) } else { Err(Unready::NoMajority) }
    }
}
