//! The failure history of a lease: retry backoff, and grace periods for servers that may return. Pure.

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
    /// A server with a transient fault, when it began, and its grace period.
    waiting_for: Option<(ServerId, Duration, Duration)>,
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
        match &mut self.waiting_for {
            Some((other, since, longest)) if *other == server => {
                // A server that announced its shutdown keeps the longer period once it is unreachable.
                *longest = grace.max(*longest);
                now.saturating_sub(*since) >= *longest
            }
            _ => {
                self.waiting_for = Some((server, now, grace));
                // The backoff for another server does not carry over.
                self.pause = PAUSE_FIRST;
                self.not_before = now + PAUSE_FIRST;
                false
            }
        }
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
}
