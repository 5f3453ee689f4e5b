//! Queries on shared chunks and private copies.
//!
//! A *position* is a file and a chunk index. A write to a shared chunk goes to a *patch* over it, and a *private copy*
//! merges such patches into one that the file may change (docs/design/patches.md). A *stand-in* is the copy that a
//! snapshot gets of a chunk whose write lease a lapsed session still holds (docs/design/snapshots.md).

use mooseng_types::{ByteRanges, ChunkId, InodeId, TimeNs};

use crate::chunk::ChunkRow;
use crate::key::tree as key;
use crate::pin::ExtentId;
use crate::sharing::{Holder, PendingCopy};
use crate::tables::SharedChunks;

impl SharedChunks<'_> {
    /// Returns a position that has a chunk. For a shared chunk it is that of the first holder, which may be a
    /// snapshot's image of a position that has changed since.
    #[must_use]
    #[doc(hidden)]
    pub fn position_of(self, chunk: ChunkId, row: &ChunkRow) -> ExtentId {
        // The limit is 1 for a shared chunk, and 0 for any other, whose row has its position.
        self.references(chunk, row.is_shared().into()).pop().map_or(row.position(), |(holder, _)| holder.at)
    }

    /// Like [`Self::position_of`], but a position of the past is given in its snapshot, where users can find it.
    #[must_use]
    #[doc(hidden)]
    pub fn shown_position(self, chunk: ChunkId, row: &ChunkRow) -> ExtentId {
        let first = self.references(chunk, row.is_shared().into()).pop();
        let Some((holder, _)) = first else { return row.position() };
        let (file, index) = holder.at;
        (self.image_of(holder).unwrap_or(file), index)
    }

    /// Returns the inode number of a holder's file in its snapshot; `None` if the holder is not a snapshot's image.
    fn image_of(self, holder: Holder) -> Option<InodeId> {
        self.tables.trees().tree_snapshots().get(&holder.table)?.shown(holder.at.0)
    }

    /// Like [`Self::chunks_of`], with their indexes.
    #[doc(hidden)]
    pub fn indexed_chunks_of(
        self,
        from: ExtentId,
        limit: usize,
    ) -> Vec<(mooseng_types::ChunkIndex, ChunkId)> {
        let with_bases = |(index, top)| self.stack_ids(top).into_iter().map(move |chunk| (index, chunk));
        self.tables.chunks_from(from.0, from.1, limit).into_iter().flat_map(with_bases).collect()
    }

    /// Whether a writer must wait for a private copy of the patch at a position. Only the leader asks for an early merge:
    /// a grant without one is applied too.
    #[must_use]
    #[doc(hidden)]
    pub fn needs_copy(self, at: ExtentId) -> bool {
        let tables = self.tables;
        let Some((chunk, row)) = tables.chunk_at(at.0, at.1) else { return false };
        if tables.shared_chunks().chunk_needs_copy(chunk, &row) {
            return true;
        }
        // The stack still has room for a patch, but an early merge may be due.
        tables.shared_chunks().is_immutable(chunk, &row)
            && tables.shared_chunks().stack_of(&row).is_due_early(at.1)
            && tables.shared_chunks().idle_patch(at).is_some()
    }

    /// Whether the patches at a position are idle, and their merge would pay and free the chunks underneath.
    #[must_use]
    #[doc(hidden)]
    pub fn is_worth_merging(self, at: ExtentId, now: TimeNs) -> bool {
        let is_alone = |patch: ChunkId| {
            self.stack_ids(patch).last().is_some_and(|bottom| self.references(*bottom, 2).len() == 1)
        };
        self.tables.goals().is_idle(at.0, now)
            && self.mergeable_patch(at).is_some_and(|(patch, row)| is_alone(patch) && self.merge_pays(&row))
    }

    /// Whether a patch has changed enough to justify rewriting the whole chunk.
    #[must_use]
    #[doc(hidden)]
    pub fn merge_pays(self, patch: &ChunkRow) -> bool {
        self.stack_of(patch).is_worth_merging()
    }

    /// Returns the ranges that the private copy of a patch gets, unless it becomes a whole chunk.
    #[must_use]
    #[doc(hidden)]
    pub fn merged_ranges(self, patch: &ChunkRow) -> Option<ByteRanges> {
        self.merged_patch(patch).map(|merged| merged.patched)
    }

    /// Returns the chunk at a position if it needs a stand-in, and the ranges to copy, which are `None` for the whole
    /// chunk.
    #[must_use]
    #[doc(hidden)]
    pub fn stand_in_source(self, at: ExtentId) -> Option<(ChunkId, ChunkRow, Option<ByteRanges>)> {
        let (chunk, row) = self.needing_stand_in(at)?;
        let ranges = row.stand_in_ranges().cloned();
        Some((chunk, row, ranges))
    }

    /// Returns the stand-in that is being filled for a position. A stand-in becomes shared once it is complete.
    #[must_use]
    #[doc(hidden)]
    pub fn pending_stand_in(self, at: ExtentId) -> Option<ChunkId> {
        self.stand_in(at).filter(|chunk| !self.is_shared_chunk(*chunk))
    }

    /// Returns the positions whose stand-ins are being filled.
    #[must_use]
    #[doc(hidden)]
    pub fn pending_stand_ins(self) -> Vec<ExtentId> {
        let mut all = self.tables.rows.collect(key::STAND_INS, &[], usize::MAX, |key, _| key::extent(key));
        all.retain(|at| self.pending_stand_in(*at).is_some());
        all
    }

    /// Returns the patch for whose merge this chunk id is reserved. A merge's result takes the id after that of its
    /// patch.
    #[must_use]
    #[doc(hidden)]
    pub fn predecessor(self, chunk: ChunkId) -> Option<ChunkId> {
        let patch = ChunkId::from_raw(chunk.raw().checked_sub(1)?);
        self.last_merge(patch).map(|_| patch)
    }

    /// Whether any chunk is shared, or is in a snapshot.
    #[must_use]
    #[doc(hidden)]
    pub fn has_shared_chunks(self) -> bool {
        !self.tables.trees().tree_snapshots().is_empty()
            || !self.tables.rows.collect(key::REFERENCES, &[], 1, |_, _| ()).is_empty()
    }

    /// Returns positions that may be worth merging.
    #[must_use]
    #[doc(hidden)]
    pub fn merge_candidates(self, after: Option<ExtentId>, limit: usize) -> Vec<ExtentId> {
        let from = after.map(|at| crate::key::after(&key::of_extent(key::MERGEABLE, at))).unwrap_or_default();
        self.tables.rows.collect(key::MERGEABLE, &from, limit, |key, _| key::extent(key))
    }

    /// Returns the positions with pending copies.
    #[must_use]
    #[doc(hidden)]
    pub fn pending_copies(self, limit: usize) -> Vec<ExtentId> {
        self.tables.rows.collect(key::COPIES, &[], limit, |key, _| key::extent(key))
    }

    /// Returns the pending copy at a position, and whether its source is unchanged.
    #[must_use]
    #[doc(hidden)]
    pub fn pending_copy(self, at: ExtentId) -> Option<(PendingCopy, bool)> {
        let copy = self.tables.row(&key::of_extent(key::COPIES, at))?;
        Some((copy, self.source_of(at, &copy).is_some()))
    }
}
