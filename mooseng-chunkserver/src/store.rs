//! The chunk store: an index of all full copies and shards on this server's disks.
//!
//! A copy is accessed through its [`Chunk`]; the store finds it or chooses a disk for a new one.
//! `docs/formats/chunk-file.md` specifies the on-disk format and its state after a crash.

mod anchor;
mod arrivals;
mod balance;
mod births;
mod catalogue;
mod changes;
mod chunk;
mod condemn;
mod damaged;
mod disk;
mod error;
mod found;
mod mount_note;
mod name;
mod newborn;
mod open;
mod open_copies;
mod quarantine;
mod read;
mod receive;
mod relocate;
mod running_notes;
mod salvage;
mod settle;
pub mod sidecar;
mod take_away;
mod verify;
mod write;

#[cfg(test)]
mod tests;

use std::collections::{BinaryHeap, HashMap};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mooseng_env::Disk;
use mooseng_erasure::Sketch;
use mooseng_types::{ChunkVersion, ClusterId, Part};

use crate::copy_events::{CopyEvent, CopyEvents};
use crate::placement::{self, Space};

use arrivals::Arrivals;
pub(crate) use arrivals::DeliveredPiece;
pub(crate) use balance::Balance;
use catalogue::Catalogue;
use chunk::Phase;
pub(crate) use chunk::{Chunk, Follows};
pub(crate) use damaged::Salvageable;
pub(crate) use disk::{ChunkDisk, DiskState};
pub use error::StoreError;
pub(crate) use mooseng_env::disk::READ_MAX;
use open_copies::OpenCopies;
pub(crate) use quarantine::Kept;
pub(crate) use read::{FileBytes, ReadAnswer, ReadBytes, ReadRequest};
pub(crate) use receive::Incoming;
pub(crate) use relocate::Leaving;
pub(crate) use verify::{Checked, Verification};

/// The state of a copy as reported to the masters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CopyInfo {
    /// The id of the copy or shard.
    pub(crate) part: Part,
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
    pub(crate) fn new(part: Part, chunk: Option<&Arc<Chunk>>, version: ChunkVersion, in_doubt: bool) -> Self {
        let leaving = chunk.is_some_and(|chunk| chunk.is_leaving());
        let sketch = chunk.and_then(|chunk| chunk.sketch());
        Self { part, version, in_doubt, leaving, sketch }
    }
}

