//! The time by which quarantined copies expire: the wall clock, without its forward steps.

use crate::time::Now;

/// A larger difference between the progress of the two clocks is a step of the wall clock.
const STEP_MIN_S: u64 = 5;

/// Defers expiry after a forward step, until the copies that were in quarantine then have had their time.
#[derive(Debug, Default)]
pub(super) struct ExpiryClock {
    last: Option<Now>,
    /// How far expiry is behind the wall clock.
    lag_s: u64,
    /// The expiry time of the last copy that the lag protects.
    until_unix_s: u64,
}

impl ExpiryClock {
    /// Returns the time by which copies expire. `latest` returns the highest expiry time in the quarantine.
    pub(super) fn advance(&mut self, now: Now, latest: impl FnOnce() -> u64) -> u64 {
        let last = self.last.replace(now).unwrap_or(now);
        let expected = last.unix_s.saturating_add(now.mono.saturating_sub(last.mono).as_secs());
        // A forward step adds to the lag, and a backward step takes from it.
        if now.unix_s >= expected.saturating_add(STEP_MIN_S) {
            self.lag_s = self.lag_s.saturating_add(now.unix_s - expected);
            self.until_unix_s = latest();
        } else if now.unix_s.saturating_add(STEP_MIN_S) <= expected {
            self.lag_s = self.lag_s.saturating_sub(expected - now.unix_s);
        }
        // Once all copies from before the step have expired, the lag protects nothing.
        if now.unix_s.saturating_sub(self.lag_s) > self.until_unix_s {
            self.lag_s = 0;
        }
        now.unix_s.saturating_sub(self.lag_s)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn forward_step_expires_nothing_early() {
        let mut clock = ExpiryClock::default();
        let mut at = |mono, unix_s| clock.advance(Now { mono: Duration::from_secs(mono), unix_s }, || 1100);
        assert_eq!([at(0, 1000), at(1, 1001)], [1000, 1001]);
        assert_eq!([at(2, 9002), at(100, 9100)], [1002, 1100], "the copy gets its full time");
        assert_eq!(at(101, 9101), 9101, "later copies are not deferred");
    }

    #[test]
    fn corrected_clock_ends_the_lag() {
        let mut clock = ExpiryClock::default();
        let mut at = |mono, unix_s| clock.advance(Now { mono: Duration::from_secs(mono), unix_s }, || 1100);
        assert_eq!([at(0, 1000), at(1, 9001), at(2, 1002)], [1000, 1001, 1002]);
    }
}
