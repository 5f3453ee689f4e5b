//! The chunk store: an index of all full copies and shards on this server's disks.
//!
//! A copy is accessed through its [`Chunk`]; the store finds it or chooses a disk for a new one.
//! `docs/formats/chunk-file.md` specifies the on-disk format and its state after a crash.

mod arrivals;
mod balance;
mod chunk;
mod deliveries;
mod disk;
mod error;
mod hotplug;
mod index;
mod name;
mod open_copies;
mod pack;
mod packed;
mod quarantine;
mod recovery;
mod relocate;
mod restore;
mod salvage;
pub mod sidecar;
mod sorted;
mod voided;

#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Disk;
use mooseng_erasure::Sketch;
use mooseng_types::{ChunkId, ChunkVersion, ClusterId, ReplicaId};
use parking_lot::{Mutex, MutexGuard};

use crate::copy_events::{CopyEvent, CopyEvents};
use crate::per_disk::{DISKS_MAX, PerDisk};
use crate::placement::{self, Space};

pub(crate) use self::disk::backups::BackupDir;
pub(crate) use arrivals::FetchedCopy;
pub(crate) use balance::DiskBalancer;
pub(crate) use chunk::parallel::{QueuedWrite, whole_blocks};
pub(crate) use chunk::read::{FileBytes, ReadBytes, ReadRequest, ReadResult};
pub(crate) use chunk::staging::StagedCopy;
pub(crate) use chunk::verify::{Verification, VerifyStatus};
pub(crate) use chunk::{Chunk, WriteDependency};
pub(crate) use deliveries::DeliveredPiece;
use deliveries::DeliveryReceiver;
pub(crate) use disk::damaged::Salvageable;
pub(crate) use disk::{ChunkDisk, DiskState, IDENTITY_FILE, Operation, Shortage};
pub use error::StoreError;
use index::Index;
pub(crate) use mooseng_env::disk::READ_MAX;
pub(crate) use name::META;
use open_copies::OpenCopies;
pub(crate) use pack::Limits as ContainerLimits;
pub(crate) use packed::PackedCopy;
pub use packed::PackedData;
pub(crate) use quarantine::QuarantineEntry;
use recovery::catalogue::Catalogue;
pub(crate) use relocate::Relocation;
use sorted::{WALK_STEP, paged};
use voided::VoidedTokens;
pub(crate) use voided::Voiding;

/// The state of a copy as reported to the masters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CopyInfo {
    /// The id of the copy or shard.
    pub(crate) replica: ReplicaId,
    /// The copy's version.
    pub(crate) version: ChunkVersion,
    /// It was being written when the server crashed and has not been repaired since.
    pub(crate) in_doubt: bool,
    /// It is due to move to another disk or server.
    pub(crate) leaving: bool,
    /// For a verified shard, the sketch used to compare it with the other shards.
    pub(crate) sketch: Option<Sketch>,
}

impl CopyInfo {
    /// Builds the report for this version of a copy. `chunk` is `None` if the copy has gone meanwhile.
    pub(crate) fn new(
        replica: ReplicaId,
        chunk: Option<&Arc<Chunk>>,
        version: ChunkVersion,
        in_doubt: bool,
    ) -> Self {
        let leaving = chunk.is_some_and(|chunk| chunk.is_leaving());
        let sketch = chunk.and_then(|chunk| chunk.sketch());
        Self { replica, version, in_doubt, leaving, sketch }
    }
}

/// Every copy of this server.
#[derive(Debug)]
pub(crate) struct Store {
    disks: PerDisk<Arc<ChunkDisk>>,
    cluster: ClusterId,
    index: Mutex<Index>,
    open_copies: Arc<OpenCopies<Chunk>>,
    events: Arc<CopyEvents>,
    /// For each disk, whether its current failure has been reported.
    failure_reported: Mutex<Vec<bool>>,
    pub(crate) deliveries: DeliveryReceiver,
    pub(crate) voided_tokens: VoidedTokens,
}

impl Store {
    /// Opens all disks, recovers dirty copies and moves invalid ones aside. A disk that fails is taken out of service;
    /// it is an error only if all do.
    pub(crate) fn open(
        disks: Vec<(Arc<dyn Disk>, PathBuf)>,
        cluster: ClusterId,
        reserve_bytes: u64,
        events: Arc<CopyEvents>,
    ) -> io::Result<Self> {
        let disks = disks.into_iter().map(|(disk, root)| (disk, root, DiskState::default()));
        Self::open_as(disks.collect(), cluster, reserve_bytes, events)
    }

