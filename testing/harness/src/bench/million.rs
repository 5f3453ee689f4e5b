//! `bench --suite million`: measures three masters with a million files: `status`, lookups, restart time after a stop and
//! after a kill, and the impact on writers of an fsck and of a snapshot sent to a master that lost its disk.
//!
//! All masters share this machine's processors and, but for the round that says otherwise, one disk.

mod lookups;
mod masters;
mod stalls;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;

use self::masters::{COUNT, Masters, name};
use self::stalls::Create;
use super::{BenchArgs, usage, wire};
use crate::{shell, wait};

const FILL_CALLERS: u32 = 64;
const SYNC_LIMIT: Duration = Duration::from_secs(60);
const FILL_LIMIT: Duration = Duration::from_secs(1800);
/// Files made right before a kill, so that there is log to replay.
const REPLAYED: u64 = 50_000;
const PROBE_SECONDS: u64 = 60;
const PROBE_LIMIT: Duration = Duration::from_secs(90);
const WRITERS: u32 = 4;
/// How long the writers run, and how long before the empty master starts.
const WRITING: Duration = Duration::from_secs(45);
const BEFORE: Duration = Duration::from_secs(12);
/// The corresponding durations for fsck.
const CHECKED: Duration = Duration::from_secs(30);
const BEFORE_CHECK: Duration = Duration::from_secs(5);
const STATUS_RUNS: usize = 21;
const MEMORY: &str = "/dev/shm";

/// A load's first file: its directory's number and its name.
type FirstFile = (String, String);

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let binary = args.binary(root)?;
    let load = wire::build_example(root, "wire")?;
    let probe = wire::build_example(root, "probe")?;
    let questions = wire::build_example(root, "lookups")?;
    let mut masters = Masters::new(binary, scratch, args.port_base)?;
    (0..COUNT).try_for_each(|number| masters.start(number).map(drop))?;
    masters.in_sync(SYNC_LIMIT)?;
    println!("3 masters (release build) with their data in {}", scratch.display());
    let file = fill(&masters, &load, args.files())?;
    peaks(&masters, "after filling");
    time_status(&masters)?;
    // The files' inode numbers follow those of all callers' directories.
    let first = file.0.parse::<u64>().context("a directory without a number")? + u64::from(FILL_CALLERS);
    lookups::measure(&masters, &questions, first, args.files())?;
    peaks(&masters, "after the lookups");
    for (kind, signal) in [("SIGTERM", Signal::TERM), ("kill -9", Signal::KILL)] {
        for _ in 0..args.runs {
            if signal == Signal::KILL {
                fill(&masters, &load, REPLAYED)?;
            }
            cold_start(&mut masters, &probe, &file, kind, signal).with_context(|| masters.log_tails())?;
        }
    }
    peaks(&masters, "after the last cold start");
    check(&masters, &load).with_context(|| masters.log_tails())?;
    snapshot(&mut masters, &load, scratch, "the shared disk").with_context(|| masters.log_tails())?;
    if let Ok(memory) = tempfile::Builder::new().prefix("mooseng-bench-").tempdir_in(MEMORY) {
        let done = snapshot(&mut masters, &load, memory.path(), "memory");
        let done = done.with_context(|| masters.log_tails());
        drop(masters);
        done?;
    }
    Ok(())
}

/// Measures `mooseng status` from the start of the process to its end.
fn time_status(masters: &Masters) -> Result<()> {
    let mut times_ms = Vec::new();
    for _ in 0..STATUS_RUNS {
        let begun = Instant::now();
        let output = masters.mooseng().arg("status").output()?;
        times_ms.push(begun.elapsed().as_secs_f64() * 1e3);
        // Without chunkservers there may be warnings and errors.
        if !matches!(output.status.code(), Some(0 | 4 | 5)) {
            bail!("mooseng status: {}: {}", output.status, String::from_utf8_lossy(&output.stderr));
        }
    }
    times_ms.sort_by(f64::total_cmp);
    let (median, longest) = (times_ms[STATUS_RUNS / 2], times_ms[STATUS_RUNS - 1]);
    println!("mooseng status: median {median:.1} ms, longest {longest:.1} ms of {STATUS_RUNS} runs");
    Ok(())
}

fn fill(masters: &Masters, load: &Path, files: u64) -> Result<FirstFile> {
    let mut command = Command::new(load);
    command.arg(masters.client_key()).arg(masters.addresses()).arg(FILL_CALLERS.to_string()).arg("own");
    command.arg(FILL_LIMIT.as_secs().to_string()).arg(files.to_string());
    let output = shell::stdout_within(&mut command, FILL_LIMIT).with_context(|| masters.log_tails())?;
    let (made, seconds) = (wire::value(&output, "operations=")?, wire::value(&output, "seconds=")?);
    println!("{made:.0} files created in {seconds:.1} s by {FILL_CALLERS} callers: {:.0}/s", made / seconds);
    let word =
        |key: &str| output.split_whitespace().find_map(|word| word.strip_prefix(key)).map(str::to_owned);
    word("directory=").zip(word("name=")).context("the load generator did not report its first file")
}

