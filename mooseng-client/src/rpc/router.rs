//! Chooses the master that answers a read at a weaker consistency level, and tracks the highest log position that this
//! client has seen. Pure: the time is an argument.
//!
//! The nearest master is tried first. One that is behind or unreachable is passed over for a while, and the leader is
//! the last resort. An `eventual` read is first sent as a `session` read, so that programs see their own changes as
//! long as the master keeps up; a master that is behind is then asked without that condition.

use std::sync::Arc;
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_types::Consistency;

/// The part of the staleness bound that is left to the kernel, which rounds cache timeouts up to its clock tick.
const KERNEL_MARGIN: Duration = Duration::from_millis(20);
/// How long a master is passed over; doubles up to the maximum.
const PAUSE_FIRST: Duration = Duration::from_millis(500);
const PAUSE_LONGEST: Duration = Duration::from_secs(4);
/// Maximum number of tracked masters; the most distant is dropped first.
const MASTERS_MAX: usize = 32;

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
    /// Returns the end of the next pause. Callers that fail during a pause do not lengthen it.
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
    /// The highest epoch and log index that any reply has reflected.
    seen: (u64, u64),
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
        Self { level, max_staleness, seen: (0, 0), lacks_index: false, masters: Vec::new() }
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

    /// Records the position of a leader's reply or refusal. Must be called before the caller learns the result.
    pub fn saw(&mut self, position: pb::ReplyIndex) {
        self.lacks_index = position.index == 0;
        self.seen = self.seen.max((position.epoch, position.index));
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

    /// Builds the request for a master that [`ReadRouter::route`] has chosen.
    #[must_use]
    pub fn request(
        &self,
        address: &str,
        query: pb::follower_read_request::Query,
        now: Duration,
    ) -> pb::FollowerReadRequest {
        let is_behind =
            || self.masters.iter().any(|master| *master.address == *address && now < master.behind_until);
        let consistency = match self.level {
            Consistency::Strong => pb::Consistency::Strong,
            Consistency::Bounded => pb::Consistency::Bounded,
            Consistency::Eventual if is_behind() => pb::Consistency::Eventual,
            Consistency::Session | Consistency::Eventual => pb::Consistency::Session,
        };
        pb::FollowerReadRequest {
            consistency: consistency.into(),
            seen: Some(pb::ReplyIndex { epoch: self.seen.0, index: self.seen.1 }),
            max_staleness_ms: u32::try_from(self.max_staleness.as_millis()).unwrap_or(u32::MAX),
            query: Some(query),
        }
    }

    /// Records the answer to a request that was sent at `sent`. Returns how long it may be cached from now on.
    pub fn answered(
        &mut self,
        address: &str,
        reply: &pb::FollowerReadReply,
        sent: Duration,
        now: Duration,
    ) -> Duration {
        let applied = reply.applied.unwrap_or_default();
        self.seen = self.seen.max((applied.epoch, applied.index));
        if let Some(master) = self.master(address).filter(|master| now >= master.behind_until) {
            master.pause = PAUSE_FIRST;
        }
        let age = match (self.level, reply.age_us) {
            (Consistency::Bounded, Some(age_us)) => Duration::from_micros(age_us),
            (Consistency::Eventual, _) => Duration::ZERO,
            (Consistency::Strong | Consistency::Session | Consistency::Bounded, _) => return Duration::ZERO,
        };
        // A tenth is left for clock drift.
        (self.max_staleness.saturating_sub(age) * 9 / 10).saturating_sub(now.saturating_sub(sent))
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

    fn request(router: &ReadRouter, now: Duration) -> pb::FollowerReadRequest {
        router.request("own", pb::follower_read_request::Query::GetAttr(Default::default()), now)
    }

    fn reply(index: u64, age_ms: Option<u64>) -> pb::FollowerReadReply {
        let applied = Some(pb::ReplyIndex { epoch: 1, index });
        pb::FollowerReadReply { applied, age_us: age_ms.map(|ms| ms * 1000), ..Default::default() }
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
        (0..8).for_each(|_| router.unreachable("own", Duration::ZERO));
        router.unreachable("own", 500 * MS);
        assert_eq!([1499, 1500].map(|ms| router.route(ms * MS).unwrap().to_string()), ["near", "own"]);
        router.reached("own", true, MS);
        assert_eq!((router.route(600 * MS).as_deref(), router.masters()), (Some("own"), 3));
    }

    #[test]
    fn requests_carry_highest_position() {
        let mut router = router(Consistency::Session);
        let seen = |router: &ReadRouter| request(router, MS).seen.map(|seen| (seen.epoch, seen.index));
        router.saw(pb::ReplyIndex { epoch: 1, index: 40 });
        router.saw(pb::ReplyIndex { epoch: 1, index: 30 });
        assert_eq!(seen(&router), Some((1, 40)), "a late reply lowers nothing");
        router.answered("own", &reply(50, None), MS, MS);
        assert_eq!(seen(&router), Some((1, 50)));
        router.saw(pb::ReplyIndex { epoch: 2, index: 7 });
        assert_eq!(seen(&router), Some((2, 7)), "a forced recovery may shorten the log");
    }

    #[test]
    fn leader_without_indexes_gets_all_reads() {
        let mut router = router(Consistency::Session);
        router.saw(pb::ReplyIndex::default());
        assert_eq!(router.route(MS), None);
        router.saw(pb::ReplyIndex { epoch: 1, index: 9 });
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
            let ttl = router(level).answered("own", &reply(1, age_ms), 5 * MS, 15 * MS);
            assert_eq!(ttl, ttl_ms * MS, "{level} {age_ms:?}");
        }
    }

    #[test]
    fn eventual_read_stays_with_lagging_master() {
        let mut router = router(Consistency::Eventual);
        assert_eq!(request(&router, MS).consistency(), pb::Consistency::Session);
        router.redirected("own", MS);
        assert_eq!(router.route(MS).as_deref(), Some("own"));
        assert_eq!(request(&router, MS).consistency(), pb::Consistency::Eventual);
        assert_eq!(request(&router, MS + PAUSE_FIRST).consistency(), pb::Consistency::Session);
    }
}
