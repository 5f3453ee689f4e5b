//! Decides when writers are held so that a snapshot can be cut.
//!
//! A cut needs a moment at which no write lease covers committed data. An attempt *holds* new grants and recalls the
//! leases. If they are not back within a time limit, the writers continue, and the next attempt has a longer limit. It
//! starts only when the leases that were late have ended, so that a frozen writer delays other writers once.
//!
//! A writer of many small files has a lease on each recent one. These are *drained* first, while no writer waits, and an
//! attempt continues beyond its limit as long as leases keep coming back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_meta::{CutBlocker, LeaseConflict};
use mooseng_types::{CellId, SessionId};

/// The time limit of the first attempt. [`ROUND_TRIPS`] to the farthest client are added to it.
pub(crate) const HOLD: Duration = Duration::from_secs(1);
/// A recall takes a round trip each to arrive, to write, to sync and to commit.
const ROUND_TRIPS: u32 = 4;
/// The maximum number of times that the limit doubles.
const DOUBLINGS_MAX: u32 = 3;
/// After a failed attempt, writers run for this many times its limit.
const PAUSE_FACTOR: u32 = 2;
/// If no lease has ended for this long, plus the round trips, their holders get the grants that they wait for.
pub(crate) const STALL: Duration = Duration::from_millis(300);
/// With more leases than this, they are drained before an attempt, and listed only every [`LIST_EVERY`].
const FEW_LEASES: usize = 32;
const LIST_EVERY: Duration = Duration::from_millis(100);
/// The time limit for draining.
const DRAIN_MAX: Duration = Duration::from_secs(2);
/// The interval at which a cut is proposed again if it has had no effect.
const PROPOSE_EVERY: Duration = Duration::from_millis(500);
/// A request that has not been repeated for this long is dropped.
const REQUEST_LIFETIME: Duration = Duration::from_secs(30);

/// The progress of a subscriber's request for a cut.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CutStatus {
    /// No cut is requested, or it has been made.
    Idle,
    /// The cut waits for write leases.
    Waiting {
        /// The attempts that have reached their time limit.
        attempts: u32,
        /// A lease that has not been returned.
        blocker: Option<LeaseConflict>,
    },
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Draining {
        until: Duration,
    },
    Holding {
        until: Duration,
        /// The time up to which progress postpones `until`.
        latest: Duration,
        /// The fewest leases seen in this attempt. An exemption lets new leases begin, and so resets this to
        /// `usize::MAX` until the next turn counts them.
        fewest: usize,
        /// When `fewest` was last set.
        fewest_since: Duration,
    },
    Pausing {
        until: Duration,
        /// The leases that outlasted the attempt and have not ended since.
        late: Vec<CutBlocker>,
    },
}

/// The cuts that a cell's leader has been asked for.
#[derive(Debug, Default)]
pub(crate) struct Cutter {
    /// The subscribers that wait, with the time of their last request.
    requests: BTreeMap<CellId, Duration>,
    phase: Phase,
    /// The earliest time of the next proposal.
    propose_at: Duration,
    /// The earliest time of the next turn.
    turn_at: Duration,
    /// The attempts that have reached their time limit.
    attempts: u32,
    /// One of the leases that prevented a cut in the last turn; `None` if there was none.
    blocker: Option<LeaseConflict>,
    /// Sessions that are not held, because they may need a grant before they can return a lease.
    exempt: BTreeSet<SessionId>,
}

impl Cutter {
    /// Records a request.
    pub(crate) fn request(&mut self, subscriber: CellId, now: Duration) {
        self.requests.insert(subscriber, now);
    }

    /// Keeps the recent requests for which `is_waiting` holds. Without any, the writers are released.
    pub(crate) fn retain(&mut self, now: Duration, is_waiting: impl Fn(CellId) -> bool) {
        self.requests.retain(|cell, at| now < *at + REQUEST_LIFETIME && is_waiting(*cell));
        if self.requests.is_empty() {
            *self = Self::default();
        }
    }