/// Stops all masters, empties the page cache, restarts them and prints when they serve.
fn cold_start(
    masters: &mut Masters,
    probe: &Path,
    (directory, file): &FirstFile,
    kind: &str,
    signal: Signal,
) -> Result<()> {
    masters.end(None, signal)?;
    rustix::fs::sync();
    super::drop_caches();
    let mut command = Command::new(probe);
    command
        .arg(masters.client_key())
        .arg(masters.addresses())
        .arg(directory)
        .arg(file)
        .arg(PROBE_SECONDS.to_string());
    let output = tempfile::NamedTempFile::new()?;
    let mut probing = command.stdout(output.reopen()?).spawn().context("start the probe")?;
    let replied = probed(masters, output.path(), &mut probing);
    if replied.is_err() {
        probing.kill().ok();
    }
    let ended = probing.wait()?;
    let started = replied?;
    if !ended.success() {
        bail!("the probe ended with {ended}");
    }
    let (mut serving, mut found) = ([0.0; COUNT], 0.0);
    let first = started.iter().copied().min().unwrap_or_default();
    for line in fs::read_to_string(output.path())?.lines() {
        let words: Vec<&str> = line.split(' ').collect();
        match words.as_slice() {
            ["hello", address, at] => {
                let number = masters.at(address).context("unknown master address")?;
                if let (Some(serving), Some(started)) = (serving.get_mut(number), started.get(number)) {
                    *serving = ms_between(*started, at.parse()?);
                }
            }
            ["lookup", at] => found = ms_between(first, at.parse()?),
            _ => {}
        }
    }
    let read: Vec<String> = masters.pids().iter().map(|pid| format!("{:.1}", read_mib(*pid))).collect();
    println!(
        "cold start after {kind}: serving after {:.0}, {:.0}, {:.0} ms; first lookup answered {found:.0} ms after the start of all; MiB read from the disk: {}",
        serving[0],
        serving[1],
        serving[2],
        read.join(", ")
    );
    masters.in_sync(SYNC_LIMIT).map(drop)
}

/// Starts all masters once the probe runs, waits for the probe to end, and returns each master's start time.
fn probed(masters: &mut Masters, output: &Path, probing: &mut std::process::Child) -> Result<[u64; COUNT]> {
    wait::until(PROBE_LIMIT, "the probe", || Ok(fs::read_to_string(output)?.starts_with("probing")))?;
    let mut started = [0; COUNT];
    for (number, started) in started.iter_mut().enumerate() {
        *started = micros(masters.start(number)?)?;
    }
    wait::until(PROBE_LIMIT, "the probe's end", || Ok(probing.try_wait()?.is_some()))?;
    Ok(started)
}

/// Measures a snapshot transfer: a follower rejoins with an empty directory in `directory` during a write load.
fn snapshot(masters: &mut Masters, load: &Path, directory: &Path, what: &str) -> Result<()> {
    let status = masters.in_sync(SYNC_LIMIT)?;
    let number = (0..COUNT).find(|number| status.leader != Some(name(*number))).context("no follower")?;
    masters.end(Some(number), Signal::TERM)?;
    masters.wipe(number, &directory.join("wiped"))?;
    rustix::fs::sync();
    let before: usize = arrivals(masters).len();
    let (key, addresses) = (masters.client_key(), masters.addresses());
    let (creates, load_started, timeline) =
        with_writers(&key, &addresses, load, WRITING, || rejoin(masters, number, before))?;
    let end = creates.iter().map(|it| it.start_us + it.took_us).max().context("no creates")?;
    let Timeline { started, arrived, voter, output } = timeline;
    let [rows, bytes, ms] = ["rows=", "bytes=", "ms="].map(|key| wire::value(&output, key));
    let (rows, bytes, ms) = (rows?, bytes?, ms?);
    let sending = arrived.saturating_sub((ms * 1e3) as u64);
    println!(
        "snapshot, the receiver's data on {what}: {rows:.0} rows, {:.0} MB in {:.2} s ({:.0} MB/s); arrived {:.2} s after the start of the empty master, a voter after {:.2} s",
        bytes / 1e6,
        ms / 1e3,
        bytes / 1e3 / ms,
        ms_between(started, arrived) / 1e3,
        ms_between(started, voter) / 1e3
    );
    let phases = [
        ("before, two masters", load_started, started),
        ("the snapshot is sent", sending, arrived),
        ("start to voter", started, voter),
        ("after, three masters", voter, end),
    ];
    print_latencies(&creates, &phases);
    peaks(masters, "after the snapshot");
    Ok(())
}

