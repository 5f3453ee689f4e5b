//! A token bucket that limits bytes per second by returning how long to sleep. Unused capacity accumulates for at most
//! one second.

use std::time::Duration;

/// A bandwidth limiter.
#[derive(Debug)]
pub struct TokenBucket {
    /// 0 for unlimited.
    bytes_per_s: u64,
    /// The time until which earlier transfers use up the budget.
    free_at: Duration,
}

impl TokenBucket {
    /// Creates a limiter; 0 means unlimited.
    pub fn new(bytes_per_s: u64) -> Self {
        Self { bytes_per_s, free_at: Duration::ZERO }
    }

    /// Changes the rate for future transfers.
    pub fn set(&mut self, bytes_per_s: u64) {
        self.bytes_per_s = bytes_per_s;
    }

    /// Accounts for transferred bytes and returns how long to sleep.
    pub fn spend(&mut self, now: Duration, bytes: u64) -> Duration {
        if self.bytes_per_s == 0 {
            return Duration::ZERO;
        }
        let saved_from = now.saturating_sub(Duration::from_secs(1));
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_s);
        let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.free_at = self.free_at.max(saved_from).saturating_add(cost);
        self.free_at.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bucket_allows_one_second_burst_then_delays() {
        let mut bucket = TokenBucket::new(1000);
        let at = Duration::from_secs(100);
        assert_eq!(bucket.spend(at, 1000), Duration::ZERO);
        assert_eq!(bucket.spend(at, 500), Duration::from_millis(500));
        assert_eq!(bucket.spend(at, 500), Duration::from_secs(1), "the next one waits for both");
        assert_eq!(bucket.spend(at * 2, 1000), Duration::ZERO);
        assert_eq!(TokenBucket::new(0).spend(at, u64::MAX), Duration::ZERO);
    }

    proptest! {
        #[test]
        fn rate_stays_below_limit_when_delays_are_honoured(
            rate in 1u64..1 << 30, moves in prop::collection::vec((0u64..1 << 21, 0u64..2000), 1..100),
        ) {
            let mut bucket = TokenBucket::new(rate);
            let begun = Duration::from_secs(10);
            let mut now = begun;
            let mut moved = 0u64;
            for (bytes, pause_ms) in moves {
                now += bucket.spend(now, bytes) + Duration::from_millis(pause_ms);
                moved += bytes;
                // Allow for a burst of one second and the overshoot of one piece.
                let allowed = rate as f64 * ((now - begun).as_secs_f64() + 1.0) + 1.0;
                prop_assert!(moved as f64 <= allowed * 1.000_001, "{moved} of {allowed}");
            }
        }
    }
}
