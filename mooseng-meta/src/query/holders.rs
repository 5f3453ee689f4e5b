//! Finds the files that show a chunk, including those in every snapshot.
//!
//! A *position* is a file and a chunk index. Before its row changes, the old value, an *image*, is stored in the
//! *table* of the newest snapshot that needs it. A snapshot reads the first image at or after its own number, or else
//! the live row. An object's *cover* is the set of snapshots that may contain it (docs/design/snapshots.md).

use mooseng_types::{ChunkId, ChunkIndex, InodeId};

use crate::key::{self, tree};
use crate::sharing::Holder;
use crate::tables::SharedChunks;
use crate::tree_snapshot::{Cover, TreeImage};

/// A file with more chunks is taken to have one in common with each of its snapshots.
const COMPARED_MAX: usize = 32;

impl SharedChunks<'_> {
    /// Returns the files that show a chunk, from the references after `cursor`, and the next cursor, which is empty at
    /// the end. It stops once it has found `limit` files, or has read `limit` references.
    #[must_use]
    pub fn holders_of(self, chunk: ChunkId, cursor: &[u8], limit: usize) -> (Vec<InodeId>, Vec<u8>) {
        if let Some(own) = self.tables.chunk(chunk).filter(|row| !row.is_shared()) {
            return (self.files_of(Holder::file(own.position())), Vec::new());
        }
        let prefix = tree::numbered(tree::REFERENCES, chunk.raw());
        let mut files = Vec::new();
        let keys =
            self.tables.rows.collect(&prefix, &[&prefix, cursor].concat(), limit, |key, _| key.to_vec());
        for (count, reference) in (1..).zip(keys) {
            files.extend(self.files_of(Holder::in_key(&reference)));
            if files.len() >= limit || count >= limit {
                return (files, key::after(&reference[prefix.len()..]));
            }
        }
        (files, Vec::new())
    }

    /// Returns a file's versions in the snapshots that still read chunks of its own. A lost history that has removed
    /// those snapshots may have overwritten the chunks.
    #[must_use]
    pub fn dependent_versions(self, file: InodeId) -> Vec<InodeId> {
        let tables = self.tables;
        let cover = (!self.tables.trees().tree_snapshots().is_empty()).then(|| tables.rows.cover(file));
        let Some(cover) = cover.filter(|cover| tables.rows.trees.newest(cover).is_some()) else {
            return Vec::new();
        };
        let chunks = tables.chunks_from(file, ChunkIndex::from_raw(0), COMPARED_MAX + 1);
        let own = chunks.iter().filter(|(_, chunk)| !tables.shared_chunks().is_shared_chunk(*chunk));
        // A snapshot reads a live chunk if it is newer than the last image of that chunk's position.
        let imaged = own.map(|(index, _)| self.image_before(&key::file_chunk(file, *index), u64::MAX));
        // The snapshots with numbers above `after` depend on the file. `None` means that it has no chunk of its own.
        let after = if chunks.len() > COMPARED_MAX { Some(0) } else { imaged.min() };
        match after {
            Some(after) => self.versions(file, &cover, after, u64::MAX),
            None => Vec::new(),
        }
    }

    /// Returns the files that read through a reference. Snapshots use it back to the previous image of its position.
    fn files_of(self, holder: Holder) -> Vec<InodeId> {
        let rows = &self.tables.rows;
        let (file, index) = holder.at;
        let key = key::file_chunk(file, index);
        let live = holder.is_live_file().then_some(file);
        // `last` is the newest snapshot that can read through the reference. Without a `cover`, none does.
        let (cover, last) = match holder.image_table() {
            Some(table) => (rows.row::<TreeImage>(&tree::image(table, &key)).map(|image| image.cover), table),
            None if self.tables.trees().tree_snapshots().is_empty() => (None, u64::MAX),
            None => (live.map(|inode| rows.cover(inode)), u64::MAX),
        };
        let versions = cover.map(|cover| self.versions(file, &cover, self.image_before(&key, last), last));
        live.into_iter().chain(versions.unwrap_or_default()).collect()
    }

    /// Returns the last table before this one with an image of a row, or 0.
    pub(super) fn image_before(self, key: &[u8], table: u64) -> u64 {
        let images = self.tables.rows.head(key).0;
        images.iter().map(|(number, _)| *number).rfind(|number| *number < table).unwrap_or(0)
    }

    /// Returns the inode numbers that a file has in those snapshots of a cover whose numbers are above `after`, up to
    /// `last`.
    fn versions(self, file: InodeId, cover: &Cover, after: u64, last: u64) -> Vec<InodeId> {
        let rows = &self.tables.rows;
        let has_file = |number: &u64| *number > after && !rows.is_born_after(file, *number);
        rows.trees
            .covered(cover, last)
            .take_while(has_file)
            .filter_map(|number| rows.file_in(number, file))
            .collect()
    }
}
