//! The master's state machine, without sockets, files or threads. It consumes events and produces effects.
//!
//! The core has one owner and handles one event at a time. The runtime ([`crate::server`]) and the simulator feed it
//! the same events: requests, peer messages, the time and durability notifications. After each round,
//! [`MasterCore::end_turn`] combines the accumulated work into one log batch and one message per peer. The core only
//! routes events: to a cell's [`Group`] for consensus, or to the service ([`crate::service`]), which replies.

mod hosting;
mod security;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod turn;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::Entropy;
use mooseng_meta::{MetaState, MetaStore};
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::token::TokenKey;
use mooseng_types::{CellId, MasterId};

pub use self::hosting::StoreEffect;
pub use crate::conn::ConnId;
pub use crate::group::{Group, GroupConfig, Groups, Now, PeerHello};
#[doc(hidden)]
pub use crate::service::{Handling, TransferWindow};
pub use crate::service::{Limits, RepairProgress, Service, ServiceConfig};

#[doc(hidden)]
#[expect(deprecated, reason = "released names")]
pub use crate::compat::{Desk, DeskConfig, Greeting, Healing};

use self::hosting::Hosting;
use crate::group::PeerMessages;
use crate::raft::{Message, Node, Recovered};
use crate::service::{ScanOutput, ScanResult};
use crate::{group, service};

/// The configuration of the core.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// The configuration of the groups.
    pub group: GroupConfig,
    /// The configuration of the service.
    pub desk: ServiceConfig,
}

/// An action for the runtime. Effects must be performed in order.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "effects are performed within their turn, and none is kept")]
pub enum Effect {
    /// An effect of a cell's group.
    Group(CellId, group::Effect),
    /// An effect of the service.
    Desk(service::Effect),
    /// Send all groups' messages to another master. They may be lost.
    Send(MasterId, Vec<PeerMessages>),
    /// Keep connections to exactly these masters, at these addresses.
    Link(BTreeMap<MasterId, String>),
    /// Open, close or move this master's store of a cell.
    Store(CellId, StoreEffect),
}

/// The master without its runtime.
#[derive(Debug)]
pub struct MasterCore {
    pub(crate) groups: Groups,
    pub(crate) service: Service,
    /// Cells whose groups had an event in this turn.
    touched: BTreeSet<CellId>,
    effects: Vec<Effect>,
    /// The groups' outgoing messages to other masters.
    outgoing: BTreeMap<MasterId, Vec<PeerMessages>>,
    /// The masters that the runtime was last asked to connect to.
    linked: BTreeMap<MasterId, String>,
    hosting: Hosting,
    /// The cells whose groups must stop at the end of this turn, and why.
    failed: BTreeMap<CellId, String>,
}

impl MasterCore {
    /// Creates a master from the recovered log and stores of the root group and the other groups.
    #[must_use]
    pub fn new(
        config: &CoreConfig,
        key: TokenKey,
        root: (MetaState, Recovered),
        others: Vec<(MetaState, Recovered)>,
        now: Duration,
        entropy: &Arc<dyn Entropy>,
    ) -> Self {
        let service = Service::new(config.desk.clone(), key, &root.0, now, Arc::clone(entropy));
        let hosting = Hosting::new(&root.0, Arc::clone(entropy));
        let group =
            |(state, recovered)| Group::new(config.group.clone(), state, recovered, now, Arc::clone(entropy));
        let groups = Groups::new(group(root), others.into_iter().map(group));
        let touched = groups.iter().map(Group::cell).collect();
        let mut core = Self {
            groups,
            service,
            touched,
            effects: Vec::new(),
            outgoing: BTreeMap::new(),
            linked: BTreeMap::new(),
            hosting,
            failed: BTreeMap::new(),
        };
        core.adopt_groups(now);
        core
    }

    /// Advances timers. Must be called at least every 10 ms.
    pub fn tick(&mut self, now: Now) {
        self.poll_hosting(now);
        // A copy of a cell's only voter must not act as its leader beside the original.
        let awaits_move = self.groups.root().awaits_move();
        if !awaits_move {
            self.service.send_reports(&mut self.groups, now);
        }
        self.service.cell_messages.claim_address(self.groups.root_mut(), now.mono);
        let rtt = self.groups.root().rtt_max();
        let agreed = self.groups.root().agreed(now);
        let reports = self.groups.reports().clone();
        self.groups.each_with_root(|group, root| {
            if root.is_some() && awaits_move {
                return;
            }
            if group.cell() != CellId::ROOT {
                group.region_handler().inherit_rtt(rtt);
            }
            group.region_handler().update_voters_rtt(root, now.mono);
            group.tick(now);
            if !group.is_removed() {
                group.clock_handler().poll(agreed);
                self.service.tick(group, root, &reports, agreed);
            }
            self.touched.insert(group.cell());
        });
    }