    /// Opens the store with the given disk states. Removed disks are not accessed.
    pub(crate) fn open_as(
        disks: Vec<(Arc<dyn Disk>, PathBuf, DiskState)>,
        cluster: ClusterId,
        reserve_bytes: u64,
        events: Arc<CopyEvents>,
    ) -> io::Result<Self> {
        let open_copies = Arc::new(OpenCopies::of_disks(disks.len()));
        let new = |(disk, root, state)| {
            let disk = ChunkDisk::new(disk, root, cluster, reserve_bytes, Arc::clone(&events));
            disk.set_state(state);
            Arc::new(disk)
        };
        let opened: Vec<_> = disks.into_iter().map(new).collect();
        let mut index = Index::new(&opened, &open_copies);
        let mut last_error = None;
        for disk in &opened {
            if disk.state() == DiskState::Removed {
                disk.set_offline(true);
            } else if let Err(error) =
                disk.prepare().and_then(|()| index_disk(disk, &open_copies, &mut index))
            {
                // A lack of file descriptors is no fault of the disk, so it ends the start instead.
                if disk::errors::out_of_files(&error) {
                    return Err(error);
                }
                disk.fail(&error);
                last_error = Some(error);
            }
        }
        for disk in &opened {
            index_damaged(disk, &open_copies, &mut index);
        }
        if let Some(error) = last_error
            && opened.iter().all(|disk| disk.failed())
        {
            return Err(error);
        }
        let failure_reported = Mutex::new(vec![false; DISKS_MAX]);
        Ok(Self {
            disks: opened.into_iter().collect(),
            cluster,
            index: Mutex::new(index),
            open_copies,
            events,
            failure_reported,
            deliveries: DeliveryReceiver::default(),
            voided_tokens: VoidedTokens::default(),
        })
    }

    /// The disks, in the order of the configuration, and then those added since.
    pub(crate) fn disks(&self) -> &PerDisk<Arc<ChunkDisk>> {
        &self.disks
    }

    /// Returns the index of a chunk's disk in [`Store::disks`].
    pub(crate) fn disk_index(&self, chunk: &Chunk) -> usize {
        self.number(chunk.disk())
    }

    /// Looks up a copy, which may be broken or not yet created.
    pub(crate) fn find(&self, replica: ReplicaId) -> Option<Arc<Chunk>> {
        self.lock().get(replica)
    }

    /// Looks up a copy, or chooses a disk for it.
    pub(crate) fn find_or_place(&self, replica: ReplicaId) -> Result<Arc<Chunk>, StoreError> {
        let mut index = self.lock();
        match index.get(replica) {
            Some(found) => Ok(found),
            None => self.place(&mut index, replica, replica, Chunk::absent),
        }
    }

    /// Looks up or places a copy that will be fetched in full. Chooses another disk if the copy's disk has failed.
    pub(crate) fn find_or_place_for_fetch(&self, replica: ReplicaId) -> Result<Arc<Chunk>, StoreError> {
        self.find_or_place_like(replica, replica)
    }

    /// Like [`Self::find_or_place_for_fetch`], but chooses the disk that the copy `like` would get.
    pub(crate) fn find_or_place_like(
        &self,
        replica: ReplicaId,
        like: ReplicaId,
    ) -> Result<Arc<Chunk>, StoreError> {
        let mut index = self.lock();
        match index.get(replica) {
            Some(found) if found.may_be_fetched() => Ok(found),
            // The earlier data is on the failed disk, so a write must not recreate the copy.
            Some(_) => self.place(&mut index, replica, like, Chunk::broken),
            None => self.place(&mut index, replica, like, Chunk::absent),
        }
    }

    /// Returns the index of the disk that [`Self::find_or_place_like`] would choose, without placing the copy.
    pub(crate) fn disk_for_fetch(&self, replica: ReplicaId, like: ReplicaId) -> Option<usize> {
        match self.find(replica) {
            Some(found) if found.may_be_fetched() => Some(self.disk_index(&found)),
            _ => placement::choose(like, &self.spaces()),
        }
    }

    /// Returns the disks that accept new copies, without the slow ones if another has space.
    fn spaces(&self) -> Vec<Space> {
        let all = self.disks.iter().enumerate().filter_map(|(place, disk)| disk.space().for_placement(place));
        let is_slow = |disk: &ChunkDisk| disk.is_slow() || disk.is_stalled();
        let (slow, fast): (Vec<_>, Vec<_>) = all.partition(|space| is_slow(&self.disks[space.disk]));
        if fast.iter().any(Space::fits_a_chunk) { fast } else { [fast, slow].concat() }
    }

