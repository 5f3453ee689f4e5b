//! Stages a small change from another cell as a patch over the chunk that it replaces (docs/design/patches.md).
//!
//! The staged patch is a holder of its bases, so it stays valid whatever happens to the file before it is installed.

use mooseng_types::{BLOCK_SIZE, ByteRanges, CellId, ChunkId, ServerId};

use super::{allocation, stage};
use crate::chunk::{ChunkRow, PatchBase};
use crate::sharing::{Holder, Reference};
use crate::stack::{MergedPatch, Stack, whole_blocks};
use crate::staged_chunks::{ChangedBlocks, Position, WantedExtent};
use crate::tables::Tables;

/// A chunk of up to this length is imported whole, because a patch would save too little.
const WHOLE_MAX: u32 = 4 * BLOCK_SIZE as u32;

fn holder(source: CellId, at: Position) -> Holder {
    Holder { table: Holder::STAGED | u64::from(source.raw()), at }
}

impl Tables {
    /// Returns the chunk over which a wanted extent may be staged as a patch.
    pub(crate) fn patch_base_for(
        &self,
        source: CellId,
        wanted: &WantedExtent,
    ) -> Option<(ChunkId, ChunkRow)> {
        if !self.supports_integrity() || source == self.cell || wanted.valid_length <= WHOLE_MAX {
            return None;
        }
        let (top, row) = self.replaced_by(source, wanted)?;
        let is_stable = (row.is_quiet() || self.is_shared_chunk(top) && !row.differs)
            && !self.is_tail(top, &row)
            && self.bases_of(&row).iter().all(|(_, base)| !base.differs);
        // Another chunk is the better base if it was imported from the same one, as after a rename over this file.
        let likeliest = self.bases_for(source, wanted).first().map(|(chunk, _)| *chunk)?;
        (is_stable && self.stack_ids(top).contains(&likeliest)).then_some((top, row))
    }

    /// Returns the patch that holds some changes to a chunk, or `None` if a whole chunk is better. If the stack is full,
    /// the patch also replaces the newest ones in it.
    fn plan_patch(
        &self,
        (top, row): &(ChunkId, ChunkRow),
        changed: &ByteRanges,
        length: u32,
    ) -> Option<PatchBase> {
        // Equal content still needs a chunk for its tag.
        let first_byte = std::iter::once(0..1).collect();
        let changed = whole_blocks(if changed.is_empty() { &first_byte } else { changed }, length);
        let base = self.first_visible(*top, row.position(), &changed);
        let below = self.stack_of(&self.chunk_in(base, row.position())?);
        let data_bytes = allocation::bytes(&allocation::outside_holes(row, length));
        let mut stack = Stack { data_bytes, length, ..below };
        let is_full = stack.is_full();
        stack.patches.insert(0, changed.clone());
        let MergedPatch { count, ranges } =
            if is_full { stack.merge() } else { MergedPatch { count: 1, ranges: changed } };
        let merged = MergedPatch { count, ranges: whole_blocks(&ranges, length) };
        let chunk = *self.stack_ids(base).get(count - 1)?;
        stack.prefers(&merged).then_some(PatchBase { chunk, patched: merged.ranges })
    }
}

/// Stages a patch in place of a whole chunk, unless the compared chunk has changed or a patch would not pay.
pub(crate) fn allocate(
    t: &mut Tables,
    source: CellId,
    wanted: &WantedExtent,
    servers: &[ServerId],
    changes: &ChangedBlocks,
) -> Option<()> {
    let compared = t.patch_base_for(source, wanted);
    let compared = compared.filter(|(top, row)| (*top, row.committed, row.valid_length) == changes.base)?;
    let below = t.plan_patch(&compared, &changes.ranges, wanted.valid_length)?;
    let (chunk, row) = stage::allocate(t, source, wanted, servers)?;

    t.reserve_successor(chunk);
    let (bases, length) = (t.bases_of(&compared.1), compared.1.valid_length);
    let kept: Vec<_> =
        std::iter::once(compared).chain(bases).skip_while(|(it, _)| *it != below.chunk).collect();
    for (base, view) in kept.into_iter().rev() {
        let reference = Reference { valid_length: view.valid_length.min(length), ..t.reference_to(&view) };
        t.freeze(base);
        t.set_reference(base, holder(source, wanted.position()), Some(&reference));
    }
    t.put_chunk(chunk, &ChunkRow { below: Some(below), ..row });
    Some(())
}

/// Must precede the removal of a staged chunk.
pub(super) fn release_bases(t: &mut Tables, source: CellId, at: Position, staged: &ChunkRow) {
    if let Some(below) = &staged.below {
        t.release_extent(below.chunk, holder(source, at));
    }
}

/// Makes a file the holder of the bases of a patch that was staged at this position, and that it has just got.
pub(super) fn hand_over_bases(t: &mut Tables, source: CellId, staged_at: Position, patch: &mut ChunkRow) {
    let (staged, file, length) =
        (holder(source, staged_at), Holder::file(patch.position()), patch.valid_length);
    let Some(below) = &mut patch.below else { return };
    below.patched.remove(length..u32::MAX);
    for base in t.stack_ids(below.chunk) {
        let Some(reference) = t.row::<Reference>(&staged.key(base)) else { continue };
        t.set_reference(
            base,
            file,
            Some(&Reference { valid_length: reference.valid_length.min(length), ..reference }),
        );
        t.release(base, staged);
    }
}
