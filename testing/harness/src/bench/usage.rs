//! CPU time, disk reads and memory of processes, from `/proc`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::Serialize;

use super::target::Pids;
use crate::shell::procfs::{self, Stat};

/// `USER_HZ`: Linux shows times to programs in hundredths of a second on every machine.
const TICKS_PER_SECOND: f64 = 100.0;
/// Fraction of a phase's wall time that unrelated processes may use before it counts as noisy.
const NOISE_FRACTION_MAX: f64 = 0.1;
const NOISE_SECONDS_MIN: f64 = 0.05;

/// The CPU seconds of a phase.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct CpuUsage {
    pub(crate) server_s: f64,
    /// The part of `server_s` that MooseNG's chunkservers have used.
    pub(crate) chunkserver_s: f64,
    pub(crate) client_s: f64,
    /// CPU seconds of processes other than xtask and the target.
    pub(crate) foreign_s: f64,
    pub(crate) noisy: bool,
}

/// CPU times of all processes at one instant.
#[derive(Debug)]
pub(crate) struct Snapshot {
    times: BTreeMap<u32, f64>,
}

impl Snapshot {
    pub(crate) fn take(pids: &Pids) -> Snapshot {
        let mut times: BTreeMap<u32, f64> = every_process();
        // An unreadable target process counts as zero, rather than with its lifetime total.
        for pid in pids.servers.iter().chain(&pids.clients) {
            times.entry(*pid).or_default();
        }
        Snapshot { times }
    }

    /// Returns the usage since this snapshot. A new process counts from its start.
    pub(crate) fn until_now(&self, pids: &Pids, wall: Duration) -> CpuUsage {
        let now = every_process();
        let since = |pid: u32| {
            let before = self.times.get(&pid).copied().unwrap_or(0.0);
            (now.get(&pid).copied().unwrap_or(before) - before).max(0.0)
        };
        let sum = |pids: &[u32]| pids.iter().map(|pid| since(*pid)).fold(0.0, |sum, part| sum + part);
        let own = std::process::id();
        let known = |pid: u32| pid == own || pids.servers.contains(&pid) || pids.clients.contains(&pid);
        let foreign_s =
            now.keys().filter(|pid| !known(**pid)).map(|pid| since(*pid)).fold(0.0, |sum, part| sum + part);
        let noisy = foreign_s > NOISE_FRACTION_MAX * wall.as_secs_f64() + NOISE_SECONDS_MIN;
        let [server_s, chunkserver_s, client_s] =
            [&pids.servers, &pids.chunkservers, &pids.clients].map(|it| sum(it));
        CpuUsage { server_s, chunkserver_s, client_s, foreign_s, noisy }
    }
}

/// User and system time of a process in seconds; 0 if it has ended.
pub(crate) fn processor_time(pid: u32) -> f64 {
    Stat::of(pid).as_ref().and_then(cpu_seconds).unwrap_or(0.0)
}

/// Returns the seconds for which all processors have worked or waited for a disk.
pub(crate) fn machine_busy_seconds() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    // user, nice, system, idle, iowait, irq, softirq
    let ticks: Vec<f64> = stat.split_whitespace().skip(1).take(7).map_while(|it| it.parse().ok()).collect();
    let idle = ticks.get(3).context("/proc/stat has no processor times")?;
    Ok((ticks.iter().sum::<f64>() - idle) / TICKS_PER_SECOND)
}

/// User and system time of every process in seconds, without the kernel's own threads.
fn every_process() -> BTreeMap<u32, f64> {
    procfs::pids()
        .filter(|pid| *pid > 2)
        .filter_map(|pid| Some((pid, cpu_seconds(&Stat::of(pid)?)?)))
        .collect()
}

/// Returns nothing for a kernel thread, whose parent is kthreadd.
fn cpu_seconds(stat: &Stat) -> Option<f64> {
    (stat.parent != 2).then(|| stat.ticks as f64 / TICKS_PER_SECOND)
}

/// Returns the bytes that the processes have read from disks, and not from the page cache.
pub(super) fn disk_read_bytes(pids: &[u32]) -> u64 {
    let of_process = |pid: &u32| {
        let counters = procfs::read(*pid, "io");
        counters.lines().find_map(|line| line.strip_prefix("read_bytes: "))?.parse::<u64>().ok()
    };
    pids.iter().filter_map(of_process).sum()
}

/// Resident memory of the processes together, in MiB.
pub(crate) fn rss_mib(pids: &[u32]) -> f64 {
    pids.iter().filter_map(|pid| procfs::memory_kib(*pid, "VmRSS:")).fold(0.0, |sum, part| sum + part)
        / 1024.0
}

/// A figure of a process's memory, as `/proc/PID/status` has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Memory {
    /// Peak resident size.
    Peak,
    /// Current resident size.
    Now,
}

/// Returns each process's memory in MiB, by daemon name for MooseNG and by program name otherwise.
pub(crate) fn each_mib(pids: &[u32], memory: Memory) -> Vec<(String, f64)> {
    let field = match memory {
        Memory::Peak => "VmHWM:",
        Memory::Now => "VmRSS:",
    };
    let one = |pid: &u32| {
        let command = procfs::read(*pid, "cmdline");
        let config = command.split('\0').find_map(|word| word.strip_suffix("/config.toml"));
        let part = config.and_then(|path| path.rsplit('/').next());
        let name = part.map_or_else(|| procfs::read(*pid, "comm").trim().to_owned(), str::to_owned);
        Some((name, procfs::memory_kib(*pid, field)? / 1024.0))
    };
    pids.iter().filter_map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_threads_are_not_counted() {
        let seconds =
            |parent| cpu_seconds(&Stat { state: 'S', parent, ticks: 200, threads: 1, start_ticks: 0 });
        assert_eq!([1, 2].map(seconds), [Some(2.0), None]);
    }

    #[test]
    fn memory_is_read() {
        assert!(rss_mib(&[std::process::id()]) > 0.5);
        let peaks = each_mib(&[std::process::id()], Memory::Peak);
        assert!(peaks[0].1 >= rss_mib(&[std::process::id()]) / 2.0 && !peaks[0].0.is_empty(), "{peaks:?}");
    }
}
