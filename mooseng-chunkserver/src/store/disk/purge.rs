//! Purges a disk's quarantine when copies expire or free space runs low.

use std::io;
use std::sync::atomic::Ordering;

use mooseng_types::CHUNK_SIZE;

use super::ChunkDisk;
use super::errors::{is_full, out_of_files};
use super::space::DiskSpace;
use crate::time::Now;

/// Maximum expired copies or bundles purged from quarantine per housekeeping round, so that a start with all clocks
/// set to next year cannot empty it before an operator notices.
const EXPIRED_PER_ROUND: usize = 16;
/// When freeing space: the copies deleted before free space is first measured (doubling at each step), and the maximum
/// steps per round.
const PURGE_STEP: usize = 4;
const PURGE_STEPS: usize = 16;
/// The free space to reach, in bytes. On a small disk it is a twentieth, or up to an eighth to fit two new chunks.
const FREE_SPACE_TARGET: u64 = 256 << 20;

impl ChunkDisk {
    /// Returns the time by which quarantined copies expire, which a step of the wall clock does not advance.
    pub(crate) fn expiry_time(&self, now: Now) -> u64 {
        let latest = || self.quarantine.last_expiry();
        self.expiry.lock().advance(now, latest)
    }
}

impl DiskSpace<'_> {
    /// Purges a few expired copies from quarantine, and more if space is short. Call every second, after
    /// [`ChunkDisk::probe`].
    pub(crate) fn purge_quarantine(&self, now_unix_s: u64) {
        if self.disk.failed() {
            return;
        }
        let wanted = self.free_space_target();
        let purged = self.disk.quarantine.delete_expired(now_unix_s, EXPIRED_PER_ROUND).and_then(|deleted| {
            if deleted > 0 {
                tracing::info!(disk = %self.disk.root.display(), copies = deleted, "purged expired copies from quarantine");
            }
            // The amount needed is unknown, so purge one step per round in which a request was refused.
            let has_refused = self.disk.refused_for_space.swap(false, Ordering::Relaxed);
            self.purge_for_space(wanted, has_refused)
        });
        self.check_purge(purged);
    }

    /// The free space below which the disk is short of space.
    pub(in crate::store) fn free_space_target(&self) -> u64 {
        let total = self.total_bytes();
        FREE_SPACE_TARGET.min(total / 20).max((2 * CHUNK_SIZE).min(total / 8))
    }

    /// Makes the next round purge some of the quarantine.
    pub(in crate::store) fn ask_for_space(&self) {
        self.disk.refused_for_space.store(true, Ordering::Relaxed);
    }

    /// Purges the quarantine if the disk lacks `bytes` or inodes, so that quarantined copies never cause a refusal. May
    /// block on the disk.
    pub(in crate::store) fn ensure(&self, bytes: u64) {
        if self.counted_bytes() < bytes && !self.disk.failed() {
            self.check_purge(self.purge_for_space(bytes, false));
        }
    }

    /// Purges the quarantine early, in expiry order, until `wanted` bytes are free. With `force_step`, purges at least one
    /// step.
    fn purge_for_space(&self, wanted: u64, force_step: bool) -> io::Result<()> {
        let _guard = self.disk.purge_lock.lock();
        let mut deleted = 0;
        for step in 0..PURGE_STEPS {
            let continues = self.counted_bytes() < wanted || (force_step && step == 0);
            let count = if continues { self.disk.quarantine.delete_first(PURGE_STEP << step)? } else { 0 };
            if count == 0 {
                break;
            }
            deleted += count;
            self.measure()?;
        }
        if deleted > 0 {
            tracing::warn!(
                disk = %self.disk.root.display(), copies = deleted,
                "low free space on the disk; purged quarantined copies early"
            );
        }
        Ok(())
    }

    /// Takes the disk out of service if a purge failed for a reason other than a lack of space or descriptors.
    fn check_purge(&self, purged: io::Result<()>) {
        match purged {
            // Some file systems need free space to delete a file.
            Err(error) if is_full(&error) || out_of_files(&error) => {
                tracing::warn!(disk = %self.disk.root.display(), %error, "failed to purge the quarantine; retrying later");
            }
            Err(error) => self.disk.fail(&error),
            Ok(()) => {}
        }
    }
}
