//! Measures a cluster's activity over an interval: FUSE requests, round trips and each component's cost.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::perf::{self, Event, Perf, Scope};
use super::proc;
use crate::cluster::Cluster;
use crate::status::{Master, Status};

/// The components of a cluster.
pub(super) const COMPONENTS: [&str; 4] = ["client", "leader", "followers", "chunkservers"];

/// FUSE requests by their opcodes in `fuse.h`.
const FUSE: [(u32, &str); 26] = [
    (1, "LOOKUP"),
    (3, "GETATTR"),
    (4, "SETATTR"),
    (5, "READLINK"),
    (6, "SYMLINK"),
    (9, "MKDIR"),
    (10, "UNLINK"),
    (11, "RMDIR"),
    (12, "RENAME"),
    (45, "RENAME2"),
    (14, "OPEN"),
    (15, "READ"),
    (16, "WRITE"),
    (18, "RELEASE"),
    (20, "FSYNC"),
    (21, "SETXATTR"),
    (22, "GETXATTR"),
    (25, "FLUSH"),
    (27, "OPENDIR"),
    (28, "READDIR"),
    (29, "RELEASEDIR"),
    (32, "SETLK"),
    (33, "SETLKW"),
    (35, "CREATE"),
    (44, "READDIRPLUS"),
    (46, "LSEEK"),
];
/// Excludes requests that need no reply and that the kernel sends at arbitrary times.
const NOT_COUNTED: &str = "opcode != 2 && opcode != 42";
/// Requests to the masters that no operation causes.
const BACKGROUND: [&str; 9] = [
    "Hello",
    "Proof",
    "HeartbeatRequest",
    "ExchangePathsRequest",
    "ChunkReportRequest",
    "RaftFrame",
    "ClusterStatusRequest",
    "ResumeSessionRequest",
    "RegisterServerRequest",
];

/// Timer-driven client requests. No operation waits for them, and a slow machine sees more of them.
const DEFERRED: [&str; 2] = ["ReleaseRequest", "ReleaseLeaseRequest"];

/// The resource usage of some processes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cost {
    pub(super) syscalls: f64,
    pub(super) futexes: f64,
    pub(super) syncs: f64,
    pub(super) switches: f64,
    pub(super) cpu_us: f64,
}

/// The counts, in total or per operation.
#[derive(Clone, Debug, Default)]
pub(super) struct Costs {
    pub(super) time: Duration,
    /// FUSE requests by name; `None` if kernel events cannot be counted.
    pub(super) fuse: Option<BTreeMap<&'static str, f64>>,
    /// Requests served by masters, by name.
    pub(super) round_trips: BTreeMap<String, f64>,
    /// Entries of the masters' log.
    pub(super) records: f64,
    /// MiB that entered the page cache, and that passed through a socket, machine-wide.
    pub(super) cached_mib: f64,
    pub(super) looped_mib: f64,
    /// The cost of each of [`COMPONENTS`]. Without kernel events, only context switches and CPU time.
    pub(super) components: [Cost; 4],
}

impl Cost {
    const EVENTS: [&str; 4] = [
        "raw_syscalls:sys_enter",
        "syscalls:sys_enter_futex",
        "syscalls:sys_enter_fdatasync",
        "syscalls:sys_enter_fsync",
    ];

    fn with_events(self, counts: &[f64]) -> Result<Cost> {
        let [syscalls, futexes, fdatasyncs, fsyncs] = *counts else {
            anyhow::bail!("perf has counted {} of {} events", counts.len(), Self::EVENTS.len());
        };
        Ok(Cost { syscalls, futexes, syncs: fdatasyncs + fsyncs, ..self })
    }

    fn each(self, other: Cost, change: impl Fn(f64, f64) -> f64) -> Cost {
        Cost {
            syscalls: change(self.syscalls, other.syscalls),
            futexes: change(self.futexes, other.futexes),
            syncs: change(self.syncs, other.syncs),
            switches: change(self.switches, other.switches),
            cpu_us: change(self.cpu_us, other.cpu_us),
        }
    }
}

impl Costs {
    /// Returns the cost per operation, minus background activity.
    pub(super) fn per_operation(mut self, operations: u64, idle: &Costs) -> Costs {
        let count = operations.max(1) as f64;
        let part = self.time.as_secs_f64() / idle.time.as_secs_f64().max(0.001);
        self.fuse.iter_mut().flat_map(BTreeMap::values_mut).for_each(|it| *it /= count);
        self.round_trips.values_mut().for_each(|it| *it /= count);
        [&mut self.records, &mut self.cached_mib, &mut self.looped_mib]
            .into_iter()
            .for_each(|it| *it /= count);
        for (cost, rest) in self.components.iter_mut().zip(idle.components) {
            *cost = cost.each(rest, |all, rest| (all - rest * part).max(0.0) / count);
        }
        self
    }

    /// Returns the total of FUSE requests.
    pub(super) fn fuse_requests(&self) -> Option<f64> {
        self.fuse.as_ref().map(|by_name| by_name.values().fold(0.0, |sum, part| sum + part))
    }

    /// Returns the total of requests served by masters.
    pub(super) fn all_round_trips(&self) -> f64 {
        self.round_trips.values().fold(0.0, |sum, part| sum + part)
    }

