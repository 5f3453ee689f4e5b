//! `bench --suite disks`: how repair and clients share 24 hard disks, on eight chunkservers.
//!
//! The disks are directories that `testing/hard-disk` slows down. A machine whose processors cannot feed 24 hard disks
//! uses `--slowdown`, which leaves the ratios comparable.

mod readers;
mod site;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use self::readers::{Pattern, Readers};
use self::site::{DISKS_PER_SERVER, SERVERS, Site};
use super::BenchArgs;
use super::load::percentile;
use crate::wait;

/// What a hard disk moves in requests of 1 MiB, each with a seek.
const DISK_BYTES_PER_S: f64 = (1 << 20) as f64 / 0.015;
/// The mounts that saturate the disks. Each keeps eight requests outstanding.
const SATURATING_MOUNTS: usize = 12;
const LATENCY_PERIOD: Duration = Duration::from_secs(20);
/// Time for a load to set up its connections and leases.
const WARM_UP: Duration = Duration::from_secs(3);
const REPAIR_LIMIT: Duration = Duration::from_secs(1800);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The bandwidth of the limited client.
const LIMIT_MIB_PER_S: u64 = 20;

/// How the lost data is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Layout {
    Copies,
    Shards,
}

/// What the clients do during a repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Clients {
    /// One reads a little, and its latency is measured.
    Quiet,
    Saturating,
}

/// The measured part of a repair.
struct RepairPeriod {
    length: Duration,
    restored_bytes: u64,
    /// The mean time for which a disk has worked.
    busy: Duration,
    /// Those of the clients' reads, sorted.
    latencies: Vec<Duration>,
}

impl RepairPeriod {
    fn rate(&self) -> f64 {
        self.restored_bytes as f64 / self.length.as_secs_f64()
    }
}

impl Layout {
    /// Returns the bytes that the disks read and write for each restored one.
    fn transfers(self) -> f64 {
        match self {
            Self::Copies => 2.0,
            Self::Shards => 5.0,
        }
    }
}

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    println!(
        "{SERVERS} chunkservers with {DISKS_PER_SERVER} disks each; a disk moves {:.1} MB/s in requests of 1 MiB",
        DISK_BYTES_PER_S / f64::from(args.slowdown) / 1e6
    );
    let runs = [
        (Layout::Copies, Clients::Quiet),
        (Layout::Copies, Clients::Saturating),
        (Layout::Shards, Clients::Quiet),
        (Layout::Shards, Clients::Saturating),
    ];
    for (layout, clients) in runs {
        let scratch = tempfile::tempdir_in(scratch)?;
        let site = Site::start(root, args, scratch.path(), layout)?;
        if (layout, clients) == (Layout::Copies, Clients::Quiet) {
            measure_neighbours(&site)?;
            measure_limit(&site)?;
        }
        match clients {
            Clients::Quiet => repair_beside_quiet_client(&site, args, layout)?,
            Clients::Saturating => repair_beside_saturating_clients(&site, args, layout)?,
        }
    }
    Ok(())
}

/// Measures a quiet client beside a greedy one. Both read the same file, and so the same two disks.
fn measure_neighbours(site: &Site) -> Result<()> {
    let file = &site.files()[..1];
    let quiet_mount = site.mount("quiet")?;
    let greedy_mount = site.mount("greedy")?;
    let quiet = Readers::start(quiet_mount.point(), file, Pattern::Quiet, 1)?;
    let idle = quiet.measure(WARM_UP, LATENCY_PERIOD)?;
    let greedy = Readers::start(greedy_mount.point(), file, Pattern::Greedy, 8)?;
    let beside = quiet.measure(WARM_UP, LATENCY_PERIOD)?;
    let greedy_bytes = greedy.take().len() as f64 * Pattern::Greedy.bytes() as f64;
    let greedy_rate = greedy_bytes / (WARM_UP + LATENCY_PERIOD).as_secs_f64();
    report_latency(&format!("a greedy client that gets {:.0} MB/s", greedy_rate / 1e6), &idle, &beside);
    greedy.stop()?;
    quiet.stop()
}

fn measure_limit(site: &Site) -> Result<()> {
    let mount = site.mount("limited")?;
    site.limit(&mount, LIMIT_MIB_PER_S)?;
    let readers = Readers::start(mount.point(), site.files(), Pattern::Greedy, 8)?;
    let reads = readers.measure(2 * WARM_UP, LATENCY_PERIOD)?.len();
    let mib_per_s = reads as f64 / LATENCY_PERIOD.as_secs_f64();
    println!(
        "a client limited to {LIMIT_MIB_PER_S} MiB/s reads {mib_per_s:.1}: {:.2} of its limit (target: 0.9 to 1.1)",
        mib_per_s / LIMIT_MIB_PER_S as f64
    );
    readers.stop()
}

