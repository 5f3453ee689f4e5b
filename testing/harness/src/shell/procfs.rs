//! Facts about processes, from `/proc` (`proc(5)`).

use std::fs;
use std::time::Duration;

/// The unit of the times in `stat`.
const TICK_MS: u64 = 10;

/// Returns one of a process's files, which is empty if the process has ended. Names need not be UTF-8.
pub(crate) fn read(pid: u32, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into_owned()
}

/// Lists all processes.
pub(crate) fn pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns a figure of a process's `status`, such as `VmRSS:`.
pub(crate) fn memory_kib(pid: u32, name: &str) -> Option<f64> {
    let status = read(pid, "status");
    status.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// Returns the time since a process or thread has started.
pub(crate) fn age(pid: u32) -> Option<Duration> {
    let started_at = Duration::from_millis(Stat::of(pid)?.start_ticks * TICK_MS);
    let now = Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::Boottime)).ok()?;
    Some(now.saturating_sub(started_at))
}

/// Fields of a process's `stat`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Stat {
    pub(crate) state: char,
    pub(crate) parent: u64,
    /// User and system time.
    pub(crate) ticks: u64,
    pub(crate) threads: u64,
    /// The time from the boot to the start.
    pub(crate) start_ticks: u64,
}

impl Stat {
    pub(crate) fn of(pid: u32) -> Option<Self> {
        Self::parse(&read(pid, "stat"))
    }

    fn parse(text: &str) -> Option<Self> {
        // Field 2 is the name, which may hold spaces and parentheses.
        let (_, rest) = text.rsplit_once(") ")?;
        let field = |position: usize| rest.split(' ').nth(position - 3)?.parse::<u64>().ok();
        Some(Self {
            state: rest.chars().next()?,
            parent: field(4)?,
            ticks: field(14)? + field(15)?,
            threads: field(20)?,
            start_ticks: field(22)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_parser_skips_parentheses_in_name() {
        let stat = Stat::parse("12 (a) b (c) S 1 12 12 0 -1 4194560 1 2 3 4 150 50 9 9 20 0 7 0 900");
        assert_eq!(stat, Some(Stat { state: 'S', parent: 1, ticks: 200, threads: 7, start_ticks: 900 }));
    }
}