    /// Returns the subscribers for which to propose a cut now, if any.
    pub(crate) fn take_proposal(&mut self, now: Duration) -> Option<Vec<CellId>> {
        let is_due = self.is_holding() && self.blocker.is_none() && self.propose_at <= now;
        is_due.then(|| {
            self.propose_at = now + PROPOSE_EVERY;
            self.requests.keys().copied().collect()
        })
    }

    /// Records that a grant or commit overtook the proposed cut, so that the next proposal is due at once.
    pub(crate) fn overtaken(&mut self) {
        self.propose_at = Duration::ZERO;
    }

    /// Whether any subscriber waits.
    pub(crate) fn is_active(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Whether the leases should be listed for another turn.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.turn_at <= now
    }

    /// Whether new grants are held.
    pub(crate) fn is_holding(&self) -> bool {
        matches!(self.phase, Phase::Holding { .. })
    }

    /// Whether this session's new grants are held.
    pub(crate) fn holds(&self, session: SessionId) -> bool {
        self.is_holding() && !self.exempt.contains(&session)
    }

    /// Whether the last turn has let some sessions pass.
    pub(crate) fn has_exemptions(&self) -> bool {
        !self.exempt.is_empty()
    }

    /// Returns the progress of a subscriber's request.
    pub(crate) fn status(&self, subscriber: CellId) -> CutStatus {
        match self.requests.contains_key(&subscriber) {
            true => CutStatus::Waiting { attempts: self.attempts, blocker: self.blocker },
            false => CutStatus::Idle,
        }
    }

