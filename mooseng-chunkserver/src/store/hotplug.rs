//! Removes and adds disks while the server runs.
//!
//! Copies on a removed disk stay indexed as broken: a write must not recreate one, because earlier data would become a
//! hole. A fetched copy goes to another disk.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use super::chunk::{Chunk, Phase};
use super::disk::anchor::out_of_files;
use super::disk::{ChunkDisk, DiskState};
use super::error::StoreError;
use super::{Store, index_disk};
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
            if index.get(&chunk.id()).is_some_and(|known| Arc::ptr_eq(known, &chunk)) {
                match was {
                    Phase::Present | Phase::Broken => {
                        let broken =
                            Chunk::broken(chunk.id(), Arc::clone(disk), Arc::clone(&self.open_copies));
                        index.insert(chunk.id(), Arc::new(broken));
                    }
                    Phase::Absent | Phase::Gone => drop(index.remove(&chunk.id())),
                }
            }
        }
        disk.create_log.close();
        disk.packs.close();
        disk.anchored.detach();
        disk.set_state(DiskState::Removed);
        disk.set_offline(true);
        disk.reset_copy_count();
        Ok(())
    }

    /// Returns a removed disk and its copies to service. A duplicate of a copy in use on another local disk is moved
    /// aside.
    pub(crate) fn add_disk(&self, disk: &Arc<ChunkDisk>) -> io::Result<()> {
        disk.reset_copy_count();
        let mut found = HashMap::new();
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
            disk.packs.close();
            disk.anchored.detach();
            return Err(error);
        }
        let (mut index, mut duplicates) = (self.lock(), Vec::new());
        for (replica, chunk) in found {
            if index.get(&replica).is_some_and(|other| other.published().is_some()) {
                duplicates.push(chunk);
                continue;
            }
            if let Some((version, in_doubt)) = chunk.published() {
                self.events.record(replica, CopyEvent::Present { version, in_doubt, verified: false });
            }
            index.insert(replica, chunk);
        }
        for replica in disk.damaged().list() {
            let broken = || Arc::new(Chunk::broken(replica, Arc::clone(disk), Arc::clone(&self.open_copies)));
            index.entry(replica).or_insert_with(broken);
        }
        drop(index);
        // Each costs several syncs, and every request needs the index.
        duplicates.iter().for_each(|chunk| chunk.move_duplicate_aside());
        disk.set_state(DiskState::ReadWrite);
        Ok(())
    }

    /// Returns the indexed chunks of a disk, sorted.
    pub(super) fn chunks_of(&self, disk: &Arc<ChunkDisk>) -> Vec<Arc<Chunk>> {
        let index = self.lock();
        let mut chunks: Vec<_> =
            index.values().filter(|chunk| Arc::ptr_eq(chunk.disk(), disk)).cloned().collect();
        chunks.sort_by_key(|chunk| chunk.id());
        chunks
    }
}
