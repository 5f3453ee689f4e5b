//! Simulates how long a site of hard disks takes to rebuild a lost one. It drives the leader's real transfer windows and the
//! real scheduler of every disk, but moves no data. The network and the processors are no limit.

mod disk;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Duration;

use mooseng_chunkserver::scheduler::Owner;
use mooseng_master::core::{Handling, Limits, TransferWindow};
use mooseng_protocol::token::Priority;
use mooseng_types::{CHUNK_SIZE, SessionId};

use self::disk::{Disk, Job, PIECE_TIME};
use crate::entropy::Rng;

const PIECE_BYTES: u64 = 1 << 20;
/// The default of `fetches`.
const FETCHES_PER_DISK: usize = 4;
/// The leader learns of finished transfers and issues new ones this often.
const ROUND: Duration = Duration::from_millis(500);
/// The clients of each busy disk, and the requests that each keeps there.
const CLIENTS: u64 = 3;
const CLIENT_DEPTH: usize = 2;

/// How the lost data is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Layout {
    /// Two copies, so that each chunk has only one left.
    TwoCopies,
    /// A code with this many data shards, and at least two parity shards.
    Shards(usize),
}

/// What the clients do meanwhile.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Clients {
    /// Nothing.
    Idle,
    /// They would keep every disk busy by themselves.
    Saturating,
}

/// A site that has lost a disk.
#[derive(Clone, Copy, Debug)]
pub struct Site {
    /// The chunkservers.
    pub servers: usize,
    /// The remaining disks of each.
    pub disks_per_server: usize,
    /// The data on the lost disk.
    pub lost_bytes: u64,
    /// How it is stored.
    pub layout: Layout,
    /// The clients' load.
    pub clients: Clients,
}

/// A transfer of one copy or shard. It writes each piece while it reads the next.
#[derive(Debug)]
struct Fetch {
    target: usize,
    sources: Vec<usize>,
    issued_at: Duration,
    /// The pieces whose reads have been requested.
    requested: u64,
    /// The disk jobs of the current step.
    outstanding: usize,
}

struct Rebuild {
    site: Site,
    limits: Limits,
    rng: Rng,
    now: Duration,
    disks: Vec<Disk>,
    /// The end of each busy disk's current request.
    events: BinaryHeap<Reverse<(Duration, usize)>>,
    windows: Vec<TransferWindow>,
    fetches: Vec<Fetch>,
    /// For each disk, the number of its running fetches, and the queued ones.
    lanes: Vec<(usize, VecDeque<usize>)>,
    /// The fetches that have ended since the leader's last round.
    unreported: Vec<usize>,
    reported: u64,
}

impl Site {
    /// Returns the time of the rebuild if it had every disk to itself, and none were ever idle.
    #[must_use]
    pub fn time_at_full_speed(&self) -> Duration {
        let requests = self.lost_bytes / PIECE_BYTES * (self.sources() as u64 + 1);
        PIECE_TIME.mul_f64(requests as f64 / (self.servers * self.disks_per_server) as f64)
    }

    /// Simulates the rebuild, and returns its duration.
    #[must_use]
    pub fn rebuild(self, seed: u64) -> Duration {
        let disks = self.servers * self.disks_per_server;
        let mut window = TransferWindow::default();
        window.set_disks(self.disks_per_server);
        let rebuild = Rebuild {
            site: self,
            limits: Limits::default(),
            rng: Rng::new(seed),
            now: Duration::ZERO,
            disks: std::iter::repeat_with(Disk::new).take(disks).collect(),
            events: BinaryHeap::new(),
            windows: vec![window; self.servers],
            fetches: Vec::new(),
            lanes: vec![(0, VecDeque::new()); disks],
            unreported: Vec::new(),
            reported: 0,
        };
        rebuild.run()
    }

    fn sources(&self) -> usize {
        match self.layout {
            Layout::TwoCopies => 1,
            Layout::Shards(data) => data,
        }
    }

    fn replica_bytes(&self) -> u64 {
        CHUNK_SIZE / self.sources() as u64
    }

    fn replicas(&self) -> u64 {
        self.lost_bytes / self.replica_bytes()
    }
}

impl Rebuild {
    fn run(mut self) -> Duration {
        if self.site.clients == Clients::Saturating {
            for disk in 0..self.disks.len() {
                for session in (1..=CLIENTS).cycle().take(CLIENTS as usize * CLIENT_DEPTH) {
                    self.submit(
                        disk,
                        Job { owner: Owner::Client(SessionId::from_raw(session)), fetch: None },
                    );
                }
            }
        }
        while self.reported < self.site.replicas() {
            self.plan();
            let round_ends_at = self.now + ROUND;
            while let Some(&Reverse((at, disk))) = self.events.peek()
                && at <= round_ends_at
            {
                self.events.pop();
                self.now = at;
                self.complete(disk);
            }
            self.now = round_ends_at;
            self.report();
        }
        self.now
    }

