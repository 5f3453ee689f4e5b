//! Reads and removes the chunks underneath a patch (docs/design/patches.md).

use mooseng_types::{ByteRanges, ChunkId};

use super::allocation;
use crate::chunk::{ChunkRow, PatchBase, bytes};
use crate::pin::ExtentId;
use crate::stack::{MergedPatch, PATCHES_MAX, Stack};
use crate::tables::{SharedChunks, SharedChunksMut, Tables};

impl SharedChunks<'_> {
    /// Returns a chunk and those underneath it.
    #[must_use]
    #[doc(hidden)]
    pub fn stack_ids(self, top: ChunkId) -> Vec<ChunkId> {
        let below = |chunk: &ChunkId| Some(self.tables.chunk(*chunk)?.below?.chunk);
        // The limit ends a cycle in damaged rows, which fsck then reports.
        std::iter::successors(Some(top), below).take(PATCHES_MAX + 2).collect()
    }

    /// Returns the chunk underneath a patch, as the patch's position sees it.
    #[must_use]
    #[doc(hidden)]
    pub fn base_of(self, patch: &ChunkRow) -> Option<(ChunkId, ChunkRow)> {
        let base = patch.below.as_ref()?.chunk;
        Some((base, self.chunk_in(base, patch.position())?))
    }

    /// Returns all chunks underneath a patch, the highest first, as the patch's position sees them.
    #[must_use]
    #[doc(hidden)]
    pub fn bases_of(self, patch: &ChunkRow) -> Vec<(ChunkId, ChunkRow)> {
        std::iter::successors(self.base_of(patch), |(_, row)| self.base_of(row))
            .take(PATCHES_MAX + 1)
            .collect()
    }

    /// Describes a chunk as a position sees it, together with those underneath it.
    pub(crate) fn stack_of(self, top: &ChunkRow) -> Stack {
        let bases = self.bases_of(top);
        let rows = std::iter::once(top).chain(bases.iter().map(|(_, row)| row));
        let bottom = bases.last().and_then(|(chunk, _)| self.tables.chunk(*chunk));
        Stack {
            patches: rows.filter_map(|row| Some(row.below.as_ref()?.patched.clone())).collect(),
            bottom_bytes: bottom.as_ref().unwrap_or(top).own_bytes(),
            data_bytes: bytes(&allocation::outside_holes(top, top.valid_length)),
            length: top.valid_length,
        }
    }

    /// Returns the base and the ranges of the patch that results if the newest patches of a stack are merged.
    pub(crate) fn merged_patch(self, top: &ChunkRow) -> Option<PatchBase> {
        let MergedPatch { count, ranges } = self.stack_of(top).merge();
        // The merge replaces `top` and the first `count - 1` chunks underneath it, so the next one is its base.
        let base = self.bases_of(top).get(count - 1).map(|(chunk, _)| *chunk)?;
        Some(PatchBase { chunk: base, patched: ranges })
    }

    /// Returns the highest chunk of the stack at `top` that would stay visible underneath a patch with these ranges.
    /// The lowest chunk always counts as visible.
    pub(crate) fn first_visible(self, top: ChunkId, at: ExtentId, ranges: &ByteRanges) -> ChunkId {
        let hidden_base = |chunk: &ChunkId| {
            let below = self.chunk_in(*chunk, at)?.below?;
            crate::stack::hides(ranges, &below.patched).then_some(below.chunk)
        };
        std::iter::successors(Some(top), hidden_base).take(PATCHES_MAX + 1).last().unwrap_or(top)
    }
}

impl SharedChunksMut<'_> {
    /// Removes a chunk and all underneath it from below the patch at a position.
    pub(crate) fn kill_base(&mut self, chunk: ChunkId, at: ExtentId) {
        self.kill_bases_above(chunk, None, at);
    }

    /// Like [`Self::kill_base`], but `kept` and the chunks underneath it stay.
    pub(crate) fn kill_bases_above(&mut self, first: ChunkId, kept: Option<ChunkId>, at: ExtentId) {
        for chunk in
            self.tables.shared_chunks().stack_ids(first).into_iter().take_while(|chunk| Some(*chunk) != kept)
        {
            if let Some(row) = self.tables.shared_chunks().chunk_in(chunk, at) {
                self.tables.kill_row(chunk, row);
            }
        }
    }

    /// Lowers the valid length of all chunks underneath a patch, so that no later write exposes their old bytes.
    pub(crate) fn shorten_bases(&mut self, patch: &ChunkRow, file_size: u64) {
        for (chunk, mut row) in self.tables.shared_chunks().bases_of(patch) {
            row.invalidate_beyond(file_size);
            self.tables.put_chunk(chunk, &row);
        }
    }
}

/// Puts a new chunk in the place of a patch, and of the chunks underneath that, down to its own base.
pub(super) fn replace_patch(
    tables: &mut Tables,
    (patch, row): (ChunkId, ChunkRow),
    chunk: ChunkId,
    new: &ChunkRow,
) {
    let at = row.position();
    tables.shared_chunks_mut().preserve_extent(at);
    tables.goals_mut().note_layout(None, &new.layout);
    tables.store_chunk(chunk, new);
    tables.place_chunk(chunk, at.0, at.1);
    if let Some(base) = &row.below {
        tables.shared_chunks_mut().kill_bases_above(
            base.chunk,
            new.below.as_ref().map(|kept| kept.chunk),
            at,
        );
    }
    tables.kill_row(patch, row);
    if let Some(base) = &new.below
        && tables.shared_chunks().supports_integrity()
    {
        tables.shared_chunks_mut().thaw(base.chunk);
    }
}
