//! Queries about file locks.

use mooseng_types::{ChunkId, InodeId};

use crate::chunk::ChunkRow;
use crate::locks::Locks;
use crate::tables::SessionTable;

impl<'a> SessionTable<'a> {
    /// Returns the file locks.
    #[must_use]
    pub fn locks(self) -> &'a Locks {
        &self.tables.locks
    }

    /// Whether a former lock holder may still be able to write to a chunk, because its copies have not adopted a later
    /// version.
    #[must_use]
    pub fn is_unfenced(self, chunk: ChunkId) -> bool {
        let is_unfenced = |row: ChunkRow| {
            let noted = self.locks().file(row.inode).and_then(|file| file.unfenced.get(&chunk));
            noted.is_some_and(|version| row.committed <= *version)
        };
        !self.locks().files.is_empty() && self.tables.chunk(chunk).is_some_and(is_unfenced)
    }

    /// Whether `is_unfenced` holds for a chunk of this file.
    #[must_use]
    pub fn has_unfenced_chunks(self, inode: InodeId) -> bool {
        self.locks()
            .file(inode)
            .is_some_and(|file| file.unfenced.keys().any(|chunk| self.is_unfenced(*chunk)))
    }
}
