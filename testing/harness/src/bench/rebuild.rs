//! `bench --suite rebuild`: kills one of seven chunkservers permanently, and measures re-replication speed against disk
//! speed and the impact on clients. A peer is measured the same way.
//!
//! All servers share one disk, which reads and writes each new copy, as it does for the baseline file copy. Clients run
//! a light load and pause after each operation, since the suite does not measure peak throughput.

pub(super) mod copies;
mod system;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use self::copies::Copies;
use self::system::{SERVERS, System};
use super::load::{KINDS, Load, percentile};
use super::mooseng::CODED;
use super::{BenchArgs, Peer, moosefs, stream};
use crate::cluster::{Cluster, Options};
use crate::{shell, wait};

/// The directory of the files to rebuild.
const STORED: &str = "stored";
/// One file for each chunk.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// Enough files that every server stores some.
const FILES_MIN: u64 = 32;
const TINY_BYTES: u64 = 64 << 20;
/// Each load thread's pause after an operation.
const PAUSE: Duration = Duration::from_millis(5);
/// Time for the load to set up connections, leases and caches before measuring.
const WARM_UP: Duration = Duration::from_secs(2);
const IDLE: Duration = Duration::from_secs(20);
const IDLE_TINY: Duration = Duration::from_secs(4);
/// A peer waits for minutes before it re-replicates.
const BEGIN_LIMIT: Duration = Duration::from_secs(600);
const END_LIMIT: Duration = Duration::from_secs(3600);
/// Polling costs CPU time, which clients and servers share.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Repair counts as complete after this long without missing copies, since a server's copies are not counted all at
/// once.
const SETTLED: Duration = Duration::from_secs(2);

/// The results of a rebuild.
struct RebuildResult {
    /// Total length of the re-replicated copies.
    bytes: u64,
    /// From `kill -9` until the first copy was begun.
    detection_time: Duration,
    /// From then until no copy was missing.
    time: Duration,
    /// Until the last byte was copied; the rest is bookkeeping and chunks being written.
    copying: Duration,
    /// The same number of bytes, read from the disk and written with fsync.
    plain: Duration,
    /// Each load's sorted latencies, without and during the rebuild.
    times: Vec<[Vec<Duration>; 2]>,
}

/// Measures the sides in alternating rounds, each time on a new cluster.
pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    if !args.peer.iter().all(|peer| matches!(peer, Peer::Moosefs | Peer::MoosefsDurable | Peer::Coded)) {
        bail!("this suite supports only the peers moosefs, moosefs-durable and coded");
    }
    let own = (!args.peer_only).then_some(None);
    let mut sides: Vec<Option<&Peer>> = own.into_iter().chain(args.peer.iter().map(Some)).collect();
    for round in 1..=args.runs {
        for side in &sides {
            let name = side.map_or("mooseng", |peer| peer.name());
            println!("round {round} on {name}");
            let scratch = tempfile::tempdir_in(scratch)?;
            let scratch = scratch.path();
            let measured = match side {
                None => measure_build(root, args, scratch, args.class.as_deref())?,
                Some(Peer::Coded) => measure_build(root, args, scratch, Some(CODED))?,
                Some(peer) => {
                    measure(&mut moosefs::start(&scratch.join(name), SERVERS, peer.syncs())?, args, scratch)?
                }
            };
            report(name, &measured);
        }
        sides.reverse();
    }
    Ok(())
}

/// Measures a MooseNG cluster whose stored files have this class. The clients' files keep two copies.
fn measure_build(
    root: &Path,
    args: &BenchArgs,
    scratch: &Path,
    class: Option<&str>,
) -> Result<RebuildResult> {
    let binary = match &args.against {
        Some(binary) => binary.clone(),
        None => args.binary(root)?,
    };
    let (data, mount) = (scratch.join("data"), scratch.join("mnt"));
    let chunkservers = u32::from(SERVERS);
    let options = Options { binary, data, mount, port_base: args.port_base, masters: 3, chunkservers };
    let mut cluster = Cluster::start(&options)?;
    if let Some(class) = class {
        let stored = cluster.mount_point().join(STORED);
        std::fs::create_dir(&stored)?;
        shell::stdout(cluster.mooseng(&["file", "class", "--set", class]).arg(stored))?;
    }
    let measured = measure(&mut cluster, args, scratch);
    measured.with_context(|| cluster.log_tails())
}

