//! The extents that punch holes. Pure.

use bytes::Bytes;

use super::{InFlight, WriteBuffer};

impl WriteBuffer {
    /// Buffers a hole within one piece, or returns `false` if it overlaps an extent. Like an extent that must be
    /// resent, a hole merges with no other and precedes all later writes.
    pub(crate) fn punch(&mut self, offset: u64, zeros: Bytes) -> bool {
        let is_free =
            self.overlay(offset, zeros.len() as u64).is_empty() && !self.is_in_flight(offset, zeros.len());
        if is_free {
            self.writes += 1;
            self.bytes += zeros.len();
            let hole =
                InFlight { data: zeros, since: self.writes, appended: false, sending: false, is_hole: true };
            self.in_flight.insert(offset, hole);
        }
        is_free
    }

    /// Discards what waiting holes have beyond the end of the file, which they would otherwise extend. Returns whether
    /// there was any such part.
    pub(crate) fn end_holes_at(&mut self, size: u64) -> bool {
        let before = self.bytes;
        let bytes = &mut self.bytes;
        self.in_flight.retain(|at, extent| {
            if !extent.is_hole || extent.sending {
                return true;
            }
            let kept = size.saturating_sub(*at).min(extent.data.len() as u64) as usize;
            *bytes -= extent.data.len() - kept;
            extent.data.truncate(kept);
            kept > 0
        });
        self.bytes < before
    }
}
