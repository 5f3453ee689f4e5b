//! Chunk queries.

use mooseng_types::{ChunkId, ChunkIndex, FsError, InodeId, ReplicaId, ServerId};

use crate::chunk::ChunkRow;
use crate::chunk_reservation::position_of;
use crate::codec::v1::row::chunk::DeadChunk;
use crate::codec::v1::row::decode;
use crate::key;
use crate::state::MetaState;
use crate::tables::ChunkTable;

fn id(key: &[u8]) -> ChunkId {
    ChunkId::from_raw(key::number_at(key, 1))
}

impl ChunkTable<'_> {
    /// Returns a file's chunks for `count` indexes starting at `first`. A missing index is a hole; readers also treat a
    /// chunk with committed version 0 as a hole.
    pub fn locate(
        self,
        inode: InodeId,
        first: ChunkIndex,
        count: u32,
    ) -> Result<Vec<(ChunkIndex, ChunkId, ChunkRow)>, FsError> {
        self.tables.need_file(inode)?;
        let end = first.raw().saturating_add(count);
        let mut places = self.tables.chunks_from(inode, first, usize::try_from(count).unwrap_or(usize::MAX));
        places.retain(|(index, _)| index.raw() < end);
        let row = |(index, chunk)| {
            self.tables.shared_chunks().chunk_in(chunk, (inode, index)).map(|row| (index, chunk, row))
        };
        Ok(places.into_iter().filter_map(row).collect())
    }

    /// Returns the patch over an erasure-coded chunk, if any.
    #[must_use]
    pub fn patch_over(self, chunk: ChunkId, row: &ChunkRow) -> Option<(ChunkId, ChunkRow)> {
        self.tables.patch_over(chunk, row)
    }

    /// Returns a file's chunks for up to `limit` indexes starting at `first`. Each patch precedes its underlying chunk.
    pub fn chunks_of(self, inode: InodeId, first: ChunkIndex, limit: usize) -> Result<Vec<ChunkId>, FsError> {
        self.tables.need_file(inode)?;
        let tops = self.tables.chunks_from(inode, first, limit).into_iter();
        Ok(tops.flat_map(|(_, top)| self.tables.shared_chunks().stack_ids(top)).collect())
    }

    /// Returns up to `limit` chunks in id order, starting at `from`.
    #[must_use]
    pub fn chunks(self, from: ChunkId, limit: usize) -> Vec<(ChunkId, ChunkRow)> {
        self.tables.rows.collect(b"c", &key::chunk(from), limit, |key, value| (id(key), decode(key, value)))
    }

    /// Returns up to `limit` dead chunks in id order, starting at `from`, with their copies and shards.
    #[must_use]
    pub fn dead_chunks(self, from: ChunkId, limit: usize) -> Vec<(ChunkId, Vec<(ServerId, ReplicaId)>)> {
        self.tables.rows.collect(b"g", &key::dead_chunk(from), limit, |key, value| {
            let chunk = id(key);
            let DeadChunk(replicas) = decode(key, value);
            let replica = |(server, index)| Some((server, ReplicaId::new(chunk, index)?));
            (chunk, replicas.into_iter().filter_map(replica).collect())
        })
    }

    /// Whether a chunk has a row or a holder. Its copies must then not be deleted.
    #[must_use]
    pub fn is_in_use(self, chunk: ChunkId) -> bool {
        self.tables.chunk(chunk).is_some() || !self.tables.shared_chunks().references(chunk, 1).is_empty()
    }

    /// Returns the last chunk that a faulty command has removed while it was needed, and that was put back.
    #[must_use]
    pub fn spared_chunk(self) -> Option<ChunkId> {
        self.tables.spared_chunk
    }

    /// Whether the chunk was removed from its file and awaits deletion on the servers.
    #[must_use]
    pub fn is_dead(self, chunk: ChunkId) -> bool {
        self.tables.rows.contains(&key::dead_chunk(chunk))
    }

    /// Whether a session may still commit this reserved id, so that its copies must stay.
    #[must_use]
    pub fn is_reserved(self, chunk: ChunkId) -> bool {
        let (first, position) = position_of(chunk);
        self.chunk_reservation(first).is_some_and(|row| row.is_open(position))
    }

    /// Whether this state has issued this chunk id of its cell. An id that it has not issued belongs to a later state.
    #[must_use]
    pub fn has_issued(self, chunk: ChunkId) -> bool {
        chunk.cell() == self.tables.cell && chunk.count() < self.tables.counters.next_chunk
    }

    /// Returns the approximate length of a full copy of the chunk.
    #[must_use]
    pub fn copy_length(self, row: &ChunkRow) -> u64 {
        if row.is_detached() || row.is_shared() {
            return row.valid_length.into();
        }
        let size = self.tables.inode(row.inode).map_or(0, |file| file.size);
        u64::from(row.valid_length).min(size.saturating_sub(row.index.start()))
    }
}

impl MetaState {
    /// Returns a chunk's row, or `None` if it is dead or never existed.
    #[must_use]
    pub fn chunk(&self, chunk: ChunkId) -> Option<ChunkRow> {
        self.tables.chunk(chunk)
    }
}
