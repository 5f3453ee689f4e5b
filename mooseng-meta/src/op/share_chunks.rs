//! The masters' share of `copy_file_range(2)`: gives a file the chunks of another.

use mooseng_types::{CHUNK_SIZE, ChunkId, ChunkIndex, FILE_SIZE_MAX, FsError, InodeId, TimeNs, snapshot};

use super::allocation::Recount;
use super::attr;
use crate::chunk::ChunkRow;
use crate::inode::InodeRow;
use crate::pin::ExtentId;
use crate::reply::Reply;
use crate::sharing::Holder;
use crate::tables::{SharedChunksMut, Tables};

/// A range that begins at a chunk in both files, and ends with a chunk or with both files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShareChunks {
    /// Its start in the source, which may be in a snapshot.
    pub from: ExtentId,
    /// Its start in the file that changes.
    pub to: ExtentId,
    /// Its length in bytes.
    pub length: u64,
}

impl SharedChunksMut<'_> {
    /// Gives an empty position a committed chunk, as another position sees it.
    pub(super) fn share_extent(&mut self, chunk: ChunkId, view: ChunkRow, (inode, index): ExtentId) {
        self.hold_extent(chunk, &view, Holder::file((inode, index)));
        self.tables.place_chunk(chunk, inode, index);
        self.tables.cuts_mut().mark_chunk_changed(chunk, &ChunkRow { inode, index, ..view });
    }
}

impl ShareChunks {
    pub(crate) fn end(&self) -> u64 {
        let (_, first) = self.to;
        first.start().saturating_add(self.length)
    }

    fn indexes(&self, first: ChunkIndex) -> impl Iterator<Item = ChunkIndex> {
        (0..self.length.div_ceil(CHUNK_SIZE))
            .filter_map(move |step| ChunkIndex::of_offset(first.start() + step * CHUNK_SIZE))
    }

    /// Whether the chunks can be shared. If not, the client copies the bytes itself, as it does if a writer has one of
    /// the chunks or the classes differ.
    fn is_possible(&self, tables: &Tables, source: &InodeRow, target: &InodeRow) -> bool {
        let (source_inode, source_first) = self.from;
        let (target_inode, _) = self.to;
        let is_leased = |inode: InodeId, index: ChunkIndex| {
            tables.chunk_at(inode, index).is_some_and(|(_, row)| row.lease.is_some())
        };
        let is_idle = |(inode, first): ExtentId| {
            tables.inline(inode).is_none()
                && (tables.rows.trees.shows(inode)
                    || !self.indexes(first).any(|index| is_leased(inode, index)))
        };
        // Until a restore is confirmed, a returning server may show that a lost history has changed or merged a chunk.
        let may_be_sought = |index| {
            let found = tables.chunk_at(source_inode, index);
            found.is_some_and(|(chunk, row)| {
                !tables.shared_chunks().is_shared_chunk(chunk)
                    && !tables.timelines().lost_versions(chunk, &row).is_empty()
            })
        };
        let is_sought = tables.shared_chunks().supports_integrity()
            && tables.timeline.holds_deletions
            && self.indexes(source_first).any(may_be_sought);
        let source_end = source_first.start() + self.length;
        let ends_both = source_end == source.size && self.end() >= target.size;
        let ends_with_chunk = source_end <= source.size && self.length.is_multiple_of(CHUNK_SIZE);
        !tables.is_shared()
            && !is_sought
            && source_inode != target_inode
            && source.class == target.class
            && (ends_both || ends_with_chunk)
            && is_idle(self.from)
            && is_idle(self.to)
            && (self.end() <= target.size
                || attr::lease_conflict(tables, target_inode, self.end(), None).is_none())
    }

    pub(crate) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        let (source_inode, source_first) = self.from;
        let (inode, target_first) = self.to;
        let source = tables.need_file(source_inode)?;
        let mut file = tables.need_file(inode)?;
        file.flags.check_unrestricted()?;
        if !(1..=snapshot::SHARED_BYTES_MAX).contains(&self.length) || self.end() > FILE_SIZE_MAX {
            return Err(FsError::Invalid);
        }
        if !self.is_possible(tables, &source, &file) {
            return Err(FsError::NotSupported);
        }

        let size = file.size.max(self.end());
        let recount = Recount::begin(tables, (inode, &file), size, self.indexes(target_first));
        for (from, to) in self.indexes(source_first).zip(self.indexes(target_first)) {
            // Removing the target's chunk may give the source's chunk to a snapshot, so the source's row is read
            // afterwards.
            if let Some((chunk, row)) = tables.chunk_at(inode, to) {
                tables.kill_chunk(chunk, row);
            }
            if let Some((chunk, view)) = tables
                .chunk_at(source_inode, from)
                .and_then(|(chunk, row)| tables.cuts().committed(chunk, &row))
            {
                tables.shared_chunks_mut().share_extent(chunk, view, (inode, to));
            }
        }
        file.count_change();
        tables.set_size(&mut file, size);
        Recount::finish(recount, tables, &mut file);
        file.touch(stamp);
        tables.put_inode(inode, &file);
        Ok(Reply::Attr(file.attr(inode)))
    }
}
