//! Raft across regions: timers for a given round-trip time, the quorum after a region's loss, and the leader's place.
//! Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_meta::Regions;
use mooseng_types::{MasterId, RTT_MAX};

use crate::raft::Timers;

/// How long a better-placed voter must have been current and connected before it takes over.
pub const PREFER_AFTER: Duration = Duration::from_secs(30);
/// How long a voter must have reached more regions than the leader before it takes over. Masters notice the loss of a
/// whole region at slightly different times, which must not move the leader.
pub const RECONNECT_AFTER: Duration = Duration::from_secs(2);
/// Each transfer doubles both delays, up to this many times, until none has been needed for [`CALM_AFTER`].
const DOUBLINGS_MAX: u32 = 4;
const CALM_AFTER: Duration = Duration::from_secs(600);
/// How much more log is kept for absent members in other regions, for which a snapshot is expensive.
pub const KEEP_FACTOR: usize = 4;

/// Returns the timers for masters that are up to `rtt` apart, given those for one site.
///
/// The leader lease must cover the round trip that confirms it, the interval to the next heartbeat, and one TCP
/// retransmission. It lasts 90 % of the voters' promise, which is 3/5 of the election timeout. Seven more round trips of
/// that timeout therefore give the lease almost four.
#[must_use]
pub fn timers(local: Timers, rtt: Duration) -> Timers {
    if rtt.is_zero() {
        return local;
    }
    Timers {
        heartbeat: local.heartbeat + rtt / 6,
        election: local.election + rtt * 7,
        stagger: local.stagger + rtt * 2,
        round: local.round + rtt * 4,
        keep_bytes: local.keep_bytes.saturating_mul(KEEP_FACTOR),
        is_distant: true,
    }
}

/// Returns the timers for voters whose round trips should take up to `configured`, and now take `measured`.
///
/// If the links are much slower than configured, the confirmations of a lease would arrive after its end, and the leader
/// would serve no reads. The timers then allow for a third of the local election timeout. That makes a promise as long
/// as the silence of every restarted voter, so no master has to remember that its links were slow.
#[must_use]
pub(crate) fn timers_for_links(local: Timers, configured: Duration, measured: Duration) -> Timers {
    let usual = timers(local, configured);
    if measured <= configured + local.election / 5 {
        return usual;
    }
    let longer = timers(local, configured.max(local.election / 3));
    // The reserve of disk space follows the configuration.
    Timers { keep_bytes: usual.keep_bytes, ..longer }
}

/// Returns the longest promise that a voter with these local timers can ever have made. A promise is the time for which
/// it helps elect no other leader after hearing from one.
#[must_use]
pub fn longest_promise(local: Timers) -> Duration {
    timers(local, RTT_MAX).promise()
}

/// Returns the time limit for an exchange that takes `local` on one site and up to three round trips: a dial with its
/// handshake, or a leadership transfer. A fourth is the margin.
#[must_use]
pub fn exchange_limit(local: Duration, rtt: Duration) -> Duration {
    local + rtt * 4
}

/// Returns the regions without which the other voters are no majority, given each region's number of voters.
#[must_use]
pub fn indispensable<'a>(voters: &BTreeMap<&'a str, usize>) -> Vec<&'a str> {
    let total: usize = voters.values().sum();
    voters.iter().filter(|(_, count)| total - **count <= total / 2).map(|(region, _)| *region).collect()
}

/// A voter as a possible leader.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    /// Its id.
    pub id: MasterId,
    /// Its region.
    pub region: &'a str,
    /// The number of regions with which it has a working link, including its own.
    pub reach: usize,
}

/// Decides when the leader hands over to a better-placed voter.
///
/// Reaching more regions comes first, because mounts cannot work without the leader. Among voters that reach equally
/// many, the preferred region ranks above the other data regions, and those above a voter-only or degraded one.
#[derive(Debug, Default)]
pub struct LeaderPlacement {
    /// The voters that are better placed than the leader.
    better: BTreeMap<MasterId, Advantage>,
    /// The number of recent transfers.
    transfers: u32,
    last_transfer: Duration,
}

/// How a voter is better placed than the leader, and since when.
#[derive(Clone, Copy, Debug)]
struct Advantage {
    /// Whether it reaches more regions. Otherwise its region ranks higher.
    reaches_more: bool,
    since: Duration,
}

impl LeaderPlacement {
    /// Forgets all observations, because this master does not lead.
    pub fn reset(&mut self) {
        self.better.clear();
    }

    /// Returns the voter that should take over now. `others` are the voters that are current and connected.
    pub fn decide(
        &mut self,
        now: Duration,
        regions: &Regions,
        leader: Candidate<'_>,
        others: &[Candidate<'_>],
    ) -> Option<MasterId> {
        let score = |candidate: &Candidate<'_>| (candidate.reach, rank(regions, candidate.region));
        let better = || others.iter().filter(|other| score(other) > score(&leader));
        let ids: BTreeSet<MasterId> = better().map(|candidate| candidate.id).collect();
        self.better.retain(|id, _| ids.contains(id));
        if now.saturating_sub(self.last_transfer) >= CALM_AFTER {
            self.transfers = 0;
        }
        let factor: u32 = 1 << self.transfers.min(DOUBLINGS_MAX);
        // A candidate's wait starts when it is first seen, and restarts when the kind of its advantage changes.
        for candidate in better() {
            let current = Advantage { reaches_more: candidate.reach > leader.reach, since: now };
            let known = self.better.entry(candidate.id).or_insert(current);
            if known.reaches_more != current.reaches_more {
                *known = current;
            }
        }
        let is_due = |candidate: &&Candidate<'_>| {
            self.better.get(&candidate.id).is_some_and(|&Advantage { reaches_more, since }| {
                let delay = if reaches_more { RECONNECT_AFTER } else { PREFER_AFTER };
                now.saturating_sub(since) >= delay * factor
            })
        };
        let to = better().filter(is_due).max_by_key(|candidate| score(candidate))?.id;
        self.better.clear();
        self.transfers = self.transfers.saturating_add(1);
        self.last_transfer = now;
        Some(to)
    }
}

