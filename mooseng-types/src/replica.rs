//! Identifies what a chunkserver stores: a full copy of a chunk, or one shard of an erasure-coded chunk.

use std::fmt;

use crate::id::ChunkId;

/// A copy or a shard of a chunk. The index is part of file names, checksum seeds, tokens and reports, so that a shard
/// is never mistaken for a copy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Part {
    chunk: ChunkId,
    index: u8,
}

impl Part {
    /// Maximum data shards per chunk.
    pub const DATA_MAX: u8 = 32;
    /// Maximum parity shards per chunk.
    pub const PARITY_MAX: u8 = 16;
    /// The highest index.
    pub const INDEX_MAX: u8 = Self::DATA_MAX + Self::PARITY_MAX;

    /// A full copy of the chunk.
    #[must_use]
    pub const fn whole(chunk: ChunkId) -> Self {
        Self { chunk, index: 0 }
    }

    /// Returns the replica with this index: 0 is a full copy, 1 to k are data shards, k + 1 to k + m are parity shards.
    /// Returns `None` above [`Part::INDEX_MAX`].
    #[must_use]
    pub const fn new(chunk: ChunkId, index: u8) -> Option<Self> {
        if index > Self::INDEX_MAX { None } else { Some(Self { chunk, index }) }
    }

    /// Returns the chunk.
    #[must_use]
    pub const fn chunk(self) -> ChunkId {
        self.chunk
    }

    /// Returns the shard index; 0 is a full copy.
    #[must_use]
    pub const fn index(self) -> u8 {
        self.index
    }

    /// Whether it is a full copy.
    #[must_use]
    pub const fn is_whole(self) -> bool {
        self.index == 0
    }
}

impl fmt::Debug for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_whole() { write!(f, "{}", self.chunk) } else { write!(f, "{}p{}", self.chunk, self.index) }
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_says_what_it_is_and_has_an_index_of_a_stripe() {
        let chunk = ChunkId::from_raw(7);
        assert_eq!(Part::new(chunk, 0), Some(Part::whole(chunk)));
        assert_eq!(Part::new(chunk, Part::INDEX_MAX + 1), None);
        let part = Part::new(chunk, 3).unwrap();
        assert_eq!((part.chunk(), part.index(), part.is_whole()), (chunk, 3, false));
        assert_eq!(format!("{} {part}", Part::whole(chunk)), "c7 c7p3");
    }
}
