//! A disk out of service: closes its files, and knows when it can be unmounted.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{ChunkDisk, DiskState};

/// A local reader uses a descriptor for a second, and closes it in its next round of housekeeping.
const DESCRIPTOR_LIFE: Duration = Duration::from_secs(3);

impl ChunkDisk {
    /// Marks a disk that could not be taken into service.
    pub(crate) fn set_unusable(&self, state: DiskState, reason: &str) {
        self.failed.store(true, Ordering::Release);
        reason.clone_into(&mut self.reason.lock());
        self.anchored.detach();
        self.set_state(state);
    }

    /// Whether the disk is removed and not in the configuration. It only keeps its number until the next start.
    pub(crate) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Acquire)
    }

    pub(crate) fn set_retired(&self, is_retired: bool) {
        self.retired.store(is_retired, Ordering::Release);
    }

    /// Closes the disk's own files, and refuses access until it is prepared again.
    pub(in crate::store) fn close(&self) {
        // A failed disk must lose its mount marker, and the thread that saw the failure may not have removed it yet
        // (`ChunkDisk::fail`).
        if self.state() != DiskState::Removed && self.check_mounted().is_ok() {
            drop(self.remove_mount_marker());
        }
        self.anchored.detach();
        self.create_log.close();
        self.change_log.close();
        self.packs.close();
    }

    /// Records that a local reader gets a descriptor.
    pub(in crate::store) fn descriptor_passed(&self, now: Duration) {
        *self.passed_until.lock() = now + DESCRIPTOR_LIFE;
    }

    /// Whether this server has a file open on the disk, or a local reader may.
    pub(crate) fn has_open_files(&self, now: Duration) -> bool {
        self.anchored.has_open_files() || now < *self.passed_until.lock()
    }
}