/// Every copy of this server.
#[derive(Debug)]
pub(crate) struct Store {
    disks: Vec<Arc<ChunkDisk>>,
    index: Mutex<HashMap<Part, Arc<Chunk>>>,
    open_copies: Arc<OpenCopies<Chunk>>,
    events: Arc<CopyEvents>,
    told_failed: Mutex<Vec<bool>>,
    pub(crate) arrivals: Arrivals,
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
        let mut opened = Vec::new();
        let mut index = HashMap::new();
        let mut last_error = None;
        for (disk, root, state) in disks {
            let disk = Arc::new(ChunkDisk::new(disk, root, cluster, reserve_bytes, Arc::clone(&events)));
            disk.set_state(state);
            if state == DiskState::Removed {
                disk.set_out_of_use(true);
            } else if let Err(error) =
                disk.prepare().and_then(|()| add_found(&disk, &open_copies, &mut index))
            {
                if anchor::out_of_files(&error) {
                    return Err(error);
                }
                disk.fail(&error);
                last_error = Some(error);
            }
            opened.push(disk);
        }
        for disk in &opened {
            for part in disk.damaged().list() {
                let broken = || Arc::new(Chunk::broken(part, Arc::clone(disk), Arc::clone(&open_copies)));
                index.entry(part).or_insert_with(broken);
            }
        }
        if let Some(error) = last_error
            && opened.iter().all(|disk| disk.failed())
        {
            return Err(error);
        }
        let told_failed = Mutex::new(vec![false; opened.len()]);
        Ok(Self {
            disks: opened,
            index: Mutex::new(index),
            open_copies,
            events,
            told_failed,
            arrivals: Arrivals::default(),
        })
    }

    /// The disks, in the order of the configuration.
    pub(crate) fn disks(&self) -> &[Arc<ChunkDisk>] {
        &self.disks
    }

    /// Returns the index of a chunk's disk in [`Store::disks`].
    pub(crate) fn disk_index(&self, chunk: &Chunk) -> usize {
        self.disks.iter().position(|disk| Arc::ptr_eq(disk, chunk.disk())).unwrap_or(0)
    }

    /// Looks up a copy, which may be broken or not yet created.
    pub(crate) fn find(&self, part: Part) -> Option<Arc<Chunk>> {
        self.lock().get(&part).cloned()
    }

    /// Looks up a copy, or chooses a disk for it.
    pub(crate) fn find_or_place(&self, part: Part) -> Result<Arc<Chunk>, StoreError> {
        let mut index = self.lock();
        if let Some(found) = index.get(&part) {
            return Ok(Arc::clone(found));
        }
        self.place(&mut index, part, Chunk::absent)
    }

    /// Looks up or places a copy that will be fetched in full. Chooses another disk if the copy's disk has failed.
    pub(crate) fn find_or_place_whole(&self, part: Part) -> Result<Arc<Chunk>, StoreError> {
        let mut index = self.lock();
        match index.get(&part) {
            Some(found) if found.may_be_fetched() => Ok(Arc::clone(found)),
            // The earlier data is on the failed disk, so a write must not recreate the copy.
            Some(_) => self.place(&mut index, part, Chunk::broken),
            None => self.place(&mut index, part, Chunk::absent),
        }
    }

    /// Returns the index of the disk that a fetched copy would go to, without placing it.
    pub(crate) fn disk_for_whole(&self, part: Part) -> Option<usize> {
        match self.find(part) {
            Some(found) if found.may_be_fetched() => Some(self.disk_index(&found)),
            _ => placement::choose(part, &self.spaces()),
        }
    }

    /// Returns the disks that accept new copies.
    fn spaces(&self) -> Vec<Space> {
        self.disks.iter().enumerate().filter_map(|(place, disk)| disk.as_space(place)).collect()
    }

    /// Places a copy on a disk that accepts new copies.
    fn place(
        &self,
        index: &mut HashMap<Part, Arc<Chunk>>,
        part: Part,
        make: impl FnOnce(Part, Arc<ChunkDisk>, Arc<OpenCopies<Chunk>>) -> Chunk,
    ) -> Result<Arc<Chunk>, StoreError> {
        if self.disks.iter().all(|disk| disk.failed()) {
            return Err(StoreError::NoDisk { part });
        }
        let place = placement::choose(part, &self.spaces());
        let disk = place.and_then(|place| self.disks.get(place)).ok_or(StoreError::NoSpace { part })?;
        // The first write can free space by purging the quarantine.
        if disk.room() == 0 && disk.quarantine().totals().0 == 0 {
            return Err(disk.no_space(part));
        }
        let placed = Arc::new(make(part, Arc::clone(disk), Arc::clone(&self.open_copies)));
        index.insert(part, Arc::clone(&placed));
        Ok(placed)
    }

    /// Drops a deleted chunk from the index, so that it can be placed again.
    pub(crate) fn forget_if_gone(&self, chunk: &Arc<Chunk>) {
        if !chunk.is_gone() {
            return;
        }
        let mut index = self.lock();
        if index.get(&chunk.id()).is_some_and(|known| Arc::ptr_eq(known, chunk)) {
            index.remove(&chunk.id());
        }
    }

    /// Removes a disk's partially delivered shards whose senders have timed out.
    pub(crate) fn expire_arrivals(&self, now: Duration, disk: &Arc<ChunkDisk>) {
        self.arrivals.expire(now, disk).iter().for_each(|chunk| self.forget_if_gone(chunk));
    }

    /// Lists the quarantined copies with their data length and disk, unordered.
    pub(crate) fn in_quarantine(&self) -> Vec<(Kept, u64, &ChunkDisk)> {
        let disks = self.disks.iter().filter(|disk| !disk.failed());
        disks
            .flat_map(|disk| {
                disk.quarantine().list().into_iter().map(|(kept, length)| (kept, length, &**disk))
            })
            .collect()
    }

    /// Finds the quarantined copy to restore, and the index of its disk in [`Store::disks`].
    pub(crate) fn find_kept(&self, part: Part, version: ChunkVersion) -> Result<(usize, Kept), StoreError> {
        let disks = self.disks.iter().enumerate().filter(|(_, disk)| !disk.failed());
        let kept = disks.filter_map(|(index, disk)| Some((index, disk.quarantine().find(part, version)?)));
        kept.max_by_key(|(_, kept)| kept.until_unix_s).ok_or(StoreError::NotKept { part, version })
    }

    /// Restores a copy from quarantine, replacing an older one if present.
    pub(crate) fn restore(&self, part: Part, version: ChunkVersion) -> Result<(), StoreError> {
        let (index, kept) = self.find_kept(part, version)?;
        let disk = self.disks.get(index).ok_or(StoreError::NotKept { part, version })?;
        let read = disk.kept_header(&kept).map_err(|source| disk.trouble(part, source))?;
        let header = read.map_err(|why| StoreError::Broken { part, why })?;
        let before = self.find(part);
        let way = before.as_ref().map(|chunk| chunk.make_way(version, kept.until_unix_s));
        let way = way.transpose()?.flatten();
        let chunk = Arc::new(Chunk::absent(part, Arc::clone(disk), Arc::clone(&self.open_copies)));
        let restored = chunk.come_back(&kept, &header, || self.enter(&chunk, before.as_ref()));
        match (restored, way, &before) {
            (Ok(()), Some(mut gone), Some(before)) => {
                gone.phase = Phase::Gone;
                before.disk().damaged().forget(part);
                Ok(())
            }
            // The restore failed, so put the previous entry back.
            (Err(error), Some(_), Some(before)) => self.enter(before, Some(&chunk)).and(Err(error)),
            (restored, ..) => {
                self.forget_if_gone(&chunk);
                restored
            }
        }
    }

    /// Inserts a chunk into the index, replacing `before` (which is gone) or nothing.
    fn enter(&self, chunk: &Arc<Chunk>, before: Option<&Arc<Chunk>>) -> Result<(), StoreError> {
        let mut index = self.lock();
        let is_free = match (index.get(&chunk.id()), before) {
            (Some(known), Some(before)) => Arc::ptr_eq(known, before),
            (Some(_), None) => false,
            (None, _) => true,
        };
        if !is_free {
            return Err(StoreError::Busy { part: chunk.id(), why: "a copy is just being made" });
        }
        index.insert(chunk.id(), Arc::clone(chunk));
        Ok(())
    }

    /// Lists all copies for a full report.
    pub(crate) fn list(&self) -> Vec<CopyInfo> {
        let index = self.lock();
        let mut copies: Vec<_> = index
            .values()
            .filter_map(|chunk| {
                let (version, in_doubt) = chunk.published()?;
                Some(CopyInfo::new(chunk.id(), Some(chunk), version, in_doubt))
            })
            .collect();
        copies.sort_by_key(|copy| copy.part);
        copies
    }

    /// Returns up to `max` copies of a disk after `after`, in order, and the total number after it.
    pub(crate) fn copies_after(&self, disk: usize, after: Option<Part>, max: usize) -> (Vec<Part>, u64) {
        let Some(disk) = self.disks.get(disk) else { return (Vec::new(), 0) };
        let index = self.lock();
        let behind = index.values().filter(|chunk| {
            Some(chunk.id()) > after && Arc::ptr_eq(chunk.disk(), disk) && chunk.published().is_some()
        });
        let mut first = BinaryHeap::with_capacity(max + 1);
        let mut left = 0;
        for chunk in behind {
            left += 1;
            first.push(chunk.id());
            if first.len() > max {
                first.pop();
            }
        }
        (first.into_sorted_vec(), left)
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
        let mut told = self.told_failed.lock().unwrap_or_else(PoisonError::into_inner);
        for (disk, told) in self.disks.iter().zip(told.iter_mut()) {
            if !disk.failed() {
                *told = false;
                continue;
            }
            if std::mem::replace(told, true) {
                continue;
            }
            for chunk in self.lock().values().filter(|chunk| Arc::ptr_eq(chunk.disk(), disk)) {
                self.events.note(chunk.id(), CopyEvent::Lost);
            }
        }
    }

    /// Makes every dirty copy clean and durable at shutdown. Errors are logged; a copy that stays dirty is recovered at
    /// the next start.
    pub(crate) fn close(&self, now: Duration) {
        for chunk in self.open_copies.list() {
            drop(chunk.clean_if_idle(now, Duration::ZERO));
        }
        self.disks.iter().for_each(|disk| self.renew_catalogue(disk, 0));
    }

    /// Writes a disk's catalogue if there is none or at least `changed_min` chunk ranges have changed.
    pub(crate) fn renew_catalogue(&self, disk: &Arc<ChunkDisk>, changed_min: usize) {
        if disk.failed() || disk.changes.noted().is_some_and(|noted| noted < changed_min) {
            return;
        }
        if let Err(error) = Catalogue::renew(disk, || self.entries(disk)) {
            // The next start reads the sidecars.
            tracing::warn!(disk = %disk.root().display(), %error, "no new list of the copies");
        }
    }

    fn entries(&self, disk: &Arc<ChunkDisk>) -> Vec<(Part, ChunkVersion)> {
        let here = self.chunks_of(disk);
        here.into_iter().filter_map(|chunk| chunk.entry()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Part, Arc<Chunk>>> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Adds the copies of `disk` to `index`. Of two duplicates the newer one wins; the other is moved aside.
fn add_found(
    disk: &Arc<ChunkDisk>,
    open_copies: &Arc<OpenCopies<Chunk>>,
    index: &mut HashMap<Part, Arc<Chunk>>,
) -> io::Result<()> {
    let found = found::look_through(disk)?;
    let recovered = found.iter().filter(|found| found.dirty).count();
    let lost = !disk.has_kept_all();
    for found in found {
        let chunk = match Chunk::found(&found, Arc::clone(disk), Arc::clone(open_copies), lost) {
            Ok(chunk) => Arc::new(chunk),
            Err(StoreError::Disk { source, .. }) => return Err(source),
            // The copy has been moved aside and reported.
            Err(_) => continue,
        };
        if let Some(other) = index.get(&found.part) {
            // A power cut may have restored the old name of a copy that moved to another disk.
            let value = |chunk: &Chunk| chunk.published().map(|(version, in_doubt)| (version, !in_doubt));
            let newer = value(&chunk) > value(other);
            let loser = if newer { other } else { &chunk };
            loser.disk().uncount_copy();
            loser.disk().move_surplus_aside(found.part);
            if !newer {
                continue;
            }
        }
        index.insert(found.part, chunk);
    }
    disk.note_mount();
    if recovered > 0 {
        let disk = disk.root().display();
        tracing::warn!(%disk, copies = recovered, all_in_doubt = lost, "copies recovered that were being written at the last end");
    }
    Ok(())
}
