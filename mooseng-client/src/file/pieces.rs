//! Tracks the pieces of a directly erasure-coded chunk. Each is written once, because existing parity is never updated.
//! Pure.

use super::buffer::PIECE_SIZE;

/// One bit per written piece; a chunk has 64.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Pieces(u64);

/// When a range can be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Takes {
    /// Now.
    Now,
    /// Once no more data can be added to the piece.
    Last,
    /// Never.
    Never,
}

impl Pieces {
    /// Marks the piece at this offset of the chunk as written.
    pub(super) fn add(&mut self, offset: u64) {
        self.0 |= bit_of(offset);
    }

    /// Whether the chunk is full.
    pub(super) fn are_all(self) -> bool {
        self.0 == u64::MAX
    }

    /// Returns when this range can be written.
    pub(super) fn takes(self, offset: u64, length: usize) -> Takes {
        match () {
            () if self.0 & bit_of(offset) != 0 || !offset.is_multiple_of(PIECE_SIZE) => Takes::Never,
            () if length as u64 == PIECE_SIZE => Takes::Now,
            () => Takes::Last,
        }
    }
}

fn bit_of(offset: u64) -> u64 {
    1_u64.checked_shl(u32::try_from(offset / PIECE_SIZE).unwrap_or(u32::MAX)).unwrap_or(0)
}