    /// Adds a chunk for a new copy to the index, on the disk that the copy `like` would get. `make` creates the chunk.
    fn place(
        &self,
        index: &mut Index,
        replica: ReplicaId,
        like: ReplicaId,
        make: impl FnOnce(ReplicaId, Arc<ChunkDisk>, Arc<OpenCopies<Chunk>>) -> Chunk,
    ) -> Result<Arc<Chunk>, StoreError> {
        if self.disks.iter().all(|disk| disk.failed()) {
            return Err(StoreError::NoDisk { part: replica });
        }
        let place = placement::choose(like, &self.spaces());
        let disk =
            place.and_then(|place| self.disks.get(place)).ok_or(StoreError::NoSpace { part: replica })?;
        // A full disk is refused only if its quarantine is empty, because the first write can purge that for space.
        let has_quarantined_bytes = || {
            let (bytes, _) = disk.quarantine().totals();
            bytes > 0
        };
        if disk.space().bytes_for_new_copies() == 0 && !has_quarantined_bytes() {
            return Err(disk.space().refusal(replica));
        }
        let placed = Arc::new(make(replica, Arc::clone(disk), Arc::clone(&self.open_copies)));
        index.insert(Arc::clone(&placed));
        Ok(placed)
    }

    /// Drops a deleted chunk from the index, so that it can be placed again.
    pub(crate) fn remove_if_gone(&self, chunk: &Arc<Chunk>) {
        if !chunk.is_gone() {
            return;
        }
        let mut index = self.lock();
        if index.has(chunk) {
            index.remove(chunk.id());
        }
    }

    /// Removes a disk's partially delivered shards whose senders have timed out.
    pub(crate) fn expire_deliveries(&self, now: Duration, disk: &Arc<ChunkDisk>) {
        for chunk in &self.deliveries.expire(now, disk) {
            self.remove_if_gone(chunk);
        }
    }

    /// Inserts a chunk into the index, replacing `before` (which is gone) or nothing.
    fn insert(&self, chunk: &Arc<Chunk>, before: Option<&Arc<Chunk>>) -> Result<(), StoreError> {
        let mut index = self.lock();
        let is_free = match (index.get(chunk.id()), before) {
            (Some(known), Some(before)) => Arc::ptr_eq(&known, before),
            (Some(_), None) => false,
            (None, _) => true,
        };
        if !is_free {
            return Err(StoreError::Busy { part: chunk.id(), why: "the copy is being created" });
        }
        index.insert(Arc::clone(chunk));
        Ok(())
    }

    /// Returns the number of copies on the disks in service.
    pub(crate) fn copies(&self) -> u64 {
        self.disks.iter().filter(|disk| !disk.failed()).map(|disk| disk.copies()).sum()
    }

    /// Lists all copies, in order.
    pub(crate) fn list(&self) -> Vec<CopyInfo> {
        self.list_after(None, usize::MAX)
    }

    /// Lists up to `max` copies after `after`, in order.
    pub(crate) fn list_after(&self, after: Option<ReplicaId>, max: usize) -> Vec<CopyInfo> {
        self.lock().usable_after(after, max)
    }

    /// Returns the highest chunk of each cell.
    pub(crate) fn highest_chunks(&self) -> Vec<ChunkId> {
        self.lock().highest_chunks()
    }

    /// Returns up to `max` copies of a disk after `after`, in order, and the total number after it.
    pub(crate) fn copies_after(
        &self,
        disk: usize,
        after: Option<ReplicaId>,
        max: usize,
    ) -> (Vec<ReplicaId>, u64) {
        if disk >= self.disks.len() {
            return (Vec::new(), 0);
        }
        let index = self.lock();
        let first = index.usable_on(disk, after).take(max).map(|copy| copy.replica).collect();
        (first, index.count_usable_on(disk, after) as u64)
    }

    /// Walks in order over the copies of a disk, not all of them usable. It may miss those that arrive meanwhile.
    fn ids_on(&self, disk: &Arc<ChunkDisk>) -> impl Iterator<Item = ReplicaId> {
        let number = self.number(disk);
        paged(move |after| self.lock().ids_after(number, after, WALK_STEP), |replica| *replica)
    }

    /// Returns the index of a disk in [`Store::disks`].
    pub(crate) fn number(&self, disk: &Arc<ChunkDisk>) -> usize {
        self.disks.iter().position(|other| Arc::ptr_eq(other, disk)).unwrap_or(0)
    }

    /// The dirty copies that have not been written for `idle`.
    pub(crate) fn idle_chunks(&self, now: Duration, idle: Duration) -> Vec<Arc<Chunk>> {
        let mut open = self.open_copies.list();
        open.retain(|chunk| !chunk.disk().failed() && chunk.is_idle(now, idle));
        open
    }

