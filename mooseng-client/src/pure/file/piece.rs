//! A piece of written data, and how pieces overlay stored data. Pure.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;

/// An extent to be sent.
#[derive(Clone)]
pub struct Piece {
    /// The offset in the file.
    pub offset: u64,
    /// The data: at most 1 MiB, never crossing a 1 MiB boundary.
    pub data: Bytes,
    /// The write buffer's epoch when the piece was taken. Clearing the buffer starts a new epoch, and the buffer
    /// ignores the pieces of earlier ones.
    pub(crate) epoch: u64,
    /// The data is the zeros of a punched hole.
    pub(crate) is_hole: bool,
}

impl fmt::Debug for Piece {
    /// Omits the data, which belongs to the user.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes at {}", self.data.len(), self.offset)
    }
}

impl Piece {
    /// Creates a piece that belongs to no buffer.
    pub(crate) fn loose(offset: u64, data: Bytes) -> Self {
        Self { offset, data, epoch: u64::MAX, is_hole: false }
    }

    pub(crate) fn end(&self) -> u64 {
        self.offset + self.data.len() as u64
    }
}

/// Overlays `pieces` on `base`, which starts at `offset` of the file.
pub(crate) fn apply(pieces: &[Piece], offset: u64, base: &mut [u8]) {
    for piece in pieces {
        let at = (piece.offset - offset) as usize;
        base[at..at + piece.data.len()].copy_from_slice(&piece.data);
    }
}

/// Whether `pieces` hold every byte of a range.
pub(crate) fn covers(pieces: &[Piece], offset: u64, length: u64) -> bool {
    let mut spans: Vec<(u64, u64)> = pieces.iter().map(|piece| (piece.offset, piece.end())).collect();
    spans.sort_unstable();
    let mut at = offset;
    for (start, end) in spans {
        if start > at {
            return false;
        }
        at = at.max(end);
    }
    at >= offset + length
}

/// Returns the end of the last of these pieces, or 0.
pub(crate) fn end_of(pieces: &[Piece]) -> u64 {
    pieces.iter().map(Piece::end).max().unwrap_or(0)
}

/// Returns the parts of these pieces that lie within a range.
pub(crate) fn parts_within(pieces: &[Piece], range: Range<u64>) -> impl Iterator<Item = Piece> {
    pieces.iter().filter_map(move |piece| {
        let from = range.start.max(piece.offset);
        let to = range.end.min(piece.end());
        if from >= to {
            return None;
        }
        let in_piece = (from - piece.offset) as usize..(to - piece.offset) as usize;
        Some(Piece::loose(from, piece.data.slice(in_piece)))
    })
}