fn repair_beside_quiet_client(site: &Site, args: &BenchArgs, layout: Layout) -> Result<()> {
    let mount = site.mount("reader")?;
    let quiet = Readers::start(mount.point(), site.files(), Pattern::Quiet, 2)?;
    let idle = quiet.measure(WARM_UP, LATENCY_PERIOD)?;
    let period = repair(site, &[&quiet])?;
    report_repair(args, layout, "on an idle cluster", &period, 0.8);
    report_latency("that repair", &idle, &period.latencies);
    quiet.stop()
}

fn repair_beside_saturating_clients(site: &Site, args: &BenchArgs, layout: Layout) -> Result<()> {
    let mut mounts = Vec::new();
    let mut loads = Vec::new();
    for number in 0..SATURATING_MOUNTS {
        let mount = site.mount(&format!("busy-{number}"))?;
        loads.push(Readers::start(mount.point(), site.files(), Pattern::Greedy, 8)?);
        mounts.push(mount);
    }
    wait::sleep(WARM_UP)?;
    let period = repair(site, &Vec::from_iter(&loads))?;
    report_repair(args, layout, "under saturating clients", &period, 0.3);
    let read_rate = (period.latencies.len() * Pattern::Greedy.bytes()) as f64 / period.length.as_secs_f64();
    println!("  meanwhile, the clients read {:.0} MB/s", read_rate / 1e6);
    loads.into_iter().try_for_each(Readers::stop)
}

/// Kills a server, and measures the time in which repair is between a fifth and four fifths done. The start and the end would
/// not count in a repair of hours.
fn repair(site: &Site, loads: &[&Readers]) -> Result<RepairPeriod> {
    let progress = site.lose_server()?;
    let killed_at = Instant::now();
    let wait_for = |share: f64| loop {
        let restored = progress.restored_bytes()?;
        if restored as f64 >= share * progress.lost_bytes as f64 {
            return Ok((Instant::now(), restored));
        }
        if killed_at.elapsed() > REPAIR_LIMIT {
            bail!("repair has restored only {restored} of {} bytes", progress.lost_bytes);
        }
        wait::sleep(POLL_INTERVAL)?;
    };
    let (began_at, first_bytes) = wait_for(0.2)?;
    let first_busy = site.busy_time();
    loads.iter().for_each(|load| drop(load.take()));
    let (ended_at, last_bytes) = wait_for(0.8)?;
    let busy = site.busy_time() - first_busy;
    let mut latencies: Vec<Duration> = loads.iter().flat_map(|load| load.take()).collect();
    latencies.sort_unstable();
    Ok(RepairPeriod {
        length: ended_at - began_at,
        restored_bytes: last_bytes - first_bytes,
        busy,
        latencies,
    })
}

/// Returns the bytes per second that the disks of this many servers move.
fn disks_rate(args: &BenchArgs, servers: u32) -> f64 {
    f64::from(servers * DISKS_PER_SERVER) * DISK_BYTES_PER_S / f64::from(args.slowdown)
}

fn report_repair(args: &BenchArgs, layout: Layout, circumstance: &str, period: &RepairPeriod, target: f64) {
    let rate = period.rate();
    let allowed = disks_rate(args, SERVERS - 1) / layout.transfers();
    println!(
        "repair of {} {circumstance}: {:.0} MB/s, {:.2} of what the disks allow (target: {target}); they were {:.0}% busy",
        if layout == Layout::Copies { "copies" } else { "shards" },
        rate / 1e6,
        rate / allowed,
        100.0 * period.busy.div_duration_f64(period.length)
    );
}

fn report_latency(neighbour: &str, idle: &[Duration], beside: &[Duration]) {
    let idle_ms = percentile(idle, 99);
    let beside_ms = percentile(beside, 99);
    println!(
        "a quiet client's 99th percentile beside {neighbour}: {beside_ms:.0} ms, {:.1} times the idle {idle_ms:.0} ms \
         (target: 3; medians {:.0} and {:.0} ms; {} and {} reads)",
        beside_ms / idle_ms,
        percentile(beside, 50),
        percentile(idle, 50),
        beside.len(),
        idle.len()
    );
}
