//! The progress of a connection, by which timeouts on bulk data are measured. Pure.
//!
//! A caller samples the kernel's counters only after it has waited for a while, so a prompt reply costs no system
//! call. The first sample is only a baseline: the kernel of a frozen peer also takes data, until its buffer is full.

use std::time::Duration;

use crate::net::Traffic;

/// Tracks for how long a connection has moved no data in either direction.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, Default)]
pub struct Progress {
    /// The last sample, and since when the counters have had its values.
    last: Option<(Traffic, Duration)>,
}

impl Progress {
    /// Records a sample. Returns whether data has moved since the previous one.
    pub fn observe(&mut self, traffic: Traffic, now: Duration) -> bool {
        let Some((before, since)) = self.last else {
            self.last = Some((traffic, now));
            return false;
        };
        let has_moved = traffic.acknowledged_bytes != before.acknowledged_bytes
            || traffic.delivered_segments != before.delivered_segments
            || traffic.received_bytes != before.received_bytes;
        self.last = Some((traffic, if has_moved { now } else { since }));
        has_moved
    }

    /// Returns for how long no data is known to have moved.
    #[must_use]
    pub fn idle(&self, now: Duration) -> Duration {
        self.last.map_or(Duration::ZERO, |(_, since)| now.saturating_sub(since))
    }

    /// Whether the network has delivered none of the sent data for `limit`. The path is then broken, even if it passes
    /// the small packets of a probe.
    #[must_use]
    pub fn is_path_broken(&self, now: Duration, limit: Duration) -> bool {
        self.last.is_some_and(|(traffic, _)| traffic.awaits_network()) && self.idle(now) >= limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn data_in_either_direction_ends_idleness() {
        let mut progress = Progress::default();
        let mut traffic = Traffic { acknowledged_bytes: 500, ..Traffic::default() };
        assert!(!progress.observe(traffic, seconds(1)), "the first sample is a baseline");
        assert!(!progress.observe(traffic, seconds(3)));
        assert_eq!(progress.idle(seconds(4)), seconds(3));
        traffic.acknowledged_bytes += 1;
        assert!(progress.observe(traffic, seconds(5)));
        traffic.delivered_segments += 1;
        assert!(progress.observe(traffic, seconds(6)));
        traffic.received_bytes += 1;
        assert!(progress.observe(traffic, seconds(7)));
        assert_eq!(progress.idle(seconds(8)), seconds(1));
    }

    #[test]
    fn data_that_cannot_leave_the_machine_shows_a_broken_path() {
        let mut progress = Progress::default();
        let without_route = Traffic { queued_bytes: 20_000, peer_window_bytes: 65_000, ..Traffic::default() };
        progress.observe(without_route, seconds(0));
        assert!(!progress.is_path_broken(seconds(2), seconds(3)));
        assert!(progress.is_path_broken(seconds(3), seconds(3)));
    }

    #[test]
    fn peer_that_does_not_read_is_no_broken_path() {
        let mut progress = Progress::default();
        let held_back = Traffic { queued_bytes: 1 << 20, ..Traffic::default() };
        progress.observe(held_back, seconds(0));
        assert!(!progress.is_path_broken(seconds(60), seconds(3)));
        progress.observe(Traffic { in_flight_segments: 10, ..held_back }, seconds(1));
        assert!(!progress.is_path_broken(seconds(2), seconds(3)));
        assert!(progress.is_path_broken(seconds(3), seconds(3)));
    }
}