    /// Lowers the number of copies that stay open to `max`.
    pub(crate) fn limit_open_copies(&self, max: usize) {
        self.open_copies.limit(max);
    }

    /// Closes copies until no more than the limit are open. Returns `false` if too many are dirty or in use for that.
    pub(crate) fn trim_open_copies(&self) -> bool {
        self.open_copies.trim()
    }

    /// Reports the copies of disks that have failed since the last call as lost.
    pub(crate) fn report_failed_disks(&self) {
        let mut reported = self.failure_reported.lock();
        for (disk, reported) in self.disks.iter().zip(reported.iter_mut()) {
            if !disk.failed() {
                *reported = false;
                continue;
            }
            if *reported {
                continue;
            }
            *reported = true;
            // Without room for the events, this call schedules a full report instead.
            if self.events.admit_or_report_fully(disk.copies()) {
                let number = self.number(disk);
                let index = self.lock();
                // The index stays locked, so that a `Lost` event cannot follow the event of a replacement on another
                // disk.
                for replica in index.ids_after(number, None, usize::MAX) {
                    self.events.record(replica, CopyEvent::Lost);
                }
            }
        }
    }

    /// Makes every dirty copy clean and durable at shutdown. Errors are logged; a copy that stays dirty is recovered at
    /// the next start.
    pub(crate) fn close(&self, now: Duration) {
        for chunk in self.open_copies.list() {
            drop(chunk.clean_if_idle(now, Duration::ZERO));
        }
        for disk in self.disks.iter() {
            self.renew_catalogue(disk, 0);
        }
    }

    /// Writes a disk's catalogue if there is none or at least `changed_min` chunk ranges have changed.
    pub(crate) fn renew_catalogue(&self, disk: &Arc<ChunkDisk>, changed_min: usize) {
        if disk.failed() || disk.change_log.range_count().is_some_and(|ranges| ranges < changed_min) {
            return;
        }
        if let Err(error) = Catalogue::renew(disk, || self.entries(disk)) {
            // The next start reads the sidecars.
            tracing::warn!(disk = %disk.root().display(), %error, "failed to write the chunk catalogue; the next start reads sidecars instead");
        }
    }

    fn entries(&self, disk: &Arc<ChunkDisk>) -> Vec<(ReplicaId, ChunkVersion)> {
        let number = self.number(disk);
        self.ids_on(disk).filter_map(|replica| self.lock().catalogue_entry(number, replica)).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Index> {
        self.index.lock()
    }
}

/// Adds the damaged copies of `disk` to `index`, unless it has others in their place.
fn index_damaged(disk: &Arc<ChunkDisk>, open_copies: &Arc<OpenCopies<Chunk>>, index: &mut Index) {
    for replica in disk.damaged().list() {
        if index.get(replica).is_none() {
            index.insert(Arc::new(Chunk::broken(replica, Arc::clone(disk), Arc::clone(open_copies))));
        }
    }
}

/// Adds the copies of `disk` to `index`. Of two duplicates the newer one wins; the other is moved aside.
fn index_disk(
    disk: &Arc<ChunkDisk>,
    open_copies: &Arc<OpenCopies<Chunk>>,
    index: &mut Index,
) -> io::Result<()> {
    let found = recovery::scan::scan_disk(disk)?;
    let recovered = found.iter().filter(|found| found.dirty).count();
    let may_have_lost_writes = !disk.kept_all_writes();
    for found in found.into_iter().chain(recovery::records::records(disk)) {
        let chunk =
            match Chunk::found(&found, Arc::clone(disk), Arc::clone(open_copies), may_have_lost_writes) {
                Ok(chunk) => Arc::new(chunk),
                Err(StoreError::Disk { source, .. }) => return Err(source),
                // The copy has been moved aside and reported.
                Err(_) => continue,
            };
        if let Some(other) = index.get(found.replica) {
            // A power cut may have restored the old name of a copy that moved to another disk.
            // The higher version wins, and of two equal ones the copy that is not in doubt.
            let rank = |chunk: &Chunk| chunk.published().map(|(version, in_doubt)| (version, !in_doubt));
            let newer = rank(&chunk) > rank(&other);
            let loser = if newer { &other } else { &chunk };
            loser.move_duplicate_aside();
            if !newer {
                continue;
            }
        }
        index.insert(chunk);
    }
    disk.write_mount_marker();
    if recovered > 0 {
        let disk = disk.root().display();
        tracing::warn!(%disk, copies = recovered, all_in_doubt = may_have_lost_writes, "recovered copies that were dirty when the server last stopped");
    }
    Ok(())
}
