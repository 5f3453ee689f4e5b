//! Retry backoff. Pure; the random number is an argument.

use std::time::Duration;

/// Exponential backoff up to a maximum, with jitter so that clients do not retry in step. It may start with a phase of
/// short waits.
#[derive(Debug, Clone)]
pub struct Backoff {
    next_us: u64,
    longest_us: u64,
    /// The maximum wait until `eager_left_us` of waiting is used up.
    eager_us: u64,
    eager_left_us: u64,
}

impl Backoff {
    /// The backoff while there is no leader. An election takes tens to hundreds of milliseconds, and a late retry
    /// prolongs the stall. After a second, the outage is no longer an election.
    #[must_use]
    pub fn election() -> Self {
        Self { next_us: 2_000, longest_us: 250_000, eager_us: 16_000, eager_left_us: 1_000_000 }
    }

    /// The backoff while a lease is recalled from another client, which usually takes a few milliseconds.
    #[must_use]
    pub fn lease_held() -> Self {
        Self { next_us: 2_000, longest_us: 20_000, eager_us: 0, eager_left_us: 0 }
    }

    /// Returns the next wait, between half of the current step and all of it.
    pub fn next(&mut self, random: u64) -> Duration {
        let step = self.next_us;
        let wait = step / 2 + random % (step / 2 + 1);
        self.eager_left_us = self.eager_left_us.saturating_sub(wait);
        let longest = if self.eager_left_us > 0 { self.eager_us } else { self.longest_us };
        self.next_us = (step * 2).min(longest);
        Duration::from_micros(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_to_maximum_with_bounded_jitter() {
        let mut calm = Backoff::lease_held();
        let waits: Vec<_> = (0..8).map(|_| calm.next(0).as_micros()).collect();
        assert_eq!(waits, [1000, 2000, 4000, 8000, 10_000, 10_000, 10_000, 10_000]);
        let mut late = Backoff::lease_held();
        for _ in 0..100 {
            assert!(late.next(u64::MAX) <= Duration::from_millis(20));
        }
    }

    #[test]
    fn election_backoff_is_short_then_long() {
        for random in [0, u64::MAX] {
            let mut backoff = Backoff::election();
            let mut waited = Duration::ZERO;
            let mut tries = 0;
            while waited < Duration::from_secs(1) {
                let wait = backoff.next(random);
                assert!(wait <= Duration::from_millis(16), "{wait:?} after {waited:?}");
                waited += wait;
                tries += 1;
            }
            assert!(tries < 140, "{tries} tries in a second");
            let later: Vec<_> = (0..10).map(|_| backoff.next(random)).collect();
            assert!(later[9] >= Duration::from_millis(125), "{later:?}");
        }
    }
}
