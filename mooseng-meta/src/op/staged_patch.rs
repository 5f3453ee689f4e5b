//! Stages an extent from another cell with the help of the chunk that it replaces: as that chunk itself if it is unchanged,
//! and as a patch over it if the change is small (docs/design/patches.md).
//!
//! The staged position is a holder of the chunks that it uses, so it stays valid whatever happens to the file.

use mooseng_types::{BLOCK_SIZE, ByteRanges, CellId, ChunkId, InodeId};

use super::allocation;
use crate::chunk::{ChunkRow, PatchBase, bytes};
use crate::sharing::{Holder, Reference};
use crate::stack::{MergedPatch, Stack, whole_blocks};
use crate::staged_chunks::{Position, WantedExtent};
use crate::tables::{Imports, Tables};

/// A chunk of up to this length is imported whole, because a patch would save too little.
const WHOLE_MAX: u32 = 4 * BLOCK_SIZE as u32;

pub(super) fn holder(source: CellId, at: Position) -> Holder {
    Holder { table: Holder::STAGED | u64::from(source.raw()), at }
}

impl Imports<'_> {
    /// Returns the chunk that a wanted one will replace, if its bytes can be shared.
    fn sharable(self, source: CellId, wanted: &WantedExtent) -> Option<(ChunkId, ChunkRow)> {
        if !self.tables.shared_chunks().supports_integrity() || source == self.tables.cell {
            return None;
        }
        let (top, row) = self.replaced_by(source, wanted)?;
        // The bytes must be the same on all copies and stay so: the chunk is quiet, or shared with equal copies; it is
        // no open tail; and the copies of the chunks underneath it are equal too.
        let is_stable = (row.is_quiet()
            || (self.tables.shared_chunks().is_shared_chunk(top) && !row.differs))
            && !self.tables.session_table().is_tail(top, &row)
            && self.tables.shared_chunks().bases_of(&row).iter().all(|(_, base)| !base.differs);
        is_stable.then_some((top, row))
    }

    /// Returns the chunk that a wanted one will replace, if it has the wanted bytes. One that has lost more than half to
    /// a truncation is copied instead, because sharing would keep its space.
    #[must_use]
    #[doc(hidden)]
    pub fn unchanged_chunk(self, source: CellId, wanted: &WantedExtent) -> Option<(ChunkId, ChunkRow)> {
        self.sharable(source, wanted).filter(|(top, row)| {
            self.tables.cuts().content_tag(*top, row) == wanted.tag
                && (row.valid_length / 2..=row.valid_length).contains(&wanted.valid_length)
        })
    }

    /// Whether a shared chunk that is staged has the wanted bytes.
    pub(super) fn shares_wanted(
        self,
        source: CellId,
        wanted: &WantedExtent,
        chunk: ChunkId,
        row: &ChunkRow,
    ) -> bool {
        let reference = self.tables.row::<Reference>(&holder(source, wanted.position()).key(chunk));
        reference.is_some_and(|reference| reference.valid_length >= wanted.valid_length)
            && self.tables.cuts().content_tag(chunk, row) == wanted.tag
    }

    /// Returns the chunk over which the wanted extent may be staged as a patch.
    #[must_use]
    #[doc(hidden)]
    pub fn patch_base_for(self, source: CellId, wanted: &WantedExtent) -> Option<(ChunkId, ChunkRow)> {
        if wanted.valid_length <= WHOLE_MAX {
            return None;
        }
        let (top, row) = self.sharable(source, wanted)?;
        // Another chunk is the better base if it was imported from the same one, as after a rename over this file.
        // A patch over this stack is not: another member's round may have staged the same change.
        let likeliest = self.bases_for(source, wanted).first().map(|(chunk, _)| *chunk)?;
        let has_same_bottom = self.tables.shared_chunks().stack_ids(top).last()
            == self.tables.shared_chunks().stack_ids(likeliest).last();
        has_same_bottom.then_some((top, row))
    }

    /// Returns the patch that holds some changes to a chunk, or `None` if a whole chunk is better. If the stack is full,
    /// the patch also replaces the newest ones in it.
    pub(super) fn plan_patch(
        self,
        (top, row): &(ChunkId, ChunkRow),
        changed: &ByteRanges,
        length: u32,
    ) -> Option<PatchBase> {
        // Even equal content needs a chunk of its own to carry its tag, so the patch then gets the first block.
        let first_byte = std::iter::once(0..1).collect();
        let changed = whole_blocks(if changed.is_empty() { &first_byte } else { changed }, length);
        let base = self.tables.shared_chunks().first_visible(*top, row.position(), &changed);
        let below = self
            .tables
            .shared_chunks()
            .stack_of(&self.tables.shared_chunks().chunk_in(base, row.position())?);
        let data_bytes = bytes(&allocation::outside_holes(row, length));
        let mut stack = Stack { data_bytes, length, ..below };
        let is_full = stack.is_full();
        stack.patches.insert(0, changed.clone());
        let MergedPatch { count, ranges } =
            if is_full { stack.merge() } else { MergedPatch { count: 1, ranges: changed } };
        let merged = MergedPatch { count, ranges: whole_blocks(&ranges, length) };
        let chunk = *self.tables.shared_chunks().stack_ids(base).get(count - 1)?;
        stack.prefers(&merged).then_some(PatchBase { chunk, patched: merged.ranges })
    }
}

/// Adds a holder to a file's stack, from the chunk `first` down.
pub(super) fn hold_from(tables: &mut Tables, holder: Holder, top: (ChunkId, ChunkRow), first: ChunkId) {
    let (_, top_row) = &top;
    let bases = tables.shared_chunks().bases_of(top_row);
    let length = top_row.valid_length;
    let held: Vec<_> = std::iter::once(top).chain(bases).skip_while(|(chunk, _)| *chunk != first).collect();
    for (chunk, view) in held.into_iter().rev() {
        let reference = Reference {
            valid_length: view.valid_length.min(length),
            ..tables.shared_chunks().reference_to(&view)
        };
        tables.shared_chunks_mut().freeze(chunk);
        tables.shared_chunks_mut().set_reference(chunk, holder, Some(&reference));
    }
}

/// Returns the highest shared chunk that a staged one is, or lies over.
pub(crate) fn first_shared(chunk: ChunkId, staged: &ChunkRow) -> Option<ChunkId> {
    if staged.is_shared() { Some(chunk) } else { staged.below.as_ref().map(|below| below.chunk) }
}

/// Deletes a staged chunk, or only the references to it if it is shared.
pub(super) fn remove(tables: &mut Tables, source: CellId, at: Position, (chunk, row): (ChunkId, ChunkRow)) {
    if let Some(first) = first_shared(chunk, &row) {
        tables.shared_chunks_mut().release_extent(first, holder(source, at));
    }
    if !row.is_shared() {
        tables.kill_row(chunk, row);
    }
}

/// Passes the references of a staged position, from the chunk `first` down, to the file that has just got its chunk.
pub(super) fn hand_over(
    tables: &mut Tables,
    source: CellId,
    wanted: &WantedExtent,
    file: InodeId,
    first: ChunkId,
) {
    let staged = holder(source, wanted.position());
    let file = Holder::file((file, wanted.index));
    for chunk in tables.shared_chunks().stack_ids(first) {
        let Some(reference) = tables.row::<Reference>(&staged.key(chunk)) else { continue };
        let valid_length = reference.valid_length.min(wanted.valid_length);
        tables.shared_chunks_mut().set_reference(chunk, file, Some(&Reference { valid_length, ..reference }));
        tables.shared_chunks_mut().release(chunk, staged);
    }
}
