//! Identifies what a chunkserver stores: a full copy of a chunk, or one shard of an erasure-coded chunk.

use std::fmt;

use crate::id::ChunkId;

/// A copy or a shard of a chunk. The index is part of file names, checksum seeds, tokens and reports, so that a shard
/// is never mistaken for a copy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId {
    chunk: ChunkId,
    index: u8,
}

impl ReplicaId {
    /// Maximum data shards per chunk.
    pub const DATA_MAX: u8 = 32;
    /// Maximum parity shards per chunk.
    pub const PARITY_MAX: u8 = 16;
    /// The highest index.
    pub const INDEX_MAX: u8 = Self::DATA_MAX + Self::PARITY_MAX;

    /// A full copy of the chunk.
    #[must_use]
    pub const fn full_copy(chunk: ChunkId) -> Self {
        Self { chunk, index: 0 }
    }

    /// Returns the replica with this index: 0 is a full copy, 1 to k are data shards, k + 1 to k + m are parity shards.
    /// Returns `None` above [`ReplicaId::INDEX_MAX`].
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
    pub const fn is_full_copy(self) -> bool {
        self.index == 0
    }
}

impl fmt::Debug for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_full_copy() {
            write!(f, "{}", self.chunk)
        } else {
            write!(f, "{}p{}", self.chunk, self.index)
        }
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_id_displays_and_bounds_its_index() {
        let chunk = ChunkId::from_raw(7);
        assert_eq!(ReplicaId::new(chunk, 0), Some(ReplicaId::full_copy(chunk)));
        assert_eq!(ReplicaId::new(chunk, ReplicaId::INDEX_MAX + 1), None);
        let replica = ReplicaId::new(chunk, 3).unwrap();
        assert_eq!((replica.chunk(), replica.index(), replica.is_full_copy()), (chunk, 3, false));
        assert_eq!(format!("{} {replica}", ReplicaId::full_copy(chunk)), "c7 c7p3");
    }
}
