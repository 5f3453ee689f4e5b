//! Derives the numbers of threads and connections, and the budgets of buffers, from the machine. Pure, except for the
//! functions that look at it. A budget is a limit: memory is allocated on demand, and freed when it is idle.

use std::path::Path;

use mooseng_env::machine::{self, Medium};

use crate::config::Config;

/// A longer payload is bulk data, which has its own connections and buffers.
pub(crate) const SMALL_BYTES_MAX: usize = 64 << 10;

const MIB: usize = 1 << 20;
/// A hard disk serves one request at a time. A few more let it sort them, and let syncs share a commit.
const HARD_DISK_THREADS: usize = 4;
/// Flash needs a deep queue, and each request in it blocks a thread.
const FLASH_THREADS_MIN: usize = 8;
const FLASH_THREADS_MAX: usize = 32;
/// The threads that all flash disks share, for each core and in all.
const THREADS_PER_CORE: usize = 16;
const THREADS_MAX: usize = 1024;
/// The memory is divided by this to get the budget of reads, and writes get as much.
const BUFFER_SHARE: usize = 8;
/// Each position in a chain has its own write buffers. The share allows for this many copies.
const CHAIN_POSITIONS: usize = 3;
/// A busy connection needs about this much for its threads, its TLS records and its socket.
const CONNECTION_BYTES: usize = 512 << 10;

/// What one server may use of its machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Machine {
    cores: usize,
    memory_bytes: usize,
}

/// The threads and buffers of one disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DiskSizes {
    pub(crate) threads: usize,
    /// For data that has been read and not yet sent.
    pub(crate) read_bytes: usize,
    /// For bulk data that waits for the disk or the next server, at each position in a chain.
    pub(crate) write_bytes: usize,
}

impl Machine {
    /// Returns the share of one of the `servers` in this process.
    pub(crate) fn shared_by(servers: usize) -> Self {
        let memory_bytes = usize::try_from(machine::memory_bytes()).unwrap_or(usize::MAX);
        // A server cannot keep a core from the others, so each may count on all.
        Self { cores: machine::cores(), memory_bytes: memory_bytes / servers }
    }

    /// Returns the sizes for the disk at `root`, which is one of `disks`.
    pub(crate) fn disk_at(self, root: &Path, disks: usize, config: &Config) -> DiskSizes {
        // Virtual disks often claim to rotate, so a label takes precedence.
        let medium = Medium::named_by(&config.labels).or_else(|| Medium::of(root));
        let mut sizes = self.disk(medium.unwrap_or(Medium::Hdd), disks);
        if config.io_threads_per_disk > 0 {
            sizes.threads = config.io_threads_per_disk;
        }
        sizes
    }

    fn disk(self, medium: Medium, disks: usize) -> DiskSizes {
        // A single disk gets only half, which leaves room for disks that are added while the server runs.
        let share_bytes = self.memory_bytes / BUFFER_SHARE / disks.max(2);
        // One stalled receiver holds up to 18 MiB, so the minimum leaves some for the others.
        let read_bytes = share_bytes.clamp(32 * MIB, 256 * MIB);
        let write_bytes = (share_bytes / CHAIN_POSITIONS).max(8 * MIB);
        match medium {
            // A longer queue would bring its last write close to its timeout.
            Medium::Hdd => {
                DiskSizes { threads: HARD_DISK_THREADS, read_bytes, write_bytes: write_bytes.min(64 * MIB) }
            }
            Medium::Ssd => {
                let all_threads = (self.cores * THREADS_PER_CORE).min(THREADS_MAX);
                let threads = (all_threads / disks).clamp(FLASH_THREADS_MIN, FLASH_THREADS_MAX);
                DiskSizes { threads, read_bytes, write_bytes: write_bytes.min(128 * MIB) }
            }
        }
    }

    /// Returns the memory for the data of server-side copies, which limits their number.
    pub(crate) fn copier_bytes(self) -> usize {
        (self.memory_bytes / 32).clamp(16 * MIB, 128 * MIB)
    }

    /// Returns the most connections for which there is memory.
    pub(crate) fn connections_max(self) -> usize {
        (self.memory_bytes / CONNECTION_BYTES).max(256)
    }

    /// Returns the most connections for bulk data to one server. Each can keep a core busy with encryption.
    pub(crate) fn bulk_connections_per_link(self) -> usize {
        self.cores.clamp(2, 8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(cores: usize, gib: usize) -> Machine {
        Machine { cores, memory_bytes: gib << 30 }
    }

    #[test]
    fn flash_gets_a_deep_queue_without_thousands_of_threads() {
        let threads = |cores, medium, disks| machine(cores, 64).disk(medium, disks).threads;
        assert_eq!(threads(64, Medium::Hdd, 60), 4);
        assert_eq!(threads(2, Medium::Ssd, 1), 32);
        assert_eq!(threads(2, Medium::Ssd, 8), 8);
        assert_eq!(threads(64, Medium::Ssd, 24), 32);
        assert!(threads(256, Medium::Ssd, 60) * 60 <= THREADS_MAX);
    }

    #[test]
    fn full_buffers_leave_most_of_the_memory_to_others() {
        for (gib, medium, disks) in
            [(1, Medium::Ssd, 1), (1, Medium::Hdd, 4), (16, Medium::Hdd, 60), (128, Medium::Ssd, 24)]
        {
            let machine = machine(4, gib);
            let disk = machine.disk(medium, disks);
            let bytes = disks * (disk.read_bytes + 3 * disk.write_bytes) + machine.copier_bytes();
            assert!(bytes <= machine.memory_bytes * 3 / 10, "{gib} GiB, {disks} disks: {bytes}");
        }
    }

    #[test]
    fn label_overrides_the_kernel_and_the_setting_overrides_both() {
        let threads = |label: &str, io_threads_per_disk| {
            let config = Config { labels: vec![label.into()], io_threads_per_disk, ..Config::default() };
            machine(8, 16).disk_at(Path::new("/"), 1, &config).threads
        };
        assert_eq!([threads("ssd", 0), threads("hdd", 0), threads("ssd", 3)], [32, 4, 3]);
    }
}
