//! The simulated cluster: a time-ordered event queue and the machines that it drives. A run has a fault phase, in which
//! all invariants must hold, then a fault-free phase, in which the cluster must make progress.

mod backlogs;
mod cells;
mod contents;
mod copy_events;
mod deliver;
mod event;
mod faults;
mod finish;
mod freeze;
mod group;
mod handshake;
mod network;
mod observe;
mod operator;
mod outages;
mod regions;
mod rolling;
mod scenario;
mod shape;
mod stores;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

use mooseng_types::{CellId, ChunkId, ChunkVersion, FormatVersions, MasterId, ReplicaId};

use crate::bug::Bug;
use crate::client::{self, Script};
use crate::config::SESSION_RECLAIM;
use crate::counts::{CountedEvent, Counts, EventCounter};
use crate::entropy::Rng;
use crate::invariants::{
    Applied, Elections, FormatIsSupported, LeaderCompleteness, LogMatching, Stamps, Verified,
};
use crate::link::Link;
use crate::master::Master;
use crate::net::{Net, NodeAddr, region_name};
use crate::oracle::Oracle;
use crate::server::Server;
use crate::task::{Port, Task};
use event::Event;
use freeze::Frozen;

pub use scenario::Scenario;
pub use shape::Shape;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The invariant violations; empty on success.
    pub violations: Vec<String>,
    /// A hash of all events; equal seeds give equal hashes.
    pub trace: u64,
    /// Simulated time elapsed.
    pub simulated: Duration,
    /// Completed client operations.
    pub completed: u64,
    /// Counts of events other than faults.
    pub counts: Counts,
    /// The faults, and what they hit.
    pub log: Vec<String>,
}

const TICK: Duration = Duration::from_millis(10);
const CLEAN_ROUND: Duration = Duration::from_millis(250);
/// The maximum latency of a healthy disk.
const DISK: Duration = Duration::from_millis(4);

/// A connection of a task to a master.
#[derive(Clone, Copy, Debug)]
struct Conn {
    task: u64,
    master: u64,
    /// The master's incarnation when the first frame arrived.
    incarnation: Option<u64>,
    addr: NodeAddr,
    /// The format versions of the connecting process, which it sends first.
    levels: FormatVersions,
    /// Whether it has sent them and was admitted.
    greeted: bool,
    broken: bool,
}

/// The invariants of a cell's Raft group.
#[derive(Debug, Default)]
struct RaftInvariants {
    elections: Elections,
    log_matching: LogMatching,
    leader_completeness: LeaderCompleteness,
    applied: Applied,
    stamps: Stamps,
}

#[derive(Debug)]
struct Slot {
    task: Task,
    addr: NodeAddr,
    /// The cell to which its connections are bound.
    cell: CellId,
    /// The format versions of the release that its process runs.
    levels: FormatVersions,
    /// The id under which it opens sessions, if it is a client.
    client_id: Option<[u8; 16]>,
}

