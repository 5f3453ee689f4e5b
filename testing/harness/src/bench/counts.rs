//! `bench --counts`: measures the cost of one operation in FUSE requests, round trips, log records, system calls,
//! syncs, context switches and CPU time.
//!
//! Request and round-trip counts are machine-independent, so each has a limit that catches regressions regardless of
//! load; [`small_files`] also limits log records and syncs. Futex calls have a limit only in a full run. Context switches
//! and CPU time are only reported. What is in flight at once has a minimum ([`parallel`]).

mod bulk;
mod costs;
mod parallel;
mod perf;
mod proc;
mod sharing;
mod small_files;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{AtFlags, FlockOperation, StatxFlags, fcntl_lock, flock};

use self::costs::{COMPONENTS, Cost, Costs, Counter};
use super::metadata::{Load, Operation};
use super::slow_disks::DiskDelay;
use crate::cluster::Cluster;
use crate::{shell, wait};

/// How long background activity is measured.
const IDLE: Duration = Duration::from_secs(2);
/// Longer than any kernel cache timeout.
const CACHE_TIMEOUT: Duration = Duration::from_millis(1100);
const TREE_LIMIT: Duration = Duration::from_secs(300);
/// Allowance for occasional requests, such as for the directory or to release a lease.
const SLACK: f64 = 0.1;

/// The size of the workload.
#[derive(Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) operations: u64,
    pub(crate) mib: u64,
    /// Whether it is large enough to check futex calls too.
    is_full: bool,
}

/// An operation's limits on FUSE requests and round trips to the masters.
struct Limit {
    name: &'static str,
    fuse: f64,
    round_trips: f64,
}

const LIMITS: [Limit; 24] = [
    limit("mkdir", 2.2, 0.4),
    limit("rmdir", 1.2, 0.4),
    limit("create", 4.2, 0.4),
    limit("stat cold", 1.0, 0.4),
    limit("stat warm", 0.0, 0.0),
    limit("open, close", 2.0, 0.0),
    limit("rename", 2.2, 0.4),
    limit("unlink", 1.2, 0.4),
    limit("4 KiB file", 5.2, 0.6),
    limit("read 4 KiB cold", 4.0, 0.6),
    limit("read 4 KiB warm", 3.0, 0.0),
    limit("list names", 0.0, 0.0),
    limit("list attributes", 0.0, 0.0),
    Limit { name: "find again", fuse: 0.02, round_trips: 0.02 },
    limit("list birth times", 1.0, 0.0),
    limit("untar, per entry", 13.3, 2.0),
    limit("rm -r, per entry", 2.4, 0.5),
    limit("write 4 KiB", 1.0, 0.0),
    limit("write 1 MiB", 2.1, 0.3),
    limit("read 1 MiB remote", 1.2, 0.5),
    limit("read 1 MiB cold", 1.2, 0.5),
    limit("read 1 MiB warm", 1.2, 0.5),
    limit("lock, unlock", 2.0, 0.0),
    limit("open, lock, close", 4.0, 0.0),
];

/// The operations whose limits assume that the kernel keeps a directory's permissions when a name in it changes.
const CHANGES_OF_NAMES: [&str; 6] = ["mkdir", "rmdir", "create", "rename", "unlink", "4 KiB file"];

/// Returns the requests per operation that no file system can avoid on an older kernel. Linux 6.18 invalidates all of a
/// changed directory's attributes, and fetches them for the next permission check. It also splits a read of 1 MiB.
/// Linux 7.3 does neither.
fn forced_requests(name: &str, costs: &Costs) -> f64 {
    if shell::kernel_is_at_least([7, 3]) {
        return 0.0;
    }
    if !CHANGES_OF_NAMES.contains(&name) {
        return if name.starts_with("read 1 MiB") { 1.0 } else { 0.0 };
    }
    costs.fuse.as_ref().and_then(|fuse| fuse.get("GETATTR")).map_or(0.0, |count| count.min(1.0))
}

const fn limit(name: &'static str, fuse: f64, round_trips: f64) -> Limit {
    Limit { name, fuse: fuse + SLACK, round_trips: round_trips + SLACK }
}

