//! Queries on shared chunks and private copies.

use std::ops::Range;

use mooseng_types::{ChunkId, ChunkVersion, InodeId, TimeNs};

use crate::chunk::ChunkRow;
use crate::key::tree as key;
use crate::pin::ExtentId;
use crate::sharing::{Holder, PendingCopy};
use crate::state::MetaState;

#[doc(hidden)]
impl MetaState {
    /// Returns the chunk underneath a patch, as the patch's position sees it.
    #[must_use]
    pub fn base_of(&self, patch: &ChunkRow) -> Option<(ChunkId, ChunkRow)> {
        self.tables.base_of(patch)
    }

    /// Returns a position that has a chunk. For a shared one it is the first, and may be one of the past.
    #[must_use]
    pub fn position_of(&self, chunk: ChunkId, row: &ChunkRow) -> ExtentId {
        self.tables
            .references(chunk, row.is_shared().into())
            .pop()
            .map_or(row.position(), |(holder, _)| holder.at)
    }

    /// Like [`Self::position_of`], but a position of the past is given in its snapshot, where users can find it.
    #[must_use]
    pub fn shown_position(&self, chunk: ChunkId, row: &ChunkRow) -> ExtentId {
        let first = self.tables.references(chunk, row.is_shared().into()).pop();
        first
            .map_or(row.position(), |(holder, _)| (self.image_of(holder).unwrap_or(holder.at.0), holder.at.1))
    }

    fn image_of(&self, holder: Holder) -> Option<InodeId> {
        self.tree_snapshots().get(&holder.table)?.shown(holder.at.0)
    }

    /// Like [`Self::chunks_of`], with their indexes.
    pub fn indexed_chunks_of(
        &self,
        from: ExtentId,
        limit: usize,
    ) -> Vec<(mooseng_types::ChunkIndex, ChunkId)> {
        let with_base = |(chunk, row): (ChunkId, ChunkRow)| {
            [Some(chunk), row.below.map(|it| it.chunk)].map(|it| Some((row.index, it?)))
        };
        self.tables.extents_from(from.0, from.1, limit).into_iter().flat_map(with_base).flatten().collect()
    }

    /// Whether the next lease at a position is that of a new patch, because the chunk must keep its bytes.
    #[must_use]
    pub fn is_immutable(&self, chunk: ChunkId, row: &ChunkRow) -> bool {
        self.tables.is_immutable(chunk, row)
    }

    /// Whether a writer must wait for a private copy of the patch at a position.
    #[must_use]
    pub fn needs_copy(&self, at: ExtentId) -> bool {
        self.tables.chunk_at(at.0, at.1).is_some_and(|(chunk, row)| self.tables.needs_copy(chunk, &row))
    }

    /// Returns the patch at a position, if it can be copied now.
    #[must_use]
    pub fn idle_patch(&self, at: ExtentId) -> Option<(ChunkId, ChunkRow)> {
        self.tables.idle_patch(at)
    }

    /// Whether merging the patch at a position would free the chunk underneath it.
    #[must_use]
    pub fn is_worth_merging(&self, at: ExtentId, now: TimeNs) -> bool {
        let is_alone = |row: &ChunkRow| {
            row.below.as_ref().is_some_and(|it| self.tables.references(it.chunk, 2).len() == 1)
        };
        self.is_idle(at.0, now) && self.tables.mergeable_patch(at).is_some_and(|(_, row)| is_alone(&row))
    }

    /// For a restored patch, returns its successor, and the versions that show that a lost history has merged it.
    #[must_use]
    pub fn lost_merge(&self, patch: ChunkId, row: &ChunkRow) -> Option<(ChunkId, Range<ChunkVersion>)> {
        self.tables.lost_merge(patch, row)
    }

    /// Returns the patch for which an id is reserved.
    #[must_use]
    pub fn predecessor(&self, chunk: ChunkId) -> Option<ChunkId> {
        let patch = ChunkId::from_raw(chunk.raw().checked_sub(1)?);
        self.tables.last_merge(patch).map(|_| patch)
    }

    /// Whether any chunk is shared, or is in a snapshot.
    #[must_use]
    pub fn has_shared_chunks(&self) -> bool {
        !self.tree_snapshots().is_empty()
            || !self.tables.rows.collect(key::REFERENCES, &[], 1, |_, _| ()).is_empty()
    }

    /// Returns positions that may be worth merging.
    #[must_use]
    pub fn merge_candidates(&self, after: Option<ExtentId>, limit: usize) -> Vec<ExtentId> {
        let from = after.map(|at| crate::key::after(&key::of_extent(key::MERGEABLE, at))).unwrap_or_default();
        self.tables.rows.collect(key::MERGEABLE, &from, limit, |key, _| key::extent(key))
    }

    /// Returns the positions with pending copies.
    #[must_use]
    pub fn pending_copies(&self, limit: usize) -> Vec<ExtentId> {
        self.tables.rows.collect(key::COPIES, &[], limit, |key, _| key::extent(key))
    }

    /// Returns the pending copy at a position, and whether its source is unchanged.
    #[must_use]
    pub fn pending_copy(&self, at: ExtentId) -> Option<(PendingCopy, bool)> {
        let copy = self.tables.row(&key::of_extent(key::COPIES, at))?;
        Some((copy, self.tables.source_of(at, &copy).is_some()))
    }
}