/// The state of the simulated cluster.
#[derive(Debug)]
pub(crate) struct World {
    seed: u64,
    shape: Shape,
    bug: Option<Bug>,
    time: Duration,
    queue: BTreeMap<(Duration, u64), Event>,
    next_event: u64,
    rng: Rng,
    net: Net,
    masters: BTreeMap<u64, Master>,
    /// Masters being removed and readmitted, each with its outgoing member id.
    replacing: BTreeMap<u64, MasterId>,
    servers: BTreeMap<u32, Server>,
    tasks: BTreeMap<u64, Slot>,
    /// The task of each live client.
    clients: BTreeMap<usize, u64>,
    /// The clients that work in cells that were created at run time.
    client_cells: BTreeMap<usize, CellId>,
    /// The steps of each scripted client.
    scripts: BTreeMap<usize, Script>,
    /// Events that a scenario delays.
    delayed: Option<scenario::Delayed>,
    /// The last chunk totals that the operator has asked for.
    health: Option<mooseng_protocol::schema::ChunkHealthReply>,
    next_task: u64,
    conns: BTreeMap<u64, Conn>,
    links: BTreeMap<(u64, u64), u64>,
    next_conn: u64,
    peers: handshake::Peers,
    backlogs: backlogs::Backlogs,
    /// The format versions of each machine's installed release. A process keeps those that it started with.
    releases: BTreeMap<NodeAddr, FormatVersions>,
    rolling: rolling::Rolling,
    stretched: regions::Stretched,
    /// Suspended processes and their queued events.
    frozen: BTreeMap<NodeAddr, Frozen>,
    /// The oracle of each cell.
    oracles: BTreeMap<CellId, Rc<RefCell<Oracle>>>,
    /// The invariants of each cell's group.
    invariants: BTreeMap<CellId, RaftInvariants>,
    level: FormatIsSupported,
    /// The copies that chunkservers have verified.
    verified: Verified,
    /// The versions at which chunks changed layout.
    reshaped: Vec<(ChunkId, ChunkVersion)>,
    writes: contents::WriteHistory,
    /// State of an injected bug.
    first_requester: Rc<RefCell<BTreeMap<ChunkId, u64>>>,
    /// Shards that a server has encoded incorrectly.
    misencoded: Rc<RefCell<BTreeSet<ReplicaId>>>,
    counter: EventCounter,
    faults_until: Duration,
    /// The network stays partitioned until this time.
    partitioned_until: Duration,
    /// The maximum disk latency.
    slowest_disk: Duration,
    trace: u64,
    log: Vec<String>,
    /// Whether events other than faults are logged too.
    detail: bool,
}

/// Runs a seed to the end, or to the first invariant violation.
#[must_use]
pub fn run(seed: u64, shape: Shape, bug: Option<Bug>) -> Outcome {
    World::new(seed, shape, bug, false).run(World::run_random)
}

/// Like [`run`], but logs every chunkserver request.
#[must_use]
pub fn run_in_detail(seed: u64, shape: Shape, bug: Option<Bug>) -> Outcome {
    let mut world = World::new(seed, shape, bug, false);
    world.detail = true;
    world.run(World::run_random)
}

impl World {
    fn run(mut self, body: impl FnOnce(&mut Self)) -> Outcome {
        let world = &mut self;
        let ran = catch_unwind(AssertUnwindSafe(|| body(world)));
        if let Err(panic) = ran {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            world.log.push(format!("{:?} panic", world.time));
            if let Some(Ok(mut oracle)) = world.oracles.values().next().map(|it| it.try_borrow_mut()) {
                oracle.report_violation(format!("a core panicked: {}", text.unwrap_or_default()));
            }
        }
        let (mut violations, mut completed) = (Vec::new(), 0);
        for oracle in world.oracles.values() {
            match oracle.try_borrow() {
                Ok(oracle) => {
                    violations.extend(oracle.violations.iter().cloned());
                    completed += oracle.completed;
                }
                Err(_) => violations.push("a client panicked".into()),
            }
        }
        let mut counts = self.counter.counts;
        let repaired = self.masters.values().map(|master| master.installs_repaired).sum();
        counts.add(CountedEvent::InterruptedInstall, repaired);
        for oracle in self.oracles.values().filter_map(|oracle| oracle.try_borrow().ok()) {
            counts.add(CountedEvent::PackedCommit, oracle.packed);
            counts.add(CountedEvent::Fallback, oracle.fallbacks);
            counts.add(CountedEvent::DeferredCommit, oracle.deferred_commits);
            counts.add(CountedEvent::Reclaim, oracle.reclaimed);
            counts.add(CountedEvent::StaleRead, oracle.counters.stale_reads);
        }
        Outcome { violations, trace: self.trace, simulated: self.time, completed, counts, log: self.log }
    }

