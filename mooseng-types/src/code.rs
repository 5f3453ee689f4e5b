//! Erasure codes: the number of shards of a chunk, and how many may be lost.

use std::fmt;

use crate::geometry::BLOCK_SIZE;
use crate::replica::ReplicaId;

/// A code with data and parity shards. Any set of as many shards as there are data shards suffices to read a chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Code {
    data: u8,
    parity: u8,
}

impl Code {
    /// Returns a code with 1 to 32 data shards and 1 to 16 parity shards, or `None` outside these ranges.
    #[must_use]
    pub const fn new(data: u8, parity: u8) -> Option<Self> {
        let is_known =
            1 <= data && data <= ReplicaId::DATA_MAX && 1 <= parity && parity <= ReplicaId::PARITY_MAX;
        if is_known { Some(Self { data, parity }) } else { None }
    }

    /// Returns the number of data shards.
    #[must_use]
    pub const fn data(self) -> u8 {
        self.data
    }

    /// Returns the number of parity shards, which is how many shards may be lost.
    #[must_use]
    pub const fn parity(self) -> u8 {
        self.parity
    }

    /// Returns the total number of shards.
    #[must_use]
    pub const fn shards(self) -> u8 {
        self.data + self.parity
    }

    /// Returns the bytes in a row: one block of each data shard.
    #[must_use]
    pub const fn row_bytes(self) -> u64 {
        self.data as u64 * BLOCK_SIZE
    }

    /// Returns the length of a shard of a chunk of `length` bytes. Shards count from 1, data first. Block `b` of the
    /// chunk is block `b / data` of shard `b % data + 1`, and a parity block is as long as the first block of its row.
    #[must_use]
    pub fn shard_length(self, index: u8, length: u64) -> u64 {
        let rows = length / self.row_bytes();
        let rest = length % self.row_bytes();
        // The bytes of the last, partial row that lie in earlier shards. A parity shard is as long as the first.
        let before = if index > self.data { 0 } else { u64::from(index.saturating_sub(1)) * BLOCK_SIZE };
        rows * BLOCK_SIZE + rest.saturating_sub(before).min(BLOCK_SIZE)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl fmt::Debug for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_last_row_gives_uneven_shard_lengths() {
        let code = Code::new(3, 2).unwrap();
        assert_eq!((code.to_string().as_str(), code.shards()), ("3+2", 5));
        let lengths = |length| [1, 2, 3, 4, 5].map(|index| code.shard_length(index, length));
        assert_eq!(lengths(0), [0; 5]);
        assert_eq!(lengths(10), [10, 0, 0, 10, 10]);
        let block = BLOCK_SIZE;
        assert_eq!(lengths(4 * block + 1), [2 * block, block + 1, block, 2 * block, 2 * block]);
        assert_eq!(lengths(6 * block), [2 * block; 5]);
        for (data, parity) in [(0, 1), (33, 1), (1, 0), (1, 17)] {
            assert_eq!(Code::new(data, parity), None);
        }
    }
}
