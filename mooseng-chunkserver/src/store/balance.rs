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
    marked: Vec<Arc<Chunk>>,
    until: Duration,
    /// The disk being scanned, and the last copy considered.
    at: Option<(usize, ReplicaId)>,
}

impl DiskBalancer {
    /// Runs one round, aiming for disk usage within `percent` points. With `None`, no move starts.
    pub(crate) fn step(&mut self, store: &Store, now: Duration, percent: Option<u64>) {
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
        let after = self.at.filter(|(at, _)| *at == disk).map(|(_, replica)| replica);
        // `copies` is for full chunks. Many packed copies take the place of one.
        let mut bytes = copies * CHUNK_SIZE;
        let (mut replicas, remaining) = store.copies_after(disk, after, bytes as usize / PACKED_BYTES_MAX);
        let fits = |replica: &&ReplicaId| {
            let is_packed = store.disks[disk].has_record(**replica);
            let left = bytes.checked_sub(if is_packed { PACKED_BYTES_MAX as u64 } else { CHUNK_SIZE });
            left.inspect(|left| bytes = *left).is_some()
        };
        replicas.truncate(replicas.iter().take_while(fits).count());
        let has_more = remaining > replicas.len() as u64;
        self.at = if has_more { replicas.last().map(|last| (disk, *last)) } else { None };
        self.until = now + TIMEOUT;
        self.marked = replicas.into_iter().filter_map(|replica| store.find(replica)).collect();
        for chunk in &self.marked {
            chunk.set_surplus(true);
        }
    }
}