    /// Issues transfers until no server has room for one.
    fn plan(&mut self) {
        while (self.fetches.len() as u64) < self.site.replicas() {
            let has_space = |server: &usize| self.windows[*server].has_space(Handling::Single, &self.limits);
            let mut free: Vec<usize> = (0..self.site.servers).filter(has_space).collect();
            // The leader counts a copy against its source too, but a shard only against its target.
            let needed = if self.site.layout == Layout::TwoCopies { 2 } else { 1 };
            if free.len() < needed {
                return;
            }
            let target_server = self.draw(&mut free);
            let mut others = match self.site.layout {
                Layout::TwoCopies => free,
                Layout::Shards(_) => {
                    (0..self.site.servers).filter(|server| *server != target_server).collect()
                }
            };
            let mut sources = Vec::new();
            for _ in 0..self.site.sources() {
                let server = self.draw(&mut others);
                sources.push(self.any_disk_of(server));
            }
            let target = self.any_disk_of(target_server);
            let id = self.fetches.len();
            self.fetches.push(Fetch { target, sources, issued_at: self.now, requested: 0, outstanding: 0 });
            for server in self.charged_servers(id) {
                self.windows[server].begin(Handling::Single, CHUNK_SIZE);
            }
            self.lanes[target].1.push_back(id);
            self.start_queued(target);
        }
    }

    /// Tells the leader of the transfers that have ended.
    fn report(&mut self) {
        for id in std::mem::take(&mut self.unreported) {
            let time = self.now - self.fetches[id].issued_at;
            for server in self.charged_servers(id) {
                self.windows[server].adapt(Handling::Single, CHUNK_SIZE, time, &self.limits);
                self.windows[server].end(Handling::Single, CHUNK_SIZE);
            }
            self.reported += 1;
        }
    }

    fn charged_servers(&self, id: usize) -> Vec<usize> {
        let fetch = &self.fetches[id];
        let mut disks = vec![fetch.target];
        if self.site.layout == Layout::TwoCopies {
            disks.extend(&fetch.sources);
        }
        disks.into_iter().map(|disk| disk / self.site.disks_per_server).collect()
    }

    fn start_queued(&mut self, disk: usize) {
        while self.lanes[disk].0 < FETCHES_PER_DISK
            && let Some(id) = self.lanes[disk].1.pop_front()
        {
            self.lanes[disk].0 += 1;
            self.step(id);
        }
    }

    /// Writes the piece that has been read and requests the next, or ends the fetch.
    fn step(&mut self, id: usize) {
        let pieces = self.site.replica_bytes() / PIECE_BYTES;
        let priority =
            if self.site.layout == Layout::TwoCopies { Priority::Urgent } else { Priority::Repair };
        let job = Job { owner: Owner::Background(priority), fetch: Some(id) };
        let Fetch { target, requested, .. } = self.fetches[id];
        if requested > pieces {
            self.lanes[target].0 -= 1;
            self.unreported.push(id);
            return self.start_queued(target);
        }
        self.fetches[id].requested += 1;
        if requested > 0 {
            self.fetches[id].outstanding += 1;
            self.submit(target, job);
        }
        if requested < pieces {
            for index in 0..self.site.sources() {
                self.fetches[id].outstanding += 1;
                self.submit(self.fetches[id].sources[index], job);
            }
        }
    }

    fn submit(&mut self, disk: usize, job: Job) {
        if let Some(ends_at) = self.disks[disk].submit(self.now, job) {
            self.events.push(Reverse((ends_at, disk)));
        }
    }

    fn complete(&mut self, disk: usize) {
        let Some((job, next_ends_at)) = self.disks[disk].complete(self.now) else { return };
        if let Some(ends_at) = next_ends_at {
            self.events.push(Reverse((ends_at, disk)));
        }
        let Some(id) = job.fetch else { return self.submit(disk, job) };
        self.fetches[id].outstanding -= 1;
        if self.fetches[id].outstanding == 0 {
            self.step(id);
        }
    }

    fn draw(&mut self, servers: &mut Vec<usize>) -> usize {
        servers.swap_remove(self.rng.below(servers.len() as u64) as usize)
    }

    fn any_disk_of(&mut self, server: usize) -> usize {
        server * self.site.disks_per_server + self.rng.below(self.site.disks_per_server as u64) as usize
    }
}
