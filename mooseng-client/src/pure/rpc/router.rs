//! Chooses the master that answers a read at a weaker consistency level, and tracks the highest log position that this
//! client has seen. Pure: the time is an argument.
//!
//! The nearest master is tried first. One that is behind or unreachable is passed over for a while, and the leader is
//! the last resort. An `eventual` read is first sent as a `session` read, so that programs see their own changes as
//! long as the master keeps up; a master that is behind is then asked without that condition.

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::Consistency;

/// The part of the staleness bound that is reserved for the kernel, which rounds cache timeouts up to its clock tick.
const KERNEL_MARGIN: Duration = Duration::from_millis(20);
/// How long a master is passed over; doubles up to the maximum.
const PAUSE_FIRST: Duration = Duration::from_millis(500);
const PAUSE_LONGEST: Duration = Duration::from_secs(4);
/// Maximum number of tracked masters; the most distant is dropped first.
const MASTERS_MAX: usize = 32;

/// A position in the masters' log. A forced recovery starts a new epoch, in which indexes may repeat.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct LogPosition {
    pub(crate) epoch: u64,
    pub(crate) index: u64,
}

/// A master that serves follower reads.
#[derive(Debug)]
struct Candidate {
    address: Arc<str>,
    /// Whether it is in another region, and its measured latency. The lowest is the nearest.
    distance: (bool, Duration),
    unreachable_until: Duration,
    behind_until: Duration,
    pause: Duration,
}

impl Candidate {
    /// Returns the end of the next pause, given the end of the `current` one, and doubles the pause after it. Callers
    /// that fail during a pause do not lengthen it.
    fn pause_until(&mut self, current: Duration, now: Duration) -> Duration {
        if now < current {
            return current;
        }
        let until = now + self.pause;
        self.pause = (self.pause * 2).min(PAUSE_LONGEST);
        until
    }
}

/// The state of one client's reads at a consistency level.
#[derive(Debug)]
pub struct ReadRouter {
    level: Consistency,
    max_staleness: Duration,
    /// The highest position that any reply has reflected.
    seen: LogPosition,
    /// The last reply of a leader had no index, because it runs an earlier release.
    lacks_index: bool,
    /// Nearest first.
    masters: Vec<Candidate>,
}

impl ReadRouter {
    /// Creates a router that knows no master. `max_staleness` is the bound of `bounded` reads, and the time for which
    /// `eventual` answers may be cached.
    #[must_use]
    pub fn new(level: Consistency, max_staleness: Duration) -> Self {
        let max_staleness = max_staleness.saturating_sub(KERNEL_MARGIN);
        Self { level, max_staleness, seen: LogPosition::default(), lacks_index: false, masters: Vec::new() }
    }

    /// Records a new connection to a master, and how long its handshake took.
    pub fn reached(&mut self, address: &str, is_own_region: bool, latency: Duration) {
        self.masters.retain(|master| *master.address != *address);
        self.masters.push(Candidate {
            address: address.into(),
            distance: (!is_own_region, latency),
            unreachable_until: Duration::ZERO,
            behind_until: Duration::ZERO,
            pause: PAUSE_FIRST,
        });
        self.masters.sort_by_key(|master| master.distance);
        self.masters.truncate(MASTERS_MAX);
    }

    /// Returns the number of known masters.
    #[must_use]
    pub fn masters(&self) -> usize {
        self.masters.len()
    }

    /// Records the position of a leader's reply or refusal; its index is 0 if the reply had none.
    pub(crate) fn leader_replied(&mut self, position: LogPosition) {
        self.lacks_index = position.index == 0;
        self.seen = self.seen.max(position);
    }

    /// Returns the highest position seen.
    pub(crate) fn seen(&self) -> LogPosition {
        self.seen
    }

    /// Returns the bound that masters must meet.
    pub(crate) fn max_staleness(&self) -> Duration {
        self.max_staleness
    }

    /// Returns the master to ask, or `None` for an ordinary request to the leader.
    #[must_use]
    pub fn route(&self, now: Duration) -> Option<Arc<str>> {
        if self.level == Consistency::Strong || self.lacks_index {
            return None;
        }
        let may_lag = self.level == Consistency::Eventual;
        let is_usable =
            |master: &&Candidate| now >= master.unreachable_until && (may_lag || now >= master.behind_until);
        self.masters.iter().find(is_usable).map(|master| Arc::clone(&master.address))
    }

    /// Returns the level at which to ask a master.
    pub(crate) fn level_for(&self, address: &str, now: Duration) -> Consistency {
        let is_behind = |master: &Candidate| *master.address == *address && now < master.behind_until;
        match self.level {
            Consistency::Eventual if !self.masters.iter().any(is_behind) => Consistency::Session,
            level => level,
        }
    }

