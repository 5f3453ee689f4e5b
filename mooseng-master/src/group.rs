//! A Raft group of masters that replicates one state. It consumes inputs and produces effects and events.
//!
//! A group knows nothing of connections or requests. Its inputs are commands, each with a [`Ticket`], peer messages and
//! the time. It reports the outcome of commands as [`Event`], which the service reads in order, and requests disk and
//! network I/O from the runtime as an [`Effect`].
//!
//! A command goes through `propose`, `append` and `apply`; `flush` then writes its rows to the store. The other subjects
//! each have a handler that borrows only the fields that it needs, such as `membership_handler()` or `clock_handler()`.

mod append;
mod apply;
mod assignment;
mod clock;
mod committed;
mod dependencies;
mod divergence;
mod effect;
mod event;
mod flush;
mod groups;
mod install;
mod invariants;
mod leaderless;
mod leadership;
mod membership;
mod message;
mod moves;
mod peer;
mod propose;
mod pulse;
mod read_index;
mod regions;
mod reports;
mod role_report;
mod routes;
mod storage;
mod supersede;
#[cfg(test)]
pub(crate) mod testing;
mod ticket;
mod unready;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Entropy;
use mooseng_meta::{Command, Membership, MetaState};
use mooseng_types::{CellId, FormatVersions, MasterId, TimeNs};

use self::clock::Clocks;
use self::committed::Committed;
use self::divergence::digests::Digests;
use self::flush::Flushing;
use self::install::Received;
use self::leaderless::Leaderless;
use self::regions::Regional;
use self::routes::Routes;
use self::storage::Storage;
use crate::raft::{Message, Node, Output, Recovered, Role};

pub use self::apply::required_version;
pub use self::dependencies::Dependencies;
pub use self::effect::Effect;
pub use self::groups::Groups;
pub use self::membership::{Acknowledged, PeerHello};
pub use self::message::{DivergenceNotice, Join, PeerMessages, ReadIndex, View};
pub use self::peer::Peer;
pub use self::reports::{CellMaster, CellReport, CellReports, REPORT_EVERY, REPORT_STALE_AFTER};
pub use self::role_report::RoleReport;
pub use self::unready::Unready;

#[doc(hidden)]
#[expect(deprecated, reason = "released names")]
pub use crate::compat::{Differing, Greeting, level_needed};

pub(crate) use self::append::ENTRY_MAX;
pub(crate) use self::assignment::{Assignment, follows_map};
pub(crate) use self::event::Event;
pub(crate) use self::membership::change::known_group;
pub(crate) use self::membership::{JoinRequest, MembershipState};
pub(crate) use self::propose::Proposal;
pub(crate) use self::pulse::GroupPulse;
pub(crate) use self::routes::AddressClaim;
pub(crate) use self::storage::Impairment;
pub(crate) use self::supersede::first_term;
pub(crate) use self::ticket::Ticket;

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
    /// The format versions that this master accepts.
    pub levels: FormatVersions,
    /// Whether this master was in a group and its data is damaged. It then never bootstraps another.
    pub lost_group: bool,
    /// This master's region; empty if it has none.
    pub region: String,
    /// The round-trip time that timers allow for, even if the cluster's own is lower or not yet known.
    pub rtt_max: Duration,
}

/// One master's replica of a group.
#[derive(Debug)]
pub struct Group {
    config: GroupConfig,
    /// Its members, as of the last entry applied.
    members: Membership,
    membership: MembershipState,
    /// Only the root group has routes.
    routes: Routes,
    /// When this master may next claim its address.
    next_claim: Duration,
    node: Node,
    state: MetaState,
    entropy: Arc<dyn Entropy>,
    /// Commands that wait for the log to be idle, so that all that arrive during a sync share the next one.
    queued: Vec<Proposal>,
    /// The term and ticket of each pending proposal, by log index. The term shows whether the entry applied at that
    /// index is the proposed one.
    waiting: BTreeMap<u64, (u64, Option<Ticket>)>,
    committed: Committed,
    effects: Vec<Effect>,
    events: Vec<Event>,
    /// The term in which this master leads, as last reported to the service; `None` if it does not lead.
    led_term: Option<u64>,
    leaderless: Leaderless,
    flushing: Flushing,
    received: Option<Received>,
    digests: Digests,
    /// The time until which commands wait for an expected new leader.
    successor_until: Duration,
    /// A command of the group itself, which is proposed with the next batch.
    own_command: Option<Command>,
    clocks: Clocks,
    regional: Regional,
    storage: Storage,
    /// The parameters from the cell map, if the cell is in it.
    assignment: Option<Assignment>,
    /// The latest epoch of a forced recovery that another master has confirmed; 0 if there is none.
    recovered_epoch: u64,
}

