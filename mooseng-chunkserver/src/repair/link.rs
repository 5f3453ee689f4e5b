//! Decides how many fetches a server's network link carries at once. Uses no threads or clocks.
//!
//! The disks' schedulers cannot protect clients on a link that is slower than the disks, where each fetch takes a share
//! from them. The number of fetches therefore grows only while their data arrives quickly.

use std::time::Duration;

/// A piece whose bytes arrive more slowly shows that the link is full. A link of 1 Gbit/s then carries about six fetches.
const FAST_BYTES_PER_S: u128 = 20 << 20;
/// A shorter piece says nothing about the link.
const MEASURED_BYTES_MIN: usize = 128 << 10;
/// The fast pieces in a row that show a fast link. A single one may have fitted into a shaper's burst.
const FAST_PIECES_MIN: u32 = 2;
/// The time that a new fetch gets to show its effect before another is added.
const GROWTH_INTERVAL: Duration = Duration::from_millis(20);

/// What a server has learned about its link.
#[derive(Debug)]
pub(crate) struct Link {
    /// The number of fetches that is always allowed.
    floor: usize,
    fetches_max: usize,
    fast_in_a_row: u32,
    next_growth: Duration,
}

impl Link {
    /// Creates the state of a link that always carries `floor` fetches.
    pub(crate) fn new(floor: usize) -> Self {
        Self { floor, fetches_max: floor, fast_in_a_row: 0, next_growth: Duration::ZERO }
    }

    /// Returns the number of fetches that may use the link at once.
    pub(crate) fn fetches_max(&self) -> usize {
        self.fetches_max
    }

    /// Whether the link has room for long pieces, and for requests ahead.
    pub(crate) fn is_fast(&self) -> bool {
        self.fast_in_a_row >= FAST_PIECES_MIN
    }

    /// Records a piece that took `time` from its first byte to its last, while `fetches` were running.
    pub(crate) fn record(&mut self, now: Duration, bytes: usize, time: Duration, fetches: usize) {
        if bytes < MEASURED_BYTES_MIN {
            return;
        }
        let is_slow = (bytes as u128) * 1_000_000 < FAST_BYTES_PER_S * time.as_micros();
        if is_slow {
            self.fast_in_a_row = 0;
            self.fetches_max = self.floor.max(self.fetches_max - 1);
            return;
        }
        self.fast_in_a_row = self.fast_in_a_row.saturating_add(1);
        // A limit that is not reached proves nothing, and would later admit a burst.
        if self.is_fast() && fetches >= self.fetches_max && now >= self.next_growth {
            self.fetches_max += 1;
            self.next_growth = now + GROWTH_INTERVAL;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the most fetches that a link of this speed gets to carry in a minute, if the disks could take 240.
    fn most_fetches(mbit_per_s: u64) -> usize {
        let mut link = Link::new(4);
        let mut now = Duration::ZERO;
        let mut most = 0;
        let alone = Duration::from_micros((8 << 20) / mbit_per_s);
        while now < Duration::from_secs(60) {
            let fetches = link.fetches_max().min(240);
            most = most.max(fetches);
            now += alone;
            link.record(now, 1 << 20, alone * fetches as u32, fetches);
        }
        most
    }

    #[test]
    fn fetches_grow_with_the_link() {
        assert_eq!([2, 100, 1000, 10_000, 100_000].map(most_fetches), [4, 4, 6, 60, 240]);
    }

    #[test]
    fn unused_room_and_short_pieces_change_nothing() {
        let mut link = Link::new(4);
        for second in 0..100 {
            link.record(Duration::from_secs(second), 1 << 20, Duration::ZERO, 3);
            link.record(Duration::from_secs(second), 4096, Duration::from_secs(1), 4);
        }
        assert!(link.is_fast() && link.fetches_max() == 4);
        link.record(Duration::from_secs(100), 1 << 20, Duration::from_secs(1), 4);
        assert!(!link.is_fast() && link.fetches_max() == 4);
    }
}