    /// Records that a master has answered from its state at this position.
    pub(crate) fn follower_replied(&mut self, address: &str, applied: LogPosition, now: Duration) {
        self.seen = self.seen.max(applied);
        if let Some(master) = self.master(address).filter(|master| now >= master.behind_until) {
            master.pause = PAUSE_FIRST;
        }
    }

    /// Returns how long an answer may be cached, given its age at the master and the time since it was requested.
    pub(crate) fn cache_time(&self, age: Option<Duration>, elapsed: Duration) -> Duration {
        let age = match (self.level, age) {
            (Consistency::Bounded, Some(age)) => age,
            (Consistency::Eventual, _) => Duration::ZERO,
            (Consistency::Strong | Consistency::Session | Consistency::Bounded, _) => return Duration::ZERO,
        };
        // A tenth is reserved for clock drift.
        (self.max_staleness.saturating_sub(age) * 9 / 10).saturating_sub(elapsed)
    }

    /// Records that a master refused a read because it is too far behind.
    pub fn redirected(&mut self, address: &str, now: Duration) {
        if let Some(master) = self.master(address) {
            master.behind_until = master.pause_until(master.behind_until, now);
        }
    }

    /// Records that a master did not answer a read, or refused it at the lowest level.
    pub fn unreachable(&mut self, address: &str, now: Duration) {
        if let Some(master) = self.master(address) {
            master.unreachable_until = master.pause_until(master.unreachable_until, now);
        }
    }

    fn master(&mut self, address: &str) -> Option<&mut Candidate> {
        self.masters.iter_mut().find(|master| *master.address == *address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn router(level: Consistency) -> ReadRouter {
        let mut router = ReadRouter::new(level, 1020 * MS);
        router.reached("far", false, 300 * MS);
        router.reached("own", true, 90 * MS);
        router.reached("near", false, 60 * MS);
        router
    }

    fn at(epoch: u64, index: u64) -> LogPosition {
        LogPosition { epoch, index }
    }

    #[test]
    fn own_region_comes_first_and_leader_last() {
        assert_eq!(router(Consistency::Strong).route(MS), None);
        let mut router = router(Consistency::Session);
        let mut tried = Vec::new();
        while let Some(address) = router.route(MS) {
            router.redirected(&address, MS);
            tried.push(address.to_string());
        }
        assert_eq!(tried, ["own", "near", "far"]);
        assert_eq!(router.route(MS + PAUSE_FIRST).as_deref(), Some("own"));
    }

    #[test]
    fn pause_doubles_once_per_failure_and_ends_on_reconnect() {
        let mut router = router(Consistency::Bounded);
        for _ in 0..8 {
            router.unreachable("own", Duration::ZERO);
        }
        router.unreachable("own", 500 * MS);
        assert_eq!([1499, 1500].map(|ms| router.route(ms * MS).unwrap().to_string()), ["near", "own"]);
        router.reached("own", true, MS);
        assert_eq!((router.route(600 * MS).as_deref(), router.masters()), (Some("own"), 3));
    }

    #[test]
    fn requests_carry_highest_position() {
        let mut router = router(Consistency::Session);
        router.leader_replied(at(1, 40));
        router.leader_replied(at(1, 30));
        assert_eq!(router.seen(), at(1, 40), "a late reply lowers nothing");
        router.follower_replied("own", at(1, 50), MS);
        assert_eq!(router.seen(), at(1, 50));
        router.leader_replied(at(2, 7));
        assert_eq!(router.seen(), at(2, 7), "a forced recovery may shorten the log");
    }

    #[test]
    fn leader_without_indexes_gets_all_reads() {
        let mut router = router(Consistency::Session);
        router.leader_replied(LogPosition::default());
        assert_eq!(router.route(MS), None);
        router.leader_replied(at(1, 9));
        assert!(router.route(MS).is_some());
    }

    #[test]
    fn age_and_transit_count_against_cache_time() {
        for (level, age_ms, ttl_ms) in [
            (Consistency::Bounded, Some(0), 890),
            (Consistency::Bounded, Some(600), 350),
            (Consistency::Bounded, Some(999), 0),
            (Consistency::Bounded, None, 0),
            (Consistency::Session, Some(0), 0),
            (Consistency::Eventual, None, 890),
        ] {
            let ttl = router(level).cache_time(age_ms.map(Duration::from_millis), 10 * MS);
            assert_eq!(ttl, ttl_ms * MS, "{level} {age_ms:?}");
        }
    }

    #[test]
    fn eventual_read_stays_with_lagging_master() {
        let mut router = router(Consistency::Eventual);
        assert_eq!(router.level_for("own", MS), Consistency::Session);
        router.redirected("own", MS);
        assert_eq!(router.route(MS).as_deref(), Some("own"));
        assert_eq!(router.level_for("own", MS), Consistency::Eventual);
        assert_eq!(router.level_for("own", MS + PAUSE_FIRST), Consistency::Session);
    }
}
