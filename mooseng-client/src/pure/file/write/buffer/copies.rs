//! Pieces that chunkservers are copying into the file. They have no data here, but count as in flight: two overlapping
//! writes could reach the copies of a chunk in different orders.

use bytes::Bytes;

use super::{InFlight, WriteBuffer};
use crate::pure::chunk::PIECE_SIZE;

impl WriteBuffer {
    /// Whether the whole piece at `offset` has no dirty data and is not being copied.
    pub(crate) fn is_vacant(&self, offset: u64) -> bool {
        let piece = offset..offset + PIECE_SIZE;
        self.dirty.range(piece.clone()).next().is_none()
            && self.in_flight.range(piece).next().is_none()
            && !self.copies.contains(&offset)
    }

    /// Marks a vacant piece as being copied. Returns the number that the copy has among the writes.
    pub(crate) fn begin_copy(&mut self, offset: u64) -> u64 {
        self.copies.insert(offset);
        self.writes += 1;
        self.writes
    }

    /// Removes that mark.
    pub(crate) fn end_copy(&mut self, offset: u64) {
        self.copies.remove(&offset);
    }

    /// Queues the data of a failed copy like a failed write, ahead of anything written over it since. `since` is the
    /// number that `begin_copy` returned.
    pub(crate) fn resend(&mut self, offset: u64, data: Bytes, since: u64) {
        self.bytes += data.len();
        self.in_flight
            .insert(offset, InFlight { data, since, appended: false, sending: false, is_hole: false });
    }
}
