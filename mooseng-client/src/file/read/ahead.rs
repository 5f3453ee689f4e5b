//! The read-ahead policy. Pure: one small state per open file.
//!
//! The window is time × rate: what the program reads during a few fetches. A slow program holds little memory, and
//! distant or slow servers get more concurrent requests.

use std::ops::Range;
use std::time::Duration;

use crate::file::write::buffer::PIECE_SIZE;

const WINDOW_FIRST: u64 = 1 << 20;
/// The window grows to this size at any rate, because the kernel itself requests this much at once.
const WINDOW_MIN: u64 = 4 << 20;
const WINDOW_MAX: u64 = 32 << 20;
/// The window lasts for this many consecutive fetches. It is refilled when half is used, and some fetches are slow.
const FETCHES: u128 = 4;
/// The kernel's own read-ahead sends concurrent requests that arrive out of order, so a read this far from the expected
/// offset still counts as sequential.
const TOLERANCE: u64 = 2 << 20;
/// Bytes read sequentially before prefetching starts; one request of this size is enough.
const TRIGGER: u64 = 128 << 10;

/// The times by which the window is sized.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Timing {
    pub(crate) now: Duration,
    /// How long it takes to fetch a piece.
    pub(crate) fetch: Duration,
}

/// Tracks the reads of one open file.
#[derive(Debug, Default, Clone)]
pub(crate) struct ReadAhead {
    next: u64,
    in_sequence: u64,
    window: u64,
    fetched_to: u64,
    /// The time and read offset of the last refill.
    refilled: (Duration, u64),
}

impl ReadAhead {
    /// Records a read and returns the pieces to fetch now (numbered from the start of the file), including the one
    /// being read.
    pub(crate) fn on_read(&mut self, offset: u64, length: u64, file_size: u64, timing: Timing) -> Range<u64> {
        let sequential = offset.abs_diff(self.next) <= TOLERANCE && (self.next > 0 || offset == 0);
        let end = offset + length;
        if !sequential {
            *self = Self { next: end, in_sequence: length, fetched_to: offset, ..Self::default() };
            return 0..0;
        }
        self.next = self.next.max(end);
        self.in_sequence = self.in_sequence.saturating_add(length);
        if self.in_sequence < TRIGGER {
            return 0..0;
        }
        if self.window == 0 {
            self.window = WINDOW_FIRST;
            self.fetched_to = offset;
        }
        // Refill when half of the window is used, so that the fetches overlap with the program's work.
        if self.fetched_to.saturating_sub(self.next) > self.window / 2 && self.fetched_to > offset {
            return 0..0;
        }
        let target = (self.next + self.window).min(file_size.next_multiple_of(PIECE_SIZE));
        let from = self.fetched_to.max(offset) / PIECE_SIZE;
        let to = target.div_ceil(PIECE_SIZE).min(file_size.div_ceil(PIECE_SIZE));
        self.resize(timing);
        if from >= to {
            return 0..0;
        }
        self.fetched_to = to * PIECE_SIZE;
        from..to
    }

    /// Moves the window towards what the rate since the last refill needs, by a factor of two at most.
    fn resize(&mut self, timing: Timing) {
        let (then, was_at) = std::mem::replace(&mut self.refilled, (timing.now, self.next));
        let passed_us = timing.now.saturating_sub(then).as_micros().max(1);
        let needed = u128::from(self.next - was_at) * timing.fetch.as_micros() * FETCHES / passed_us;
        let needed = u64::try_from(needed).unwrap_or(u64::MAX).clamp(WINDOW_MIN, WINDOW_MAX);
        self.window = needed.clamp(self.window / 2, self.window * 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn small_initial_read_fetches_nothing() {
        assert!(ReadAhead::default().on_read(0, 4096, 100 * MIB, Timing::default()).is_empty());
    }

    #[test]
    fn random_reads_fetch_nothing() {
        let mut ahead = ReadAhead::default();
        for offset in [50 * MIB, 3 * MIB, 90 * MIB, 20 * MIB, 70 * MIB] {
            assert!(ahead.on_read(offset, 4096, 100 * MIB, Timing::default()).is_empty(), "{offset}");
        }
    }

    #[test]
    fn sequential_reads_fetch_each_piece_once_with_growing_window() {
        let mut ahead = ReadAhead::default();
        let size = 64 * MIB + 5;
        let mut fetched = Vec::new();
        let mut longest = 0;
        let mut at = 0;
        while at < size {
            let length = (128 << 10).min(size - at);
            let pieces = ahead.on_read(at, length, size, Timing::default());
            longest = longest.max(pieces.end.saturating_sub(at / MIB));
            fetched.extend(pieces);
            assert!(fetched.contains(&(at / MIB)), "{at} is not fetched");
            at += length;
        }
        assert_eq!(fetched, (0..65).collect::<Vec<_>>());
        assert!((4..=6).contains(&longest), "{longest}");
    }

    #[test]
    fn reordered_reads_count_as_sequential() {
        let mut ahead = ReadAhead::default();
        let mut fetched = Vec::new();
        for offset in [0, 2, 1, 3, 5, 4, 6, 7] {
            fetched.extend(ahead.on_read(offset * (256 << 10), 256 << 10, 100 * MIB, Timing::default()));
        }
        assert!(fetched.len() >= 2, "{fetched:?}");
        let mut once = fetched.clone();
        once.dedup();
        assert_eq!(once, fetched);
    }

    #[test]
    fn seek_resets_window() {
        let mut ahead = ReadAhead::default();
        for i in 0..8 {
            ahead.on_read(i * MIB, MIB, 100 * MIB, Timing::default());
        }
        assert!(ahead.on_read(60 * MIB, 4096, 100 * MIB, Timing::default()).is_empty());
        assert_eq!(ahead.on_read(60 * MIB + 4096, 256 << 10, 100 * MIB, Timing::default()), 60..62);
    }

    #[test]
    fn window_follows_read_rate_and_fetch_time() {
        let (mut ahead, mut at, mut now) = (ReadAhead::default(), 0, Duration::ZERO);
        for (ms_per_mib, fetch_ms, window_mib) in [(1, 3, 12), (1, 50, 32), (10, 50, 20), (1000, 50, 4)] {
            for _ in 0..200 {
                now += Duration::from_millis(ms_per_mib);
                ahead.on_read(at, MIB, 1 << 40, Timing { now, fetch: Duration::from_millis(fetch_ms) });
                at += MIB;
            }
            assert_eq!(ahead.window, window_mib * MIB);
        }
    }
}
