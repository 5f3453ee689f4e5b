//! Detects whether a killed process lost data. It did not if the machine kept running and the disk stayed mounted,
//! because the kernel still has every written byte.
//!
//! A marker file on the disk names the mount under which copies were last written. It need not be durable, since it
//! matters only while the kernel still has it. It is removed before checking for write-back errors, which are reported
//! only once, and when the disk fails, because later syncs may not report the failure.

use std::io;
use std::sync::atomic::Ordering;

use super::ChunkDisk;

/// The name of the marker file.
const MARKER_FILE: &str = "mount";

impl ChunkDisk {
    /// Returns the content of the marker. `mount` identifies this boot and mount of the file system. The directory's
    /// inode is added, because a copy of the directory on the same file system lacks the later writes.
    fn marker(&self, mount: &str) -> String {
        let inode = self.disk.inode(self.root());
        match inode {
            Some(inode) => format!("{mount} directory {inode}"),
            None => mount.to_owned(),
        }
    }

    /// Whether all data written before this start is intact, and now durable. If not, later starts get the same answer
    /// until [`Self::write_mount_marker`].
    pub(in crate::store) fn kept_all_writes(&self) -> bool {
        let Some(mount) = self.disk.kept_since(self.root()) else { return false };
        // Earlier releases name only the mount.
        let accepted = [self.marker(&mount), mount].map(String::into_bytes);
        let marker_matches =
            self.read_small_file(MARKER_FILE).is_some_and(|marker| accepted.contains(&marker));
        // Always sync: an error not collected now would be reported after the next kill.
        match self.remove_mount_marker().and_then(|()| self.disk.sync_all(self.root())) {
            Ok(()) if !marker_matches => false,
            Ok(()) => {
                // Restore the marker, so that a kill during this start loses nothing either.
                self.write_mount_marker();
                true
            }
            Err(error) => {
                tracing::warn!(disk = %self.root().display(), %error, "write-back to this file system failed before this start; dirty copies are in doubt");
                false
            }
        }
    }

    /// Records the current mount. Call once every copy that may have lost data is marked so in its sidecar.
    pub(in crate::store) fn write_mount_marker(&self) {
        let Some(mount) = self.disk.kept_since(self.root()).map(|since| self.marker(&since)) else { return };
        if self.read_small_file(MARKER_FILE).is_none_or(|marker| marker != mount.as_bytes()) {
            self.write_small_file(MARKER_FILE, mount.as_bytes());
        }
        // Check afterwards, because another thread may have just set either flag.
        if (self.unrecorded_loss.load(Ordering::Acquire) || self.failed())
            && let Err(error) = self.remove_mount_marker()
        {
            self.fail(&error);
        }
    }

    /// Records that a copy may have lost data without its sidecar saying so. The next start must not trust it.
    pub(in crate::store) fn flag_unrecorded_loss(&self) {
        self.unrecorded_loss.store(true, Ordering::Release);
        if let Err(error) = self.remove_mount_marker() {
            self.fail(&error);
        }
    }

    /// Removes the marker, so that the next start assumes unsynced data was lost.
    pub(super) fn remove_mount_marker(&self) -> io::Result<()> {
        self.layout().remove_if_exists(&self.root().join(MARKER_FILE))
    }
}
