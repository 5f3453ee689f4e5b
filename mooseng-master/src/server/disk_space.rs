//! The thread that measures the metadata disk, so that the loop does not wait for a file system that hangs.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use mooseng_env::disk::FsDisk;
use mooseng_env::{Disk as _, Threads};
use parking_lot::Mutex;

use crate::data_dir::SEGMENT_BYTES;
use crate::store::FjallStore;

/// The interval between measurements.
const MEASURE_EVERY: Duration = Duration::from_secs(1);
/// The interval while the free space is within [`NEAR_BYTES`] of the reserve.
const MEASURE_NEAR_EVERY: Duration = Duration::from_millis(50);
/// More than a master writes between two measurements.
const NEAR_BYTES: u64 = 512 << 20;
/// The lower and upper limit of the *margin*: the space kept for the log and for the changes that mounts have accepted.
/// Between them, it is a twentieth of the disk.
const MARGIN_BYTES: (u64, u64) = (2 * SEGMENT_BYTES, 512 << 20);

/// A measurement. All is 0 if it failed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Space {
    pub(super) total_bytes: u64,
    pub(super) free_bytes: u64,
    /// The margin, and space for a second copy of the largest store, which a compaction or a rebuild writes.
    pub(super) reserve_bytes: u64,
    pub(super) is_full: bool,
}

impl Space {
    /// Returns the measurement that follows this one.
    fn next(self, (total_bytes, free_bytes): (u64, u64), store_bytes: u64, is_reclaiming: bool) -> Self {
        if total_bytes == 0 {
            return Self::default();
        }
        let margin = (total_bytes / 20).clamp(MARGIN_BYTES.0, MARGIN_BYTES.1);
        let reserve_bytes = margin + store_bytes;
        let needed = if self.is_full {
            // A full disk must gain some extra space, so that the state does not flap.
            reserve_bytes + margin / 8
        } else if is_reclaiming {
            // A compaction is writing the second copy of the store, and may use that part of the reserve.
            margin
        } else {
            reserve_bytes
        };
        Self { total_bytes, free_bytes, reserve_bytes, is_full: free_bytes < needed }
    }

    /// Whether a backlog, the file of purged log entries for lagging masters, may take space. It gives way before the
    /// disk counts as nearly full.
    pub(super) fn has_spare(self) -> bool {
        self.free_bytes >= self.reserve_bytes + self.reserve_bytes / 2
    }

    /// Whether the disk is full or nearly so.
    pub(super) fn is_low(self) -> bool {
        self.free_bytes < self.reserve_bytes + self.reserve_bytes / 4
    }
}

/// The latest measurement.
#[derive(Debug, Default)]
pub(super) struct DiskSpace {
    latest: Mutex<Space>,
    pub(super) is_reclaiming: AtomicBool,
}

impl DiskSpace {
    /// Measures the file system of this directory until the returned sender is dropped.
    pub(super) fn start(threads: &Threads, data: PathBuf) -> io::Result<(Arc<Self>, SyncSender<()>)> {
        let (stop, stopped) = sync_channel::<()>(0);
        let this = Arc::new(Self::default());
        let mut pause = this.measure(&data);
        let shared = Arc::clone(&this);
        threads.spawn("disk-space", move || {
            while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                pause = shared.measure(&data);
            }
        })?;
        Ok((this, stop))
    }

    /// Returns the time until the next measurement.
    fn measure(&self, data: &Path) -> Duration {
        let is_reclaiming = self.is_reclaiming.load(Ordering::Relaxed);
        let store_bytes = FjallStore::open_below(data).iter().map(FjallStore::bytes).max().unwrap_or(0);
        let space = self.latest().next(FsDisk.space(data).unwrap_or_default(), store_bytes, is_reclaiming);
        *self.latest.lock() = space;
        if space.free_bytes < space.reserve_bytes + NEAR_BYTES { MEASURE_NEAR_EVERY } else { MEASURE_EVERY }
    }

    pub(super) fn latest(&self) -> Space {
        *self.latest.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_covers_a_copy_of_the_store() {
        let mut space = Space::default();
        let mut is_full = |free_mib: u64, is_reclaiming| {
            space = space.next((1600 << 20, free_mib << 20), 500 << 20, is_reclaiming);
            space.is_full
        };
        assert_eq!([580, 579, 589, 590].map(|free| is_full(free, false)), [false, true, true, false]);
        assert_eq!([80, 79].map(|free| is_full(free, true)), [false, true]);
        assert!(!space.next((0, 0), 1, false).is_full, "unknown");
    }
}
