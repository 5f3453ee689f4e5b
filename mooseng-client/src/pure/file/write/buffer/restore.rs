//! Returns an extent in flight to the unsent ones. Pure.

use super::growing::Growing;
use super::{Dirty, InFlight, WriteBuffer};
use crate::pure::file::piece::Piece;

impl WriteBuffer {
    /// Requeues a piece that has not become part of the file. Unless other data was written meanwhile, the buffer is as
    /// before the piece was taken: later writes merge with it, and a truncation discards it.
    pub(crate) fn restore(&mut self, piece: &Piece) {
        self.put_back(piece);
        if piece.epoch != self.epoch || piece.is_hole || !self.dirty.is_empty() {
            return;
        }
        if let Some(InFlight { data, since, appended, .. }) = self.in_flight.remove(&piece.offset) {
            self.dirty.insert(piece.offset, Dirty { data: Growing::Few(data.to_vec()), since, appended });
        }
    }
}