    fn new(seed: u64, shape: Shape, bug: Option<Bug>, scripted: bool) -> Self {
        let mut rng = Rng::new(seed);
        let net = Net::new(rng.fork());
        let (count, cells) = (shape.masters(), shape.cells());
        let bootstrapped = rng.chance(850) || scripted;
        let masters =
            (1..=count).map(|id| (id, Master::new(id, count, &cells, bootstrapped, &mut rng, bug))).collect();
        let two_disks = shape == Shape::Disks;
        let server = |index| (index, Server::new(index, two_disks, &mut rng, bug));
        let servers = (0..shape.servers()).map(server).collect();
        let faults_until = if scripted { Duration::ZERO } else { shape.faults(&mut rng) };
        let read_leases = seed.is_multiple_of(2) && !scripted;
        let oracle = || {
            Rc::new(RefCell::new(Oracle {
                read_leases,
                scripted,
                overwrites: shape.is_encoded(),
                records: shape == Shape::Outages,
                ..Oracle::new()
            }))
        };
        Self {
            seed,
            shape,
            bug,
            time: Duration::ZERO,
            queue: BTreeMap::new(),
            next_event: 0,
            rng,
            net,
            masters,
            replacing: BTreeMap::new(),
            servers,
            tasks: BTreeMap::new(),
            clients: BTreeMap::new(),
            client_cells: BTreeMap::new(),
            scripts: BTreeMap::new(),
            delayed: None,
            health: None,
            next_task: 0,
            conns: BTreeMap::new(),
            links: BTreeMap::new(),
            next_conn: 0,
            peers: handshake::Peers::default(),
            backlogs: Default::default(),
            releases: BTreeMap::new(),
            rolling: rolling::Rolling::default(),
            stretched: regions::Stretched::default(),
            frozen: BTreeMap::new(),
            oracles: cells.iter().map(|cell| (*cell, oracle())).collect(),
            invariants: cells.iter().map(|cell| (*cell, RaftInvariants::default())).collect(),
            level: FormatIsSupported::default(),
            verified: Verified::default(),
            reshaped: Vec::new(),
            writes: contents::WriteHistory::default(),
            first_requester: Rc::default(),
            misencoded: Rc::default(),
            counter: EventCounter::default(),
            faults_until,
            partitioned_until: Duration::ZERO,
            slowest_disk: DISK,
            trace: 0xcbf2_9ce4_8422_2325,
            log: Vec::new(),
            detail: false,
        }
    }

    fn populate(&mut self) {
        if let Some(geography) = self.shape.geography() {
            let rtt_max = self.rng.pick(&[40, 100, 200, 300]).copied().unwrap_or(0);
            self.place_machines(geography, Duration::from_millis(rtt_max));
            let levels = self.shape.levels(&mut self.rng);
            self.update_oracles(|oracle, _| oracle.levels.extend(levels.clone()));
        }
        if self.shape == Shape::Outages {
            self.masters.values_mut().for_each(|master| master.session_reclaim = SESSION_RECLAIM);
        }
        if self.shape == Shape::Mixed {
            self.begin_rolling();
        }
        if self.shape.loses_servers() {
            self.after(Duration::from_secs(1), Event::Drain);
        }
        for master in 1..=self.shape.masters() {
            self.after(Duration::ZERO, Event::StartMaster { master });
            let first = self.rng.ms(100, 1500);
            self.after(first, Event::Flush { master });
        }
        for index in 0..self.shape.servers() {
            self.after(Duration::ZERO, Event::StartServer { index });
            self.after(CLEAN_ROUND, Event::CleanIdle { index });
        }
        for number in 0..self.shape.clients() {
            self.after(Duration::from_millis(400), Event::StartClient { number });
        }
        if self.shape.geography().is_some() {
            return self.begin_stretching();
        }
        let first_fault_ms = if self.shape == Shape::Outages { 3000 } else { 600 };
        self.after(Duration::from_millis(first_fault_ms), Event::Fault);
    }

