//! The index of a server's copies. Each has an entry of 24 bytes; only those in use also have a [`Chunk`].
//!
//! A lookup makes the chunk from the entry. Once nothing else refers to the chunk and its files are closed, a sweep
//! writes its state back and drops it. While a chunk exists, its entry only gives its place in the order.
//!
//! Nothing here waits for a chunk's lock or for a disk.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::Arc;

use mooseng_types::{ChunkId, ChunkVersion, ReplicaId};

use super::CopyInfo;
use super::chunk::Chunk;
use super::chunk::idle::IdleCopy;
use super::disk::{ChunkDisk, DiskState};
use super::open_copies::OpenCopies;
use super::sorted::SortedSet;

/// A sweep is due when the number of chunks has doubled since the last one, and is at least this.
const SWEEP_MIN: usize = 8;

#[derive(Debug)]
pub(super) struct Index {
    disks: Vec<Arc<ChunkDisk>>,
    open_copies: Arc<OpenCopies<Chunk>>,
    /// One set of entries for each disk. An extra set at the end has the broken copies without a chunk, such as all
    /// copies of a removed disk.
    entries: Vec<SortedSet<IdleCopy>>,
    chunks: HashMap<ReplicaId, Arc<Chunk>>,
    sweep_at: usize,
}

impl Index {
    pub(super) fn new(disks: &[Arc<ChunkDisk>], open_copies: &Arc<OpenCopies<Chunk>>) -> Self {
        Self {
            disks: disks.to_vec(),
            open_copies: Arc::clone(open_copies),
            entries: (0..=disks.len()).map(|_| SortedSet::default()).collect(),
            chunks: HashMap::new(),
            sweep_at: SWEEP_MIN,
        }
    }

    /// Appends a disk without copies.
    pub(super) fn append_disk(&mut self, disk: Arc<ChunkDisk>) {
        self.entries.insert(self.disks.len(), SortedSet::default());
        self.disks.push(disk);
    }

    /// Returns a copy's chunk, making it if the copy is idle.
    pub(super) fn get(&mut self, replica: ReplicaId) -> Option<Arc<Chunk>> {
        if let Some(chunk) = self.chunks.get(&replica) {
            return Some(Arc::clone(chunk));
        }
        let entry = self.entry(replica)?;
        let disk = Arc::clone(&self.disks[entry.disk()]);
        let chunk = Arc::new(entry.to_chunk(disk, Arc::clone(&self.open_copies)));
        if entry.is_usable() {
            self.keep(Arc::clone(&chunk));
        } else {
            // A fetch may make the copy usable, so its entry moves from the set of broken copies to that of its disk.
            self.insert(Arc::clone(&chunk));
        }
        Some(chunk)
    }

    /// Whether `chunk` is the one that stands for its copy.
    pub(super) fn has(&self, chunk: &Arc<Chunk>) -> bool {
        self.chunks.get(&chunk.id()).is_some_and(|known| Arc::ptr_eq(known, chunk))
    }

    /// Adds a chunk, replacing any other of its copy.
    pub(super) fn insert(&mut self, chunk: Arc<Chunk>) {
        self.remove(chunk.id());
        let disk = number(&self.disks, &chunk);
        // For as long as the chunk exists, the entry only holds its place.
        self.entries[disk].insert(IdleCopy::unusable(chunk.id(), disk));
        self.keep(chunk);
    }

    /// Replaces a chunk with the entry of a broken copy.
    pub(super) fn mark_broken(&mut self, chunk: &Chunk) {
        self.remove(chunk.id());
        let entry = IdleCopy::unusable(chunk.id(), number(&self.disks, chunk));
        self.entries[self.disks.len()].insert(entry);
    }

    pub(super) fn remove(&mut self, replica: ReplicaId) {
        self.chunks.remove(&replica);
        // At most one set has the entry, so the search stops at the first removal.
        for entries in &mut self.entries {
            if entries.remove(replica).is_some() {
                break;
            }
        }
    }

    /// Returns up to `max` of a disk's copies after `after`, in order, including the unusable ones that have a chunk.
    pub(super) fn ids_after(&self, disk: usize, after: Option<ReplicaId>, max: usize) -> Vec<ReplicaId> {
        self.entries[disk].after(after).take(max).map(|entry| entry.id()).collect()
    }

    /// Iterates in order over a disk's usable copies after `after`.
    pub(super) fn usable_on(&self, disk: usize, after: Option<ReplicaId>) -> impl Iterator<Item = CopyInfo> {
        let is_draining = self.disks[disk].state() == DiskState::Draining;
        let entries = (!self.disks[disk].failed()).then(|| self.entries[disk].after(after));
        entries.into_iter().flatten().filter_map(move |entry| match self.chunks.get(&entry.id()) {
            Some(chunk) => {
                let (version, in_doubt) = chunk.published()?;
                Some(CopyInfo::new(chunk.id(), Some(chunk), version, in_doubt))
            }
            None => entry.info(is_draining),
        })
    }