    /// Returns the round trips that an operation waits for.
    pub(super) fn awaited_round_trips(&self) -> f64 {
        let awaited = self.round_trips.iter().filter(|(name, _)| !DEFERRED.contains(&name.as_str()));
        awaited.fold(0.0, |sum, (_, part)| sum + part)
    }
}

/// Counts a cluster's activity, keeping its files in `directory`.
pub(super) struct Counter<'a> {
    directory: &'a Path,
    /// Whether the kernel's events can be counted.
    has_events: bool,
}

impl<'a> Counter<'a> {
    pub(super) fn new(directory: &'a Path) -> Self {
        let has_events = perf::can_count("fuse:fuse_request_send");
        Self { directory, has_events }
    }

    pub(super) fn has_events(&self) -> bool {
        self.has_events
    }

    /// Runs `work` and returns its result with the cluster's costs.
    pub(super) fn during<T>(
        &self,
        cluster: &Cluster,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<(T, Costs)> {
        let status = || Status::query(cluster.mooseng(&[]));
        let before = status()?;
        let pids = component_pids(cluster, &before)?;
        let mut counting = if self.has_events { self.counting(cluster, &pids)? } else { Vec::new() };
        counting.iter_mut().try_for_each(Perf::begin)?;
        let scheduled = pids.each_ref().map(|pids| proc::scheduled(pids));
        let (cached, looped, started) = (proc::cached_mib()?, proc::looped_mib()?, Instant::now());
        let done = work();
        let (time, cached_mib, looped_mib) =
            (started.elapsed(), proc::cached_mib()? - cached, proc::looped_mib()? - looped);
        let components = std::array::from_fn(|at| {
            let (cpu_us, switches) = proc::scheduled(&pids[at]);
            Cost { cpu_us: cpu_us - scheduled[at].0, switches: switches - scheduled[at].1, ..Cost::default() }
        });
        counting.iter_mut().try_for_each(Perf::end)?;
        let after = status()?;
        let (round_trips, records) =
            (requests_since(&before, &after), after.applied().saturating_sub(before.applied()) as f64);
        let mut costs = Costs { time, round_trips, records, cached_mib, looped_mib, components, fuse: None };
        let mut counted = counting.into_iter().map(Perf::counts);
        if let Some(requests) = counted.next() {
            let (named, requests) = (FUSE.iter().map(|(_, name)| *name), requests?);
            let known: f64 = requests.iter().skip(1).sum();
            let other = requests.first().map(|all| ("other", all - known));
            let by_name = named.zip(requests.iter().skip(1).copied()).chain(other);
            costs.fuse = Some(by_name.filter(|(_, count)| *count > 0.0).collect());
            for (cost, counts) in costs.components.iter_mut().zip(counted) {
                *cost = cost.with_events(&counts?)?;
            }
        }
        Ok((done?, costs))
    }

    /// Starts counters for FUSE requests, then for each of [`COMPONENTS`].
    fn counting(&self, cluster: &Cluster, pids: &[Vec<u32>; 4]) -> Result<Vec<Perf>> {
        let connection = rustix::fs::minor(rustix::fs::stat(cluster.mount_point())?.st_dev);
        let ours =
            |filter: String| ("fuse:fuse_request_send", format!("connection == {connection} && {filter}"));
        let by_kind = FUSE.iter().map(|(opcode, _)| ours(format!("opcode == {opcode}")));
        let requests: Vec<Event> = std::iter::once(ours(NOT_COUNTED.into())).chain(by_kind).collect();
        let mut all = vec![Perf::start(self.directory, "fuse", &requests, Scope::AllProcesses)?];
        let events = Cost::EVENTS.map(|event| (event, String::new()));
        for (part, pids) in COMPONENTS.iter().zip(pids) {
            all.push(Perf::start(self.directory, part, &events, Scope::Processes(pids))?);
        }
        Ok(all)
    }
}

/// Returns the pids of each of [`COMPONENTS`].
fn component_pids(cluster: &Cluster, status: &Status) -> Result<[Vec<u32>; 4]> {
    let pids = cluster.serving_pids();
    let leader = status.leader.as_deref().context("no leader")?;
    let component_of = |name: &str| match name {
        "mount" => "client",
        name if name == leader => "leader",
        name if name.starts_with("master") => "followers",
        _ => "chunkservers",
    };
    Ok(COMPONENTS.map(|part| {
        pids.iter().filter(|(name, _)| component_of(name) == part).map(|(_, pid)| *pid).collect()
    }))
}

/// Returns the requests that the masters' RPC metrics recorded between two statuses.
fn requests_since(before: &Status, now: &Status) -> BTreeMap<String, f64> {
    let sum = |masters: &[Master]| {
        let mut sum: BTreeMap<String, u64> = BTreeMap::new();
        for (name, passed) in
            masters.iter().filter_map(|master| master.rpc_metrics.as_ref()).flat_map(|it| &it.requests)
        {
            *sum.entry(name.clone()).or_default() += passed.requests;
        }
        sum
    };
    let before = sum(&before.masters);
    let since = sum(&now.masters).into_iter().map(|(name, requests)| {
        let since = requests.saturating_sub(before.get(&name).copied().unwrap_or(0));
        (name, since as f64)
    });
    since.filter(|(name, count)| *count > 0.0 && !BACKGROUND.contains(&name.as_str())).collect()
}
