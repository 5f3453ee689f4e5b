//! The hybrid logical clock that stamps log entries, and the steady time by which retention is measured. Pure.
//!
//! A stamp is the wall time, or just above the previous stamp if that is later. So stamps rise across restarts, leader
//! changes and clock steps. If a wrong clock has pushed them far ahead, the leader eventually begins a new *era* at the
//! current time: file times recover, and the pair of era and stamp still never goes back.
//!
//! Steady time advances only with the monotonic clock of a running master. The log records its offset from the stamps,
//! and the leader corrects that offset whenever the two drift apart. A wall clock that steps therefore deletes nothing.

use std::time::Duration;

use mooseng_meta::LogClock;
use mooseng_types::TimeNs;

/// Stamps that are less than this ahead of the wall clock run at half speed until it has caught up.
pub const AHEAD_MAX: Duration = Duration::from_secs(60);
/// How long stamps must stay further ahead before a new era begins. A briefly wrong clock must not set file times back.
pub const NEW_ERA_AFTER: Duration = Duration::from_secs(300);
/// The largest uncorrected difference between steady time and what the log implies.
const DRIFT_MAX: Duration = Duration::from_secs(1);
/// An idle leader logs steady time at this interval while something is retained, so that a restart loses no more.
pub const CHECKPOINT_EVERY: Duration = Duration::from_secs(300);

/// An entry that must be logged before the next one: `AdjustClock` with this stamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Adjustment {
    /// The entry's stamp.
    pub stamp: TimeNs,
    /// The steady time at that stamp.
    pub steady: TimeNs,
}

/// One master's clock for one log. `now` is always monotonic time.
#[derive(Clone, Copy, Debug)]
pub struct HybridClock {
    /// The clock as of the latest entry known.
    log: LogClock,
    /// When that entry was stamped or first seen.
    seen_at: Duration,
    /// The steady time at `seen_at`.
    steady: TimeNs,
    /// Since when stamps have been more than [`AHEAD_MAX`] ahead.
    ahead_since: Option<Duration>,
}

/// Returns `time` plus a duration.
pub(crate) fn later(time: TimeNs, by: Duration) -> TimeNs {
    TimeNs::from_raw(time.raw().saturating_add(i64::try_from(by.as_nanos()).unwrap_or(i64::MAX)))
}

/// Returns by how much another cell's stamp is ahead of the wall clock, if that is more than [`AHEAD_MAX`].
///
/// Such a stamp is reported. No clock adopts another cell's stamp, which would spread a wrong clock to every region's
/// file times. Causal order does not need it: a change ranks above what it was made on (`mooseng_meta::crdt`).
#[must_use]
pub fn far_ahead(stamp: TimeNs, wall: TimeNs) -> Option<Duration> {
    let ahead = Duration::from_nanos(u64::try_from(stamp.raw().saturating_sub(wall.raw())).ok()?);
    (ahead > AHEAD_MAX).then_some(ahead)
}

impl HybridClock {
    /// Resumes after the entry that left the log's clock in this state. The time since then is unknown and does not count.
    #[must_use]
    pub fn new(log: LogClock, now: Duration) -> Self {
        Self { log, seen_at: now, steady: log.steady(log.last), ahead_since: None }
    }

    /// Follows entries that another master has stamped.
    pub fn follow(&mut self, log: LogClock, now: Duration) {
        if log != self.log {
            *self = Self { ahead_since: self.ahead_since, ..Self::new(log, now) };
        }
    }

    /// Returns the steady time.
    #[must_use]
    pub fn steady(&self, now: Duration) -> TimeNs {
        later(self.steady, now.saturating_sub(self.seen_at))
    }

    /// Returns how far the stamps are ahead of the wall clock.
    #[must_use]
    pub fn ahead(&self, wall: TimeNs) -> Duration {
        Duration::from_nanos(u64::try_from(self.log.last.raw().saturating_sub(wall.raw())).unwrap_or(0))
    }

    /// Compares the stamps with the wall clock. Returns whether a new era is due.
    pub fn tick(&mut self, now: Duration, wall: TimeNs) -> bool {
        self.ahead_since = (self.ahead(wall) > AHEAD_MAX).then(|| self.ahead_since.unwrap_or(now));
        self.ahead_since.is_some_and(|since| now.saturating_sub(since) >= NEW_ERA_AFTER)
    }

    /// Returns the time since the latest entry.
    #[must_use]
    pub fn idle(&self, now: Duration) -> Duration {
        now.saturating_sub(self.seen_at)
    }

    /// Prepares a batch of entries, and returns the adjustment that must precede it, if any. `is_unused` returns
    /// whether nothing in the log or the state expires by steady time, which may then jump without an entry.
    pub fn prepare(
        &mut self,
        now: Duration,
        wall: TimeNs,
        is_unused: impl FnOnce() -> bool,
    ) -> Option<Adjustment> {
        // An adjustment that sets the stamp back to the wall time begins the new era.
        if self.tick(now, wall) {
            return Some(self.adjust(now, wall));
        }
        // This is the steady time that the other masters would derive from the next stamp.
        let implied = self.log.steady(self.peek(now, wall));
        if u128::from(implied.raw().abs_diff(self.steady(now).raw())) <= DRIFT_MAX.as_nanos() {
            return None;
        }
        if !is_unused() {
            return Some(self.checkpoint(now, wall));
        }
        // Nothing depends on steady time, so adopt the implied value instead of logging a correction.
        self.stamp(now, wall);
        self.steady = implied;
        None
    }

