//! The bytes of an extent that may still grow.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;
use mooseng_env::{Buffer, BufferPool};

use crate::pure::chunk::PIECE_SIZE;

/// Storage for an extent. Small extents use the allocator; those expected to fill a piece use recycled memory, because
/// faulting in fresh memory costs more than the copy.
#[derive(Debug)]
pub(super) enum Growing {
    Few(Vec<u8>),
    Piece(Filled),
}

/// The filled prefix of a piece buffer.
#[derive(Debug)]
pub(super) struct Filled {
    buffer: Buffer,
    length: usize,
}

impl AsRef<[u8]> for Filled {
    fn as_ref(&self) -> &[u8] {
        &self.buffer[..self.length]
    }
}

impl Default for Growing {
    fn default() -> Self {
        Self::Few(Vec::new())
    }
}

impl Deref for Growing {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Few(bytes) => bytes,
            Self::Piece(filled) => filled.as_ref(),
        }
    }
}

impl DerefMut for Growing {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Few(bytes) => bytes,
            Self::Piece(Filled { buffer, length }) => &mut buffer[..*length],
        }
    }
}

impl Growing {
    /// Whether this many bytes can be appended without reallocating.
    pub(super) fn has_capacity(&self, more: usize) -> bool {
        match self {
            Self::Few(bytes) => bytes.len() + more <= bytes.capacity(),
            Self::Piece(_) => true,
        }
    }

    /// Reserves a full piece at once instead of doubling, from the pool if it has a buffer. Pool memory is fully
    /// resident; allocated memory only as far as it is used.
    pub(super) fn become_piece(&mut self, pool: Option<&Arc<BufferPool>>) {
        let Self::Few(bytes) = self else { return };
        match pool.and_then(|pool| pool.try_take(PIECE_SIZE as usize)) {
            Some(mut buffer) => {
                let length = bytes.len();
                buffer[..length].copy_from_slice(bytes);
                *self = Self::Piece(Filled { buffer, length });
            }
            None => bytes.reserve_exact(PIECE_SIZE as usize - bytes.len()),
        }
    }

    /// Appends bytes; the total is at most one piece.
    pub(super) fn append(&mut self, more: &[u8]) {
        match self {
            Self::Few(bytes) => bytes.extend_from_slice(more),
            Self::Piece(Filled { buffer, length }) => {
                buffer[*length..*length + more.len()].copy_from_slice(more);
                *length += more.len();
            }
        }
    }

    /// Keeps the first `length` bytes.
    pub(super) fn truncate(&mut self, length: usize) {
        match self {
            Self::Few(bytes) => bytes.truncate(length),
            Self::Piece(filled) => filled.length = filled.length.min(length),
        }
    }

    /// Freezes the bytes. Their memory returns to the pool when the last reference is dropped.
    pub(super) fn into_bytes(self) -> Bytes {
        match self {
            Self::Few(bytes) => bytes.into(),
            Self::Piece(filled) => Bytes::from_owner(filled),
        }
    }
}
