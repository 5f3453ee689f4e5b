//! The metrics that every daemon has: its identity, readiness and use of resources.

use std::time::{Duration, SystemTime};

use mooseng_types::metrics::Samples;
use parking_lot::{Mutex, MutexGuard};
use rustix::time::{ClockId, clock_gettime};

use crate::daemon::open_files_limit;
use crate::procfs;

mooseng_types::define_metrics! {
    INFO = Gauge "mooseng_build_info" [daemon, name, version] "Always 1. The labels identify the process.";
    READY = Gauge "mooseng_ready" [daemon] "1 if `/readyz` succeeds.";
    STARTED = Gauge "process_start_time_seconds" [] "The start of the process, in Unix time.";
    CPU = Counter "process_cpu_seconds_total" [] "User and system CPU time.";
    MEMORY = Gauge "process_resident_memory_bytes" [] "Resident memory.";
    FDS = Gauge "process_open_fds" [] "Open file descriptors.";
    FDS_MAX = Gauge "process_max_fds" [] "The limit on open file descriptors.";
}

pub(super) struct Process {
    daemon: &'static str,
    name: Mutex<String>,
    started: Duration,
}

impl Process {
    pub(super) fn new(daemon: &'static str, name: &str) -> Self {
        Self {
            daemon,
            name: Mutex::new(name.to_owned()),
            started: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(),
        }
    }

    pub(super) fn name(&self) -> MutexGuard<'_, String> {
        self.name.lock()
    }

    pub(super) fn collect(&self, is_ready: bool, samples: &mut Samples) {
        samples.set(&INFO, &[self.daemon, &self.name(), env!("CARGO_PKG_VERSION")], true);
        samples.set(&READY, &[self.daemon], is_ready);
        samples.set(&STARTED, &[], self.started);
        samples.set(
            &CPU,
            &[],
            Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default(),
        );
        samples.set(&FDS_MAX, &[], open_files_limit());
        if let Some(bytes) = resident_bytes() {
            samples.set(&MEMORY, &[], bytes);
        }
        if let Some(open) = open_descriptors() {
            samples.set(&FDS, &[], open);
        }
    }
}

fn resident_bytes() -> Option<u64> {
    procfs::number::<u64>(&procfs::own_status(), "VmRSS:").map(|kib| kib << 10)
}

/// Since Linux 6.2 the directory's size is the number, which saves listing it.
fn open_descriptors() -> Option<u64> {
    const DIRECTORY: &str = "/proc/self/fd";
    let size = std::fs::metadata(DIRECTORY).ok()?.len();
    if size > 0 { Some(size) } else { Some(std::fs::read_dir(DIRECTORY).ok()?.count() as u64) }
}
