//! Detects whether a killed process lost data. It did not if the machine kept running and the disk stayed mounted,
//! because the kernel still has every written byte.
//!
//! A marker file on the disk names the mount under which copies were last written. It need not be durable, since it
//! matters only while the kernel still has it. It is removed before checking for write-back errors, which are reported
//! only once, and when the disk fails, because later syncs may not report the failure.

use std::io;
use std::sync::atomic::Ordering;

use super::disk::ChunkDisk;

/// The name of the marker file.
const NOTE: &str = "mount";

impl ChunkDisk {
    /// Whether all data written before this start is intact, and now durable. If not, later starts get the same answer
    /// until [`Self::note_mount`].
    pub(super) fn has_kept_all(&self) -> bool {
        let Some(mount) = self.disk.kept_since(self.root()) else { return false };
        let is_noted = self.read_note(NOTE).is_some_and(|note| note == mount.as_bytes());
        // Always sync: an error not collected now would be reported after the next kill.
        match self.forget_mount().and_then(|()| self.disk.sync_all(self.root())) {
            Ok(()) if !is_noted => false,
            Ok(()) => {
                // Restore the marker, so that a kill during this start loses nothing either.
                self.note_mount();
                true
            }
            Err(error) => {
                tracing::warn!(disk = %self.root().display(), %error, "a write to this file system was lost before this start");
                false
            }
        }
    }

    /// Records the current mount. Call once every copy that may have lost data is marked so in its sidecar.
    pub(super) fn note_mount(&self) {
        let Some(mount) = self.disk.kept_since(self.root()) else { return };
        if self.read_note(NOTE).is_none_or(|note| note != mount.as_bytes()) {
            self.write_note(NOTE, mount.as_bytes());
        }
        // Check afterwards, because another thread may have just set either flag.
        if (self.unmarked.load(Ordering::Acquire) || self.failed())
            && let Err(error) = self.forget_mount()
        {
            self.fail(&error);
        }
    }

    /// Records that a copy may have lost data without its sidecar saying so. The next start must not trust it.
    pub(super) fn has_unmarked(&self) {
        self.unmarked.store(true, Ordering::Release);
        if let Err(error) = self.forget_mount() {
            self.fail(&error);
        }
    }

    /// Removes the marker, so that the next start assumes unsynced data was lost.
    pub(super) fn forget_mount(&self) -> io::Result<()> {
        self.remove_if_there(&self.root().join(NOTE))
    }
}
