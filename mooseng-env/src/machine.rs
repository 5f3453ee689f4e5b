//! The size of this machine, from which threads, queues and caches take their defaults.

mod medium;

use std::sync::LazyLock;

pub use medium::Medium;

use crate::cgroup;

// Each value is read once, so that all defaults of a process fit together.
static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
static MEMORY_BYTES: LazyLock<u64> = LazyLock::new(read_memory_bytes);

/// Returns the number of cores that this process may use, within its affinity mask and its control group's quota.
#[must_use]
pub fn cores() -> usize {
    *CORES
}

/// Returns the machine's memory, or the limit of this process's control group if that is lower.
#[must_use]
pub fn memory_bytes() -> u64 {
    *MEMORY_BYTES
}

fn read_memory_bytes() -> u64 {
    let system = rustix::system::sysinfo();
    let units = usize::try_from(system.totalram).unwrap_or(usize::MAX);
    let installed = (units as u64).saturating_mul(u64::from(system.mem_unit));
    match cgroup::memory_limit() {
        Some(limit) => limit.min(installed),
        None => installed,
    }
}
