//! The in-memory state of a disk's containers: where each copy is, and how much of each container is in use.
//!
//! A container stores each copy as a *record*, numbered by its *slot*. A record is *live* until it is deleted or
//! replaced. The bytes that no live record needs are the container's *waste*.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Weak};

use mooseng_env::DiskFile;
use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{ChunkId, ChunkVersion, invariant};

use super::Totals;
use super::format::{Bitmap, Entry, Name, RECORDS_OFFSET};
use crate::store::sorted::{Keyed, SortedSet};

/// The most containers of one disk that are kept open for later reads.
const OPEN_FILES_MAX: usize = 32;
/// Debug builds validate a table with up to this many records after each change.
const VALIDATED_MAX: usize = 64;

/// An [`Entry`] and the number of its container, without padding between them.
#[derive(Clone, Copy, Debug)]
struct Place {
    chunk: ChunkId,
    container: u32,
    version: ChunkVersion,
    length: u32,
    offset: u32,
    slot: u16,
}

impl Keyed for Place {
    type Key = ChunkId;

    fn key(&self) -> ChunkId {
        self.chunk
    }
}

impl Place {
    fn entry(self) -> Entry {
        let Self { chunk, version, length, offset, slot, .. } = self;
        Entry { chunk, version, length, offset, slot }
    }
}

#[derive(Debug)]
pub(super) struct Container {
    pub(super) name: Name,
    /// The length of the file.
    pub(super) length: u64,
    /// The slots of its deleted records.
    pub(super) deleted: Bitmap,
    /// The bytes that its live records take, with their receipts and index entries.
    pub(super) live_bytes: u64,
    /// The chunks that have or had a record in it.
    chunks: Vec<ChunkId>,
    /// Its waste when holes were last punched into it.
    pub(super) punched_waste: u64,
    /// Its descriptors that may still be open.
    opened: Vec<Weak<dyn DiskFile>>,
}

impl Container {
    pub(super) fn waste(&self) -> u64 {
        self.length.saturating_sub(RECORDS_OFFSET + self.live_bytes)
    }
}

#[derive(Default, Debug)]
pub(super) struct Table {
    places: SortedSet<Place>,
    containers: BTreeMap<u32, Container>,
    /// Open containers, the most recently used first.
    files: VecDeque<(u32, Arc<dyn DiskFile>)>,
    /// Whether the disk is out of service, so that no file may be cached or handed out.
    closed: bool,
    pub(super) compacted_bytes: u64,
}

impl Table {
    pub(super) fn find(&self, chunk: ChunkId) -> Option<(Name, Entry)> {
        let place = self.places.get(chunk)?;
        Some((self.containers.get(&place.container)?.name, place.entry()))
    }

    /// The live records after `after`, in the order of their chunks.
    pub(super) fn entries_after(&self, after: Option<ChunkId>) -> impl Iterator<Item = Entry> {
        self.places.after(after).map(Place::entry)
    }

    /// The live records of a container, in the order of their slots.
    pub(super) fn entries_in(&self, number: u32) -> Vec<Entry> {
        let chunks = self.containers.get(&number).into_iter().flat_map(|container| &container.chunks);
        let live = chunks.filter_map(|chunk| {
            self.places.get(*chunk).filter(|place| place.container == number).map(Place::entry)
        });
        let mut entries: Vec<_> = live.collect();
        entries.sort_unstable_by_key(|entry| entry.slot);
        // `chunks` lists a chunk once for each record that it has had in this container.
        entries.dedup();
        entries
    }

    pub(super) fn container(&self, number: u32) -> Option<&Container> {
        self.containers.get(&number)
    }

    pub(super) fn containers(&self) -> impl Iterator<Item = &Container> {
        self.containers.values()
    }

    pub(super) fn add_container(&mut self, name: Name, length: u64, deleted: Bitmap) {
        let chunks = Vec::new();
        let opened = Vec::new();
        let container = Container { name, length, deleted, live_bytes: 0, chunks, punched_waste: 0, opened };
        self.containers.insert(name.number, container);
    }

    pub(super) fn mark_punched(&mut self, number: u32) {
        if let Some(container) = self.containers.get_mut(&number) {
            container.punched_waste = container.waste();
        }
    }

    /// The number of references to a container's descriptors, apart from the cached one.
    pub(super) fn users(&self, number: u32) -> usize {
        let opened = self.containers.get(&number).into_iter().flat_map(|container| &container.opened);
        let is_cached = self.files.iter().any(|(open, _)| *open == number);
        opened.map(Weak::strong_count).sum::<usize>().saturating_sub(is_cached.into())
    }

