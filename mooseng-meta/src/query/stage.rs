//! Queries about staged chunks.

use mooseng_types::{CellId, ChunkId};

use crate::chunk::ChunkRow;
use crate::staged_chunks::{StagedChunk, WantedExtent};
use crate::state::MetaState;

impl MetaState {
    /// Returns the chunk that is staged for this content at its position, committed or not.
    #[must_use]
    pub fn staged_for(&self, source: CellId, wanted: &WantedExtent) -> Option<(ChunkId, ChunkRow)> {
        self.tables.staged_for(source, wanted)
    }

    /// Returns up to `limit` staged chunks of all sources, starting at `from`.
    #[must_use]
    pub fn staged_chunks(&self, from: Option<&StagedChunk>, limit: usize) -> Vec<StagedChunk> {
        self.tables.staged_chunks(from, limit)
    }

    /// Returns chunks of this cell that probably have most of the wanted bytes, the likeliest first.
    #[must_use]
    #[doc(hidden)]
    pub fn bases_for(&self, source: CellId, wanted: &WantedExtent) -> Vec<(ChunkId, ChunkRow)> {
        self.tables.bases_for(source, wanted)
    }

    /// Returns the chunk that the wanted one will replace, if it has the wanted bytes and can be shared.
    #[must_use]
    #[doc(hidden)]
    pub fn unchanged_chunk(&self, source: CellId, wanted: &WantedExtent) -> Option<(ChunkId, ChunkRow)> {
        self.tables.unchanged_chunk(source, wanted)
    }

    /// Returns the chunk over which the wanted extent may be staged as a patch.
    #[must_use]
    #[doc(hidden)]
    pub fn patch_base_for(&self, source: CellId, wanted: &WantedExtent) -> Option<(ChunkId, ChunkRow)> {
        self.tables.patch_base_for(source, wanted)
    }

    /// Returns chunks of this cell from which the wanted bytes can be cloned.
    #[must_use]
    pub fn chunks_with(&self, wanted: &WantedExtent) -> Vec<(ChunkId, ChunkRow)> {
        self.tables.chunks_with(wanted)
    }
}
