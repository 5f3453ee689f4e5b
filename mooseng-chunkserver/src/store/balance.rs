//! Moves copies from fuller to emptier disks. A few at a time are marked like those on a draining disk, and the leader
//! has each fetched again next to the old one (`relocate.rs`).

use std::sync::Arc;
use std::time::Duration;

use mooseng_protocol::limits::PACKED_BYTES_MAX;
use mooseng_types::{CHUNK_SIZE, ReplicaId};

use super::Store;
use super::chunk::Chunk;
use crate::placement::{Surplus, surplus};

/// Copies that have not moved within this time stay where they are.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The moves in progress.
#[derive(Debug, Default)]
pub(crate) struct DiskBalancer {
    /// The copies that are marked as surplus, and wait for the leader to move them.
    marked: Vec<Arc<Chunk>>,
    /// When the marks expire.
    until: Duration,
    /// The disk being scanned, and the last copy considered. With `None`, the next scan starts at a disk's first copy.
    cursor: Option<(usize, ReplicaId)>,
}

impl DiskBalancer {
    /// Runs one round, which aims to bring the disks' usage within `percent` percentage points of each other. With
    /// `None`, balancing is off: the marks are cleared, and no move starts.
    pub(crate) fn step(&mut self, store: &Store, now: Duration, percent: Option<u64>) {
        // A copy that has moved has a new `Chunk` on its new disk, so the marked one is no longer published.
        self.marked.retain(|chunk| chunk.published().is_some());
        if now >= self.until || percent.is_none() {
            for chunk in self.marked.drain(..) {
                chunk.set_surplus(false);
            }
        }
        let Some(percent) = percent else { return };
        if !self.marked.is_empty() {
            return;
        }
        let Some(Surplus { disk, copies }) = surplus(&store.spaces(), percent) else { return };
        let after = match self.cursor {
            Some((scanned_disk, last)) if scanned_disk == disk => Some(last),
            _ => None,
        };
        // The budget is in bytes. Each copy costs the most that it can hold, which is far less for a packed one.
        let mut budget = copies * CHUNK_SIZE;
        let (mut replicas, total_after) = store.copies_after(disk, after, budget as usize / PACKED_BYTES_MAX);
        let mut fitting = 0;
        for replica in &replicas {
            let is_packed = store.disks[disk].has_record(*replica);
            let cost = if is_packed { PACKED_BYTES_MAX as u64 } else { CHUNK_SIZE };
            if cost > budget {
                break;
            }
            budget -= cost;
            fitting += 1;
        }
        replicas.truncate(fitting);
        let has_more = total_after > replicas.len() as u64;
        self.cursor = if has_more { replicas.last().map(|last| (disk, *last)) } else { None };
        self.until = now + TIMEOUT;
        self.marked = replicas.into_iter().filter_map(|replica| store.find(replica)).collect();
        for chunk in &self.marked {
            chunk.set_surplus(true);
        }
    }
}
