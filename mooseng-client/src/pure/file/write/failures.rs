//! The failure history of a lease: retry backoff, and grace periods for servers that may return. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::{ChunkCause, ServerId};

use crate::pure::rpc::Timers;

/// The first backoff after a fault; it doubles up to the maximum.
pub(crate) const PAUSE_FIRST: Duration = Duration::from_millis(5);
const PAUSE_LONGEST: Duration = Duration::from_millis(400);
/// How long a busy or stopping server stays in the chain, and how long to wait for another copy when the only one is
/// damaged or gone. A restart takes less.
pub(crate) const GRACE: Duration = Duration::from_secs(3);

/// The time of the next attempt, and since when attempts have failed.
#[derive(Debug, Default)]
pub(crate) struct FailureHistory {
    /// When the first attempt failed; `None` if none has.
    pub(crate) since: Option<Duration>,
    pub(crate) not_before: Duration,
    pause: Duration,
    pub(crate) cause: Option<ChunkCause>,
    /// Each server has its own period. With a shared one, two servers that fail in turn would restart it for ever.
    grace_periods: BTreeMap<ServerId, GracePeriod>,
}

/// The time for which a server with a transient fault is retried.
#[derive(Debug)]
struct GracePeriod {
    start: Duration,
    length: Duration,
}

impl FailureHistory {
    pub(crate) fn pause(&mut self, now: Duration, cause: ChunkCause) {
        self.since.get_or_insert(now);
        self.cause = Some(cause);
        self.pause = (self.pause * 2).clamp(PAUSE_FIRST, PAUSE_LONGEST);
        self.not_before = now + self.pause;
    }

    /// Whether the server's grace period is over. Starts the period if needed.
    pub(crate) fn grace_is_over(
        &mut self,
        server: ServerId,
        cause: ChunkCause,
        now: Duration,
        timers: Timers,
    ) -> bool {
        let grace = if cause == ChunkCause::Unreachable { timers.unreachable_grace() } else { GRACE };
        let Some(period) = self.grace_periods.get_mut(&server) else {
            self.grace_periods.insert(server, GracePeriod { start: now, length: grace });
            // The backoff for another server does not carry over.
            self.pause = PAUSE_FIRST;
            self.not_before = now + PAUSE_FIRST;
            return false;
        };
        // A server that announced its shutdown keeps the longer period once it is unreachable.
        period.length = grace.max(period.length);
        now.saturating_sub(period.start) >= period.length
    }

    /// Whether the last attempt was recent.
    pub(crate) fn is_recent(&self, now: Duration) -> bool {
        now < self.not_before + GRACE
    }

    /// Returns how long attempts have been failing.
    pub(crate) fn lasts(&self, now: Duration) -> Duration {
        self.since.map_or(Duration::ZERO, |since| now.saturating_sub(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_restarts_for_each_failing_server() {
        let mut failures = FailureHistory::default();
        let cause = ChunkCause::Unreachable;
        let [first, second] = [1, 2].map(ServerId::from_raw);
        let mut now = Duration::ZERO;
        while !failures.grace_is_over(first, cause, now, Timers::default()) {
            failures.pause(now, cause);
            now = failures.not_before;
        }
        failures.pause(now, cause);
        assert!(failures.not_before > now + PAUSE_FIRST);
        assert!(!failures.grace_is_over(second, cause, now, Timers::default()));
        assert_eq!(failures.not_before, now + PAUSE_FIRST);
    }

    #[test]
    fn grace_ends_for_servers_that_fail_in_turn() {
        let mut failures = FailureHistory::default();
        let mut is_over = |server, seconds| {
            let now = Duration::from_secs(seconds);
            failures.grace_is_over(ServerId::from_raw(server), ChunkCause::Busy, now, Timers::default())
        };
        assert_eq!([is_over(1, 0), is_over(2, 2), is_over(1, 4), is_over(2, 4)], [false, false, true, false]);
        assert!(is_over(2, 5));
    }
}
