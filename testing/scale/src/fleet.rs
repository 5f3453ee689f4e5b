//! The state that all synthetic chunkservers and clients share, and their counters.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, Result};
use mooseng_protocol::principal::Keyring;
use parking_lot::Mutex;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::copies::Copies;
use crate::link::MASTERS;

/// The size of every file.
pub(crate) const FILE_BYTES: u32 = 5000;
/// The address of the first chunkserver. Each has its own, so that placement sees separate hosts.
const FIRST_HOST: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);
const STACK_BYTES: usize = 256 << 10;
/// The latencies that are kept of one phase: an hour of the default load.
const SAMPLES_MAX: usize = 1 << 21;

/// A statistic that only rises.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        self.0.fetch_add(count, Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// What has happened since the benchmark started.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Chunks whose commit the masters have acknowledged.
    pub(crate) created: Counter,
    /// Chunks whose commit got no reply before its deadline.
    pub(crate) uncertain: Counter,
    pub(crate) copy_commands: Counter,
    pub(crate) copied: Counter,
    pub(crate) removed: Counter,
    pub(crate) unknown_commands: Counter,
    pub(crate) full_reports: Counter,
    pub(crate) clients_started: Counter,
    pub(crate) sessions_lapsed: Counter,
    pub(crate) failed_calls: Counter,
}

/// The copies of a chunkserver, and what it has yet to report.
#[derive(Debug, Default)]
pub(crate) struct Store {
    pub(crate) copies: Copies,
    /// For each master that leads: the changed copies, each at most once.
    pub(crate) unreported: [Option<BTreeSet<u64>>; MASTERS],
}

impl Store {
    /// Sets the version of a copy, or removes it with `None`, and queues its report.
    pub(crate) fn set(&mut self, chunk: u64, version: Option<u32>) {
        self.copies.set(chunk, version);
        for unreported in self.unreported.iter_mut().flatten() {
            unreported.insert(chunk);
        }
    }
}

/// A synthetic chunkserver. Nothing listens at its address.
#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) address: String,
    /// The number that the masters gave it; 0 for none yet.
    pub(crate) number: AtomicU32,
    pub(crate) is_lost: AtomicBool,
    pub(crate) store: Mutex<Store>,
}

/// All synthetic nodes.
#[derive(Debug)]
pub(crate) struct Fleet {
    pub(crate) keys: Keyring,
    pub(crate) masters: [String; MASTERS],
    /// Sorted by address.
    pub(crate) servers: Vec<Server>,
    pub(crate) counters: Counters,
    latencies: Mutex<Vec<Duration>>,
    /// Whether all clients look up and create files in one directory.
    pub(crate) is_contended: AtomicBool,
}

impl Fleet {
    pub(crate) fn new(keys: Keyring, masters: [String; MASTERS], count: u16, port: u16) -> Self {
        let address =
            |index| format!("{}:{port}", Ipv4Addr::from_bits(FIRST_HOST.to_bits() + u32::from(index)));
        let mut servers: Vec<_> =
            (0..count).map(|index| Server { address: address(index), ..Server::default() }).collect();
        servers.sort_by(|a, b| a.address.cmp(&b.address));
        Self {
            keys,
            masters,
            servers,
            counters: Counters::default(),
            latencies: Mutex::default(),
            is_contended: false.into(),
        }
    }

    /// Returns the server at `address`, unless it is lost.
    pub(crate) fn server_at(&self, address: &str) -> Option<&Server> {
        let index = self.servers.binary_search_by(|server| server.address.as_str().cmp(address)).ok()?;
        Some(&self.servers[index]).filter(|server| !server.is_lost.load(Relaxed))
    }

    pub(crate) fn master_at(&self, address: &str) -> Option<usize> {
        self.masters.iter().position(|master| master == address)
    }

    /// Returns the number of copies on each server that is not lost.
    pub(crate) fn copies(&self) -> Vec<u64> {
        let live = self.servers.iter().filter(|server| !server.is_lost.load(Relaxed));
        live.map(|server| server.store.lock().copies.count()).collect()
    }

    /// Returns the numbers of the `count` servers with the most copies.
    pub(crate) fn fullest(&self, count: usize) -> Vec<u32> {
        let size = |server: &Server| (server.store.lock().copies.count(), server.number.load(Relaxed));
        let mut sizes: Vec<_> = self.servers.iter().map(size).collect();
        sizes.sort_unstable();
        sizes.iter().rev().take(count).map(|(_, number)| *number).collect()
    }

    pub(crate) fn record_latency(&self, latency: Duration) {
        let mut latencies = self.latencies.lock();
        if latencies.len() < SAMPLES_MAX {
            latencies.push(latency);
        }
    }

    /// Returns the clients' latencies since the last call, sorted.
    pub(crate) fn take_latencies(&self) -> Vec<Duration> {
        let mut latencies = std::mem::take(&mut *self.latencies.lock());
        latencies.sort_unstable();
        latencies
    }

    /// Starts a thread of the load, which ends with the process at the latest.
    pub(crate) fn spawn(
        self: &Arc<Self>,
        name: &str,
        body: impl FnOnce(&Self) + Send + 'static,
    ) -> Result<()> {
        let fleet = Arc::clone(self);
        let thread = std::thread::Builder::new().name(name.into()).stack_size(STACK_BYTES).spawn(move || {
            // A thread that cannot be confined only takes more time from the masters.
            confine_thread().ok();
            body(&fleet);
        });
        thread.map(drop).with_context(|| format!("start a {name} thread"))
    }
}

/// Keeps the calling thread off the first half of the processors. Even at the lowest priority, a thousand runnable
/// threads would starve the masters.
fn confine_thread() -> rustix::io::Result<()> {
    let mut allowed = sched_getaffinity(None)?;
    let cpus: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).collect();
    cpus[..cpus.len() / 2].iter().for_each(|cpu| allowed.unset(*cpu));
    sched_setaffinity(None, &allowed)
}