    /// Passes the service's cell messages to other masters, or back to the service.
    fn route_cell_messages(&mut self, now: Now) {
        for (to, bytes) in self.service.cell_messages.take(&self.groups) {
            if to.number() == self.id().number() {
                self.touched.extend(self.service.receive_cell_message(&mut self.groups, now, bytes));
            } else {
                let batch = PeerMessages { cell_message: Some(bytes), ..PeerMessages::of(CellId::ROOT) };
                self.outgoing.entry(to).or_default().push(batch);
            }
        }
    }

    /// Returns the effects since the last call, in order. A group's effect to stop serving precedes all replies of the
    /// service.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        for cell in self.touched.clone() {
            self.drain(cell);
        }
        let mut effects = std::mem::take(&mut self.effects);
        effects.extend(self.service.take_effects().into_iter().map(Effect::Desk));
        effects.extend(
            std::mem::take(&mut self.outgoing).into_iter().map(|(to, batch)| Effect::Send(to, batch)),
        );
        effects
    }

    /// Collects a group's effects.
    fn drain(&mut self, cell: CellId) {
        let Some(group) = self.groups.get_mut(cell) else { return };
        let mut relink = false;
        for effect in group.take_effects() {
            match effect {
                group::Effect::Relink => relink = true,
                group::Effect::Send(to, batch) => self.outgoing.entry(to).or_default().push(batch),
                group::Effect::LeftBehind(why)
                | group::Effect::LostLog(why)
                | group::Effect::OutOfService(why)
                    if group.is_assigned() =>
                {
                    self.failed.insert(cell, why);
                }
                effect => self.effects.push(Effect::Group(cell, effect)),
            }
        }
        if relink {
            self.relink();
        }
    }

    fn relink(&mut self) {
        let links = self.links();
        if self.linked != links {
            self.linked.clone_from(&links);
            self.groups.root_mut().address_handler().linked(&links);
            self.effects.push(Effect::Link(links));
        }
    }

    /// Returns the group of a cell and marks it for processing in this turn.
    fn touch(&mut self, cell: CellId) -> Option<&mut Group> {
        let group = self.groups.get_mut(cell)?;
        self.touched.insert(cell);
        Some(group)
    }

    /// Passes all dirty rows to the stores, unless they are still writing the previous ones.
    pub fn flush(&mut self, now: Duration) {
        for group in self.groups.iter_mut() {
            group.flush(now);
            self.touched.insert(group.cell());
        }
    }

    /// Whether a flush is in progress. No further rows are flushed until it completes.
    #[must_use]
    pub fn is_flushing(&self) -> bool {
        self.groups.iter().any(Group::is_flushing)
    }

    /// Reports that the last flushed rows are durable in a cell's store.
    pub fn flushed(&mut self, now: Now, cell: CellId) {
        match self.touch(cell) {
            Some(group) => group.flushed(now),
            None => self.stopped_group_flushed(now, cell),
        }
    }

    /// Handles messages from another master.
    pub fn peer_messages(&mut self, now: Now, batch: PeerMessages) {
        if let Some(bytes) = batch.cell_message {
            let now = self.groups.root().agreed(now);
            self.touched.extend(self.service.receive_cell_message(&mut self.groups, now, bytes));
        } else if let Some(group) = self.touch(batch.cell) {
            group.receive(now.mono, batch);
        }
    }

    /// Reports that the connection to another master broke.
    pub fn peer_lost(&mut self, now: Now, peer: MasterId) {
        for group in self.groups.iter_mut() {
            group.peer_lost(now.mono, peer);
            self.touched.insert(group.cell());
        }
    }

    /// Handles the reply of another master to this master's Hello.
    pub fn hello_received(&mut self, hello: &PeerHello) {
        for group in self.groups.iter_mut() {
            group.hello_received(hello);
            self.touched.insert(group.cell());
        }
    }

    /// Reports that a master has answered at the address that it claims.
    pub(crate) fn probe_answered(&mut self, peer: MasterId, address: &str) {
        self.groups.root_mut().address_handler().probe_answered(peer, address);
    }

    /// Reports that the log is durable up to this batch of a cell.
    pub fn persisted(&mut self, cell: CellId, number: u64) {
        if let Some(group) = self.touch(cell) {
            group.persisted(number);
        }
    }

    /// Makes a cell release the log up to this entry, because the log is too large and the cell pins its oldest
    /// entries.
    pub fn release_log(&mut self, now: Now, cell: CellId, index: u64) {
        if let Some(group) = self.touch(cell) {
            group.release_log(now.mono, index);
        }
    }

    /// Reports that all rows of a snapshot have been received into a separate store.
    pub fn snapshot_received(&mut self, now: Now, cell: CellId, message: Message, store: Arc<dyn MetaStore>) {
        if let Some(group) = self.touch(cell) {
            group.snapshot_received(now.mono, message, store);
        }
    }

    /// Reports whether the rows of an outgoing snapshot reached the peer.
    pub fn snapshot_sent(&mut self, cell: CellId, peer: MasterId, arrived: bool) {
        if let Some(group) = self.touch(cell) {
            group.snapshot_sent(peer, arrived);
        }
    }

    /// Handles the Hello of an authenticated node. Returns this master's description, or the reason why the two are
    /// incompatible, in which case the connection is unusable.
    pub fn welcome(&mut self, conn: ConnId, hello: &pb::Hello) -> Result<pb::HelloReply, CallError> {
        self.service.welcome(&mut self.groups, conn, hello)
    }

    /// Records the source address of an accepted node.
    pub fn located(&mut self, conn: ConnId, address: IpAddr) {
        self.service.cluster.versions.located(conn, address);
    }

    /// Reports the total and free bytes of the disk that holds the metadata.
    pub fn set_disk_space(&mut self, space: (u64, u64)) {
        self.groups.root_mut().region_handler().set_disk_space(space);
    }

    /// Handles a closed connection.
    pub fn closed(&mut self, now: Now, conn: ConnId) {
        self.service.closed(now.mono, conn);
    }

    /// Handles a request from an authenticated sender. The reply is an effect, produced immediately or after commit.
    pub fn request(&mut self, now: Now, from: &Principal, conn: ConnId, header: Header, body: Bytes) {
        // Only the report on clocks needs this master's own.
        let now =
            if header.kind == pb::ListRegionsRequest::KIND { now } else { self.groups.root().agreed(now) };
        if let Some(cell) = self.service.request(&mut self.groups, now, from, conn, header, body) {
            self.touched.insert(cell);
        }
    }

    /// Handles a join request, whose sender is not authenticated. The reply is an effect.
    pub fn join(&mut self, now: Now, conn: ConnId, header: Header, body: Bytes) {
        let root = self.groups.root_mut();
        self.touched.insert(root.cell());
        let now = root.agreed(now);
        self.service.join(root, now, conn, header, body);
    }

    /// Handles the result of a scan, or its failure.
    pub fn scanned(&mut self, now: Now, found: Result<ScanResult, CallError>) {
        self.scan_ended(now, found.map(ScanOutput::from));
    }

    /// Like `scanned`, with the whole output.
    pub(crate) fn scan_ended(&mut self, now: Now, found: Result<ScanOutput, CallError>) {
        self.touched.extend(self.groups.iter().map(Group::cell));
        self.service.scanned(&mut self.groups, now, found);
    }

    /// Transfers leadership to the most up-to-date voters before this master stops. Returns the successor, or `None` if
    /// this master leads no group or no voter qualifies.
    pub fn hand_over(&mut self, now: Now) -> Option<MasterId> {
        let mut to = None;
        for group in self.groups.iter_mut() {
            to = group.hand_over(now.mono).or(to);
            self.touched.insert(group.cell());
        }
        to
    }

    /// Whether this master still leads a group, or a group has no known leader.
    #[must_use]
    pub fn awaits_leaders(&self) -> bool {
        let id = self.id();
        let mut joined = self.groups.iter().filter(|group| !group.is_outside());
        joined.any(|group| group.node().leader().is_none_or(|leader| leader == id))
    }

    /// Returns the masters that this one must connect to. Addresses known to the root group take precedence.
    #[must_use]
    pub fn links(&self) -> BTreeMap<MasterId, String> {
        let by_number = |id: &MasterId| id.number();
        let mut links: BTreeMap<u64, (MasterId, String)> = BTreeMap::new();
        for (id, address) in self.groups.iter().flat_map(Group::links) {
            links.entry(by_number(&id)).or_insert((id, address));
        }
        links.into_values().collect()
    }

    /// Returns this master's id.
    #[must_use]
    pub fn id(&self) -> MasterId {
        self.groups.root().config().id
    }

    /// Returns the epoch of the root group to which this master belongs, or 0 while it is in none.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.groups.root().members().epoch
    }

    /// Returns the last index of each group's log.
    #[must_use]
    pub fn last_indexes(&self) -> BTreeMap<CellId, u64> {
        self.groups.iter().map(|group| (group.cell(), group.node().last_index())).collect()
    }

    /// Whether this master leads the root group. A leader that the others have continued without does not.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.groups.root().leads()
    }

    /// Returns the address of the root group's leader, if another master leads.
    #[must_use]
    pub fn leader_address(&self) -> Option<String> {
        self.groups.root().leader_address()
    }

    /// Returns the repair progress of a cell, if this master leads it.
    #[must_use]
    pub fn repair_progress(&self, cell: CellId) -> Option<RepairProgress> {
        self.service.cells.repair_progress(cell)
    }

    /// Returns the groups.
    #[must_use]
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    /// Returns the Raft node of the root group.
    #[must_use]
    pub fn node(&self) -> &Node {
        self.groups.root().node()
    }

    /// Returns the root namespace.
    #[must_use]
    pub fn state(&self) -> &MetaState {
        self.groups.root().state()
    }

    /// Returns when the next turn must end even without events, or `None` if the next tick is early enough.
    #[must_use]
    pub fn deferred_until(&self) -> Option<Duration> {
        self.groups.iter().filter_map(|group| group.node().deferred_until()).min()
    }

    /// Returns the time until the next timer is due, which is at most one tick.
    #[must_use]
    pub fn next_tick() -> Duration {
        Duration::from_millis(10)
    }
}
