//! Simulates a rolling upgrade. All nodes start with support for only the first format version and restart one by one
//! with a newer release; the operator requests the next format version until it is accepted. A client of the old release
//! connects at the worst moment; later, masters and chunkservers of the old release are started by mistake.

use std::time::Duration;

use bytes::BytesMut;
use mooseng_master::core::ConnId;
use mooseng_protocol::frame::{self, FLAG_ERROR};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{FormatVersion, FormatVersions};
use prost::Message as _;

use super::{CountedEvent, Event, World};
use crate::invariants::supports_version;
use crate::net::NodeAddr;
use crate::server;

/// The operator's next step.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// Upgrades one more node.
    UpgradeNode,
    /// Asks whether the format version can rise.
    Probe,
    /// Raises the format version.
    Raise,
    /// Upgrades a node that was started with the old release.
    Renew(NodeAddr),
}

/// The progress of the upgrade.
#[derive(Debug, Default)]
pub(super) struct Rolling {
    /// Nodes that still run the old release.
    left: Vec<NodeAddr>,
    /// Whether the leader reports that all nodes support the new format version.
    pub(super) ready: bool,
}

/// Returns the old release's format versions: only the first.
pub(super) fn old() -> FormatVersions {
    FormatVersions::new(FormatVersion::FIRST, FormatVersion::FIRST).unwrap_or(SUPPORTED)
}

impl World {
    /// Gives all nodes the old release and schedules their upgrade.
    pub(super) fn begin_rolling(&mut self) {
        let masters = (1..=self.shape.masters()).map(NodeAddr::Master);
        let servers = (0..self.shape.servers()).map(NodeAddr::Server);
        let clients = (0..self.shape.clients() as u64).map(NodeAddr::Client);
        let mut left: Vec<NodeAddr> = masters.chain(servers).chain(clients).collect();
        self.releases = left.iter().map(|addr| (*addr, old())).collect();
        for at in (1..left.len()).rev() {
            let other = usize::try_from(self.rng.below(at as u64 + 1)).unwrap_or(0);
            left.swap(at, other);
        }
        self.rolling = Rolling { left, ready: false };
        let first = self.rng.ms(800, 2500);
        self.after(first, Event::Rolling(Step::UpgradeNode));
        self.after(Duration::from_secs(1), Event::Rolling(Step::Probe));
    }

    pub(super) fn roll(&mut self, step: Step) {
        match step {
            Step::UpgradeNode => {
                if let Some(addr) = self.rolling.left.pop() {
                    self.install(addr, SUPPORTED);
                    let next = self.rng.ms(50, 1500);
                    self.after(next, Event::Rolling(Step::UpgradeNode));
                }
            }
            Step::Probe => self.probe_upgrade(),
            Step::Raise => self.admin(&pb::UpgradeRequest { dry_run: false }),
            // The node may have been upgraded at the end of the fault phase. Bit rot may have occurred since, and a
            // server that dies with a dirty copy would accept it as content.
            Step::Renew(addr) if self.release(addr) == SUPPORTED => {}
            Step::Renew(addr) => self.install(addr, SUPPORTED),
        }
    }

    /// Restarts a node with another release.
    fn install(&mut self, addr: NodeAddr, levels: FormatVersions) {
        self.note(format!("{addr:?} restarts with a release that supports {levels}"));
        self.releases.insert(addr, levels);
        let soon = self.rng.ms(1, 300);
        match addr {
            NodeAddr::Master(master) => {
                self.crash_master(master, false);
                // A master that refused its directory is not running.
                self.after(soon, Event::StartMaster { master });
            }
            NodeAddr::Server(index) => self.crash_server(index, false),
            NodeAddr::Client(number) => self.restart_client(number, soon),
        }
    }

    /// Returns a client that the operator does not know about.
    fn straggler(&self) -> NodeAddr {
        NodeAddr::Client(self.shape.clients() as u64 + 1)
    }

