//! Queries on shared chunks and private copies.

use std::ops::Range;

use mooseng_types::{ByteRanges, ChunkId, ChunkVersion, InodeId, TimeNs};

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

    /// Returns all chunks underneath a patch, the highest first, as the patch's position sees them.
    #[must_use]
    pub fn bases_of(&self, patch: &ChunkRow) -> Vec<(ChunkId, ChunkRow)> {
        self.tables.bases_of(patch)
    }

    /// Returns a chunk and those underneath it.
    #[must_use]
    pub fn stack_ids(&self, top: ChunkId) -> Vec<ChunkId> {
        self.tables.stack_ids(top)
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
        let with_bases = |(index, top)| self.stack_ids(top).into_iter().map(move |chunk| (index, chunk));
        self.tables.chunks_from(from.0, from.1, limit).into_iter().flat_map(with_bases).collect()
    }

    /// Whether the next lease at a position is that of a new patch, because the chunk must keep its bytes.
    #[must_use]
    pub fn is_immutable(&self, chunk: ChunkId, row: &ChunkRow) -> bool {
        self.tables.is_immutable(chunk, row)
    }

    /// Whether a writer must wait for a private copy of the patch at a position. Only the leader asks for an early merge:
    /// a grant without one is applied too.
    #[must_use]
    pub fn needs_copy(&self, at: ExtentId) -> bool {
        let t = &self.tables;
        let Some((chunk, row)) = t.chunk_at(at.0, at.1) else { return false };
        if t.needs_copy(chunk, &row) {
            return true;
        }
        t.is_immutable(chunk, &row) && t.stack_of(&row).is_due_early(at.1) && t.idle_patch(at).is_some()
    }

    /// Returns the patch at a position, if it can be copied now.
    #[must_use]
    pub fn idle_patch(&self, at: ExtentId) -> Option<(ChunkId, ChunkRow)> {
        self.tables.idle_patch(at)
    }

    /// Whether the patches at a position are idle, and their merge would pay and free the chunks underneath.
    #[must_use]
    pub fn is_worth_merging(&self, at: ExtentId, now: TimeNs) -> bool {
        let is_alone = |patch: ChunkId| {
            self.stack_ids(patch).last().is_some_and(|bottom| self.tables.references(*bottom, 2).len() == 1)
        };
        self.is_idle(at.0, now)
            && self
                .tables
                .mergeable_patch(at)
                .is_some_and(|(patch, row)| is_alone(patch) && self.merge_pays(&row))
    }

    /// Whether a patch has changed enough to justify rewriting the whole chunk.
    #[must_use]
    pub fn merge_pays(&self, patch: &ChunkRow) -> bool {
        self.tables.stack_of(patch).is_worth_merging()
    }

    /// Returns the ranges that the private copy of a patch gets, unless it becomes a whole chunk.
    #[must_use]
    pub fn merged_ranges(&self, patch: &ChunkRow) -> Option<ByteRanges> {
        self.tables.merged_patch(patch).map(|merged| merged.patched)
    }

    /// Returns the chunk at a position if it needs a stand-in, and the ranges to copy unless that is all.
    #[must_use]
    pub fn stand_in_source(&self, at: ExtentId) -> Option<(ChunkId, ChunkRow, Option<ByteRanges>)> {
        let (chunk, row) = self.tables.needing_stand_in(at)?;
        let ranges = row.stand_in_ranges().cloned();
        Some((chunk, row, ranges))
    }

    /// Returns the stand-in that is being filled for a position.
    #[must_use]
    pub fn pending_stand_in(&self, at: ExtentId) -> Option<ChunkId> {
        self.tables.stand_in(at).filter(|chunk| !self.tables.is_shared_chunk(*chunk))
    }

    /// Returns the positions whose stand-ins are being filled.
    #[must_use]
    pub fn pending_stand_ins(&self) -> Vec<ExtentId> {
        let mut all = self.tables.rows.collect(key::STAND_INS, &[], usize::MAX, |key, _| key::extent(key));
        all.retain(|at| self.pending_stand_in(*at).is_some());
        all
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
