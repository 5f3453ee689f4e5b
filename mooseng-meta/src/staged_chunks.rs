//! Staged chunks: the data of an inbound round, from its allocation until a file takes it (`docs/design/mirrors.md`).
//!
//! A staged chunk is a detached chunk that is reserved for one position of one file. A position has at most one per
//! source, so rounds that are abandoned again and again do not accumulate versions.

use mooseng_types::{ByteRanges, CellId, ChunkId, ChunkIndex, ChunkVersion, ClassId, InodeId};

use crate::snapshot::ContentTag;

/// An extent's place in this cell: the file and the index.
pub type Position = (InodeId, ChunkIndex);

/// An extent whose data an inbound round needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WantedExtent {
    /// The file, which need not exist yet.
    pub inode: InodeId,
    /// The index in the file.
    pub index: ChunkIndex,
    /// Identifies the bytes.
    pub tag: ContentTag,
    /// How many of them are valid.
    pub valid_length: u32,
    /// The file's storage class.
    pub class: ClassId,
}

impl WantedExtent {
    /// Returns the file and the index.
    #[must_use]
    pub fn position(&self) -> Position {
        (self.inode, self.index)
    }
}

/// A chunk that is reserved for a position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StagedChunk {
    /// The cell whose round wanted it.
    pub source: CellId,
    /// The position.
    pub position: Position,
    /// The detached chunk. It is complete once it is committed.
    pub chunk: ChunkId,
}

/// How a wanted extent differs from a chunk of this cell, according to a chunkserver.
#[derive(Clone, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct ChangedBlocks {
    /// The chunk or patch that it was compared with, its version and its valid length.
    pub base: (ChunkId, ChunkVersion, u32),
    /// The bytes outside these ranges are equal.
    pub ranges: ByteRanges,
}
