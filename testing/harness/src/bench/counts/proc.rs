//! Counters from `/proc`, available on every machine without privileges (`proc(5)`).

use std::fs;

use anyhow::{Context as _, Result};

const MIB: f64 = (1 << 20) as f64;

/// Returns the CPU time in microseconds and the context switches of all threads of these processes.
pub(super) fn scheduled(pids: &[u32]) -> (f64, f64) {
    let threads =
        pids.iter().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).ok()).flatten().flatten();
    let texts = threads.filter_map(|thread| fs::read_to_string(thread.path().join("schedstat")).ok());
    texts.fold((0.0, 0.0), |(cpu_us, switches), text| {
        let field = |at| number(&text, at).unwrap_or(0.0);
        (cpu_us + field(0) / 1000.0, switches + field(2))
    })
}

/// MiB in the machine's page cache.
pub(super) fn cached_mib() -> Result<f64> {
    Ok(labelled("/proc/meminfo", "Cached:")? / 1024.0)
}

/// MiB that have passed the machine's loopback device.
pub(super) fn looped_mib() -> Result<f64> {
    Ok(labelled("/proc/net/dev", "lo:")? / MIB)
}

/// The first number of the line with this label.
fn labelled(path: &str, label: &str) -> Result<f64> {
    let text = fs::read_to_string(path).with_context(|| format!("read {path}"))?;
    let found = text.lines().find_map(|line| number(line.trim_start().strip_prefix(label)?, 0));
    found.with_context(|| format!("{path} has no line {label}"))
}

fn number(text: &str, at: usize) -> Option<f64> {
    text.split_whitespace().nth(at)?.parse().ok()
}