    /// Counts the copies that [`Self::usable_on`] yields.
    pub(super) fn count_usable_on(&self, disk: usize, after: Option<ReplicaId>) -> usize {
        let here = self.chunks.values().filter(|chunk| Arc::ptr_eq(chunk.disk(), &self.disks[disk]));
        let unusable = here.filter(|chunk| Some(chunk.id()) > after && chunk.published().is_none());
        if self.disks[disk].failed() { 0 } else { self.entries[disk].count_after(after) - unusable.count() }
    }

    /// Returns up to `max` usable copies of all disks after `after`, in order.
    pub(super) fn usable_after(&self, after: Option<ReplicaId>, max: usize) -> Vec<CopyInfo> {
        // Each disk yields its copies in order. The heap has the next copy of each, and merges them.
        let mut disks: Vec<_> =
            (0..self.disks.len()).map(|number| self.usable_on(number, after).peekable()).collect();
        let firsts = disks.iter_mut().enumerate();
        let mut next: BinaryHeap<_> =
            firsts.filter_map(|(disk, copies)| Some(Reverse((copies.peek()?.replica, disk)))).collect();
        let merged = std::iter::from_fn(|| {
            let Reverse((_, disk)) = next.pop()?;
            let copy = disks[disk].next();
            next.extend(disks[disk].peek().map(|following| Reverse((following.replica, disk))));
            copy
        });
        merged.take(max).collect()
    }

    /// Returns the catalogue entry of a copy on `disk`, if it has one.
    pub(super) fn catalogue_entry(
        &self,
        disk: usize,
        replica: ReplicaId,
    ) -> Option<(ReplicaId, ChunkVersion)> {
        let entry = self.entries[disk].get(replica)?;
        match self.chunks.get(&replica) {
            Some(chunk) => chunk.entry(),
            None => entry.catalogue_entry(),
        }
    }

    /// Returns the highest chunk of each cell, in order.
    pub(super) fn highest_chunks(&self) -> Vec<ChunkId> {
        let last_before = |before| {
            self.entries.iter().filter_map(|entries| Some(entries.last_before(before)?.id().chunk())).max()
        };
        // The walk goes down from the highest chunk of all, one cell at a time. A cell's ids are contiguous and begin
        // one below that of its root directory, so the last chunk before that id is the highest of an earlier cell.
        let of_previous_cell = |chunk: &ChunkId| {
            last_before(Some(ReplicaId::full_copy(ChunkId::from_raw(chunk.cell().root().raw() - 1))))
        };
        let mut highest: Vec<_> = std::iter::successors(last_before(None), of_previous_cell).collect();
        highest.reverse();
        highest
    }

    fn entry(&self, replica: ReplicaId) -> Option<IdleCopy> {
        self.entries.iter().find_map(|entries| entries.get(replica))
    }

    /// Adds a chunk whose entry exists, after a sweep if one is due.
    fn keep(&mut self, chunk: Arc<Chunk>) {
        if self.chunks.len() >= self.sweep_at {
            self.sweep();
        }
        self.chunks.insert(chunk.id(), chunk);
    }

    /// Drops the chunks of idle copies. Only the index could hand out another reference to them.
    pub(super) fn sweep(&mut self) {
        let Self { disks, entries, chunks, .. } = self;
        chunks.retain(|_, chunk| {
            // `get_mut` succeeds only if the index has the sole reference.
            let idle = Arc::get_mut(chunk).and_then(|chunk| IdleCopy::of(chunk, number(disks, chunk)));
            let Some(entry) = idle else { return true };
            // The entry of a broken copy moves to the extra set at the end.
            let set = if entry.is_usable() { entry.disk() } else { disks.len() };
            if set != entry.disk() {
                entries[entry.disk()].remove(entry.id());
            }
            entries[set].insert(entry);
            false
        });
        self.sweep_at = SWEEP_MIN.max(2 * self.chunks.len());
        self.chunks.shrink_to(2 * self.sweep_at);
    }

    /// The bytes allocated for entries and chunks.
    #[cfg(test)]
    pub(super) fn allocated(&self) -> usize {
        self.entries.iter().map(SortedSet::allocated).sum::<usize>() + self.chunks.len() * size_of::<Chunk>()
    }
}

fn number(disks: &[Arc<ChunkDisk>], chunk: &Chunk) -> usize {
    disks.iter().position(|disk| Arc::ptr_eq(disk, chunk.disk())).unwrap_or(0)
}
