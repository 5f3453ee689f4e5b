//! Repeats one workload and checks for leaks: no process may end with more memory, descriptors, threads or disk space
//! than in the first rounds, or be busy when idle. Then all processes share a small memory limit with a heavy writer.

mod burst;
mod fill;
mod round;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::{Context, Outcome};
use crate::bench::usage::{Memory, each_mib, processor_time};
use crate::cluster::Cluster;
use crate::tree;
use crate::{shell, wait};

/// In a run of more rounds, the caches would outgrow the allowed growth, so they are filled first.
const UNFILLED_ROUNDS_MAX: u32 = 100;
/// Rounds after which pools and logs are as large as they get. The heaps of the mount's threads need some twenty.
const WARM_UP: u32 = 24;
/// Warm-up rounds for open descriptors. Chunkservers close files a while after their last use, so later rounds show
/// more than is kept.
const WARM_UP_OPEN: u32 = 4;
/// The rounds between two reports.
const REPORT_EVERY: u32 = 100;
/// Allowed memory growth after warm-up, on top of 25%; allocators do not return everything.
const GROWTH_MIB: f64 = 24.0;
/// Allowed growth in threads; the threads of pools come and go.
const GROWTH_THREADS: usize = 12;
/// Allowed growth in descriptors; idle connections stay open for a while.
const GROWTH_DESCRIPTORS: usize = 48;
/// Allowed growth of a master's directory: the log that it keeps, and a segment that is partly purged.
const GROWTH_MASTER_MIB: u64 = 48;
/// What a chunkserver's directory may hold without files: the active container, and the catalogue.
const GROWTH_CHUNKSERVER_MIB: u64 = 24;
const QUIET: Duration = Duration::from_secs(4);
/// The fraction of one CPU that an idle process may use.
const IDLE_PART_MAX: f64 = 0.15;
const IDLE_LIMIT: Duration = Duration::from_secs(60);

/// For all processes of the cluster and the writer, page cache included.
const SHARED_MIB: u64 = 1024;
const WRITTEN_MIB: u64 = 1536;
const WRITE_LIMIT: Duration = Duration::from_secs(180);

/// A process's resource usage.
#[derive(Debug, Clone, Copy, Default)]
struct ResourceUsage {
    memory_mib: f64,
    descriptors: usize,
    threads: usize,
    disk_mib: u64,
}

impl ResourceUsage {
    /// Whether usage is within the allowed growth over `before`.
    fn is_like(&self, before: &Self, name: &str) -> bool {
        let growth_mib = if name.starts_with("master") { GROWTH_MASTER_MIB } else { GROWTH_CHUNKSERVER_MIB };
        self.memory_mib <= before.memory_mib * 1.25 + GROWTH_MIB
            && self.disk_mib <= before.disk_mib + growth_mib
            && self.descriptors <= before.descriptors + GROWTH_DESCRIPTORS
            && self.threads <= before.threads + GROWTH_THREADS
    }
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let cluster = context.cluster()?;
    round::prepare(&cluster)?;
    let rounds = context.rounds.unwrap_or(context.scale(12, 80));
    if rounds > UNFILLED_ROUNDS_MAX {
        fill::run(&cluster).context("fill the caches")?;
    }
    let (mut before, started) = (BTreeMap::new(), Instant::now());
    for round in 0..WARM_UP + rounds {
        round::run(&cluster, round).with_context(|| format!("round {round}"))?;
        if round % REPORT_EVERY == 0 {
            report(&format!("round {round}, {} s", started.elapsed().as_secs()), &all(&cluster)?);
        }
        if round < WARM_UP {
            for (name, usage) in all(&cluster)? {
                let most: &mut ResourceUsage = before.entry(name).or_default();
                most.memory_mib = most.memory_mib.max(usage.memory_mib);
                most.threads = most.threads.max(usage.threads);
                most.disk_mib = most.disk_mib.max(usage.disk_mib);
                if round < WARM_UP_OPEN {
                    most.descriptors = most.descriptors.max(usage.descriptors);
                }
            }
        }
    }
    let seconds = started.elapsed().as_secs();
    println!("soak: {rounds} rounds after {WARM_UP} to warm up, {seconds} s");
    // The last deletions are still in progress.
    let mut now = BTreeMap::new();
    let grown = wait::until(IDLE_LIMIT, "resource usage to return to its baseline", || {
        now = all(&cluster)?;
        Ok(now.iter().all(|(name, usage)| before.get(name).is_some_and(|before| usage.is_like(before, name))))
    });
    grown.with_context(|| format!("before: {before:?}\nnow: {now:?}"))?;
    report("the end", &now);
    burst::run(&cluster)?;
    is_idle(&cluster)?;
    match Group::new(SHARED_MIB)? {
        Some(group) => share(&cluster, &group)?,
        None => crate::skip::note("memory pressure needs memory cgroups"),
    }
    Ok(Outcome::Passed)
}

