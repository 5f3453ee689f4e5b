//! A disk's free space and its reserve.

use std::io;
use std::sync::atomic::Ordering;

use mooseng_types::{CHUNK_SIZE, ReplicaId};

use super::ChunkDisk;
use crate::placement::Space;
use crate::store::error::StoreError;

/// Probes until freed space has surely been measured. Some file systems free it in the background.
const FREEING_PROBES: u8 = 2;

/// Accounts for a disk's bytes and inodes. `shortage.rs` finds out why they run short, and `purge.rs` frees some.
pub(crate) struct DiskSpace<'a> {
    pub(super) disk: &'a ChunkDisk,
}

impl ChunkDisk {
    pub(crate) fn space(&self) -> DiskSpace<'_> {
        DiskSpace { disk: self }
    }
}

impl DiskSpace<'_> {
    /// Whether a new copy of a full chunk does not fit.
    pub(crate) fn is_short(&self) -> bool {
        self.bytes_for_new_copies() < CHUNK_SIZE
    }

    /// Records that space is being freed, for which writers may wait.
    pub(in crate::store) fn note_freeing(&self) {
        if self.is_short() {
            self.disk.freeing_probes.store(FREEING_PROBES, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_freeing(&self) -> bool {
        self.disk.freeing_probes.load(Ordering::Relaxed) > 0 && !self.disk.failed()
    }

    /// Returns the size of the file system as last measured.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.disk.total_bytes.load(Ordering::Relaxed)
    }

    /// Returns its free bytes, including the reserve.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.disk.free_bytes.load(Ordering::Relaxed)
    }

    /// Describes the disk, with index `disk`, for placement. Returns `None` if it accepts no new copies.
    pub(in crate::store) fn for_placement(&self, disk: usize) -> Option<Space> {
        let total_bytes = self.total_bytes();
        let free = self.free_bytes();
        // The quarantine is purged when space runs short, so it does not count as used.
        let (quarantined_bytes, _) = self.disk.quarantine.totals();
        let used_bytes = total_bytes.saturating_sub(free.saturating_add(quarantined_bytes));
        let device = self.disk.lock_fingerprint().as_ref().map_or(0, |fingerprint| fingerprint.device);
        self.disk.accepts_new_copies().then(|| Space {
            disk,
            device,
            total_bytes,
            used_bytes,
            free_space: self.bytes_for_new_copies(),
        })
    }

    /// Bytes that may still be written before the reserve is touched.
    pub(crate) fn usable_bytes(&self) -> u64 {
        self.free_bytes().saturating_sub(self.reserve())
    }

    /// Returns the free bytes that ordinary writes leave untouched: as configured, but at most a twentieth of the disk.
    pub(super) fn reserve(&self) -> u64 {
        self.disk.reserve_bytes.min(self.total_bytes() / 20)
    }

    /// Records a refusal for lack of space and returns the error.
    pub(in crate::store) fn refusal(&self, replica: ReplicaId) -> StoreError {
        self.ask_for_space();
        StoreError::NoSpace { part: replica }
    }

    pub(in crate::store) fn measure(&self) -> io::Result<()> {
        let (total, free) = self.disk.disk.space(&self.disk.root)?;
        self.disk.total_bytes.store(total, Ordering::Relaxed);
        self.disk.free_bytes.store(free, Ordering::Relaxed);
        self.measure_inodes();
        Ok(())
    }

    /// Counts `bytes` as used until the next measurement.
    pub(in crate::store) fn consume(&self, bytes: u64) {
        self.disk.free_bytes.store(self.free_bytes().saturating_sub(bytes), Ordering::Relaxed);
    }
}
