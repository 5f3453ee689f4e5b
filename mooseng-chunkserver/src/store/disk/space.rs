//! A disk's free space and its reserve.

use std::io;
use std::sync::atomic::Ordering;

use mooseng_types::{CHUNK_SIZE, ReplicaId};

use super::ChunkDisk;
use crate::placement::Space;
use crate::store::error::StoreError;

/// Probes until freed space has surely been measured. Some file systems free it in the background.
const FREEING_PROBES: u8 = 2;

impl ChunkDisk {
    /// Whether a new copy of a full chunk does not fit.
    pub(crate) fn is_short_of_space(&self) -> bool {
        self.space_for_new_copies() < CHUNK_SIZE
    }

    /// Records that space is being freed, for which writers may wait.
    pub(in crate::store) fn note_freeing(&self) {
        if self.is_short_of_space() {
            self.freeing_probes.store(FREEING_PROBES, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_freeing(&self) -> bool {
        self.freeing_probes.load(Ordering::Relaxed) > 0 && !self.failed()
    }

    /// Returns the total and free bytes as last measured.
    pub(crate) fn space(&self) -> (u64, u64) {
        (self.total_bytes.load(Ordering::Relaxed), self.free_bytes.load(Ordering::Relaxed))
    }

    /// Returns the id of its file system, which other disks and servers may share; 0 if unknown.
    pub(crate) fn volume(&self) -> u64 {
        self.volume.load(Ordering::Relaxed)
    }

    /// Describes the disk, with index `disk`, for placement. Returns `None` if it accepts no new copies.
    pub(in crate::store) fn as_space(&self, disk: usize) -> Option<Space> {
        let (total_bytes, free) = self.space();
        let used_bytes = total_bytes.saturating_sub(free.saturating_add(self.quarantine.totals().0));
        let device = self.lock_fingerprint().as_ref().map_or(0, |fingerprint| fingerprint.device);
        self.accepts_new_copies().then(|| Space {
            disk,
            device,
            total_bytes,
            used_bytes,
            free_space: self.space_for_new_copies(),
        })
    }

    /// Bytes that may still be written before the reserve is touched.
    pub(crate) fn free_space(&self) -> u64 {
        self.space().1.saturating_sub(self.reserve())
    }

    /// The reserve of a small disk is a twentieth of it.
    pub(super) fn reserve(&self) -> u64 {
        self.reserve_bytes.min(self.space().0 / 20)
    }

    /// Records a refusal for lack of space and returns the error.
    pub(in crate::store) fn no_space(&self, replica: ReplicaId) -> StoreError {
        self.ask_for_space();
        StoreError::NoSpace { part: replica }
    }

    pub(in crate::store) fn measure(&self) -> io::Result<()> {
        let (total, free) = self.disk.space(&self.root)?;
        self.total_bytes.store(total, Ordering::Relaxed);
        self.free_bytes.store(free, Ordering::Relaxed);
        self.measure_inodes();
        Ok(())
    }

    /// Counts `bytes` as used until the next measurement.
    pub(in crate::store) fn consume_space(&self, bytes: u64) {
        self.free_bytes.store(self.space().1.saturating_sub(bytes), Ordering::Relaxed);
    }
}