    fn probe_upgrade(&mut self) {
        if !self.is_upgraded() {
            self.rolling.ready = false;
            self.admin(&pb::UpgradeRequest { dry_run: true });
            if self.rolling.ready {
                if self.time < self.faults_until && self.rng.chance(600) {
                    let straggler = self.straggler();
                    self.install(straggler, old());
                    self.start_client(self.shape.clients() + 1);
                    let renewed = self.rng.ms(200, 1500);
                    self.after(renewed, Event::Rolling(Step::Renew(straggler)));
                }
                let now = self.rng.ms(0, 4);
                self.after(now, Event::Rolling(Step::Raise));
            }
        } else if self.time < self.faults_until {
            self.downgrade_by_mistake();
        }
        let again = self.rng.ms(50, 250);
        self.after(again, Event::Rolling(Step::Probe));
    }

    /// Runs an upgraded node with the old release for a while; no master may admit it.
    fn downgrade_by_mistake(&mut self) {
        if self.rng.chance(700) {
            return;
        }
        let masters = self.shape.masters();
        let addr = match self.rng.below(masters + u64::from(self.shape.servers())) {
            number if number < masters => NodeAddr::Master(number + 1),
            number => NodeAddr::Server(u32::try_from(number - masters).unwrap_or(0)),
        };
        if self.release(addr) == SUPPORTED {
            self.install(addr, old());
            let renewed = self.rng.ms(300, 2000);
            self.after(renewed, Event::Rolling(Step::Renew(addr)));
        }
    }

    /// Upgrades all remaining nodes at the end of the fault phase.
    pub(super) fn finish_upgrade(&mut self) {
        self.rolling.left.clear();
        let behind: Vec<NodeAddr> =
            self.releases.iter().filter(|(_, levels)| **levels != SUPPORTED).map(|(addr, _)| *addr).collect();
        behind.into_iter().for_each(|addr| self.install(addr, SUPPORTED));
    }

    /// Whether all masters have the highest format version.
    pub(super) fn is_upgraded(&self) -> bool {
        let level = |running: &crate::master::Running| running.core.state().format_version();
        self.masters.values().all(|master| {
            master.running.as_ref().is_some_and(|running| level(running) == SUPPORTED.highest())
        })
    }

    /// Handles the leader's reply to the operator.
    pub(super) fn operator_reply(&mut self, bytes: &[u8]) {
        let Ok(Some(frame)) = frame::decode(&mut BytesMut::from(bytes)) else { return };
        if frame.header.flags & FLAG_ERROR == 0 {
            self.rolling.ready |= frame.header.kind == pb::UpgradeRequest::KIND;
            if frame.header.kind == pb::ChunkHealthRequest::KIND {
                self.health = mooseng_protocol::schema::ChunkHealthReply::decode(frame.body).ok();
            }
        } else if self.detail
            && let Ok(reply) = pb::ErrorReply::decode(frame.body)
        {
            self.note(format!("the operator gets an error: {}", CallError::from_reply(reply)));
        }
    }

    /// If a master is the first to reach its format version, checks that all nodes support it.
    pub(super) fn observe_level(&mut self, id: u64) -> Vec<String> {
        let Some(running) = self.masters.get(&id).and_then(|master| master.running.as_ref()) else {
            return Vec::new();
        };
        let level = running.core.state().format_version();
        if !self.level.observe(level) {
            return Vec::new();
        }
        let state = running.core.state();
        // A machine being replaced may be admitted between the survey and the log entry; it is then disconnected.
        let voters = state.membership().members.iter().filter(|member| member.voter);
        let voters = voters.map(|member| member.id.number()).filter(|id| !self.replacing.contains_key(id));
        let servers = state.servers().into_iter().filter_map(|row| server::index_of(&row.address));
        let nodes: Vec<NodeAddr> =
            voters.map(NodeAddr::Master).chain(servers.map(NodeAddr::Server)).collect();
        if self.time < self.faults_until {
            self.counter.counts.add(CountedEvent::Upgrade, 1);
        }
        self.note(format!("master {id} has format version {level}"));
        let behind = |addr: NodeAddr| supports_version(&format!("{addr:?}"), self.release(addr), level);
        nodes.into_iter().filter_map(behind).collect()
    }

    /// Handles a master's request to close a connection.
    pub(super) fn disconnect(&mut self, master: u64, conn: ConnId) {
        self.counter.counts.add(CountedEvent::Cut, 1);
        if self.bug != Some(crate::bug::Bug::LeaveConnected) {
            let ConnId::Framed(conn) = conn else { return };
            self.cut(master, conn as u64);
        }
    }
}