/// Measures an fsck by the leader during a write load.
fn check(masters: &Masters, load: &Path) -> Result<()> {
    let leader = masters.in_sync(SYNC_LIMIT)?.leader;
    let (creates, started, (requested, output, replied)) =
        with_writers(&masters.client_key(), &masters.addresses(), load, CHECKED, || {
            wait::sleep(BEFORE_CHECK)?;
            let requested = now()?;
            let output = shell::stdout_within(masters.mooseng().arg("fsck"), CHECKED)?;
            Ok((requested, output, now()?))
        })?;
    let end = creates.iter().map(|it| it.start_us + it.took_us).max().context("no creates")?;
    println!("fsck beside writers: {} in {:.1} s", output.trim(), ms_between(requested, replied) / 1e3);
    print_latencies(
        &creates,
        &[("before", started, requested), ("fsck", requested, replied), ("after", replied, end)],
    );
    if masters.in_sync(SYNC_LIMIT)?.leader != leader {
        bail!("the leader changed during fsck");
    }
    peaks(masters, "after fsck");
    Ok(())
}

/// Runs `meanwhile` during a write load. Returns the creates, their start time and the result.
fn with_writers<T>(
    key: &Path,
    addresses: &str,
    load: &Path,
    writing: Duration,
    meanwhile: impl FnOnce() -> Result<T>,
) -> Result<(Vec<Create>, u64, T)> {
    let times = tempfile::NamedTempFile::new()?;
    let mut command = Command::new(load);
    command.arg(key).arg(addresses).arg(WRITERS.to_string()).arg("own");
    command.arg(writing.as_secs().to_string()).arg(u32::MAX.to_string()).arg(times.path());
    let (started, done) = std::thread::scope(|scope| {
        let load = scope.spawn(|| shell::stdout_within(&mut command, writing * 2));
        let started = now();
        let done = meanwhile();
        load.join().map_err(|_| anyhow::anyhow!("the load panicked"))??;
        Ok::<_, anyhow::Error>((started?, done?))
    })?;
    Ok((stalls::parse(&fs::read_to_string(times.path())?)?, started, done))
}

fn print_latencies(creates: &[Create], phases: &[(&str, u64, u64)]) {
    println!("latency of {WRITERS} writers:");
    for (phase, from, to) in phases {
        println!("  {phase:<20}  {}", stalls::summary(creates, *from, *to));
    }
}

/// Timestamps in microseconds since 1970, and the sender's log line about the snapshot.
struct Timeline {
    started: u64,
    arrived: u64,
    voter: u64,
    output: String,
}

fn rejoin(masters: &mut Masters, number: usize, before: usize) -> Result<Timeline> {
    wait::sleep(BEFORE)?;
    let started = micros(masters.start(number)?)?;
    let mut output = None;
    wait::until(WRITING, "the snapshot", || {
        output = arrivals(masters).into_iter().nth(before);
        Ok(output.is_some())
    })?;
    let arrived = now()?;
    masters.in_sync(WRITING)?;
    Ok(Timeline { started, arrived, voter: now()?, output: output.unwrap_or_default() })
}

/// Returns the senders' log lines about completed snapshots.
fn arrivals(masters: &Masters) -> Vec<String> {
    let logs = masters.logs();
    let lines = logs.iter().flat_map(|log| log.lines());
    lines.filter(|line| line.contains("a snapshot has arrived")).map(str::to_owned).collect()
}

fn peaks(masters: &Masters, when: &str) {
    let peaks = usage::each_mib(&masters.pids(), usage::Memory::Peak);
    let words: Vec<String> = peaks.iter().map(|(name, mib)| format!("{name} {mib:.0} MiB")).collect();
    println!("peak memory {when}: {}", words.join(", "));
}

/// Returns the MiB that a process has read from disk, including its executable.
fn read_mib(pid: u32) -> f64 {
    let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    wire::value(&io.replace(": ", ":"), "read_bytes:").unwrap_or_default() / f64::from(1 << 20)
}

fn now() -> Result<u64> {
    micros(SystemTime::now())
}

fn micros(time: SystemTime) -> Result<u64> {
    Ok(u64::try_from(time.duration_since(SystemTime::UNIX_EPOCH)?.as_micros())?)
}

fn ms_between(from_us: u64, to_us: u64) -> f64 {
    to_us.saturating_sub(from_us) as f64 / 1e3
}
