//! The masters' time, which a chunkserver uses in place of its own wall clock.
//!
//! The leader states its time in each heartbeat reply, and the monotonic clock carries it forward. Tokens, the quarantine
//! and the scrub schedule therefore work however wrong this machine's clock is.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use mooseng_env::Clock;

use crate::time::Now;

/// In place of an offset: no leader has replied yet.
const UNKNOWN: i64 = i64::MIN;
/// In place of an offset: the leader is of a release that does not state its time.
const UNSTATED: i64 = i64::MIN + 1;
/// While a restore or forced recovery of the masters is unconfirmed, their heartbeat replies put the quarantine's
/// expiry on *hold*. The hold outlasts the last such reply by this time, in which the masters may be restored again.
const HOLD: Duration = Duration::from_secs(3600);

/// The relation of the leader's time to this machine's clocks.
#[derive(Debug)]
pub(crate) struct ClusterClock {
    /// The leader's time at the origin of the monotonic clock.
    offset_ms: AtomicI64,
    skew_ms: AtomicI64,
    /// The monotonic time until which nothing expires.
    held_until_ms: AtomicI64,
}

impl Default for ClusterClock {
    fn default() -> Self {
        Self {
            offset_ms: AtomicI64::new(UNKNOWN),
            skew_ms: AtomicI64::new(0),
            held_until_ms: AtomicI64::new(0),
        }
    }
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

fn wall_ms(clock: &dyn Clock) -> i64 {
    clock.wall().raw() / 1_000_000
}

fn seconds(ms: i64) -> u64 {
    u64::try_from(ms / 1000).unwrap_or(0)
}

impl ClusterClock {
    /// Adopts the time in the leader's reply to a heartbeat that was sent at the monotonic time `sent`.
    pub(crate) fn learn(&self, clock: &dyn Clock, sent: Duration, leader_ns: Option<i64>) {
        let Some(leader_ms) = leader_ns.map(|ns| ns / 1_000_000) else {
            self.skew_ms.store(0, Ordering::Relaxed);
            return self.offset_ms.store(UNSTATED, Ordering::Relaxed);
        };
        let ahead_ms = wall_ms(clock) - leader_ms;
        let now = clock.monotonic();
        self.offset_ms.store(leader_ms.saturating_sub(millis(now)), Ordering::Relaxed);
        // The leader read its clock at some moment of the round trip, so only what lies outside it is skew.
        let skew_ms = ahead_ms - ahead_ms.clamp(0, millis(now.saturating_sub(sent)));
        self.skew_ms.store(skew_ms, Ordering::Relaxed);
    }

    /// Returns how far this machine's wall clock was certainly ahead of the leader's time at the last heartbeat.
    pub(crate) fn skew_ms(&self) -> i64 {
        self.skew_ms.load(Ordering::Relaxed)
    }

    /// Whether a leader has replied since the start, so that the time is as good as it gets.
    pub(crate) fn has_leader_replied(&self) -> bool {
        self.offset_ms.load(Ordering::Relaxed) != UNKNOWN
    }

    /// Returns the leader's time, or this machine's if that is not known.
    pub(crate) fn now(&self, clock: &dyn Clock) -> Now {
        let mono = clock.monotonic();
        let ms = match self.offset_ms.load(Ordering::Relaxed) {
            UNKNOWN | UNSTATED => wall_ms(clock),
            offset_ms => offset_ms.saturating_add(millis(mono)),
        };
        Now { mono, unix_s: seconds(ms) }
    }

    /// Suspends expiry, because restored metadata may refer to quarantined copies.
    pub(crate) fn hold_deletions(&self, now: Duration) {
        self.held_until_ms.store(millis(now + HOLD), Ordering::Relaxed);
    }

    /// Returns the time by which data may be deleted: the earlier of the leader's and this machine's, so that one wrong
    /// clock deletes nothing. `None` until a leader has replied, and during a hold.
    pub(crate) fn deletion_time(&self, clock: &dyn Clock) -> Option<Now> {
        let is_held = millis(clock.monotonic()) < self.held_until_ms.load(Ordering::Relaxed);
        (self.has_leader_replied() && !is_held).then(|| {
            let now = self.now(clock);
            Now { unix_s: now.unix_s.min(seconds(wall_ms(clock))), ..now }
        })
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::TimeNs;

    use super::*;

    /// A machine's monotonic and wall clocks, in seconds.
    #[derive(Debug)]
    struct At(u64, i64);

    impl Clock for At {
        fn monotonic(&self) -> Duration {
            Duration::from_secs(self.0)
        }

        fn wall(&self) -> TimeNs {
            TimeNs::from_timespec(self.1, 0)
        }

        fn sleep(&self, _: Duration) {}
    }

    /// Returns a clock that sent a heartbeat at second 8 and got the leader's time 1000 at second 10.
    fn learned(own_s: i64) -> ClusterClock {
        let clock = ClusterClock::default();
        clock.learn(&At(10, own_s), Duration::from_secs(8), Some(1_000_000_000_000));
        clock
    }

    #[test]
    fn leaders_time_replaces_a_wrong_clock() {
        assert_eq!([9999, 5].map(|own| learned(own).now(&At(15, own)).unix_s), [1005, 1005]);
    }

    #[test]
    fn round_trip_is_not_skew() {
        assert_eq!([995, 1000, 1002, 1007].map(|own| learned(own).skew_ms()), [-5000, 0, 0, 5000]);
    }

    #[test]
    fn deletion_needs_both_clocks() {
        let time = |clock: &ClusterClock, own| clock.deletion_time(&At(10, own)).map(|now| now.unix_s);
        assert_eq!([9999, 5].map(|own| time(&learned(own), own)), [Some(1000), Some(5)]);
        let clock = ClusterClock::default();
        assert_eq!(time(&clock, 9999), None);
        clock.learn(&At(10, 9999), Duration::ZERO, None);
        assert_eq!(time(&clock, 9999), Some(9999), "the leader is of an earlier release");
    }
}