    pub(super) fn set_length(&mut self, number: u32, length: u64) {
        if let Some(container) = self.containers.get_mut(&number) {
            container.length = length;
        }
    }

    /// Forgets a container without live records, and returns its file if it is open.
    pub(super) fn remove_container(&mut self, number: u32) -> Option<Arc<dyn DiskFile>> {
        debug_assert!(self.entries_in(number).is_empty(), "a container with live records is removed");
        self.containers.remove(&number);
        self.take_file(number)
    }

    fn take_file(&mut self, number: u32) -> Option<Arc<dyn DiskFile>> {
        let index = self.files.iter().position(|(open, _)| *open == number)?;
        self.files.remove(index).map(|(_, file)| file)
    }

    /// Adds records to a container. Returns the containers of the records that they replace.
    pub(super) fn insert(&mut self, number: u32, entries: &[Entry]) -> Vec<u32> {
        let mut replaced = Vec::new();
        for entry in entries {
            replaced.extend(self.remove(entry.chunk));
            let Entry { chunk, version, length, offset, slot } = *entry;
            self.places.insert(Place { chunk, container: number, version, length, offset, slot });
            if let Some(container) = self.containers.get_mut(&number) {
                container.live_bytes += entry.footprint();
                // The list grows in small steps, because the doubling of `push` would leave up to half of it unused
                // once the container is full.
                if container.chunks.len() == container.chunks.capacity() {
                    container.chunks.reserve_exact(entries.len().max(container.chunks.len() / 8));
                }
                container.chunks.push(chunk);
            }
        }
        self.validate_if_small();
        replaced
    }

    /// Marks a chunk's record as deleted, and returns its container.
    pub(super) fn remove(&mut self, chunk: ChunkId) -> Option<u32> {
        let place = self.places.remove(chunk)?;
        let container = self.containers.get_mut(&place.container)?;
        container.live_bytes -= place.entry().footprint();
        container.deleted.insert(place.slot);
        self.validate_if_small();
        Some(place.container)
    }

    fn validate_if_small(&self) {
        if self.places.len() <= VALIDATED_MAX {
            self.debug_validate();
        }
    }

    pub(super) fn totals(&self) -> Totals {
        Totals {
            containers: self.containers.len() as u64,
            copies: self.places.len() as u64,
            bytes: self.containers().map(|container| container.length).sum(),
            waste_bytes: self.containers().map(Container::waste).sum(),
            compacted_bytes: self.compacted_bytes,
        }
    }

    /// Returns a container's file if it is in the cache, and marks it as the most recently used.
    pub(super) fn cached_file(&mut self, number: u32) -> io::Result<Option<Arc<dyn DiskFile>>> {
        if self.closed {
            return Err(io::Error::other("the disk is out of service"));
        }
        let Some(file) = self.take_file(number) else { return Ok(None) };
        self.files.push_front((number, Arc::clone(&file)));
        Ok(Some(file))
    }

    pub(super) fn cache_file(&mut self, number: u32, file: &Arc<dyn DiskFile>) {
        // A container that was removed meanwhile is not cached: its descriptor would keep its space allocated.
        if let Some(container) = self.containers.get_mut(&number)
            && !self.closed
        {
            container.opened.retain(|file| file.strong_count() > 0);
            container.opened.push(Arc::downgrade(file));
            self.take_file(number);
            self.files.push_front((number, Arc::clone(file)));
            self.files.truncate(OPEN_FILES_MAX);
        }
    }

    pub(super) fn close(&mut self) {
        self.closed = true;
        self.files.clear();
    }
}

impl Validate for Table {
    fn validate(&self) -> Result<(), Violation> {
        let mut live_bytes = BTreeMap::<u32, u64>::new();
        for place in self.places.after(None) {
            invariant!(self.containers.contains_key(&place.container), "{} has no container", place.chunk);
            *live_bytes.entry(place.container).or_default() += place.entry().footprint();
        }
        // A container is deleted when its `live_bytes` reach zero, so a count that is too low would lose data.
        for (number, container) in &self.containers {
            let counted = live_bytes.get(number).copied().unwrap_or(0);
            invariant!(container.live_bytes == counted, "container {number} miscounts its records");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uncounted_record_is_detected() {
        let mut table = Table::default();
        let chunk = ChunkId::from_raw(1);
        let version = ChunkVersion::from_raw(1);
        table.places.insert(Place { chunk, container: 1, version, length: 9, offset: 0, slot: 0 });
        assert!(table.validate().unwrap_err().0.contains("no container"));
        table.add_container(Name { number: 1, salt: 0 }, 0, Bitmap::default());
        assert!(table.validate().unwrap_err().0.contains("miscounts"));
    }
}
