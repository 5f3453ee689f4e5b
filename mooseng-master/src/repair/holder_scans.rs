//! Collects, a page at a time, the storage classes of chunks with more holders than one assessment may read.
//!
//! A chunk's *holders* are the files and snapshots that share it.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_meta::MetaState;
use mooseng_meta::sharing::HolderClasses;
use mooseng_types::{ChunkId, TimeNs};

#[derive(Debug)]
struct Scan {
    chunk: ChunkId,
    /// Where the scan continues; empty at its start.
    cursor: Vec<u8>,
    found: HolderClasses,
}

/// The scans of a cell's widely shared chunks. Each assessment of such a chunk requests another.
#[derive(Debug, Default)]
pub(crate) struct HolderScans {
    /// The result of each chunk's last complete scan.
    results: BTreeMap<ChunkId, HolderClasses>,
    /// The chunks without a result. They go first.
    unknown: BTreeSet<ChunkId>,
    requested: BTreeSet<ChunkId>,
    running: Option<Scan>,
    /// The last chunk whose scan was repeated. They take turns, so that none starves.
    repeated: Option<ChunkId>,
}

impl HolderScans {
    /// Requests a scan that begins after now.
    pub(crate) fn request(&mut self, chunk: ChunkId) {
        self.requested.insert(chunk);
        if !self.results.contains_key(&chunk) {
            self.unknown.insert(chunk);
        }
    }

    /// Drops a chunk that is gone, or has few holders.
    pub(crate) fn forget(&mut self, chunk: ChunkId) {
        self.results.remove(&chunk);
        self.unknown.remove(&chunk);
        self.requested.remove(&chunk);
        self.running.take_if(|scan| scan.chunk == chunk);
    }

    pub(super) fn result(&self, chunk: ChunkId) -> Option<&HolderClasses> {
        self.results.get(&chunk)
    }

    /// Whether a chunk awaits its first scan, so that it may need more copies than its goal says.
    pub(crate) fn is_unknown(&self, chunk: ChunkId) -> bool {
        self.unknown.contains(&chunk)
    }

    pub(crate) fn has_unknown(&self) -> bool {
        !self.unknown.is_empty()
    }

    pub(crate) fn is_due(&self) -> bool {
        self.running.is_some() || !self.requested.is_empty()
    }

    /// Reads up to `limit` further holders of one chunk. Returns the chunk if it has a new result.
    pub(crate) fn step(&mut self, state: &MetaState, limit: usize, now: TimeNs) -> Option<ChunkId> {
        let Scan { chunk, cursor, mut found } = self.running.take().or_else(|| self.begin())?;
        if let Some(row) = state.chunk(chunk) {
            let (more, cursor) = state.goals().holder_classes(chunk, &row, &cursor, limit, now);
            found.extend(&more);
            if !cursor.is_empty() {
                self.running = Some(Scan { chunk, cursor, found });
                return None;
            }
        }
        self.unknown.remove(&chunk);
        let before = self.results.insert(chunk, found.clone());
        (before != Some(found)).then_some(chunk)
    }

    /// Begins the scan of a chunk without a result, or else of the next requested one after `repeated`, wrapping
    /// around.
    fn begin(&mut self) -> Option<Scan> {
        let chunk = if let Some(&chunk) = self.unknown.first() {
            chunk
        } else {
            let from = ChunkId::from_raw(self.repeated.map_or(0, |chunk| chunk.raw() + 1));
            self.repeated = self.requested.range(from..).chain(&self.requested).next().copied();
            self.repeated?
        };
        self.requested.remove(&chunk);
        Some(Scan { chunk, cursor: Vec::new(), found: HolderClasses::default() })
    }
}
