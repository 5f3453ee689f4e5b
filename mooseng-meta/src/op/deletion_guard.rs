//! The last check before a chunk is deleted, which is also active in release builds (docs/design/repair.md).
//!
//! A fault in a command must not become a loss of data on the chunkservers. The check costs three lookups for a chunk.

use mooseng_types::ChunkId;

use crate::chunk::ChunkRow;
use crate::codec::v1::row::Number;
use crate::key;
use crate::tables::{ChunkTable, ChunkTableMut, Tables};

impl ChunkTableMut<'_> {
    /// Records the removal of a chunk's row.
    pub(crate) fn guard_deletion(&mut self, chunk: ChunkId, row: ChunkRow) {
        if self.tables.format_version >= mooseng_types::FormatVersion::INTEGRITY {
            self.tables.removed_chunks.push((chunk, row));
        }
    }
}

impl ChunkTable<'_> {
    /// Whether its file still has a chunk, directly or underneath a patch, or a reference to it exists, such as that of
    /// a snapshot.
    fn is_needed(self, chunk: ChunkId, row: &ChunkRow) -> bool {
        let placed = self.tables.row::<Number>(&key::file_chunk(row.inode, row.index)).map(|row| row.chunk());
        let is_base = |patch| {
            self.tables.chunk(patch).and_then(|row| row.below).is_some_and(|below| below.chunk == chunk)
        };
        placed.is_some_and(|placed| placed == chunk || is_base(placed))
            || !self.tables.shared_chunks().references(chunk, 1).is_empty()
    }
}

/// Puts back the removed chunks that are still needed.
pub(super) fn end_entry(tables: &mut Tables) {
    for (chunk, row) in std::mem::take(&mut tables.removed_chunks) {
        if tables.chunk_table().is_needed(chunk, &row) && tables.chunk(chunk).is_none() {
            tables.rows.delete(&key::dead_chunk(chunk));
            tables.store_chunk(chunk, &row);
            tables.counters.totals.chunks += 1;
            tables.spared_chunk = Some(chunk);
        }
    }
}
