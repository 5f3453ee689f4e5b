//! Holes in doubt: blocks that the masters record as holes, although a dead writer may have filled them
//! (docs/design/sparse-files.md).
//!
//! Such a block still counts as a hole in the file's allocated bytes, so that a crash does not fill a quota. Programs see
//! it as data. Reconciliation reads these blocks, and keeps the holes that hold only zeros.

use mooseng_types::allocation::blocks_touching;
use mooseng_types::{ByteRanges, ChunkId, FormatVersion};

use super::allocation::{self, Recount};
use crate::chunk::{ChunkRow, FULL_LENGTH};
use crate::codec::v1::row::{Number, decode};
use crate::key;
use crate::pin::ExtentId;
use crate::sharing::{Holder, Reference};
use crate::tables::{ChunkTable, Tables};
use crate::tree_snapshot::TreeImage;

impl ChunkTable<'_> {
    /// Whether this format version has holes in doubt. An earlier one counts them as data at once.
    pub(crate) fn keeps_doubtful_holes(self) -> bool {
        self.tables.format_version >= FormatVersion::SITES
    }

    /// Whether the copies of a chunk, or of one underneath it, may hold data that no commit has reported.
    pub(crate) fn has_doubtful_holes(self, row: &ChunkRow) -> bool {
        if !self.keeps_doubtful_holes() || row.holes.is_empty() {
            return false;
        }
        let has_lapsed_writer = row.lease.is_some_and(|holder| self.tables.lapsed.contains_key(&holder));
        row.differs
            || has_lapsed_writer
            || self.tables.shared_chunks().bases_of(row).iter().any(|(_, base)| base.differs)
    }
}

/// Must be called when a lease ends or is suspended without a commit. A format version with holes in doubt derives them
/// from the row, and needs nothing here. An earlier one counts the holes as data. The caller stores the row.
pub(crate) fn begin(tables: &mut Tables, row: &mut ChunkRow) {
    if !tables.chunk_table().keeps_doubtful_holes() {
        allocation::forget_holes(tables, row);
    }
}

/// Like [`allocation::data_of`], and includes the holes in doubt.
pub(crate) fn possible_data(tables: &Tables, row: &ChunkRow, size: u64) -> ByteRanges {
    if row.is_uncommitted()
        && let Some((_, base)) = tables.shared_chunks().base_of(row)
    {
        return possible_data(tables, &base, size);
    }
    if !tables.chunk_table().has_doubtful_holes(row) {
        return allocation::data_of(tables, row, size);
    }
    let dense = ChunkRow { holes: ByteRanges::new(), ..row.clone() };
    allocation::data_of(tables, &dense, size)
}

/// Keeps those holes of a chunk that are among the `zeros` of its copies. The others become data for all its holders.
pub(crate) fn resolve(tables: &mut Tables, chunk: ChunkId, zeros: &ByteRanges) {
    let Some(stored) = tables.chunk(chunk) else { return };
    if !stored.is_shared() {
        return count_as_data(tables, stored.position(), &filled_holes(&stored, zeros));
    }
    for (holder, reference) in tables.shared_chunks().references(chunk, usize::MAX) {
        let view = reference.view(stored.clone(), holder.at);
        let filled = filled_holes(&view, zeros);
        if holder.is_live_file() {
            count_as_data(tables, holder.at, &filled);
        } else if !filled.is_empty() {
            correct_references(tables, holder, &filled);
        }
    }
}

/// Removes blocks from the holes that a snapshot or a stand-in has in any chunk of its stack.
fn correct_references(tables: &mut Tables, holder: Holder, blocks: &ByteRanges) {
    let top = match holder.image_table() {
        Some(table) => {
            let key = key::file_chunk(holder.at.0, holder.at.1);
            let image: Option<TreeImage> = tables.row(&key::tree::image(table, &key));
            image.and_then(|image| image.value).map(|value| decode::<Number>(&key, &value).chunk())
        }
        None if holder.table == Holder::STAND_IN => tables.shared_chunks().stand_in(holder.at),
        // A round ships the holes of the file, not those of its pin.
        None => None,
    };
    let Some(top) = top else { return };
    for chunk in tables.shared_chunks().stack_ids(top) {
        let Some(mut reference) = tables.row::<Reference>(&holder.key(chunk)) else { continue };
        if remove(&mut reference.holes, blocks) {
            tables.shared_chunks_mut().set_reference(chunk, holder, Some(&reference));
        }
    }
}

/// Counts the holes in doubt at a position as data, because its chunk is about to be replaced without a reconciliation.
pub(crate) fn give_up(tables: &mut Tables, at: ExtentId) {
    if tables.chunk_at(at.0, at.1).is_some_and(|(_, row)| tables.chunk_table().has_doubtful_holes(&row)) {
        count_as_data(tables, at, &ByteRanges::from_iter(Some(0..FULL_LENGTH)));
    }
}

/// Returns the holes in which a reader may get other bytes than zeros from this chunk.
fn filled_holes(view: &ChunkRow, zeros: &ByteRanges) -> ByteRanges {
    let mut filled = view.holes.clone();
    remove(&mut filled, zeros);
    // A block is a hole only as a whole.
    filled = filled.into_iter().map(blocks_touching).collect();
    match &view.below {
        Some(below) => {
            // Readers take only the patched blocks from a patch.
            let visible: ByteRanges = below.patched.iter().cloned().map(blocks_touching).collect();
            &filled & &visible
        }
        None => filled,
    }
}

/// Removes blocks from the holes at a position of a file, and adds them to its allocated bytes.
fn count_as_data(tables: &mut Tables, (inode, index): ExtentId, blocks: &ByteRanges) {
    let Some(mut file) = tables.inode(inode) else { return };
    let Some((top, row)) = tables.chunk_at(inode, index) else { return };
    // Rounds do not ship holes in doubt. The file counts as changed, so that a mirror gets the holes that remain.
    tables.rows.mark_changed(&key::inode(inode));
    if blocks.is_empty() {
        return;
    }
    tables.cuts_mut().record_pins(top, &row);
    let recount = Recount::begin(tables, (inode, &file), file.size, [index]);
    // A patch has inherited the holes of the chunks underneath it.
    let mut stack = tables.shared_chunks().bases_of(&row);
    stack.push((top, row));
    for (chunk, mut view) in stack {
        if remove(&mut view.holes, blocks) {
            tables.put_chunk(chunk, &view);
        }
    }
    Recount::finish(recount, tables, &mut file);
    tables.put_inode(inode, &file);
}

/// Removes `blocks` from `ranges`. Returns whether any was there.
fn remove(ranges: &mut ByteRanges, blocks: &ByteRanges) -> bool {
    let has_any = blocks.iter().any(|range| ranges.overlaps(range));
    for range in blocks.iter() {
        ranges.remove(range.clone());
    }
    has_any
}
