//! `bench --suite failover`: measures how long programs on a mount stall when the leader dies, freezes or transfers
//! leadership.
//!
//! Two threads run continuously: one creates and removes a file, the other stats uncached files. A round's stall is the
//! longest gap between two completed operations of a thread, from before the fault until after it ends.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use rustix::process::Signal;

use super::BenchArgs;
use crate::cluster::{Cluster, Options};
use crate::status::{self, Status};
use crate::{shell, wait};

const SYNC_LIMIT: Duration = Duration::from_secs(60);
/// Longer than a client's retry limit.
const PROGRESS_LIMIT: Duration = Duration::from_secs(90);
/// A restarted master does not vote for half a second; this waits until no master is in that state.
const BEFORE: Duration = Duration::from_millis(800);
const AFTER: Duration = Duration::from_millis(700);
const FROZEN: Duration = Duration::from_secs(3);
/// Number of files that are statted in turn.
const FILES: usize = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// No fault: the machine's baseline.
    Nothing,
    Kill,
    Freeze,
    /// SIGTERM, as an administrator stops a master.
    Stop,
    Transfer,
}

const KINDS: [(Kind, &str); 5] = [
    (Kind::Nothing, "no fault"),
    (Kind::Kill, "kill -9 of the leader"),
    (Kind::Freeze, "SIGSTOP of the leader, 3 s"),
    (Kind::Stop, "SIGTERM of the leader"),
    (Kind::Transfer, "planned transfer"),
];

/// The load of each thread, by thread number.
const LOADS: [&str; 2] = ["create", "stat"];

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let mut cluster = start(root, args, scratch)?;
    println!("3 masters, 3 chunkservers and the mount on this machine (release build);");
    println!(
        "metadata on the disks of a majority before it is acknowledged; the mount's kernel caches nothing"
    );
    let lanes = LOADS.map(|load| Lane::start(load, &cluster.mount_point().join(load)));
    let [create, stat] = lanes;
    let lanes = [create?, stat?];
    for (kind, name) in KINDS {
        if kind == Kind::Transfer && !status::can_transfer(cluster.mooseng(&[])) {
            println!("{name}: skipped, this build has no `mooseng cluster transfer-leader`");
            continue;
        }
        let mut stalls = [Vec::new(), Vec::new()];
        for round in 1..=args.rounds {
            let gaps = round_of(kind, &mut cluster, &lanes)
                .with_context(|| format!("{name}, round {round}\n{}", cluster.log_tails()))?;
            for (stalls, gap) in stalls.iter_mut().zip(gaps) {
                stalls.push(gap);
            }
        }
        for (load, stalls) in LOADS.iter().zip(&mut stalls) {
            println!("{}", summary(name, load, stalls));
        }
    }
    lanes.into_iter().try_for_each(Lane::stop)
}

