//! Queries by which a cell finds the content of a lost chunk in another cell of its junction.
//!
//! A *content tag* identifies the bytes of a chunk in all cells (docs/design/mirrors.md).

use mooseng_types::{ChunkId, InodeId};

use crate::chunk::ChunkRow;
use crate::codec::Writer;
use crate::codec::v1::{FORMAT, open};
use crate::staged_chunks::{Position, WantedExtent};
use crate::tables::Imports;

impl Imports<'_> {
    /// Returns the chunk at a position of a file. If there is a patch, that is the patch.
    #[must_use]
    #[doc(hidden)]
    pub fn placed_chunk(self, (inode, index): Position) -> Option<(ChunkId, ChunkRow)> {
        self.tables.chunk_at(inode, index)
    }

    /// Returns what identifies a file's version in every member of a shared directory.
    #[must_use]
    #[doc(hidden)]
    pub fn file_version(self, inode: InodeId) -> Option<Vec<u8>> {
        let path = self.tables.path_table().path_of(inode)?;
        let mut w = Writer::new(FORMAT, 64);
        w.path_key(&path);
        w.dot(self.tables.path_table().path_row(&path).held_by(inode)?.dot);
        Some(w.finish())
    }

    fn file_with_version(self, version: &[u8]) -> Option<InodeId> {
        let mut r = open(version).ok()?;
        let path = r.path_key().ok()?;
        let dot = r.dot().ok()?;
        Some(self.tables.path_table().path_row(&path).placed(dot)?.inode)
    }

    /// Returns the chunks that have the content which another cell has lost: those with its tag, and then that of the
    /// same [version of the file](Self::file_version). The members of a shared directory do not learn of tags that
    /// repair or a restore changes, so the tag alone could miss the chunk.
    #[must_use]
    #[doc(hidden)]
    pub fn replacements(self, lost: &WantedExtent, file_version: &[u8]) -> Vec<(ChunkId, ChunkRow)> {
        let of_file = |inode| {
            self.tables.chunk_at(inode, lost.index).filter(|(chunk, row)| {
                // Another cell knows a leased chunk's tag only while a cut has suspended the lease.
                let is_idle = row.lease.is_none() || self.tables.cuts().content_tag(*chunk, row) == lost.tag;
                !row.is_uncommitted() && is_idle && row.valid_length >= lost.valid_length
            })
        };
        let mut chunks = self.chunks_with(lost);
        // `chunks_with` uses the index of tags, which lacks a tag that a merged patch has passed on. The chunk at the
        // same position may have it.
        chunks.extend(
            of_file(lost.inode)
                .filter(|(chunk, row)| self.tables.cuts().content_tag(*chunk, row) == lost.tag),
        );
        chunks.extend(self.file_with_version(file_version).and_then(of_file));
        chunks
    }
}