/// A small workload, whose counts are just as exact.
pub(crate) const SMALL: Workload = Workload { operations: 100, mib: 64, is_full: false };
/// The amount of a full run.
pub(crate) const LARGE: Workload = Workload { operations: 1000, mib: 1024, is_full: true };

/// Counts on an otherwise idle cluster. Fails if an operation exceeds its limit.
pub(crate) fn run(root: &Path, cluster: &mut Cluster, scratch: &Path, workload: Workload) -> Result<()> {
    let directory = scratch.join("counts");
    fs::create_dir(&directory)?;
    let counter = Counter::new(&directory);
    if !counter.has_events() {
        crate::skip::note("counting FUSE requests, system calls and syncs needs perf and root");
    }
    let ((), idle) = counter.during(cluster, || wait::sleep(IDLE))?;
    let mut table = Table { counter, idle, is_full: workload.is_full, over: Vec::new() };
    bulk::count(&mut table, cluster, workload.mib)?;
    names(&mut table, cluster, workload.operations)?;
    lists(&mut table, cluster, workload.operations)?;
    tree(&mut table, cluster, &directory, workload.operations)?;
    locks(&mut table, cluster, workload.operations)?;
    small_files::count(&mut table, cluster)?;
    sharing::count(&mut table, cluster)?;
    parallel::count(&mut table, cluster, &DiskDelay::new(root, &directory)?)?;
    ensure!(table.over.is_empty(), "limits exceeded:\n  {}", table.over.join("\n  "));
    Ok(())
}

struct Table<'a> {
    counter: Counter<'a>,
    idle: Costs,
    is_full: bool,
    /// The operations that exceed their limits.
    over: Vec<String>,
}

impl Table<'_> {
    /// Counts during `work`, which returns its number of operations.
    fn count(&mut self, name: &str, cluster: &Cluster, work: impl FnOnce() -> Result<u64>) -> Result<Costs> {
        let (operations, costs) = self.counter.during(cluster, work).with_context(|| name.to_owned())?;
        let costs = costs.per_operation(operations, &self.idle);
        print(name, &costs);
        let limit =
            LIMITS.iter().find(|limit| limit.name == name).with_context(|| format!("no limit for {name}"))?;
        let most = limit.fuse + forced_requests(name, &costs);
        self.limit(name, "FUSE requests", costs.fuse_requests().unwrap_or(0.0), most);
        self.limit(name, "round trips", costs.awaited_round_trips(), limit.round_trips);
        Ok(costs)
    }

    fn limit(&mut self, name: &str, what: &str, count: f64, most: f64) {
        if count > most {
            self.over.push(format!("{name}: {count:.2} {what}, limit {most:.2}"));
        }
    }

    fn at_least(&mut self, name: &str, what: &str, count: u64, least: u64) {
        println!("{name:<18} {count:>6} {what}");
        if count < least {
            self.over.push(format!("{name}: {count} {what}, minimum {least}"));
        }
    }
}

fn print(name: &str, costs: &Costs) {
    let list = |by_name: Vec<(String, f64)>| {
        let shown = by_name.iter().filter(|(_, count)| *count >= 0.005);
        shown.map(|(name, count)| format!("{name} {count:.2}")).collect::<Vec<_>>().join(", ")
    };
    let named = |name: &str| name.trim_end_matches("Request").to_owned();
    let requests = costs.round_trips.iter().map(|(name, count)| (named(name), *count)).collect();
    println!("{name:<18} {:>6.2} round trips: {}", costs.all_round_trips(), list(requests));
    if let (Some(all), Some(fuse)) = (costs.fuse_requests(), &costs.fuse) {
        let fuse = fuse.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect();
        println!("{:<18} {all:>6.2} FUSE requests: {}", "", list(fuse));
    }
    println!("{:<18} {:>6.2} log records", "", costs.records);
    for (component, cost) in COMPONENTS.iter().zip(costs.components) {
        let Cost { syscalls, futexes, syncs, switches, cpu_us } = cost;
        let events = costs
            .fuse
            .as_ref()
            .map(|_| format!("{syscalls:>6.1} system calls ({futexes:.1} futex), {syncs:>5.2} syncs, "));
        println!(
            "{:<18} {component:>14}: {}{switches:>5.1} switches, {cpu_us:>5.0} us",
            "",
            events.unwrap_or_default()
        );
    }
}