    /// Returns an adjustment that records the current steady time.
    pub fn checkpoint(&mut self, now: Duration, wall: TimeNs) -> Adjustment {
        self.adjust(now, self.peek(now, wall))
    }

    /// Returns the stamp of the next entry.
    pub fn stamp(&mut self, now: Duration, wall: TimeNs) -> TimeNs {
        let stamp = self.peek(now, wall);
        self.steady = self.steady(now);
        self.seen_at = now;
        self.log.observe(stamp);
        stamp
    }

    /// Returns the next stamp without using it: the wall time, or if that is not later, the last stamp plus half the
    /// time since then.
    fn peek(&self, now: Duration, wall: TimeNs) -> TimeNs {
        let slowed = (self.idle(now) / 2).max(Duration::from_nanos(1));
        if wall > self.log.last { wall } else { later(self.log.last, slowed) }
    }

    fn adjust(&mut self, now: Duration, stamp: TimeNs) -> Adjustment {
        let steady = self.steady(now);
        let era = self.log.era;
        self.log.adjust(stamp, steady);
        self.steady = steady;
        self.seen_at = now;
        if self.log.era != era {
            self.ahead_since = None;
        }
        Adjustment { stamp, steady }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const START: i64 = 1_800_000_000;
    const YEAR: i64 = 365 * 86_400;

    fn at(seconds: i64) -> TimeNs {
        TimeNs::from_timespec(START + seconds, 0)
    }

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn started() -> (HybridClock, LogClock) {
        let log = LogClock { last: at(0), ..LogClock::default() };
        (HybridClock::new(log, Duration::ZERO), log)
    }

    /// Logs one entry as a leader does, and applies it to `log`.
    fn append(clock: &mut HybridClock, log: &mut LogClock, now: Duration, wall: TimeNs) -> TimeNs {
        if let Some(Adjustment { stamp, steady }) = clock.prepare(now, wall, || false) {
            log.adjust(stamp, steady);
        }
        let stamp = clock.stamp(now, wall);
        log.observe(stamp);
        stamp
    }

    #[test]
    fn correct_clock_needs_no_adjustment() {
        let (mut clock, _) = started();
        for second in [1, 2, 5000] {
            assert_eq!(clock.prepare(secs(second as u64), at(second), || false), None);
            assert_eq!(clock.stamp(secs(second as u64), at(second)), at(second));
        }
    }

    #[test]
    fn small_backward_step_is_absorbed() {
        let (mut clock, mut log) = started();
        let stamps: Vec<_> =
            (1..=80).map(|s| append(&mut clock, &mut log, secs(s), at(s as i64 - 30))).collect();
        assert!(stamps.is_sorted_by(|one, next| one < next) && stamps[0] > at(0));
        assert_eq!((stamps[79], log.era), (at(50), 0), "the wall clock has caught up");
    }

    #[test]
    fn far_future_stamps_end_with_a_new_era() {
        let (mut clock, mut log) = started();
        append(&mut clock, &mut log, secs(1), at(YEAR));
        assert!(append(&mut clock, &mut log, secs(2), at(2)) > at(YEAR));
        assert!(append(&mut clock, &mut log, secs(301), at(301)) > at(YEAR));
        assert_eq!(append(&mut clock, &mut log, secs(302), at(302)).timespec().0, START + 302);
        assert_eq!((log.era, log.steady(log.last).timespec().0), (1, START + 302));
    }

    #[test]
    fn unused_steady_time_jumps_without_an_entry() {
        let (mut clock, _) = started();
        assert_eq!(clock.prepare(secs(1), at(YEAR), || true), None);
        assert_eq!(clock.steady(secs(2)), at(YEAR + 1));
    }

    proptest! {
        /// Each event passes time, may step the wall clock, and may replace the leader.
        #[test]
        fn stamps_rise_and_steady_time_never_outruns_real_time(
            events in prop::collection::vec((0..400u64, prop::option::of(-YEAR..YEAR), any::<bool>()), 1..60),
        ) {
            let (mut clock, mut log) = started();
            let mut real = 0;
            let mut error = 0;
            let mut leaders = 1;
            for (passed, step, is_replaced) in events {
                (real, error) = (real + passed, step.unwrap_or(error));
                if is_replaced {
                    (clock, leaders) = (HybridClock::new(log, secs(real)), leaders + 1);
                }
                let before = (log.era, log.last);
                let stamp = append(&mut clock, &mut log, secs(real), at(real as i64 + error));
                prop_assert!((log.era, stamp) > before);
                prop_assert!(log.steady(stamp) <= later(at(real as i64), DRIFT_MAX * (leaders + 1)));
            }
        }
    }
}
