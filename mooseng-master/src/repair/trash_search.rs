//! Searches a cell's trash for the files that have data on chunkservers which lack space (docs/design/repair.md). Pure.
//!
//! A *pass* goes through the whole trash in the order of expiry, a few objects at a time. It pauses when it has found
//! enough for one purge, and continues from there if more space is wanted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_meta::trash::TrashPosition;
use mooseng_meta::{MetaState, PURGE_MAX};
use mooseng_types::{ChunkIndex, InodeId, ServerId};

/// The objects and chunks that one step reads.
const ROWS_PER_STEP: usize = 256;
/// The chunks of a file that are read at once. Usually one of the first decides.
const CHUNKS_PER_READ: usize = 8;

/// The state of the search.
#[derive(Debug, Default)]
pub(crate) struct TrashSearch {
    /// The servers on which space is wanted. The search is paused while there is none.
    wanted: BTreeSet<ServerId>,
    /// The bytes that remain to be found.
    wanted_bytes: u64,
    /// Whether anything was found since the search last paused.
    has_succeeded: bool,
    pass: Option<Pass>,
    /// The objects to purge.
    found: Vec<InodeId>,
    last_purge: Option<Duration>,
    /// For each server, the beginning of the last pass that has left nothing to purge on it.
    exhausted: BTreeMap<ServerId, Duration>,
}

#[derive(Debug)]
struct Pass {
    begun: Duration,
    /// The servers on which the objects before `next` have no data.
    servers: BTreeSet<ServerId>,
    next: TrashPosition,
    /// The first unread chunk of the object at `next`.
    next_chunk: ChunkIndex,
}

/// What some chunks of a file have shown.
enum Examined {
    HasData,
    HasNone,
    ContinuesAt(ChunkIndex),
}

impl TrashSearch {
    /// Asks for files with this many bytes, each of which has data on one of the servers.
    pub(crate) fn want(&mut self, servers: impl IntoIterator<Item = ServerId>, bytes: u64) {
        // Callers repeat their requests, which must not enlarge a purge in progress.
        if self.wanted.is_empty() {
            self.wanted_bytes = bytes;
        }
        self.wanted.extend(servers);
    }

    /// Whether a pass that began at `since` or later has found nothing more on a server. An earlier pass would have
    /// missed the files that were deleted meanwhile.
    pub(crate) fn is_exhausted(&self, server: ServerId, since: Duration) -> bool {
        self.exhausted.get(&server).is_some_and(|begun| *begun >= since)
    }

    /// Whether [`Self::step`] has work.
    pub(crate) fn is_running(&self) -> bool {
        !self.wanted.is_empty() && self.found.len() < PURGE_MAX
    }

    /// Whether objects wait for their purge.
    pub(crate) fn has_found(&self) -> bool {
        !self.found.is_empty()
    }

    /// Whether the last purge was less than `time` ago, or one is about to be made.
    pub(crate) fn has_purged_within(&self, time: Duration, now: Duration) -> bool {
        self.has_found() || self.last_purge.is_some_and(|last| now < last + time)
    }

    /// Returns the objects to purge.
    pub(crate) fn take_found(&mut self, now: Duration) -> Vec<InodeId> {
        if self.has_found() {
            self.last_purge = Some(now);
        }
        std::mem::take(&mut self.found)
    }

    /// Examines the next objects.
    pub(crate) fn step(&mut self, state: &MetaState, now: Duration) {
        if !self.is_running() {
            return;
        }
        // A pass has examined its earlier objects only for its own servers, so any further server needs a new pass.
        let mut pass = match self.pass.take() {
            Some(pass) if self.wanted.is_subset(&pass.servers) => pass,
            _ => Pass::new(now),
        };
        pass.servers.clone_from(&self.wanted);
        let objects = state.namespace().trash_from(pass.next, ROWS_PER_STEP);
        if objects.is_empty() {
            return self.end(&pass);
        }
        let mut rows = 0;
        for object in objects {
            if object != pass.next {
                pass.move_to(object);
            }
            match pass.examine(state, &mut rows) {
                Examined::HasData => self.add(state, object.inode),
                Examined::HasNone => {}
                Examined::ContinuesAt(index) => {
                    pass.next_chunk = index;
                    break;
                }
            }
            pass.move_to(object.next());
            if rows >= ROWS_PER_STEP || !self.is_running() {
                break;
            }
        }
        self.pass = Some(pass);
    }

    fn add(&mut self, state: &MetaState, inode: InodeId) {
        let bytes =
            state.namespace().attributes(inode).map_or(0, |attr| attr.allocated().unwrap_or(attr.size));
        self.found.push(inode);
        self.has_succeeded = true;
        self.wanted_bytes = self.wanted_bytes.saturating_sub(bytes);
        if self.wanted_bytes == 0 {
            self.pause();
        }
    }

    /// Ends a pass. Its servers count as exhausted only if nothing was found since the last pause. Otherwise that space
    /// has yet to be freed, and the next pass decides.
    fn end(&mut self, pass: &Pass) {
        if !self.has_succeeded {
            for server in &pass.servers {
                self.exhausted.insert(*server, pass.begun);
            }
        }
        self.pause();
    }

    fn pause(&mut self) {
        self.wanted.clear();
        self.has_succeeded = false;
    }
}

impl Pass {
    fn new(now: Duration) -> Self {
        Self {
            begun: now,
            servers: BTreeSet::new(),
            next: TrashPosition::FIRST,
            next_chunk: ChunkIndex::from_raw(0),
        }
    }

    fn move_to(&mut self, position: TrashPosition) {
        self.next = position;
        self.next_chunk = ChunkIndex::from_raw(0);
    }

    /// Looks for data of the next object on the pass's servers, and adds the rows that it has read to `rows`.
    fn examine(&self, state: &MetaState, rows: &mut usize) -> Examined {
        let mut first = self.next_chunk;
        loop {
            let extents = state.shared_chunks().extents_from(self.next.inode, first, CHUNKS_PER_READ);
            *rows += 1 + extents.len();
            for (top, row) in &extents {
                // The data of a patch is also in the chunks underneath it.
                let mut stack = state.shared_chunks().bases_of(row);
                stack.push((*top, row.clone()));
                let mut replicas = stack.iter().flat_map(|(chunk, row)| row.layout.replicas(*chunk));
                if replicas.any(|(server, _)| self.servers.contains(&server)) {
                    return Examined::HasData;
                }
            }
            // A short read has reached the end of the file.
            let Some((_, last)) = extents.get(CHUNKS_PER_READ - 1) else { return Examined::HasNone };
            first = ChunkIndex::from_raw(last.index.raw().saturating_add(1));
            if *rows >= ROWS_PER_STEP {
                return Examined::ContinuesAt(first);
            }
        }
    }
}