fn names(table: &mut Table<'_>, cluster: &mut Cluster, operations: u64) -> Result<()> {
    let directory = cluster.mount_point().join("names");
    fs::create_dir(&directory)?;
    let mut load = Load::new(&directory, 1, operations)?;
    let figures = [
        ("mkdir", Operation::Mkdir),
        ("rmdir", Operation::Rmdir),
        ("create", Operation::Create),
        ("stat cold", Operation::Stat),
        ("stat warm", Operation::Stat),
        ("open, close", Operation::OpenClose),
        ("rename", Operation::Rename),
        ("unlink", Operation::Unlink),
        ("4 KiB file", Operation::WriteSmall),
        ("read 4 KiB cold", Operation::ReadSmall),
        ("read 4 KiB warm", Operation::ReadSmall),
    ];
    for (name, operation) in figures {
        if name.ends_with("cold") {
            cluster.remount()?;
        }
        let costs = table.count(name, cluster, || Ok(load.run(operation)?.operations))?;
        table.limit(name, "log records", costs.records, 1.0);
    }
    Ok(())
}

/// Lists the 4 KiB files without and with attributes, then again with cold caches.
fn lists(table: &mut Table<'_>, cluster: &mut Cluster, operations: u64) -> Result<()> {
    let directory = cluster.mount_point().join("names/t0");
    let list = |wanted: StatxFlags| {
        let (handle, mut count) = (fs::File::open(&directory)?, 0);
        for entry in fs::read_dir(&directory)? {
            let entry = entry?;
            if !wanted.is_empty() {
                rustix::fs::statx(&handle, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW, wanted)?;
            }
            count += 1;
        }
        ensure!(count == operations, "{count} of {operations} files");
        Ok(count)
    };
    cluster.remount()?;
    table.count("list names", cluster, || list(StatxFlags::empty()))?;
    cluster.remount()?;
    table.count("list attributes", cluster, || list(StatxFlags::BASIC_STATS))?;
    wait::sleep(CACHE_TIMEOUT)?;
    table.count("find again", cluster, || list(StatxFlags::BASIC_STATS))?;
    cluster.remount()?;
    table.count("list birth times", cluster, || list(StatxFlags::BASIC_STATS | StatxFlags::BTIME)).map(drop)
}

/// Locks a file that no other mount uses. The first lock, which obtains the delegation, is part of the count.
fn locks(table: &mut Table<'_>, cluster: &Cluster, operations: u64) -> Result<()> {
    let path = cluster.mount_point().join("locked");
    let file = fs::File::create(&path)?;
    file.sync_all()?;
    let (lock, unlock) = (FlockOperation::LockExclusive, FlockOperation::Unlock);
    table.count("lock, unlock", cluster, || {
        (0..operations)
            .try_for_each(|_| [lock, unlock].iter().try_for_each(|step| fcntl_lock(&file, *step)))?;
        Ok(operations)
    })?;
    table.count("open, lock, close", cluster, || {
        (0..operations).try_for_each(|_| anyhow::Ok(flock(fs::File::open(&path)?, lock)?))?;
        Ok(operations)
    })?;
    Ok(())
}

/// Measures unpacking a tree of small files with `tar` and removing it with `rm`.
fn tree(table: &mut Table<'_>, cluster: &Cluster, scratch: &Path, operations: u64) -> Result<()> {
    let (source, archive) = (scratch.join("tree"), scratch.join("tree.tar"));
    fs::create_dir(&source)?;
    crate::tree::generate(&source, usize::try_from(operations)?, 5)?;
    let entries = crate::tree::digest(&source)?.len() as u64;
    let program = |command: &mut Command| shell::stdout_within(command, TREE_LIMIT);
    program(Command::new("tar").arg("-C").arg(scratch).arg("-cf").arg(&archive).arg("tree"))?;
    let top = cluster.mount_point();
    table.count("untar, per entry", cluster, || {
        program(Command::new("tar").arg("-C").arg(top).arg("-xf").arg(&archive)).map(|_| entries)
    })?;
    table.count("rm -r, per entry", cluster, || {
        program(Command::new("rm").arg("-r").arg(top.join("tree"))).map(|_| entries)
    })?;
    Ok(())
}
