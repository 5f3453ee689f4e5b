//! `bench --suite rebuild`: kills one of six chunkservers permanently, and measures re-replication speed against disk
//! speed and the impact on clients. A peer is measured the same way, in sequence.
//!
//! All servers share one disk, which reads and writes each new copy, as it does for the baseline file copy. Clients run
//! a light load and pause after each operation, since the suite does not measure peak throughput.

mod copies;
mod side;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use self::copies::Copies;
use self::side::{SERVERS, Side};
use super::load::{KINDS, Load, percentile};
use super::{BenchArgs, Peer, moosefs, stream};
use crate::cluster::{Cluster, Options};
use crate::wait;

/// One file for each chunk.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// Enough files that every server stores some.
const FILES_MIN: u64 = 32;
const TINY_BYTES: u64 = 64 << 20;
/// Each load thread's pause after an operation.
const REST: Duration = Duration::from_millis(5);
/// Time for the load to set up connections, leases and caches before measuring.
const WARM_UP: Duration = Duration::from_secs(2);
const AT_REST: Duration = Duration::from_secs(20);
const AT_REST_TINY: Duration = Duration::from_secs(4);
/// A peer waits for minutes before it re-replicates.
const BEGIN_LIMIT: Duration = Duration::from_secs(600);
const END_LIMIT: Duration = Duration::from_secs(3600);
/// Polling costs CPU time, which clients and servers share.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// Repair counts as complete after this long without missing copies, since a server's copies are not counted all at
/// once.
const SETTLED: Duration = Duration::from_secs(2);

/// The results of a rebuild.
struct Rebuilt {
    /// Total length of the re-replicated copies.
    bytes: u64,
    /// From `kill -9` until the first copy was begun.
    patience: Duration,
    /// From then until no copy was missing.
    time: Duration,
    /// Until the last byte was copied; the rest is bookkeeping and chunks being written.
    copying: Duration,
    /// The same number of bytes, read from the disk and written with fsync.
    plain: Duration,
    /// Each load's sorted latencies, without and during the rebuild.
    times: Vec<[Vec<Duration>; 2]>,
}

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    if !matches!(args.peer.as_slice(), [] | [Peer::Moosefs | Peer::MoosefsDurable]) {
        bail!("this suite has one peer at most, and that is a MooseFS");
    }
    if !args.peer_only {
        let binary = match &args.against {
            Some(binary) => binary.clone(),
            None => args.binary(root)?,
        };
        let (data, mount) = (scratch.join("data"), scratch.join("mnt"));
        let chunkservers = u32::from(SERVERS);
        let options = Options { binary, data, mount, port_base: args.port_base, masters: 3, chunkservers };
        let mut cluster = Cluster::start(&options)?;
        let measured = measure(&mut cluster, args, scratch);
        report("mooseng", &measured.with_context(|| cluster.last_words())?);
    }
    for peer in &args.peer {
        let mut peer = moosefs::start(&scratch.join("moosefs"), SERVERS, peer.syncs())?;
        report("moosefs", &measure(&mut peer, args, scratch)?);
    }
    Ok(())
}

fn measure(side: &mut dyn Side, args: &BenchArgs, scratch: &Path) -> Result<Rebuilt> {
    println!("{}", side.describe());
    let stored = if args.tiny { TINY_BYTES } else { args.stored << 20 };
    fill(&side.mount().join("stored"), stored)?;
    wait::until(BEGIN_LIMIT, "all chunks to have their copies", || Ok(side.lacking()? == Some(0)))?;
    let loads: Vec<Load> = KINDS
        .iter()
        .map(|kind| Load::start(*kind, &side.mount().join(kind.name()), REST))
        .collect::<Result<_>>()?;
    cold();
    wait::let_run(WARM_UP)?;
    loads.iter().for_each(|load| drop(load.take()));
    wait::let_run(if args.tiny { AT_REST_TINY } else { AT_REST })?;
    let at_rest: Vec<_> = loads.iter().map(Load::take).collect();

    let victim = fullest(side)?;
    let others = (1..=SERVERS).filter(|number| *number != victim).map(|number| side.disk(number)).collect();
    let copies = Copies::of(others)?;
    let killed = Instant::now();
    side.kill(victim)?;
    wait::until(BEGIN_LIMIT, "the first copy to be made again", || copies.has_more())?;
    let (patience, begun) = (killed.elapsed(), Instant::now());
    loads.iter().for_each(|load| drop(load.take()));
    let (time, copying, bytes) = until_whole(side, &copies, begun)?;
    let meanwhile = loads.iter().map(Load::take);
    let times = at_rest.into_iter().zip(meanwhile).map(|(one, other)| [sorted(one), sorted(other)]).collect();
    loads.into_iter().try_for_each(|load| load.stop().map(drop))?;

    cold();
    let plain = copies::copy_plainly(&side.disk(victim), &scratch.join("plain"), bytes)?;
    Ok(Rebuilt { bytes, patience, time, copying, plain, times })
}

