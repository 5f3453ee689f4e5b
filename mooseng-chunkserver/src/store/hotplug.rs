//! Removes and adds disks while the server runs.
//!
//! Copies on a removed disk stay indexed as broken: a write must not recreate one, because earlier data would become a
//! hole. A fetched copy goes to another disk.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Disk;

use super::chunk::{Chunk, Phase};
use super::disk::errors::out_of_files;
use super::disk::{ChunkDisk, DiskState};
use super::error::StoreError;
use super::index::Index;
use super::sorted::WALK_STEP;
use super::{Store, index_damaged, index_disk};
use crate::copy_events::CopyEvent;

/// Why a disk was not removed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RemoveDiskError {
    /// It has copies that the masters have not released.
    #[error("{copies} copies are on it and may be nowhere else: drain it first, or use --force")]
    HasCopies {
        /// The number of copies.
        copies: u64,
    },
    /// It has containers whose copies are not counted, so a drain does not move them.
    #[error(
        "it has containers that are not loaded, and their copies may be nowhere else: move them off the disk (the server's log names them), or drain it and use --force if `mooseng chunk list --missing` lists nothing"
    )]
    HasSkippedContainers,
    /// It has no copies, but may get one at any moment.
    #[error("it may get new copies at any moment: drain it first, or use --force")]
    InUse,
    /// A copy is in use.
    #[error(transparent)]
    Busy(#[from] StoreError),
}

impl Store {
    /// Sets a disk's state and reports the affected copies to the masters.
    pub(crate) fn set_disk_state(&self, disk: &Arc<ChunkDisk>, state: DiskState) {
        disk.set_state(state);
        // If the disk has too many copies for single events, this schedules a full report instead.
        if !self.events.admit_or_report_fully(disk.copies()) {
            return;
        }
        for chunk in self.chunks_of(disk) {
            if let Some((version, in_doubt)) = chunk.published() {
                self.events.report_again(chunk.id(), version, in_doubt);
            }
        }
    }

    /// Removes a disk and closes all its files. Without `force`, it must be drained and empty, or failed.
    pub(crate) fn remove_disk(&self, disk: &Arc<ChunkDisk>, force: bool) -> Result<(), RemoveDiskError> {
        let has_failed = disk.failed();
        if !force && !has_failed {
            match disk.copies() {
                _ if disk.skipped_containers() > 0 => return Err(RemoveDiskError::HasSkippedContainers),
                0 if disk.state() == DiskState::Draining => {}
                0 => return Err(RemoveDiskError::InUse),
                copies => return Err(RemoveDiskError::HasCopies { copies }),
            }
        }
        if !has_failed {
            // Stop new copies from arriving.
            disk.set_state(DiskState::Draining);
        }
        for chunk in self.chunks_of(disk) {
            // This copy was being created when the copies were counted.
            if !force && !has_failed && chunk.published().is_some() {
                return Err(RemoveDiskError::HasCopies { copies: disk.copies() });
            }
            let was = chunk.release()?;
            let mut index = self.lock();
            match was {
                // The index has dropped or replaced this entry meanwhile.
                _ if !index.has(&chunk) => {}
                Phase::Present | Phase::Broken => index.mark_broken(&chunk),
                Phase::Absent | Phase::Gone => index.remove(chunk.id()),
            }
        }
        // A failed disk must lose its mount marker, and `ChunkDisk::close` keeps that once the state is `Removed`.
        if has_failed {
            self.close_disk(disk);
        }
        disk.set_state(DiskState::Removed);
        disk.set_offline(true);
        self.close_disk(disk);
        disk.reset_copy_count();
        Ok(())
    }

    /// Closes the files of a disk that is out of service, except those of requests in progress. None opens again.
    pub(crate) fn close_disk(&self, disk: &Arc<ChunkDisk>) {
        self.expire_deliveries(Duration::ZERO, disk);
        disk.close();
        if disk.anchored.has_open_files() {
            self.open_copies.close_if(|chunk| Arc::ptr_eq(chunk.disk(), disk));
        }
    }

