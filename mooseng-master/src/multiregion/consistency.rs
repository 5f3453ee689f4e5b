//! Decides whether a master may answer a read from its own state: answer, wait or redirect. Pure.
//!
//! | level | the master answers |
//! |---|---|
//! | `strong` | never this way: the leader must first recall other clients' delegations |
//! | `session` | once it has applied the highest position that the client has seen |
//! | `bounded` | as `session`, and it has applied a commit index that it requested from the leaseholder less than the bound before the read arrived |
//! | `eventual` | always |
//!
//! The *leaseholder* is the leader while it holds its leader lease. Its commit index covers every change that completed
//! before the follower asked for it. The follower times its own request, so no two clocks are compared.

use std::collections::VecDeque;
use std::time::Duration;

use mooseng_types::Consistency;

/// The interval between a follower's requests for the commit index.
const REQUEST_EVERY: Duration = Duration::from_millis(100);
/// Maximum number of requests that are unanswered or not yet applied; the oldest is dropped first.
const REQUESTS_MAX: usize = 64;
/// How long a read waits for a master to catch up, in addition to two round trips.
const WAIT: Duration = Duration::from_millis(500);

/// A position in the log. A forced recovery starts a new epoch, in which indexes may repeat.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Position {
    /// The epoch of the group.
    pub epoch: u64,
    /// The log index.
    pub index: u64,
}

/// The requirements of one read.
#[derive(Clone, Copy, Debug)]
pub struct Read {
    /// The level.
    pub level: Consistency,
    /// The highest position that the client has seen.
    pub seen: Position,
    /// The bound of a `bounded` read.
    pub max_staleness: Duration,
    /// When the read arrived.
    pub arrived: Duration,
}

/// What a master knows about its own state.
#[derive(Clone, Copy, Debug)]
pub struct Replica {
    /// The last entry applied.
    pub applied: Position,
    /// The state has every change that completed before this time; `None` if no such time is known.
    pub current_at: Option<Duration>,
    /// Whether the master knows a leader, and so can expect to catch up.
    pub has_leader: bool,
    /// The configured round-trip time between regions.
    pub rtt_max: Duration,
}

/// What to do with a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decision {
    /// Answer from the applied state.
    Answer {
        /// The state has every change that completed this long before the read arrived; `None` if unknown.
        age: Option<Duration>,
    },
    /// Decide again when the state or the time has advanced.
    Wait,
    /// Send the client elsewhere.
    Redirect,
}

/// Decides a read.
#[must_use]
pub fn decide(read: &Read, replica: &Replica, now: Duration) -> Decision {
    if read.seen.epoch > replica.applied.epoch {
        // The group was recovered without this master, whose state may hold entries that were discarded.
        return Decision::Redirect;
    }
    // The age is scaled up because this master's clock may run a tenth slow, as leader leases assume too.
    let age = replica.current_at.map(|at| read.arrived.saturating_sub(at) * 10 / 9);
    let has_seen = replica.applied >= read.seen;
    let may_answer = match read.level {
        Consistency::Strong => return Decision::Redirect,
        Consistency::Session => has_seen,
        Consistency::Bounded => has_seen && age.is_some_and(|age| age <= read.max_staleness),
        Consistency::Eventual => true,
    };
    if may_answer {
        Decision::Answer { age }
    } else if replica.has_leader && now < read.arrived + WAIT + 2 * replica.rtt_max {
        Decision::Wait
    } else {
        Decision::Redirect
    }
}

/// A follower's request for the commit index.
#[derive(Clone, Copy, Debug)]
struct IndexRequest {
    number: u64,
    sent: Duration,
    index: Option<u64>,
}

/// Tracks how current a follower's state is, by periodic requests for the leaseholder's commit index.
#[derive(Debug, Default)]
pub struct Freshness {
    /// Oldest first.
    requests: VecDeque<IndexRequest>,
    next_request_at: Duration,
    current_at: Option<Duration>,
}

impl Freshness {
    /// Whether the next request is due.
    #[must_use]
    pub fn is_due(&self, now: Duration) -> bool {
        now >= self.next_request_at
    }

    /// Records a request. Its number must be random: a reply to this master's previous process may still arrive.
    pub fn requested(&mut self, number: u64, now: Duration) {
        if self.requests.len() >= REQUESTS_MAX {
            self.requests.pop_front();
        }
        self.requests.push_back(IndexRequest { number, sent: now, index: None });
        self.next_request_at = now + REQUEST_EVERY;
    }