/// Writes and syncs files of one chunk each.
fn fill(place: &Path, stored: u64) -> Result<()> {
    std::fs::create_dir(place).with_context(|| format!("make {}", place.display()))?;
    let length = (stored / FILES_MIN).clamp(1 << 20, FILE_BYTES_MAX);
    for number in 0..stored.div_ceil(length) {
        stream::write(&place.join(number.to_string()), length)?;
    }
    Ok(())
}

/// Returns the server with the most data.
fn fullest(side: &dyn Side) -> Result<u16> {
    let mut best = (0, 1);
    for number in 1..=SERVERS {
        best = best.max((Copies::of(vec![side.disk(number)])?.total(), number));
    }
    Ok(best.1)
}

/// Returns the time until no copy was missing, the time until the last byte was copied, and the byte count. Later
/// rebalancing does not count.
fn until_whole(side: &dyn Side, copies: &Copies, begun: Instant) -> Result<(Duration, Duration, u64)> {
    let (mut whole, mut copied) = (None, (Duration::ZERO, 0));
    while whole.is_none_or(|since| begun.elapsed() < since + SETTLED) {
        if begun.elapsed() > END_LIMIT {
            bail!(
                "{} s after the first copy was begun {:?} chunks lack some",
                END_LIMIT.as_secs(),
                side.lacking()?
            );
        }
        let (at, lacks_none) = (begun.elapsed(), side.lacking()? == Some(0));
        whole = whole.filter(|_| lacks_none);
        if whole.is_none() {
            let bytes = copies.more()?;
            copied = if bytes > copied.1 { (at, bytes) } else { copied };
            whole = lacks_none.then_some(at);
        }
        wait::let_run(ASK_EVERY)?;
    }
    Ok((whole.unwrap_or_default(), copied.0, copied.1))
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

fn report(name: &str, it: &Rebuilt) {
    let rate = |time: Duration| it.bytes as f64 / 1e6 / time.as_secs_f64().max(0.001);
    let part = |time: Duration| 100.0 * it.plain.as_secs_f64() / time.as_secs_f64().max(0.001);
    println!(
        "{name}: {:.0} MB of copies made again in {:.1} s, {:.0} MB/s, {:.0} % of what the disk can do ({:.0} MB/s)",
        it.bytes as f64 / 1e6,
        it.time.as_secs_f64(),
        rate(it.time),
        part(it.time),
        rate(it.plain)
    );
    println!(
        "  the first copy was begun {:.1} s after kill -9; the last byte was there {:.1} s later: {:.0} MB/s, {:.0} %",
        it.patience.as_secs_f64(),
        it.copying.as_secs_f64(),
        rate(it.copying),
        part(it.copying)
    );
    for (kind, [at_rest, meanwhile]) in KINDS.iter().zip(&it.times) {
        let [before, after] = [at_rest, meanwhile].map(|times| percentile(times, 99));
        println!(
            "  {:<16} p99 at rest {before:>7.2} ms, meanwhile {after:>7.2} ms ({:+.0} %); longest {:.1} and {:.1} ms ({} and {} operations)",
            kind.name(),
            100.0 * (after / before.max(0.001) - 1.0),
            percentile(at_rest, 100),
            percentile(meanwhile, 100),
            at_rest.len(),
            meanwhile.len()
        );
    }
}
