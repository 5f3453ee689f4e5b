//! Sizes write-back or read-ahead from the measured rate and latency. Pure.
//!
//! The window is twice what the servers deliver in the *base latency*, which is that of the smallest window. While disks
//! and links have room, more transfers take no longer, so the window doubles with each round. Once they queue, the rate
//! stops rising and so does the window. docs/design/data-path.md has the reasons.

use std::time::Duration;

use super::congestion::BULK_BYTES;
use crate::pure::chunk::PIECE_SIZE;

const PIECE: usize = PIECE_SIZE as usize;
/// Each transfer has its own connection. Reads and writes together stay below the default `principal_connections_max`.
const TRANSFERS_MAX: usize = 384;
/// The window holds no more than the servers deliver in this time, so a slow link or an overloaded disk gets few transfers.
const LATENCY_MAX: Duration = Duration::from_secs(1);
/// A round that has not ended after this time is evaluated as it is.
const ROUND_MAX: Duration = Duration::from_secs(1);
/// The base latency is the lowest of this many rounds. The first ones of a stream also open connections and fill buffers,
/// and a base that is too high would keep a large window on saturated servers.
const BASE_ROUNDS: usize = 3;
/// The *span* is the data that may wait for a transfer or be in one. This is its size for each transfer, in pieces. One
/// file then has about this many transfers in each of its chunks, and a larger window reaches more disks.
pub(crate) const SPAN_PER_TRANSFER: usize = 8;
/// The span holds no more than the servers deliver in this time, so that dirty data is sent before it expires.
const SPAN_TIME_MAX: Duration = Duration::from_secs(2);
/// The smallest span, which absorbs a burst of writes.
pub(crate) const SPAN_MIN: usize = 64 << 20;

/// The number of bulk transfers that may be in flight in one direction, and the memory that they may use.
#[derive(Debug)]
pub(crate) struct Window {
    smallest: usize,
    largest: usize,
    transfers: usize,
    span_bytes: usize,
    base_latency: Duration,
    /// The latencies of the last rounds with the smallest window, oldest first.
    at_smallest: [Duration; BASE_ROUNDS],
    /// The mean latency of the last round that had a transfer.
    latency: Duration,
    round: Round,
}

/// The transfers that have ended since the window was last sized.
#[derive(Debug, Default)]
struct Round {
    begun: Duration,
    transfers: u32,
    bytes: usize,
    total_latency: Duration,
}

impl Window {
    /// Creates a window of `smallest` transfers. It grows until they take half of `budget_bytes`.
    pub(crate) fn new(smallest: usize, budget_bytes: usize) -> Self {
        Self {
            smallest,
            largest: (budget_bytes / PIECE / 2).min(TRANSFERS_MAX),
            transfers: smallest,
            span_bytes: SPAN_MIN,
            base_latency: Duration::ZERO,
            at_smallest: [Duration::ZERO; BASE_ROUNDS],
            latency: Duration::ZERO,
            round: Round::default(),
        }
    }

    /// Returns how many transfers may be in flight.
    pub(crate) fn transfers(&self) -> usize {
        self.transfers
    }

    /// Returns how many bytes may wait for a transfer or be in one, if the budget allows it.
    pub(crate) fn span_bytes(&self) -> usize {
        self.span_bytes
    }

    /// Returns how long a transfer takes.
    pub(crate) fn latency(&self) -> Duration {
        self.latency
    }

    /// Changes the size below which the window does not shrink.
    pub(crate) fn set_smallest(&mut self, smallest: usize) {
        self.smallest = smallest;
        self.transfers = self.transfers.max(smallest);
    }

    /// Records a successful transfer.
    pub(crate) fn completed(&mut self, bytes: usize, begun: Duration, now: Duration) {
        if bytes < BULK_BYTES {
            return;
        }
        if self.round.transfers == 0 {
            // A pause before the first transfer says nothing about the servers.
            self.round.begun = self.round.begun.max(begun);
        }
        self.round.transfers += 1;
        self.round.bytes += bytes;
        self.round.total_latency += now.saturating_sub(begun);
        if self.round.transfers as usize >= self.transfers {
            self.end_round(now);
        }
    }

    /// Shrinks a window that is idle, or whose transfers do not end. To be called about once a second.
    pub(crate) fn tick(&mut self, now: Duration) {
        if now >= self.round.begun + ROUND_MAX {
            self.end_round(now);
        }
    }

    /// A base that is too low for a new load shrinks the window to its smallest size, and is then measured anew.
    fn update_base(&mut self) {
        if self.transfers > self.smallest {
            self.base_latency = self.base_latency.min(self.latency);
            return;
        }
        self.at_smallest.rotate_left(1);
        self.at_smallest[BASE_ROUNDS - 1] = self.latency;
        self.base_latency = self.at_smallest.into_iter().min().unwrap_or_default();
    }

