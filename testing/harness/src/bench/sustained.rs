//! The `sustained` benchmark: writes and deletes many files of 20 KiB, and counts the work that a system defers.
//!
//! Each phase has two figures. The first ends with an fsync of the directory. The *sustained* one adds a `sync(2)`, and
//! every later interval in which the machine is busy, until it has been idle for longer than any system defers work.
//! Idle waiting for a timer is not counted.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::report::Report;
use super::target::Target;
use super::usage::{self, Snapshot};
use super::{BenchArgs, IDLE, Measurement};
use crate::random::Random;
use crate::{shell, wait};

const COUNTS: [u64; 2] = [10_000, 100_000];
const FILE_BYTES: usize = 20 << 10;
const FILES_PER_DIRECTORY: u64 = 100;
const COPIES: f64 = 2.0;
/// One file in this many is read back.
const VERIFY_EVERY: usize = 97;
const INTERVAL: Duration = Duration::from_millis(250);
/// An interval is busy if the processors work or wait for a disk for more than this share of one of them.
const BUSY_SHARE: f64 = 0.4;
/// The benchmark stops waiting for background work after this long, and says so.
const SETTLE_LIMIT: Duration = Duration::from_secs(120);
/// How long a round waits for work that the previous target has left beyond that limit.
const START_LIMIT: Duration = Duration::from_secs(3600);

/// Runs all rounds, reversing the order of the targets after each. Returns lines about disk space.
pub(super) fn rounds(
    args: &BenchArgs,
    targets: &mut [Box<dyn Target>],
    report: &mut Report,
) -> Result<Vec<String>> {
    let counts = args.files.map_or(COUNTS.to_vec(), |files| vec![files]);
    let mut lines = Vec::new();
    for round in 1..=args.runs {
        for count in &counts {
            for target in targets.iter() {
                println!("round {round}: {count} files on {}", target.name());
                let (count, idle) = if args.tiny { (count / 100, INTERVAL) } else { (*count, IDLE) };
                if !args.tiny {
                    background_time(idle, START_LIMIT)?;
                }
                lines.push(run_round(target.as_ref(), report, count, idle)?);
            }
        }
        super::write_json(args, report)?;
        targets.reverse();
    }
    Ok(lines)
}

fn run_round(target: &dyn Target, report: &mut Report, count: u64, idle: Duration) -> Result<String> {
    let top = target.directory().join("xtask-bench");
    let before = disk_bytes(target)?;
    let share = || -> Result<f64> {
        Ok(disk_bytes(target)?.saturating_sub(before) as f64 / (count as f64 * FILE_BYTES as f64 * COPIES))
    };
    let mut phase = |name: &str, work: &dyn Fn() -> Result<()>| -> Result<()> {
        let (pids, start) = (target.pids(), Instant::now());
        let snapshot = Snapshot::take(&pids);
        let mut add = |figure: String, time| {
            let done = Measurement { operations: count, bytes: 0, time, latencies_us: Vec::new() };
            report.add(target.name(), &figure, done, snapshot.until_now(&pids, start.elapsed()));
        };
        work().with_context(|| format!("{name} on {}", target.name()))?;
        File::open(target.directory())?.sync_all()?;
        add(format!("{name}_{count}"), start.elapsed());
        rustix::fs::sync();
        let foreground = start.elapsed();
        add(format!("{name}_{count}_sustained"), foreground + background_time(idle, SETTLE_LIMIT)?);
        Ok(())
    };
    let pattern = Random::seeded(count).bytes(FILE_BYTES);
    phase("write", &|| write_files(&top, count, &pattern))?;
    let stored = share()?;
    for number in (0..count).step_by(VERIFY_EVERY) {
        let path = path_of(&top, number);
        ensure!(fs::read(&path)? == content_of(&pattern, number), "{}: contents differ", path.display());
    }
    phase("delete", &|| Ok(fs::remove_dir_all(&top)?))?;
    Ok(format!(
        "{}, {count} files: {stored:.2} times the payload on disk per copy, {:.2} after the deletion",
        target.name(),
        share()?
    ))
}

fn path_of(top: &Path, number: u64) -> PathBuf {
    top.join((number / FILES_PER_DIRECTORY).to_string()).join(number.to_string())
}

fn content_of(pattern: &[u8], number: u64) -> Vec<u8> {
    let mut content = pattern.to_vec();
    content[..8].copy_from_slice(&number.to_le_bytes());
    content
}

fn write_files(top: &Path, count: u64, pattern: &[u8]) -> Result<()> {
    for number in 0..count {
        let path = path_of(top, number);
        if number % FILES_PER_DIRECTORY == 0 {
            wait::check_interrupt()?;
            fs::create_dir_all(path.parent().unwrap_or(top))?;
        }
        fs::write(path, content_of(pattern, number))?;
    }
    Ok(())
}

/// Returns the space that the target's file data takes.
fn disk_bytes(target: &dyn Target) -> Result<u64> {
    let disks = target.disks();
    if disks.is_empty() {
        return Ok(0);
    }
    // `du` fails if a file vanishes meanwhile, but still prints its total.
    let done = shell::finish(Command::new("du").arg("-csB1").args(disks), SETTLE_LIMIT)?;
    let total = done.stdout.lines().last().and_then(|line| line.split_whitespace().next()?.parse().ok());
    total.with_context(|| format!("du failed: {}", shell::tail(&done.stderr)))
}

/// Waits until the machine has been idle for `idle`, and returns for how long it was busy.
fn background_time(idle: Duration, limit: Duration) -> Result<Duration> {
    let (start, mut backlog) = (Instant::now(), Backlog::default());
    let (mut at, mut used) = (start, usage::machine_busy_seconds()?);
    while backlog.idle < idle {
        if start.elapsed() > limit {
            println!("  still busy after {} s: the sustained rate is an upper bound", limit.as_secs());
            break;
        }
        wait::sleep(INTERVAL)?;
        let (now, total) = (Instant::now(), usage::machine_busy_seconds()?);
        backlog.add(now - at, total - used);
        (at, used) = (now, total);
    }
    Ok(backlog.busy)
}

/// The busy time after a phase, and the idle time since the last busy interval.
#[derive(Debug, Default)]
struct Backlog {
    busy: Duration,
    idle: Duration,
    /// The length of the previous interval, if it was busy and is not counted yet.
    spike: Option<Duration>,
}

impl Backlog {
    /// A single busy interval is a periodic task, not a backlog.
    fn add(&mut self, interval: Duration, busy_seconds: f64) {
        if busy_seconds <= BUSY_SHARE * interval.as_secs_f64() {
            self.idle += interval;
            self.spike = None;
        } else if let Some(previous) = self.spike.replace(Duration::ZERO) {
            self.busy += previous + interval;
            self.idle = Duration::ZERO;
        } else {
            self.spike = Some(interval);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_counts_deferred_work_but_no_waiting_or_spike() {
        let mut backlog = Backlog::default();
        for busy in [0.0, 0.1, 0.9, 1.5, 0.8, 0.0, 0.9, 0.0] {
            backlog.add(Duration::from_secs(1), busy);
        }
        assert_eq!((backlog.busy.as_secs(), backlog.idle.as_secs()), (3, 2));
    }
}