impl Group {
    /// Creates a group from this master's recovered log and store. With an empty state and a log that begins later,
    /// the master votes and acknowledges entries, but applies none.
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
        // The store is empty, and the log's first entries are purged, so the state cannot be replayed from the log.
        let is_storeless = applied == 0 && purged > 0;
        let members = if is_storeless {
            Membership::default()
        } else {
            membership::change::group_of(&config, &state, &recovered)
        };
        let clocks = Clocks::new(&state, now);
        let regional = Regional::new(&config, &state, &recovered.entries);
        let mut node = membership::change::node(
            &config,
            &members,
            if is_storeless { purged } else { applied },
            recovered,
            now,
            &entropy,
        );
        node.set_snapshot_point((applied > 0).then_some(applied));
        let mut group = Self {
            config,
            members,
            membership: MembershipState::default(),
            routes: Routes::default(),
            next_claim: now + moves::PATIENCE,
            node,
            state,
            entropy,
            queued: Vec::new(),
            waiting: BTreeMap::new(),
            committed: Committed::default(),
            effects: Vec::new(),
            events: Vec::new(),
            led_term: None,
            leaderless: Leaderless::default(),
            flushing: Flushing::new(now, applied, purged),
            received: None,
            digests: Digests::new(),
            successor_until: Duration::ZERO,
            own_command: None,
            clocks,
            regional,
            storage: Storage::default(),
            assignment: None,
            recovered_epoch: 0,
        };
        group.storage.is_storeless = is_storeless;
        group.address_handler().poll(now);
        group.effects.push(Effect::Relink);
        group
    }

    /// Advances timers. Must be called at least every 10 ms.
    pub fn tick(&mut self, now: Now) {
        if self.membership.removed {
            return;
        }
        self.poll_regions(now);
        if !self.is_superseded() {
            self.node.tick(now.mono);
        }
        // A master that is in no group cannot expect a leader, so it does not count as leaderless.
        let has_leader = self.is_outside() || self.node.leader().is_some();
        self.leaderless.check(&self.node, has_leader, now.mono);
        let must_bootstrap = self.membership_handler().poll(now.mono);
        if must_bootstrap {
            self.bootstrap(now.mono);
        }
        self.address_handler().poll(now.mono);
        if self.flushing.is_due(&self.state, &self.node, now.mono) {
            self.flush(now.mono);
        }
    }

    /// Handles messages from another master.
    pub fn receive(&mut self, now: Duration, mut batch: PeerMessages) {
        self.membership_handler().receive(now, &mut batch);
        if self.membership.removed || !self.membership_handler().is_of_this_epoch(&batch) {
            return;
        }
        if let Some(read_index) = batch.read_index {
            // Such a batch has nothing else.
            return self.receive_read_index(now, read_index);
        }
        self.withhold_votes(&mut batch);
        self.divergence_check().receive(&batch);
        if let Some(probe) = batch.probe.take() {
            self.regional.manager.receive(now, *probe);
        }
        self.node.set_all_have(batch.all_have);
        // Further entries would only pile up in memory. The leader sends the dropped ones again.
        if self.storage().is_saturated() {
            batch.messages.retain(|message| message.entries.is_empty());
        }
        for message in batch.messages {
            if message.entries.iter().all(|entry| apply::is_readable(entry, self.config.levels)) {
                self.node.step_promised(now, message, batch.promise);
            } else {
                tracing::warn!(
                    from = message.from,
                    "dropped log entries that cannot be decoded; run the same release on all masters"
                );
            }
        }
    }

    /// Reports that the connection to another master broke.
    pub fn peer_lost(&mut self, now: Duration, peer: MasterId) {
        self.node.peer_lost(now, peer);
        let had_link = self.routes.disconnected(peer.number());
        if had_link && !self.membership.join_requests.is_empty() {
            self.effects.push(Effect::Relink);
        }
    }

    /// Reports that the log is durable up to this batch.
    pub fn persisted(&mut self, number: u64) {
        let messages = self.node.persisted(number);
        self.send(messages);
    }

    /// Proposes the queued commands, processes the next output of the consensus core, and applies committed entries
    /// while `has_time` allows. Returns whether there was any work; the service then reads the events and calls again.
    pub(crate) fn advance_while(&mut self, now: Now, has_time: &dyn Fn() -> bool) -> bool {
        let held = self.node.take_deferred(now.mono);
        self.send(held);
        self.propose_queued(now);
        let mut has_worked = self.take_output();
        while self.has_unapplied()
            && has_time()
            && let Some(entry) = self.committed.pop()
        {
            has_worked = true;
            if self.storage.is_storeless {
                self.node.applied(entry.index);
            } else {
                self.apply(&entry);
            }
        }
        if !has_worked {
            self.follow_role();
            return !self.events.is_empty();
        }
        self.clock_handler().follow(now.mono);
        true
    }

    /// Turns the next output of the consensus core into effects. Returns whether there was one.
    fn take_output(&mut self) -> bool {
        let Some(Output { persist, messages, snapshots, install, committed }) = self.node.output() else {
            return false;
        };
        self.send(messages);
        for message in snapshots {
            self.effects.push(Effect::SendSnapshot(MasterId::from_raw(message.to), message));
        }
        if let Some(index) = install {
            self.committed = Committed::default();
            self.install(index);
        }
        if let Some(persist) = persist {
            self.effects.push(Effect::Persist(persist));
        }
        self.committed.extend(committed);
        true
    }

    /// Whether committed entries wait to be applied.
    pub(crate) fn has_unapplied(&self) -> bool {
        !self.committed.is_empty()
    }

    /// Returns the events since the last call, in order.
    pub(crate) fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Returns the effects since the last call, in order.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Reports a change of the leadership to the service.
    fn follow_role(&mut self) {
        let leading_term = (self.node.role() == Role::Leader).then(|| self.node.term());
        if leading_term == self.led_term {
            return;
        }
        let was_leader = self.led_term.is_some();
        self.led_term = leading_term;
        tracing::info!(role = self.node.role().name(), term = self.node.term(), "role changed");

        if was_leader {
            // The next leader may yet commit these entries. Clients repeat them under the same numbers, so none is applied twice.
            for (_, ticket) in std::mem::take(&mut self.waiting).into_values() {
                if let Some(ticket) = ticket {
                    self.events.push(Event::Refused(ticket, Unready::LeaderChanged));
                }
            }
            self.events.push(Event::LostLeadership);
        }
        if leading_term.is_some() {
            self.events.push(Event::BecameLeader);
        }
    }

    fn send(&mut self, messages: Vec<Message>) {
        let mut by_peer: BTreeMap<u64, Vec<Message>> = BTreeMap::new();
        for message in messages {
            by_peer.entry(message.to).or_default().push(message);
        }
        let all_have = if self.node.role() == Role::Leader { self.node.all_have() } else { 0 };
        for (to, messages) in by_peer {
            let digest = self.digests.latest();
            let epoch = self.peer_epoch();
            let promise = Some(self.node.timers().promise());
            let batch =
                PeerMessages { messages, all_have, digest, epoch, promise, ..PeerMessages::of(self.cell()) };
            self.effects.push(Effect::Send(MasterId::from_raw(to), batch));
        }
    }

    /// Returns the group's cell.
    #[must_use]
    pub fn cell(&self) -> CellId {
        self.state.cell()
    }

    /// Whether this master has been excluded from the group.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.membership.removed
    }

    /// Returns this master's configuration.
    #[must_use]
    pub fn config(&self) -> &GroupConfig {
        &self.config
    }

    /// Simulates a restart with a release that supports these format versions.
    #[cfg(test)]
    pub(crate) fn upgrade(&mut self, levels: FormatVersions) {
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
    pub(crate) fn membership(&self) -> &MembershipState {
        &self.membership
    }

    /// Whether this master leads. One that has been removed from the group does not, even if its Raft role is still
    /// that of a leader.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.node.role() == Role::Leader && !self.membership.removed
    }

    /// Returns the leader's address, if another master leads.
    #[must_use]
    pub fn leader_address(&self) -> Option<String> {
        other_leader_address(&self.node, &self.members, self.config.id)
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
        if is_confirmed(&self.node, &self.state, now) { Ok(()) } else { Err(Unready::NoMajority) }
    }
}

/// Returns the leader's address, unless the master `own` leads.
fn other_leader_address(node: &Node, members: &Membership, own: MasterId) -> Option<String> {
    let leader = node.leader().filter(|id| *id != own)?;
    Some(members.get(leader)?.address.clone())
}

/// Whether a leader holds its lease and has a bootstrapped state. Without the lease, another leader may have
/// acknowledged changes that this one lacks.
fn is_confirmed(node: &Node, state: &MetaState, now: Duration) -> bool {
    node.may_serve_reads(now) && state.settings().is_some()
}