/// Starts a cluster whose mount disables kernel caching, so that every stat reaches the masters.
fn start(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<Cluster> {
    let binary = args.binary(root)?;
    let (data, mount) = (scratch.join("data"), scratch.join("mnt"));
    let options = Options { binary, data, mount, port_base: args.port_base, masters: 3, chunkservers: 3 };
    let mut cluster = Cluster::start(&options)?;
    let config = cluster.data().join("mount/config.toml");
    let text = fs::read_to_string(&config).with_context(|| format!("read {}", config.display()))?;
    fs::write(&config, format!("kernel_leases = false\n{text}"))?;
    cluster.remount()?;
    Ok(cluster)
}

/// Injects one fault under load and returns the longest gap of each lane.
fn round_of(kind: Kind, cluster: &mut Cluster, lanes: &[Lane; 2]) -> Result<[Duration; 2]> {
    let status = in_sync(cluster)?;
    let leader = status.leader.as_deref().context("no leader")?;
    lanes.iter().for_each(Lane::reset);
    wait::sleep(BEFORE)?;
    match kind {
        Kind::Nothing => {}
        Kind::Kill => cluster.kill(leader)?,
        Kind::Freeze => {
            let pid = cluster.pid(leader)?;
            shell::signal(pid, Signal::STOP);
            let waited = wait::sleep(FROZEN);
            shell::signal(pid, Signal::CONT);
            waited?;
        }
        Kind::Stop => shell::signal(cluster.pid(leader)?, Signal::TERM),
        Kind::Transfer => status::transfer(cluster.mooseng(&[]))?,
    }
    wait::sleep(AFTER)?;
    let done = lanes.each_ref().map(Lane::done);
    wait::until(PROGRESS_LIMIT, "both threads to make progress", || {
        lanes.iter().try_for_each(Lane::check)?;
        Ok(lanes.iter().zip(done).all(|(lane, before)| lane.done() > before))
    })?;
    let gaps = lanes.each_ref().map(Lane::longest);
    if matches!(kind, Kind::Kill | Kind::Stop) {
        wait::until(PROGRESS_LIMIT, "the master to end", || Ok(cluster.pid(leader).is_err()))?;
        cluster.restart(leader)?;
    }
    Ok(gaps)
}

fn in_sync(cluster: &Cluster) -> Result<Status> {
    status::wait_in_sync(SYNC_LIMIT, || cluster.mooseng(&[]))
}

fn summary(kind: &str, load: &str, stalls: &mut [Duration]) -> String {
    stalls.sort_unstable();
    let at = |part: usize| {
        let index = (stalls.len() * part).div_ceil(100).max(1) - 1;
        stalls.get(index).map_or(0.0, |stall| stall.as_secs_f64() * 1e3)
    };
    let count = stalls.len();
    format!(
        "{kind:<28} {load:<7} median {:>7.1} ms  p99 {:>7.1} ms  max {:>7.1} ms  ({count} rounds)",
        at(50),
        at(99),
        at(100)
    )
}

/// One load thread and its longest stall.
struct Lane {
    shared: Arc<Shared>,
    thread: JoinHandle<Result<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    done: AtomicU64,
    longest_us: AtomicU64,
}

impl Lane {
    fn start(load: &'static str, directory: &Path) -> Result<Lane> {
        fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
        let shared = Arc::new(Shared::default());
        if load == "stat" {
            (0..FILES).try_for_each(|number| File::create(directory.join(number.to_string())).map(drop))?;
        }
        let (directory, thread_shared) = (directory.to_owned(), Arc::clone(&shared));
        let thread = std::thread::spawn(move || work(load, &directory, &thread_shared));
        Ok(Lane { shared, thread })
    }

    /// Resets the longest gap. A gap in progress counts from its start.
    fn reset(&self) {
        self.shared.longest_us.store(0, Ordering::SeqCst);
    }

    fn longest(&self) -> Duration {
        Duration::from_micros(self.shared.longest_us.load(Ordering::SeqCst))
    }

    fn done(&self) -> u64 {
        self.shared.done.load(Ordering::SeqCst)
    }

    fn check(&self) -> Result<()> {
        if self.thread.is_finished() {
            bail!("a load thread exited after a failed operation")
        } else {
            Ok(())
        }
    }

    fn stop(self) -> Result<()> {
        self.shared.stop.store(true, Ordering::SeqCst);
        self.thread.join().map_err(|_| anyhow!("a load thread panicked"))?
    }
}

fn work(load: &str, directory: &Path, shared: &Shared) -> Result<()> {
    let mut last = Instant::now();
    let mut number = 0;
    while !shared.stop.load(Ordering::SeqCst) && !wait::interrupted() {
        one(load, directory, number).inspect_err(|error| {
            eprintln!("{load} {number} failed after {} ms: {error}", last.elapsed().as_millis());
        })?;
        let gap = u64::try_from(last.elapsed().as_micros()).unwrap_or(u64::MAX);
        last = Instant::now();
        shared.longest_us.fetch_max(gap, Ordering::SeqCst);
        shared.done.fetch_add(1, Ordering::SeqCst);
        number += 1;
    }
    Ok(())
}

/// The n-th operation: creates and removals in turn, or a stat.
fn one(load: &str, directory: &Path, number: usize) -> io::Result<()> {
    let path = |number: usize| -> PathBuf { directory.join(number.to_string()) };
    match load {
        "stat" => fs::metadata(path(number % FILES)).map(drop),
        _ if number.is_multiple_of(2) => {
            File::options().write(true).create_new(true).open(path(number)).map(drop)
        }
        _ => fs::remove_file(path(number - 1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_shows_median_p99_and_max() {
        let mut stalls: Vec<Duration> = (1..=30).rev().map(Duration::from_millis).collect();
        let text = summary("x", "create", &mut stalls);
        assert!(text.contains("median    15.0 ms  p99    30.0 ms  max    30.0 ms  (30 rounds)"), "{text}");
    }

    #[test]
    fn lane_tracks_operations_and_longest_gap() {
        let scratch = tempfile::tempdir().unwrap();
        for load in LOADS {
            let lane = Lane::start(load, &scratch.path().join(load)).unwrap();
            wait::until(Duration::from_secs(20), "ten operations", || Ok(lane.done() >= 10)).unwrap();
            lane.check().unwrap();
            assert!(lane.longest() > Duration::ZERO);
            lane.stop().unwrap();
        }
    }
}
