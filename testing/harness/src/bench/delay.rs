//! The `delay` benchmark: streams over slow disks or links, and what limits them on faster processors.
//!
//! The disks overlap their requests without limit, so a rate shows how much MooseNG keeps in flight. The inverse of the
//! busiest thread's time per GiB is the most GiB per second that further cores can give.

mod locks;
mod symbols;
mod threads;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};

use self::locks::LockTrace;
use super::report::{Cost, gib};
use super::slow_disks::{self, DiskDelay};
use super::target::Pids;
use super::{BenchArgs, Measurement, Runner, stream};
use crate::wait;

/// The default size of the single file, and of the many together.
const MIB: u64 = 384;
/// One for each disk.
const FILES: u64 = 24;
const MOUNTS: usize = 4;
/// The name, the files and the mounts of each load.
const LOADS: [(&str, u64, usize); 3] =
    [("1_file", 1, 1), ("24_files", FILES, 1), ("4_mounts", FILES, MOUNTS)];
/// Time for the servers to delete the files, for which the next phase must not pay.
const REST_MS: u64 = 2000;

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let delay = DiskDelay::new(root, scratch)?;
    super::compare(root, args, scratch, &[], |targets, report| {
        targets.iter_mut().try_for_each(|target| target.delay_disks(&delay))?;
        delay.set(Duration::from_millis(args.disk_delay_ms))?;
        let mib = args.mib.unwrap_or(MIB);
        super::alternate(args, scratch, targets, report, |runner| run_round(runner, &delay, mib))
    })?;
    println!("Each large disk request was delayed by {} ms.", args.disk_delay_ms);
    Ok(())
}

fn run_round(runner: &mut Runner<'_>, delay: &DiskDelay, mib: u64) -> Result<()> {
    let mounts = runner.target.more_mounts(2 * MOUNTS)?;
    let (writers, readers) = mounts.split_at(MOUNTS);
    let locks = match LockTrace::attach(runner.target.pids().servers[0]) {
        Ok(locks) => Some(locks),
        Err(error) => {
            println!("  the busiest locks are left out: {error:#}");
            None
        }
    };
    let probes = Probes { delay, locks };
    for (load, files, mounts) in LOADS {
        let bytes = runner.scaled(mib).div_ceil(files) << 20;
        let written = spread(files, &writers[..mounts]);
        let read = spread(files, &readers[..mounts]);
        let figure = format!("seq_write_{load}");
        probes.measure(runner, &figure, || stream::together(&written, bytes, stream::write))?;
        runner.drop_caches();
        runner.touch();
        let figure = format!("seq_read_{load}");
        probes.measure(runner, &figure, || stream::together(&read, bytes, stream::read))?;
        written.iter().try_for_each(fs::remove_file)?;
        wait::sleep(Duration::from_millis(runner.scaled(REST_MS)))?;
    }
    Ok(())
}

/// Returns the paths of the files, through the mounts in turn.
fn spread(files: u64, mounts: &[PathBuf]) -> Vec<PathBuf> {
    (0..files)
        .zip(mounts.iter().cycle())
        .map(|(number, mount)| mount.join(format!("delay-{number}")))
        .collect()
}

/// What observes a phase.
struct Probes<'a> {
    delay: &'a DiskDelay,
    locks: Option<LockTrace>,
}

impl Probes<'_> {
    fn measure(
        &self,
        runner: &mut Runner<'_>,
        figure: &str,
        phase: impl FnOnce() -> Result<Measurement>,
    ) -> Result<()> {
        let pids = runner.target.pids();
        self.delay.clear_log()?;
        if let Some(locks) = &self.locks {
            locks.begin()?;
        }
        let (done, threads) = threads::during(&[&pids.servers[..], &pids.clients].concat(), || {
            runner.measure_totals(figure, phase)
        })?;
        let waits = self.locks.as_ref().map(LockTrace::end);
        record_busiest(runner, figure, "CPU s/GiB, busiest thread", &pids, &threads, done.bytes);
        match waits {
            Some(Ok(waits)) => {
                record_busiest(runner, figure, "wait s/GiB, busiest lock", &pids, &waits, done.bytes)
            }
            Some(Err(error)) => println!("  the busiest locks are left out: {error:#}"),
            None => {}
        }
        let requests = self.delay.requests()?;
        let delayed_bytes: u64 = requests.iter().map(|request| request.bytes).sum();
        // The library sees only the calls that go through the C library.
        ensure!(
            delayed_bytes >= done.bytes / 2,
            "{figure}: only {delayed_bytes} of {} bytes were delayed",
            done.bytes
        );
        let depth = slow_disks::overlaps(&requests).map(|running| running.len()).max().unwrap_or(0);
        runner.cost(figure, "most requests at all disks at once", depth as f64);
        runner.cost(figure, "KiB in a row on a disk", slow_disks::bytes_in_a_row(&requests) / 1024.0);
        Ok(())
    }
}

/// The time of one thread, or the time for which threads have waited for one lock.
struct Spent {
    pid: u32,
    name: String,
    seconds: f64,
}

/// Records the greatest time in each role.
fn record_busiest(runner: &mut Runner<'_>, figure: &str, name: &str, pids: &Pids, all: &[Spent], bytes: u64) {
    let masters: Vec<u32> =
        pids.servers.iter().copied().filter(|pid| !pids.chunkservers.contains(pid)).collect();
    for (role, members) in
        [("mounts", &pids.clients), ("chunkservers", &pids.chunkservers), ("masters", &masters)]
    {
        let of_role = all.iter().filter(|spent| members.contains(&spent.pid));
        let cost = match of_role.max_by(|left, right| left.seconds.total_cmp(&right.seconds)) {
            Some(busiest) => Cost { value: busiest.seconds / gib(bytes), source: Some(busiest.name.clone()) },
            None => Cost::from(0.0),
        };
        runner.cost(figure, &format!("{name} of {role}"), cost);
    }
}