/// Ranks a region as a place for the leader; higher is better.
fn rank(regions: &Regions, region: &str) -> u8 {
    if regions.state.degraded() == Some(region) {
        0
    } else if regions.layout.preferred.as_deref() == Some(region) {
        2
    } else {
        regions.layout.holds_data(region).into()
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{Region, RegionState};

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn regions() -> Regions {
        let mut regions = Regions::default();
        regions.layout.regions =
            ["a", "b", "c"].map(|name| Region { name: name.into(), holds_data: name != "c" }).into();
        regions.layout.preferred = Some("a".into());
        regions
    }

    #[test]
    fn slow_links_lengthen_no_promise_beyond_the_silence_after_a_restart() {
        for election in [100, 250, 251, 1000, 10_000].map(|ms| ms * MS) {
            let local = Timers::local(50 * MS, election, 1 << 20);
            assert_eq!(timers_for_links(local, Duration::ZERO, election / 5), local);
            let longer = timers_for_links(local, Duration::ZERO, 10 * election);
            assert!(longer.promise() > 3 * local.promise() && longer.promise() <= 2 * election, "{longer:?}");
            assert_eq!(longer.keep_bytes, local.keep_bytes);
        }
        let local = Timers::local(50 * MS, 250 * MS, 1 << 20);
        assert_eq!(timers_for_links(local, 100 * MS, 900 * MS), timers(local, 100 * MS));
    }

    fn voter(region: &str, reach: usize) -> Candidate<'_> {
        Candidate { id: MasterId::from_raw(region.as_bytes()[0].into()), region, reach }
    }

    /// Returns the first second in `seconds` at which the leader hands over, and to which region.
    fn first_transfer(
        placement: &mut LeaderPlacement,
        regions: &Regions,
        seconds: std::ops::Range<u64>,
        voters: &[Candidate<'_>],
    ) -> Option<(u64, char)> {
        seconds.into_iter().find_map(|s| {
            let to = placement.decide(Duration::from_secs(s), regions, voters[0], &voters[1..])?;
            Some((s, char::from(to.raw() as u8)))
        })
    }

    #[test]
    fn lease_covers_round_trip_heartbeat_and_retransmission() {
        let local = Timers::local(50 * MS, 250 * MS, 1);
        assert_eq!(timers(local, Duration::ZERO), local);
        for rtt in (50..=300).map(Duration::from_millis) {
            let timing = timers(local, rtt);
            assert!(timing.promise() * 9 / 10 > rtt + timing.heartbeat + 200 * MS, "{rtt:?}");
            assert!(
                timing.promise() <= longest_promise(local) && timing.round > 2 * rtt && timing.stagger > rtt
            );
        }
    }

    #[test]
    fn region_with_half_of_the_voters_is_indispensable() {
        let of = |counts: &[usize]| {
            indispensable(&["a", "b", "c"].into_iter().zip(counts.iter().copied()).collect())
        };
        assert!(of(&[1, 1, 1]).is_empty() && of(&[2, 2, 1]).is_empty());
        assert_eq!((of(&[3, 1, 1]), of(&[2, 1, 1]), of(&[1, 2])), (vec!["a"], vec!["a"], vec!["b"]));
        assert_eq!(of(&[2, 2]), ["a", "b"]);
    }

    #[test]
    fn preferred_voter_takes_over_after_an_unbroken_wait() {
        let mut placement = LeaderPlacement::default();
        let regions = regions();
        let all = [voter("b", 3), voter("a", 3), voter("c", 3)];
        assert_eq!(first_transfer(&mut placement, &regions, 0..29, &all), None);
        assert_eq!(first_transfer(&mut placement, &regions, 29..30, &[all[0], all[2]]), None);
        assert_eq!(first_transfer(&mut placement, &regions, 30..999, &all), Some((60, 'a')));
        assert_eq!(
            first_transfer(&mut placement, &regions, 61..999, &all),
            Some((121, 'a')),
            "it failed: wait longer"
        );
        assert_eq!(first_transfer(&mut placement, &regions, 122..999, &[all[1], all[0], all[2]]), None);
    }

    #[test]
    fn cut_link_moves_the_leader_once() {
        let mut placement = LeaderPlacement::default();
        let regions = regions();
        let a = voter("a", 2);
        let b = voter("b", 2);
        let c = voter("c", 3);
        assert_eq!(first_transfer(&mut placement, &regions, 0..999, &[a, c]), Some((2, 'c')));
        assert_eq!(first_transfer(&mut placement, &regions, 3..999, &[c, a, b]), None);
    }

    #[test]
    fn degraded_region_is_not_preferred() {
        let state = RegionState::Degraded { region: "a".into(), by_operator: true };
        let mut placement = LeaderPlacement::default();
        let regions = Regions { state, ..regions() };
        let voters = [voter("a", 3), voter("b", 3), voter("c", 3)];
        assert_eq!(first_transfer(&mut placement, &regions, 0..999, &voters), Some((30, 'b')));
    }
}