fn measure(side: &mut dyn System, args: &BenchArgs, scratch: &Path) -> Result<RebuildResult> {
    println!("{}", side.describe());
    let stored = if args.tiny { TINY_BYTES } else { args.stored << 20 };
    fill(&side.mount().join(STORED), stored)?;
    wait::until(BEGIN_LIMIT, "all chunks to meet their goal", || Ok(side.undergoal()? == Some(0)))?;
    let loads: Vec<Load> = KINDS
        .iter()
        .map(|kind| Load::start(*kind, &side.mount().join(kind.name()), PAUSE))
        .collect::<Result<_>>()?;
    cold();
    wait::sleep(WARM_UP)?;
    loads.iter().for_each(|load| drop(load.take()));
    wait::sleep(if args.tiny { IDLE_TINY } else { IDLE })?;
    let idle: Vec<_> = loads.iter().map(Load::take).collect();

    let victim = fullest(side)?;
    let others = (1..=SERVERS).filter(|number| *number != victim).map(|number| side.disk(number)).collect();
    let copies = Copies::of(others)?;
    let killed = Instant::now();
    side.kill(victim)?;
    wait::until(BEGIN_LIMIT, "re-replication to start", || copies.has_more())?;
    let (detection_time, started) = (killed.elapsed(), Instant::now());
    loads.iter().for_each(|load| drop(load.take()));
    let (time, copying, bytes) = wait_until_repaired(side, &copies, started)?;
    let meanwhile = loads.iter().map(Load::take);
    let times = idle.into_iter().zip(meanwhile).map(|(one, other)| [sorted(one), sorted(other)]).collect();
    loads.into_iter().try_for_each(|load| load.stop().map(drop))?;

    cold();
    let plain = copies::copy_plainly(&side.disk(victim), &scratch.join("plain"), bytes)?;
    Ok(RebuildResult { bytes, detection_time, time, copying, plain, times })
}

/// Writes and syncs files of one chunk each.
fn fill(directory: &Path, stored: u64) -> Result<()> {
    std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    let length = (stored / FILES_MIN).clamp(1 << 20, FILE_BYTES_MAX);
    for number in 0..stored.div_ceil(length) {
        stream::write(&directory.join(number.to_string()), length)?;
    }
    Ok(())
}

/// Returns the server with the most data.
fn fullest(side: &dyn System) -> Result<u16> {
    let mut best = (0, 1);
    for number in 1..=SERVERS {
        best = best.max((Copies::of(vec![side.disk(number)])?.total(), number));
    }
    Ok(best.1)
}

/// Returns the time until no copy was missing, the time until the last byte was copied, and the byte count. Later
/// rebalancing does not count.
fn wait_until_repaired(
    side: &dyn System,
    copies: &Copies,
    started: Instant,
) -> Result<(Duration, Duration, u64)> {
    let (mut repaired_at, mut copied) = (None, (Duration::ZERO, 0));
    while repaired_at.is_none_or(|since| started.elapsed() < since + SETTLED) {
        if started.elapsed() > END_LIMIT {
            bail!(
                "{} s after re-replication started, {:?} chunks are still undergoal",
                END_LIMIT.as_secs(),
                side.undergoal()?
            );
        }
        let (at, lacks_none) = (started.elapsed(), side.undergoal()? == Some(0));
        repaired_at = repaired_at.filter(|_| lacks_none);
        if repaired_at.is_none() {
            let bytes = copies.more()?;
            copied = if bytes > copied.1 { (at, bytes) } else { copied };
            repaired_at = lacks_none.then_some(at);
        }
        wait::sleep(POLL_INTERVAL)?;
    }
    Ok((repaired_at.unwrap_or_default(), copied.0, copied.1))
}

fn sorted(mut times: Vec<Duration>) -> Vec<Duration> {
    times.sort_unstable();
    times
}

/// Empties the page cache.
fn cold() {
    rustix::fs::sync();
    super::drop_caches();
}

fn report(name: &str, it: &RebuildResult) {
    let rate = |time: Duration| it.bytes as f64 / 1e6 / time.as_secs_f64().max(0.001);
    let part = |time: Duration| 100.0 * it.plain.as_secs_f64() / time.as_secs_f64().max(0.001);
    println!(
        "{name}: {:.0} MB re-replicated in {:.1} s, {:.0} MB/s, {:.0} % of the disk's speed ({:.0} MB/s)",
        it.bytes as f64 / 1e6,
        it.time.as_secs_f64(),
        rate(it.time),
        part(it.time),
        rate(it.plain)
    );
    println!(
        "  repair started {:.1} s after kill -9; the last byte arrived {:.1} s later: {:.0} MB/s, {:.0} %",
        it.detection_time.as_secs_f64(),
        it.copying.as_secs_f64(),
        rate(it.copying),
        part(it.copying)
    );
    for (kind, [idle, meanwhile]) in KINDS.iter().zip(&it.times) {
        let [before, after] = [idle, meanwhile].map(|times| percentile(times, 99));
        println!(
            "  {:<16} p99 before {before:>7.2} ms, during repair {after:>7.2} ms ({:+.0} %); longest {:.1} and {:.1} ms ({} and {} operations)",
            kind.name(),
            100.0 * (after / before.max(0.001) - 1.0),
            percentile(idle, 100),
            percentile(meanwhile, 100),
            idle.len(),
            meanwhile.len()
        );
    }
}