    /// Advances the attempt, given the leases that prevent a cut. Returns those to recall.
    pub(crate) fn turn(
        &mut self,
        now: Duration,
        rtt: Duration,
        blockers: &[CutBlocker],
    ) -> Vec<LeaseConflict> {
        let limit = (HOLD + rtt * ROUND_TRIPS) * 2u32.pow(self.attempts.min(DOUBLINGS_MAX));
        // This is the phase in case an attempt begins in this turn. Progress can extend it up to the longest limit.
        let new_attempt = Phase::Holding {
            until: now + limit,
            latest: now + limit * 2u32.pow(DOUBLINGS_MAX - self.attempts.min(DOUBLINGS_MAX)),
            fewest: blockers.len(),
            fewest_since: now,
        };
        let are_many = blockers.len() > FEW_LEASES;
        self.turn_at = if are_many { now + LIST_EVERY } else { now };
        self.blocker = blockers.first().map(|blocker| blocker.lease);
        self.exempt.clear();
        match &mut self.phase {
            Phase::Idle if are_many => self.phase = Phase::Draining { until: now + DRAIN_MAX },
            Phase::Draining { until } if are_many && now < *until => {}
            Phase::Idle | Phase::Draining { .. } => self.phase = new_attempt,
            Phase::Holding { until, .. } if *until <= now => {
                self.attempts = self.attempts.saturating_add(1);
                self.phase = Phase::Pausing { until: now + limit * PAUSE_FACTOR, late: blockers.to_vec() };
            }
            // Leases are coming back, which postpones the end of the attempt.
            Phase::Holding { until, latest, fewest, fewest_since } if blockers.len() < *fewest => {
                // The first count after an exemption is no progress.
                if *fewest != usize::MAX {
                    *until = (now + STALL).clamp(*until, *latest);
                }
                *fewest = blockers.len();
                *fewest_since = now;
            }
            // No lease has come back for a while. Their holders may be waiting for a held grant, and are exempted.
            Phase::Holding { fewest, fewest_since, .. }
                if now >= *fewest_since + STALL + rtt * ROUND_TRIPS =>
            {
                *fewest = usize::MAX;
                *fewest_since = now;
                self.exempt = blockers.iter().map(|blocker| blocker.lease.holder).collect();
            }
            Phase::Holding { .. } => {}
            Phase::Pausing { until, late } => {
                let held: BTreeSet<_> =
                    blockers.iter().map(|blocker| (blocker.chunk, blocker.version)).collect();
                late.retain(|blocker| held.contains(&(blocker.chunk, blocker.version)));
                if !late.is_empty() || now < *until {
                    self.blocker = late.first().map(|blocker| blocker.lease).or(self.blocker);
                    return late.iter().map(|blocker| blocker.lease).collect();
                }
                self.phase = new_attempt;
            }
        }
        blockers.iter().map(|blocker| blocker.lease).collect()
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{ChunkId, ChunkIndex, ChunkVersion, InodeId};

    use super::*;

    const MIRROR: CellId = CellId::from_raw(2);
    const LAN: Duration = Duration::ZERO;

    fn lease(holder: u64, version: u32) -> CutBlocker {
        let inode = InodeId::from_raw(holder);
        let index = ChunkIndex::from_raw(0);
        CutBlocker {
            lease: LeaseConflict { inode, index, holder: SessionId::from_raw(holder) },
            chunk: ChunkId::from_raw(holder),
            version: ChunkVersion::from_raw(version),
        }
    }

    /// Returns the times, in steps of 100 ms, at which writers were held.
    fn held(rtt: Duration, steps: u32, blockers: impl Fn(u32) -> Vec<CutBlocker>) -> Vec<u32> {
        let mut cutter = Cutter::default();
        let step = |step: &u32| {
            let now = Duration::from_millis(100) * *step;
            cutter.request(MIRROR, now);
            cutter.turn(now, rtt, &blockers(*step));
            cutter.is_holding()
        };
        (0..steps).filter(step).collect()
    }

    #[test]
    fn frozen_writer_delays_others_once() {
        let times = held(LAN, 700, |step| if step < 600 { vec![lease(1, 1)] } else { vec![lease(2, step)] });
        assert_eq!(times[..30], (0..10).chain(600..620).collect::<Vec<_>>());
    }

    #[test]
    fn slow_writer_gets_longer_limits_and_most_of_the_time() {
        let times = held(LAN, 6000, |step| vec![lease(1, step)]);
        assert_eq!(times[..70], (0..10).chain(30..50).chain(90..130).collect::<Vec<_>>());
        assert!(times.len() <= 2100, "{}", times.len());
        assert_eq!(held(Duration::from_millis(250), 30, |_| vec![lease(1, 1)]).len(), 20);
    }

    #[test]
    fn many_leases_are_drained_before_writers_are_held() {
        let leases = |count: u32| (0..count).map(|at| lease(at.into(), 1)).collect::<Vec<_>>();
        assert_eq!(held(LAN, 12, |step| leases(1000_u32.saturating_sub(step * 100))), [10, 11]);
        assert_eq!(held(LAN, 22, |_| leases(1000)), [20, 21], "a fast writer cannot prevent the attempt");
    }

    #[test]
    fn returning_leases_prolong_an_attempt_up_to_the_longest_limit() {
        let times = held(LAN, 110, |step| (step..200).map(|at| lease(at.into(), 1)).collect());
        assert_eq!(times, (20..100).collect::<Vec<_>>());
    }

    #[test]
    fn stalled_holder_gets_its_grants_for_one_turn() {
        let mut cutter = Cutter::default();
        let blockers = [lease(1, 1)];
        let holds = |cutter: &Cutter| [1, 2].map(|session| cutter.holds(SessionId::from_raw(session)));
        cutter.request(MIRROR, Duration::ZERO);
        for (now, expected) in [(Duration::ZERO, [true; 2]), (STALL, [false, true]), (STALL, [true; 2])] {
            cutter.turn(now, LAN, &blockers);
            assert_eq!(holds(&cutter), expected);
        }
    }

    #[test]
    fn request_lapses() {
        let mut cutter = Cutter::default();
        cutter.request(MIRROR, Duration::ZERO);
        cutter.turn(Duration::ZERO, LAN, &[]);
        cutter.retain(REQUEST_LIFETIME, |_| true);
        assert_eq!((cutter.status(MIRROR), cutter.is_holding()), (CutStatus::Idle, false));
    }
}
