//! Tracks which blocks of a file hold data, and keeps their sum in its inode (docs/design/sparse-files.md).
//!
//! In case of doubt, both count a block as data: a program that takes data for a hole would drop it from a copy or a
//! backup. The exception is [holes in doubt](super::doubtful_holes), which programs are not shown.

use mooseng_types::allocation::BlockChanges;
use mooseng_types::{ByteRanges, CHUNK_SIZE, ChunkIndex, FormatVersion, InodeId};

use crate::chunk::{ChunkRow, bytes};
use crate::inode::InodeRow;
use crate::tables::Tables;

/// Returns the ranges of a chunk below `length` that are not holes.
pub(super) fn outside_holes(row: &ChunkRow, length: u32) -> ByteRanges {
    if length == 0 { ByteRanges::new() } else { row.holes.gaps(&(0..length)).collect() }
}

/// Returns the committed data at a chunk's position in a file of `size` bytes. Until its first commit, a chunk stands
/// for the one underneath it, or for the inline data.
pub(crate) fn data_of(tables: &Tables, row: &ChunkRow, size: u64) -> ByteRanges {
    if !row.is_uncommitted() {
        return outside_holes(row, row.valid_length.min(row.inside(size)));
    }
    match tables.shared_chunks().base_of(row) {
        Some((_, base)) => outside_holes(&base, base.valid_length.min(base.inside(size))),
        None => inline_data(tables, row.inode, row.index),
    }
}

/// Returns the range that inline data occupies at this index.
pub(crate) fn inline_data(tables: &Tables, inode: InodeId, index: ChunkIndex) -> ByteRanges {
    let inline = (index.raw() == 0).then(|| tables.inline(inode)).flatten();
    inline.filter(|data| !data.is_empty()).map(|data| 0..data.len() as u32).into_iter().collect()
}

/// Returns the bytes of data at these distinct indexes of a file of `size` bytes.
pub(crate) fn measure(tables: &Tables, inode: InodeId, indexes: &[ChunkIndex], size: u64) -> u64 {
    let bytes_at = |index: &ChunkIndex| match tables.chunk_at(inode, *index) {
        Some((_, row)) => bytes(&data_of(tables, &row, size)),
        None => bytes(&inline_data(tables, inode, *index)),
    };
    indexes.iter().map(bytes_at).sum()
}

/// The update of a file's allocated bytes by a command that changes its content or size.
pub(crate) struct Recount {
    inode: InodeId,
    indexes: Vec<ChunkIndex>,
    /// The allocated bytes at all other indexes.
    elsewhere: u64,
}

impl Recount {
    /// Measures the chunks at `indexes` before they change. The file will have `size` bytes. Returns `None` if no
    /// count is needed.
    pub(crate) fn begin(
        tables: &Tables,
        (inode, file): (InodeId, &InodeRow),
        size: u64,
        indexes: impl IntoIterator<Item = ChunkIndex>,
    ) -> Option<Self> {
        if tables.format_version < FormatVersion::POSIX || size == 0 {
            return None;
        }
        let mut indexes: Vec<_> = indexes.into_iter().collect();
        // A resize also changes the count of the chunk in which the shorter of the two sizes ends.
        let end = file.size.min(size);
        if size != file.size && !end.is_multiple_of(CHUNK_SIZE) {
            indexes.extend(ChunkIndex::of_offset(end));
        }
        indexes.sort_unstable();
        indexes.dedup();
        let here = measure(tables, inode, &indexes, file.size);
        Some(Self { inode, indexes, elsewhere: file.allocated.unwrap_or(file.size).saturating_sub(here) })
    }

    /// Measures the same chunks again, and updates the file, which has its new size. If `begin` has returned `None`,
    /// the file counts as fully allocated.
    pub(crate) fn finish(this: Option<Self>, tables: &Tables, file: &mut InodeRow) {
        let total = this.map(|allocation| {
            allocation.elsewhere + measure(tables, allocation.inode, &allocation.indexes, file.size)
        });
        set_allocated(file, total.unwrap_or(file.size));
    }
}

/// Stores the count. `None` stands for a file that is fully allocated.
fn set_allocated(file: &mut InodeRow, bytes: u64) {
    file.allocated = (bytes < file.size).then_some(bytes);
}

/// Updates the count after the inline data has grown by `growth` bytes, in a file that had `old_size` bytes.
pub(crate) fn inline_grew(tables: &Tables, file: &mut InodeRow, old_size: u64, growth: u64) {
    if tables.format_version >= FormatVersion::POSIX {
        set_allocated(file, file.allocated.unwrap_or(old_size) + growth);
    }
}

/// Raises the count of a file that another cell has shipped to the data in its chunks. The source counts its holes in doubt
/// as holes, but does not ship them.
pub(crate) fn count_shipped_data(tables: &Tables, inode: InodeId, file: &mut InodeRow) {
    let Some(counted) = file.allocated else { return };
    if !tables.chunk_table().keeps_doubtful_holes() {
        return;
    }
    let mut indexes = vec![ChunkIndex::from_raw(0)];
    for (index, _) in tables.chunks_from(inode, ChunkIndex::from_raw(1), usize::MAX) {
        indexes.push(index);
    }
    let measured = measure(tables, inode, &indexes, file.size);
    set_allocated(file, counted.max(measured));
}

/// Returns the holes of a chunk after a commit that leaves the file with `size` bytes. A writer that
/// reports no changes may have written anywhere.
pub(crate) fn holes_after(
    tables: &Tables,
    row: &ChunkRow,
    changes: Option<&BlockChanges>,
    size: u64,
) -> ByteRanges {
    match changes {
        Some(changes) => changes.holes_after(&data_of(tables, row, size), row.inside(size)),
        None => ByteRanges::new(),
    }
}

/// Counts a chunk's holes as data, because its copies may hold bytes that no commit has reported. The caller stores
/// the row.
pub(crate) fn forget_holes(tables: &mut Tables, row: &mut ChunkRow) {
    if row.holes.is_empty() {
        return;
    }
    let Some(mut file) = tables.inode(row.inode) else { return };
    let before = bytes(&data_of(tables, row, file.size));
    row.holes.clear();
    let total = file.allocated.unwrap_or(file.size) + bytes(&data_of(tables, row, file.size)) - before;
    set_allocated(&mut file, total);
    tables.put_inode(row.inode, &file);
}