    fn at(&mut self, time: Duration, event: Event) {
        self.next_event += 1;
        self.queue.insert((time.max(self.time), self.next_event), event);
    }

    fn after(&mut self, delay: Duration, event: Event) {
        self.at(self.time + delay, event);
    }

    fn note(&mut self, what: String) {
        self.log.push(format!("{:>10.3?} {what}", self.time));
    }

    fn has_violation(&self) -> bool {
        self.oracles.values().any(|oracle| !oracle.borrow().violations.is_empty())
    }

    fn report_violation(&self, what: String) {
        if let Some(oracle) = self.oracles.values().next() {
            oracle.borrow_mut().report_violation(what);
        }
    }

    /// Advances time until `until`, an invariant violation, or `enough` returns true.
    fn advance(&mut self, until: Duration, mut enough: impl FnMut(&Self) -> bool) {
        while !self.has_violation() {
            let Some(((time, number), event)) = self.queue.pop_first() else { return };
            if time > until {
                self.queue.insert((time, number), event);
                self.time = until;
                return;
            }
            self.time = time;
            self.hash(&event);
            self.dispatch(event);
            if enough(self) {
                return;
            }
        }
    }

    fn run_random(&mut self) {
        self.populate();
        self.advance(self.faults_until, |_| false);
        self.finish();
    }

    fn spawn(&mut self, addr: NodeAddr, cell: CellId, body: impl FnOnce(Port) -> Task) -> u64 {
        self.next_task += 1;
        let task = self.next_task;
        let port = Port::new(self.rng.fork(), self.stretched.rtt_max, self.detail);
        let levels = self.release(addr);
        self.tasks.insert(task, Slot { task: body(port), addr, cell, levels, client_id: None });
        self.after(Duration::ZERO, Event::Poll { task });
        task
    }

    fn start_client(&mut self, number: usize) {
        if self.clients.contains_key(&number) || self.is_in_lost_region(NodeAddr::Client(number as u64)) {
            return;
        }
        let cell = self.cell_of(number);
        let Some(oracle) = self.oracles.get(&cell).map(Rc::clone) else { return };
        let (masters, bug, script) = (self.shape.masters(), self.bug, self.scripts.get(&number).cloned());
        let task = self.spawn(NodeAddr::Client(number as u64), cell, |port| {
            Task::new(port.clone(), client::run(port, oracle, number, cell, masters, bug, script))
        });
        self.clients.insert(number, task);
    }

    fn start_links(&mut self, index: u32) {
        let Some(server) = self.servers.get(&index) else { return };
        let (clock, Some(engine)) = (Rc::clone(&server.clock), server.engine.clone()) else { return };
        let (bug, first_requester, misencoded) =
            (self.bug, Rc::clone(&self.first_requester), Rc::clone(&self.misencoded));
        let region = self.shape.geography().map(|geography| match bug {
            Some(Bug::MisreportRegion) => {
                region_name(index as usize * geography.data_regions / self.servers.len())
            }
            _ => region_name(geography.region_of(NodeAddr::Server(index))),
        });
        for master in 1..=self.shape.masters() {
            let (engine, clock) = (Rc::clone(&engine), Rc::clone(&clock));
            let (first_requester, misencoded) = (Rc::clone(&first_requester), Rc::clone(&misencoded));
            let task = self.spawn(NodeAddr::Server(index), CellId::ROOT, |port| {
                let link = Link {
                    port: port.clone(),
                    engine,
                    clock,
                    master,
                    region,
                    bug,
                    first_requester,
                    misencoded,
                    fetches: Rc::default(),
                };
                Task::new(port, link.run())
            });
            if let Some(server) = self.servers.get_mut(&index) {
                server.links.push(task);
            }
        }
    }

    /// Applies `update` to the oracle of every cell.
    fn update_oracles(&self, update: impl Fn(&mut Oracle, Duration)) {
        for oracle in self.oracles.values() {
            update(&mut oracle.borrow_mut(), self.time);
        }
    }
}
