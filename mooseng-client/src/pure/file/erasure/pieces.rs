//! Tracks the pieces of a directly erasure-coded chunk. Each is written once, because existing parity is never updated.
//! Pure.

use crate::pure::chunk::PIECE_SIZE;

/// One bit per written piece; a chunk has 64.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Pieces(u64);

/// When a range can be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writable {
    /// Now.
    Now,
    /// Once no more data can be added to the piece.
    Last,
    /// Never.
    Never,
}

impl Pieces {
    /// Marks the piece at this offset of the chunk as written.
    pub(crate) fn add(&mut self, offset: u64) {
        self.0 |= bit_of(offset);
    }

    /// Whether the chunk is full.
    pub(crate) fn are_all(self) -> bool {
        self.0 == u64::MAX
    }

    /// Returns when this range can be written.
    pub(crate) fn writable(self, offset: u64, length: usize) -> Writable {
        if self.0 & bit_of(offset) != 0 || !offset.is_multiple_of(PIECE_SIZE) {
            Writable::Never
        } else if length as u64 == PIECE_SIZE {
            Writable::Now
        } else {
            Writable::Last
        }
    }
}

fn bit_of(offset: u64) -> u64 {
    1_u64.checked_shl(u32::try_from(offset / PIECE_SIZE).unwrap_or(u32::MAX)).unwrap_or(0)
}
