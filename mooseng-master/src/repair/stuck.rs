//! The chunks whose next step cannot be taken. They wait outside the planner's lists, so that they delay no other.

use std::collections::BTreeMap;

use mooseng_types::ChunkId;

use crate::chunk_table::ChunkSet;

/// What keeps a step from being taken.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Obstacle {
    /// No running server may take the new replica, whatever its space.
    NoServer,
    /// The servers that may take it are full.
    NoSpace,
    /// A server that must act has a disk that hangs.
    HungDisk,
}

/// The stuck chunks, by obstacle.
#[derive(Debug, Default)]
pub(crate) struct Stuck(BTreeMap<Obstacle, ChunkSet>);

impl Stuck {
    /// Records a chunk's obstacle, or that it has none.
    pub(super) fn set(&mut self, chunk: ChunkId, obstacle: Option<Obstacle>) {
        for chunks in self.0.values_mut() {
            chunks.remove(chunk);
        }
        if let Some(obstacle) = obstacle {
            self.0.entry(obstacle).or_default().insert(chunk);
        }
    }

    pub(crate) fn contains(&self, chunk: ChunkId) -> bool {
        self.lists().any(|chunks| chunks.contains(chunk))
    }

    pub(crate) fn len(&self) -> usize {
        self.lists().map(ChunkSet::len).sum()
    }

    pub(crate) fn lists(&self) -> impl Iterator<Item = &ChunkSet> {
        self.0.values()
    }

    /// Returns each obstacle that has chunks, with their number and the first of them.
    pub(crate) fn totals(&self) -> impl Iterator<Item = (Obstacle, usize, ChunkId)> {
        self.0
            .iter()
            .filter_map(|(obstacle, chunks)| Some((*obstacle, chunks.len(), chunks.iter_after(None).next()?)))
    }

    pub(super) fn into_lists(self) -> impl Iterator<Item = ChunkSet> {
        self.0.into_values()
    }
}
