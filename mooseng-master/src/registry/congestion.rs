//! The periods in which nodes cannot connect, because this master is behind with its handshakes. Their silence is then
//! no evidence of a failure. Pure.

use std::time::Duration;

/// A queue of connections that drains within this time makes no node give up its attempt.
const HARMLESS: Duration = Duration::from_millis(500);
/// The time within which a node that has given up tries again.
const RETRY_WITHIN: Duration = Duration::from_secs(4);
/// The longest delay in noticing a failure, so that a lasting flood of connections cannot suspend repair.
const DELAY_MAX: Duration = Duration::from_secs(60);

/// The current or last such period.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Congestion {
    since: Duration,
    until: Duration,
}

impl Congestion {
    /// Records that connections have been waiting to be accepted, without a break, since `since`. Returns whether that
    /// begins a period.
    pub(crate) fn record(&mut self, since: Duration, now: Duration) -> bool {
        if now < since + HARMLESS {
            return false;
        }
        let begins = now >= self.until;
        if begins {
            self.since = now;
        }
        self.until = now + RETRY_WITHIN;
        begins
    }

    /// Returns the time up to which a node's silence counts. During a period that is the period's start, but at most
    /// `DELAY_MAX` ago. It never goes back, so a lost node stays lost.
    pub(crate) fn silence_until(self, now: Duration) -> Duration {
        if now < self.until { self.since.clamp(now.saturating_sub(DELAY_MAX), now) } else { now }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn short_bursts_delay_nothing() {
        let mut congestion = Congestion::default();
        for now in (1..10).map(|second| second * SECOND) {
            assert!(!congestion.record(now - HARMLESS / 2, now));
            assert_eq!(congestion.silence_until(now + HARMLESS), now + HARMLESS);
        }
    }

    #[test]
    fn silence_pauses_for_a_limited_time() {
        let mut congestion = Congestion::default();
        for second in 10..=100 {
            assert_eq!(congestion.record(9 * SECOND, second * SECOND), second == 10);
            assert_eq!(congestion.silence_until(second * SECOND), (second.max(70) - 60) * SECOND);
        }
        assert_eq!(congestion.silence_until(103 * SECOND), 43 * SECOND);
        assert_eq!(congestion.silence_until(104 * SECOND), 104 * SECOND);
    }
}