    /// Appends a retired disk, for [`Self::add_disk`]. The conditions of `PerDisk::push` apply.
    pub(crate) fn append_disk(&self, disk: Arc<dyn Disk>, root: PathBuf, reserve_bytes: u64) {
        let disk =
            Arc::new(ChunkDisk::new(disk, root, self.cluster, reserve_bytes, Arc::clone(&self.events)));
        disk.set_unusable(DiskState::Removed, "");
        disk.set_retired(true);
        if self.is_packing() {
            disk.packs.allow();
        }
        self.open_copies.add_disk();
        self.lock().append_disk(Arc::clone(&disk));
        self.disks.push(disk);
    }

    /// Returns a removed disk and its copies to service. Of two copies of a chunk, the older or else the added one is
    /// quarantined until `until_unix_s`.
    pub(crate) fn add_disk(
        &self,
        disk: &Arc<ChunkDisk>,
        state: DiskState,
        until_unix_s: u64,
    ) -> io::Result<()> {
        disk.reset_copy_count();
        let mut found = Index::new(&Vec::from_iter(self.disks.iter().cloned()), &self.open_copies);
        let scanned = disk.prepare().and_then(|()| {
            // This allows recovery of its copies; new copies wait for the state change below.
            disk.set_offline(false);
            index_disk(disk, &self.open_copies, &mut found)
        });
        if let Err(error) = scanned {
            // The disk stays out of service either way, and can be enabled again.
            if out_of_files(&error) {
                disk.set_offline(true)
            } else {
                disk.fail(&error)
            }
            disk.close();
            return Err(error);
        }
        // Each page is removed from `found`, so the first page is always the next one, until it is empty.
        while let page @ [_, ..] = &found.ids_after(self.number(disk), None, WALK_STEP)[..] {
            for replica in page {
                if let Some(chunk) = found.get(*replica) {
                    self.adopt(chunk, until_unix_s);
                }
                found.remove(*replica);
            }
        }
        index_damaged(disk, &self.open_copies, &mut self.lock());
        match state {
            DiskState::Draining => self.set_disk_state(disk, state),
            _ => disk.set_state(state),
        }
        Ok(())
    }

    /// Indexes and reports a copy of an added disk, unless the server has one that is at least as new.
    fn adopt(&self, chunk: Arc<Chunk>, until_unix_s: u64) {
        // If the server has the chunk already, that other copy is quarantined when it is the worse of the two.
        if let Some((other, (version, is_in_doubt))) = self.find(chunk.id()).zip(chunk.published()) {
            // Of two copies with one version, only one in doubt may lack data that was closed but not synced.
            let wins_a_tie = !is_in_doubt && other.published().is_some_and(|(_, is_in_doubt)| is_in_doubt);
            other
                .quarantine_handler()
                .quarantine_duplicate(|own| own < version || (own == version && wins_a_tie), until_unix_s);
        }
        let mut index = self.lock();
        if index.get(chunk.id()).is_some_and(|other| other.published().is_some()) {
            // The other copy has stayed, so the added one goes. That costs several syncs, and every request needs the
            // index, so its lock is released first.
            drop(index);
            return chunk.quarantine_handler().quarantine_duplicate(|_| true, until_unix_s);
        }
        if let Some((version, in_doubt)) = chunk.published() {
            self.events.record(chunk.id(), CopyEvent::Present { version, in_doubt, verified: false });
        }
        index.insert(chunk);
    }

    /// Walks in order over the indexed chunks of a disk.
    fn chunks_of(&self, disk: &Arc<ChunkDisk>) -> impl Iterator<Item = Arc<Chunk>> {
        let chunks = self.ids_on(disk).filter_map(|replica| self.find(replica));
        chunks.filter(|chunk| Arc::ptr_eq(chunk.disk(), disk))
    }
}
