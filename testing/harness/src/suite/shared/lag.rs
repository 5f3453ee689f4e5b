//! Models the lag of the kernel's name cache, as "Where a kernel may lag" in `docs/consistency.md` lists it.
//!
//! A call that may miss a completed change is backdated to the end of that change, so that the checker sees the two as
//! concurrent. Only a call that found an entry qualifies: the kernel caches "no such file" only in idle directories,
//! and file contents are revalidated on `open`. A mount always sees its own changes.

use std::time::Duration;

/// The client repeats an invalidation for the last time after this long. It also bounds how long a pending
/// invalidation may take once nothing blocks it, which a program cannot observe.
const INVALIDATION_MAX: Duration = Duration::from_secs(1);
/// A client acknowledges a recall early if a program holds a directory lock and has waited this long.
const LOCK_WAIT: Duration = Duration::from_millis(5);

/// How a call relates to the kernel's name cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// It found an entry and changed nothing.
    Found,
    /// It created or removed a name.
    Changed,
    /// It renamed the first name to the second.
    Renamed,
    /// It found no entry, or its outcome is unknown.
    None,
}

/// A call on a shared name or directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) mount: usize,
    pub(super) interval: Interval,
    /// The names that it uses; equal unless it is a rename.
    pub(super) names: [&'static str; 2],
    pub(super) effect: Effect,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Interval {
    pub(super) start: Duration,
    /// `Duration::MAX` for a call that never returned.
    pub(super) end: Duration,
}

impl Interval {
    /// Whether a change during this interval may still be invisible at `now`.
    fn delays(self, change: Interval, now: Duration) -> bool {
        let overlaps = self.start <= change.end && change.start <= self.end;
        overlaps && now <= self.end.max(change.end).saturating_add(INVALIDATION_MAX)
    }
}

/// The periods in which one mount's kernel may miss invalidations.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// Freezes of the mount and changes of leader, which affect every name.
    outages: Vec<Interval>,
    /// Calls that may have held a directory lock while they waited, which affect the old name of a renamed file.
    lock_waits: Vec<Interval>,
}

impl Lag {
    pub(super) fn add_outage(&mut self, outage: Interval) {
        self.outages.push(outage);
    }

    /// Records a call of this mount on any object.
    pub(super) fn add_call(&mut self, call: Interval) {
        if call.end - call.start >= LOCK_WAIT {
            self.lock_waits.push(call);
        }
    }

    /// Returns the earliest time whose state `read` may show, given all `calls` on its object.
    pub(super) fn earliest_view(&self, read: &Call, calls: &[Call]) -> Duration {
        let (now, name) = (read.interval.start, read.names[0]);
        if read.effect != Effect::Found {
            return now;
        }
        let earlier = || calls.iter().filter(|call| call.names.contains(&name) && call.interval.start < now);
        let local = || earlier().filter(|call| call.mount == read.mount);
        let is_complete = |call: &&Call| {
            matches!(call.effect, Effect::Changed | Effect::Renamed) && call.interval.end < now
        };
        let may_be_missed = |change: &&Call| {
            let delays = |interval: &Interval| interval.delays(change.interval, now);
            let is_old_name = change.effect == Effect::Renamed && change.names[0] == name;
            // The reply to a local call on this name may have been in flight during the change.
            local().any(|call| delays(&call.interval))
                || self.outages.iter().any(delays)
                || is_old_name && self.lock_waits.iter().any(delays)
        };
        let foreign = earlier().filter(is_complete).filter(|change| change.mount != read.mount);
        let oldest_missed = foreign.filter(may_be_missed).map(|change| change.interval.end).min();
        let own =
            local().filter(is_complete).map(|change| change.interval.end + Duration::from_nanos(1)).max();
        oldest_missed.unwrap_or(now).max(own.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interval(start: u64, end: u64) -> Interval {
        Interval { start: Duration::from_millis(start), end: Duration::from_millis(end) }
    }

    fn call(mount: usize, start: u64, end: u64, effect: Effect) -> Call {
        let names = if effect == Effect::Renamed { ["a", "b"] } else { ["a"; 2] };
        Call { mount, interval: interval(start, end), names, effect }
    }

    /// Returns the earliest view, in ms, of a lookup of `a` on mount 0 at `now`.
    fn view(lag: &Lag, now: u64, calls: &[Call]) -> u128 {
        lag.earliest_view(&call(0, now, now, Effect::Found), calls).as_millis()
    }

    #[test]
    fn change_without_a_race_is_visible_at_once() {
        let calls = [call(0, 0, 5, Effect::Found), call(1, 10, 20, Effect::Changed)];
        assert_eq!(view(&Lag::default(), 21, &calls), 21);
    }

    #[test]
    fn reply_in_flight_lags_until_the_last_invalidation() {
        let calls = [call(0, 5, 15, Effect::Found), call(1, 10, 20, Effect::Changed)];
        assert_eq!([500, 1200].map(|now| view(&Lag::default(), now, &calls)), [20, 1200]);
        let miss = call(0, 500, 500, Effect::None);
        assert_eq!(Lag::default().earliest_view(&miss, &calls), miss.interval.start);
    }

    #[test]
    fn own_change_ends_the_lag() {
        let calls = [
            call(0, 5, 15, Effect::Found),
            call(1, 10, 20, Effect::Changed),
            call(0, 30, 40, Effect::Changed),
        ];
        assert_eq!(view(&Lag::default(), 500, &calls), 40);
    }

    #[test]
    fn lock_wait_delays_only_renames() {
        let (mut short, mut long) = (Lag::default(), Lag::default());
        short.add_call(interval(12, 16));
        long.add_call(interval(12, 17));
        let [rename, unlink] = [Effect::Renamed, Effect::Changed].map(|effect| [call(1, 10, 20, effect)]);
        assert_eq!(
            [view(&long, 30, &rename), view(&long, 30, &unlink), view(&short, 30, &rename)],
            [20, 30, 30]
        );
    }

    #[test]
    fn outage_delays_only_overlapping_changes() {
        let mut lag = Lag::default();
        lag.add_outage(interval(100, 4000));
        let calls = [call(1, 10, 20, Effect::Changed), call(1, 200, 300, Effect::Changed)];
        assert_eq!([4500, 6000].map(|now| view(&lag, now, &calls)), [300, 6000]);
    }
}