    fn end_round(&mut self, now: Duration) {
        let round = std::mem::replace(&mut self.round, Round { begun: now, ..Round::default() });
        if round.transfers > 0 {
            self.latency = round.total_latency / round.transfers;
            self.update_base();
        }
        // Slow transfers that end together would otherwise look like a fast link.
        let lasted = now.saturating_sub(round.begun).max(self.latency);
        // Scales an amount of this round to what the servers deliver in `time`, at the same rate.
        let within = |amount: usize, time: Duration| {
            let scaled = amount as u128 * time.as_micros() / lasted.as_micros().max(1);
            usize::try_from(scaled).unwrap_or(usize::MAX)
        };
        let wanted = within(round.transfers as usize, (2 * self.base_latency).min(LATENCY_MAX));
        // One short round may have met a pause of the program, so it can at most halve the window.
        let least = if lasted < ROUND_MAX { self.transfers / 2 } else { 0 };
        self.transfers = wanted.clamp(least, 2 * self.transfers).min(self.largest).max(self.smallest);

        let spread = SPAN_PER_TRANSFER * self.transfers * PIECE;
        self.span_bytes = spread.min(within(round.bytes, SPAN_TIME_MAX)).max(SPAN_MIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: usize = 1 << 30;

    /// A window that is kept full, and the time.
    struct Load {
        window: Window,
        now: Duration,
    }

    impl Load {
        fn new(budget_bytes: usize) -> Self {
            Self { window: Window::new(8, budget_bytes), now: Duration::ZERO }
        }

        /// Runs rounds against servers that need `latency_ms` for a piece, and deliver at most `mib_per_s`. Returns the
        /// window's transfers and its span in MiB.
        fn run(&mut self, rounds: usize, latency_ms: u64, mib_per_s: f64) -> (usize, usize) {
            for _ in 0..rounds {
                let transfers = self.window.transfers();
                let queued = Duration::from_secs_f64(transfers as f64 / mib_per_s);
                let begun = self.now;
                self.now += queued.max(Duration::from_millis(latency_ms));
                for _ in 0..transfers {
                    self.window.completed(PIECE, begun, self.now);
                }
            }
            (self.window.transfers(), self.window.span_bytes() >> 20)
        }
    }

    #[test]
    fn window_is_twice_what_the_servers_deliver_in_their_latency() {
        assert_eq!(Load::new(GIB).run(6, 50, 1000.0), (100, 800), "slow disks, within six rounds");
        assert_eq!(Load::new(GIB).run(99, 50, 1000.0), (100, 800), "it stays there");
        assert_eq!(Load::new(4 * GIB).run(99, 10, 10_000.0), (200, 1600), "100 Gbit/s");
        assert_eq!(Load::new(GIB).run(99, 1, 500.0), (16, 128), "the smallest window already queues");
    }

    #[test]
    fn window_stays_within_the_budget_and_the_connections() {
        assert_eq!(Load::new(64 << 20).run(99, 100, 1e6).0, 32);
        assert_eq!(Load::new(4 << 20).run(99, 100, 1e6).0, 8);
        assert_eq!(Load::new(64 * GIB).run(99, 100, 1e6).0, TRANSFERS_MAX);
    }

    #[test]
    fn slow_link_gets_the_smallest_window() {
        assert_eq!(Load::new(GIB).run(99, 1, 0.25), (8, 64));
        let mut load = Load::new(GIB);
        load.run(9, 50, 1000.0);
        assert_eq!(load.run(1, 50, 0.25), (8, 64));
    }

    #[test]
    fn window_shrinks_while_nothing_ends() {
        let mut load = Load::new(GIB);
        load.run(9, 50, 1000.0);
        load.window.tick(load.now + ROUND_MAX / 2);
        assert_eq!(load.window.transfers(), 100);
        load.window.tick(load.now + ROUND_MAX);
        assert_eq!((load.window.transfers(), load.window.span_bytes()), (8, SPAN_MIN));
    }

    #[test]
    fn window_adapts_to_disks_after_cached_data() {
        let mut load = Load::new(GIB);
        assert_eq!(load.run(9, 2, 10_000.0).0, 40);
        assert_eq!(load.run(12, 50, 1000.0).0, 100);
    }

    #[test]
    fn slow_start_does_not_enlarge_the_window_of_saturated_servers() {
        let mut load = Load::new(GIB);
        load.run(2, 200, 500.0);
        assert_eq!(load.run(99, 1, 500.0), (16, 128));
    }

    #[test]
    fn small_transfers_do_not_count() {
        let mut window = Window::new(8, GIB);
        for _ in 0..99 {
            window.completed(4096, Duration::ZERO, Duration::from_millis(50));
        }
        assert_eq!((window.transfers(), window.latency()), (8, Duration::ZERO));
    }
}