    /// Records the leaseholder's reply to a request.
    pub fn confirmed(&mut self, number: u64, index: u64) {
        if let Some(request) = self.requests.iter_mut().find(|request| request.number == number) {
            request.index.get_or_insert(index);
        }
    }

    /// Returns the latest time before which every completed change is among the entries up to `applied`.
    pub fn current_at(&mut self, applied: u64) -> Option<Duration> {
        let is_applied = |request: &IndexRequest| request.index.is_some_and(|index| index <= applied);
        // The state is current as of the sending of the newest request whose index is applied. Older requests add
        // nothing.
        if let Some(last) = self.requests.iter().rposition(is_applied) {
            self.current_at = self.requests.drain(..=last).next_back().map(|request| request.sent);
        }
        self.current_at
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{Answer, Redirect, Wait};
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const ARRIVED: Duration = Duration::from_secs(10);

    fn read(level: Consistency, index: u64) -> Read {
        Read { level, seen: Position { epoch: 1, index }, max_staleness: 1000 * MS, arrived: ARRIVED }
    }

    /// Returns a replica at index 50 that was current at this time.
    fn replica(current_at_ms: Option<u32>) -> Replica {
        Replica {
            applied: Position { epoch: 1, index: 50 },
            current_at: current_at_ms.map(|ms| ms * MS),
            has_leader: true,
            rtt_max: 100 * MS,
        }
    }

    #[test]
    fn each_level_has_its_conditions() {
        let aged = |ms: u32| Answer { age: Some(ms * MS) };
        for (level, seen, current_at_ms, expected) in [
            (Consistency::Strong, 0, Some(10_000), Redirect),
            (Consistency::Session, 50, None, Answer { age: None }),
            (Consistency::Session, 51, Some(10_000), Wait),
            (Consistency::Bounded, 50, Some(9100), aged(1000)),
            (Consistency::Bounded, 50, Some(9099), Wait),
            (Consistency::Bounded, 50, Some(10_200), aged(0)),
            (Consistency::Bounded, 50, None, Wait),
            (Consistency::Bounded, 51, Some(10_000), Wait),
            (Consistency::Eventual, 51, Some(1000), aged(10_000)),
        ] {
            let decision = decide(&read(level, seen), &replica(current_at_ms), ARRIVED);
            assert_eq!(decision, expected, "{level}, seen {seen}, current at {current_at_ms:?}");
        }
    }

    #[test]
    fn wait_ends_on_time_or_without_leader() {
        let read = read(Consistency::Session, 51);
        let replica = replica(None);
        assert_eq!([699, 700].map(|ms| decide(&read, &replica, ARRIVED + ms * MS)), [Wait, Redirect]);
        assert_eq!(decide(&read, &Replica { has_leader: false, ..replica }, ARRIVED), Redirect);
    }

    #[test]
    fn epochs_outrank_indexes() {
        for level in Consistency::ALL {
            let later = Read { seen: Position { epoch: 2, index: 1 }, ..read(level, 0) };
            assert_eq!(decide(&later, &replica(Some(10_000)), ARRIVED), Redirect, "{level}");
        }
        let earlier = Read { seen: Position { epoch: 0, index: 99 }, ..read(Consistency::Session, 0) };
        assert_eq!(decide(&earlier, &replica(None), ARRIVED), Answer { age: None });
    }

    #[test]
    fn freshness_counts_from_request_once_applied() {
        let mut freshness = Freshness::default();
        for (number, ms) in [(7, 100), (8, 200), (9, 300)] {
            freshness.requested(number, ms * MS);
        }
        assert!(!freshness.is_due(399 * MS) && freshness.is_due(400 * MS));
        freshness.confirmed(6, 1);
        assert_eq!(freshness.current_at(99), None, "the reply was meant for another process");
        freshness.confirmed(8, 20);
        freshness.confirmed(9, 30);
        assert_eq!(
            [19, 20, 29].map(|applied| freshness.current_at(applied)),
            [None, Some(200 * MS), Some(200 * MS)]
        );
        freshness.confirmed(7, 10);
        assert_eq!(freshness.current_at(29), Some(200 * MS), "a late reply changes nothing");
        assert_eq!(freshness.current_at(30), Some(300 * MS));
    }

    #[test]
    fn unanswered_requests_are_bounded() {
        let mut freshness = Freshness::default();
        for number in 0..1000 {
            freshness.requested(number, MS);
        }
        assert_eq!(freshness.requests.len(), REQUESTS_MAX);
    }
}