fn report(when: &str, usages: &BTreeMap<String, ResourceUsage>) {
    for (name, ResourceUsage { memory_mib, descriptors, threads, disk_mib }) in usages {
        println!(
            "soak: {when}: {name}: {memory_mib:.0} MiB, {descriptors} descriptors, {threads} threads, {disk_mib} MiB on disk"
        );
    }
}

fn all(cluster: &Cluster) -> Result<BTreeMap<String, ResourceUsage>> {
    let count = |pid: u32, what: &str| -> Result<usize> {
        let directory = format!("/proc/{pid}/{what}");
        Ok(fs::read_dir(&directory).with_context(|| directory.clone())?.count())
    };
    let usage = |(name, pid): (String, u32)| {
        let memory_mib = each_mib(&[pid], Memory::Now).first().map_or(0.0, |(_, mib)| *mib);
        let (descriptors, threads) = (count(pid, "fd")?, count(pid, "task")?);
        let disk_mib = tree::disk_bytes(&cluster.data().join(&name))? >> 20;
        Ok((name, ResourceUsage { memory_mib, descriptors, threads, disk_mib }))
    };
    cluster.serving_pids().into_iter().map(usage).collect()
}

/// Checks that all processes become idle once copies have been verified and made clean.
fn is_idle(cluster: &Cluster) -> Result<()> {
    let pids = cluster.serving_pids();
    let mut busy = Vec::new();
    let idle = wait::until(IDLE_LIMIT, "all processes to be idle", || {
        let before: Vec<_> = pids.values().map(|pid| processor_time(*pid)).collect();
        wait::sleep(QUIET)?;
        let used = pids.iter().zip(before).map(|((name, pid), before)| (name, processor_time(*pid) - before));
        busy = used.filter(|(_, used)| *used > IDLE_PART_MAX * QUIET.as_secs_f64()).collect();
        Ok(busy.is_empty())
    });
    idle.with_context(|| format!("processor seconds in {} s: {busy:?}", QUIET.as_secs()))
}

/// Writes heavily under a small memory limit for servers and writer, including page cache. No process may hang or die.
fn share(cluster: &Cluster, group: &Group) -> Result<()> {
    let pids = cluster.serving_pids();
    pids.values().try_for_each(|pid| group.take(*pid))?;
    let (file, started) = (cluster.mount_point().join("much"), Instant::now());
    let write = format!(
        "echo $$ > '{}' && exec dd if=/dev/urandom of='{}' bs=1M count={WRITTEN_MIB} conv=fsync",
        group.members().display(),
        file.display()
    );
    let written = shell::stdout_within(Command::new("sh").args(["-c", &write]), WRITE_LIMIT);
    written.with_context(|| format!("write with {SHARED_MIB} MiB for all\n{}", cluster.log_tails()))?;
    ensure!(
        cluster.serving_pids() == pids,
        "a process has died: {:?} are left of {pids:?}",
        cluster.serving_pids()
    );
    ensure!(fs::metadata(&file)?.len() == WRITTEN_MIB << 20, "the file is not as long as it was written");
    tree::file_hash(&file)?;
    println!(
        "soak: {WRITTEN_MIB} MiB written and read in {:.0} s with {SHARED_MIB} MiB of memory for all processes",
        started.elapsed().as_secs_f64()
    );
    Ok(())
}

/// A control group that limits its members' memory. Dropping it releases the members and removes it.
struct Group {
    directory: PathBuf,
    parent: PathBuf,
}

impl Group {
    /// Returns `None` if control groups are unavailable.
    fn new(limit_mib: u64) -> Result<Option<Group>> {
        let (old, new) = (Path::new("/sys/fs/cgroup/memory"), Path::new("/sys/fs/cgroup"));
        let (parent, limit) = match () {
            () if old.join("memory.limit_in_bytes").exists() => (old, "memory.limit_in_bytes"),
            () if new.join("cgroup.subtree_control").exists() => (new, "memory.max"),
            () => return Ok(None),
        };
        let group = Group {
            directory: parent.join(format!("mooseng-test-{}", std::process::id())),
            parent: parent.to_owned(),
        };
        let made = fs::create_dir(&group.directory)
            .and_then(|()| fs::write(group.directory.join(limit), (limit_mib << 20).to_string()));
        Ok(made.is_ok().then_some(group))
    }

    fn members(&self) -> PathBuf {
        self.directory.join("cgroup.procs")
    }

    fn take(&self, pid: u32) -> Result<()> {
        fs::write(self.members(), pid.to_string()).with_context(|| format!("bound the memory of {pid}"))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // A group with members cannot be removed.
        for pid in fs::read_to_string(self.members()).unwrap_or_default().lines() {
            fs::write(self.parent.join("cgroup.procs"), pid).ok();
        }
        fs::remove_dir(&self.directory).ok();
    }
}
