//! The regions as one master sees them. Pure.
//!
//! The list of regions is replicated state; [`layout`] decides which changes to it are possible. The health, latency
//! and clock skew of links are measured: every master sends every other a [`Probe`] at a fixed interval. A probe echoes
//! the last one received, and carries the sender's own measurements, so that each master knows all links. [`findings`]
//! turns both into advice. No safety property depends on a measurement.

pub mod findings;
pub mod layout;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mooseng_types::TimeNs;

use super::hybrid_clock::later;

/// The interval between probes.
pub const PROBE_EVERY: Duration = Duration::from_millis(250);
/// A link that has delivered no probe for this long is down.
pub const DOWN_AFTER: Duration = Duration::from_secs(2);
/// The largest clock skew that is tolerated, beyond the uncertainty of its measurement.
pub const SKEW_MAX: Duration = Duration::from_secs(1);
/// The maximum number of links in a probe.
pub const REPORTS_MAX: usize = 64;
/// A link's round-trip time is the lowest of this many samples, which removes queueing delays.
const SAMPLES: usize = 8;
/// A longer round trip is the echo of a probe from before a restart.
const SAMPLE_MAX: Duration = Duration::from_secs(10);

/// One master's message to another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Probe {
    /// The sender's number.
    pub from: u64,
    /// The sender's region; empty if it has none.
    pub region: String,
    /// The sender's monotonic time.
    pub sent: Duration,
    /// The sender's wall time.
    pub wall: TimeNs,
    /// `sent` of the receiver's last probe, and the time since it arrived; `None` if that link is down.
    pub echo: Option<(Duration, Duration)>,
    /// The sender's measurements.
    pub links: Vec<LinkReport>,
    /// The total and free bytes of the sender's metadata disk; 0 if unknown.
    pub disk_space: (u64, u64),
}

/// The link from another master to the reporting one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LinkReport {
    /// The other master's number.
    pub from: u64,
    /// The time since its last probe.
    pub silent: Duration,
    /// The round-trip time, while both directions work.
    pub rtt: Option<Duration>,
    /// How far its wall clock is ahead, in nanoseconds, while both directions work.
    pub skew_ns: Option<i64>,
}

/// Whether one direction of a link works.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LinkHealth {
    /// No recent measurement has arrived.
    Unknown,
    /// Probes do not arrive.
    Down,
    /// Probes arrive.
    Up,
}

/// How far a master's wall clock is ahead of the median.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Skew {
    /// The master's number.
    pub master: u64,
    /// The difference in nanoseconds.
    pub ns: i64,
    /// The uncertainty of the measurement.
    pub error: Duration,
}

impl Skew {
    /// Whether the clock is certainly off by more than [`SKEW_MAX`].
    #[must_use]
    pub fn is_excessive(&self) -> bool {
        Duration::from_nanos(self.ns.unsigned_abs()) > SKEW_MAX + self.error
    }
}

/// What is known about another master.
#[derive(Debug, Default)]
struct Peer {
    /// Its region, from its probes or else from the replicated state.
    region: String,
    /// When it became a member here, or its last probe arrived.
    since: Duration,
    last: Option<Probe>,
    rtts: VecDeque<Duration>,
    /// The round-trip time of the last probe, if it gave one.
    sample: Option<Duration>,
}

impl Peer {
    /// Returns its last probe, if the link is up.
    fn fresh(&self, now: Duration) -> Option<&Probe> {
        if now.saturating_sub(self.since) < DOWN_AFTER { self.last.as_ref() } else { None }
    }

    fn rtt(&self) -> Option<Duration> {
        self.rtts.iter().min().copied()
    }

    /// Returns how far its wall clock is ahead of `wall`, and the uncertainty.
    fn skew(&self, now: Duration, wall: TimeNs) -> Option<(i64, Duration)> {
        let probe = self.fresh(now)?;
        let one_way = self.sample? / 2;
        let theirs = later(probe.wall, one_way + now.saturating_sub(self.since));
        Some((theirs.raw().saturating_sub(wall.raw()), one_way))
    }
}

/// One master's measurements of the links between all masters. `now` is always its monotonic time.
#[derive(Debug)]
pub struct RegionManager {
    number: u64,
    region: String,
    peers: BTreeMap<u64, Peer>,
    next_probe: Duration,
    /// The total and free bytes of this master's metadata disk.
    disk_space: (u64, u64),
}

impl RegionManager {
    /// Creates the view of the master with this number and region.
    #[must_use]
    pub fn new(number: u64, region: String) -> Self {
        Self { number, region, peers: BTreeMap::new(), next_probe: Duration::ZERO, disk_space: (0, 0) }
    }

    /// Returns whether a round of probes is due, and if so schedules the next.
    pub fn is_due(&mut self, now: Duration) -> bool {
        let is_due = now >= self.next_probe;
        if is_due {
            self.next_probe = now + PROBE_EVERY;
        }
        is_due
    }

    /// Sets the group's members, each with its replicated region. Probes of other senders are ignored.
    pub fn set_members(&mut self, now: Duration, members: &BTreeMap<u64, &str>) {
        self.peers.retain(|number, _| members.contains_key(number));
        for (number, region) in members.iter().filter(|(number, _)| **number != self.number) {
            let peer = self.peers.entry(*number).or_insert_with(|| Peer { since: now, ..Peer::default() });
            if peer.fresh(now).is_none() {
                (*region).clone_into(&mut peer.region);
            }
        }
    }

    /// Returns the probe for the master with this number.
    #[must_use]
    pub fn probe(&self, to: u64, now: Duration, wall: TimeNs) -> Probe {
        let echo = |peer: &Peer| Some((peer.fresh(now)?.sent, now.saturating_sub(peer.since)));
        Probe {
            from: self.number,
            region: self.region.clone(),
            sent: now,
            wall,
            echo: self.peers.get(&to).and_then(echo),
            disk_space: self.disk_space,
            links: self
                .peers
                .keys()
                .filter_map(|from| self.own_report(*from, now, wall))
                .take(REPORTS_MAX)
                .collect(),
        }
    }

    /// Handles another master's probe.
    pub fn receive(&mut self, now: Duration, probe: Probe) {
        let Some(peer) = self.peers.get_mut(&probe.from) else { return };
        // The round trip is the time since this master sent the echoed probe, less the time for which the peer held it.
        let sample = probe.echo.and_then(|(sent, held)| Some(now.checked_sub(sent)?.saturating_sub(held)));
        peer.sample = sample.filter(|rtt| *rtt < SAMPLE_MAX);
        peer.rtts.extend(peer.sample);
        if peer.rtts.len() > SAMPLES {
            peer.rtts.pop_front();
        }
        peer.region.clone_from(&probe.region);
        peer.since = now;
        peer.last = Some(probe);
    }

    /// Sets the total and free bytes of this master's metadata disk, which its probes carry.
    pub fn set_disk_space(&mut self, space: (u64, u64)) {
        self.disk_space = space;
    }

    /// Returns the total and free bytes of a master's metadata disk; 0 if it has not stated them just now.
    #[must_use]
    pub fn disk_space(&self, number: u64, now: Duration) -> (u64, u64) {
        if number == self.number {
            return self.disk_space;
        }
        self.peers.get(&number).and_then(|peer| peer.fresh(now)).map_or((0, 0), |probe| probe.disk_space)
    }

    /// Returns the region that a master has stated just now.
    #[must_use]
    pub fn stated_region(&self, number: u64, now: Duration) -> Option<&str> {
        if number == self.number {
            return Some(&self.region);
        }
        Some(&self.peers.get(&number)?.fresh(now)?.region)
    }

    /// Returns the health of the link from one master to another.
    #[must_use]
    pub fn master_link(&self, from: u64, to: u64, now: Duration) -> LinkHealth {
        let (silent, has_arrived) = if to == self.number {
            let Some(peer) = self.peers.get(&from) else { return LinkHealth::Unknown };
            (now.saturating_sub(peer.since), peer.last.is_some())
        } else {
            let Some(report) = self.reported(from, to, now) else { return LinkHealth::Unknown };
            (report.silent, true)
        };
        if silent >= DOWN_AFTER {
            LinkHealth::Down
        } else if has_arrived {
            LinkHealth::Up
        } else {
            LinkHealth::Unknown
        }
    }

    /// Returns the health of the link from one region to another: the best between any of their masters.
    #[must_use]
    pub fn link(&self, from: &str, to: &str, now: Duration) -> LinkHealth {
        let best = self.pairs(from, to).map(|(from, to)| self.master_link(from, to, now)).max();
        best.unwrap_or(LinkHealth::Unknown)
    }

    /// Returns the last known round-trip time between two regions.
    #[must_use]
    pub fn rtt(&self, one: &str, other: &str) -> Option<Duration> {
        // The receiver of a link measures it. This master is not among its own peers.
        let measured = |(from, to): (u64, u64)| match self.peers.get(&to) {
            None => self.peers.get(&from)?.rtt(),
            Some(peer) => peer.last.as_ref()?.links.iter().find(|link| link.from == from)?.rtt,
        };
        let pairs = self.pairs(one, other).chain(self.pairs(other, one));
        if one == other { Some(Duration::ZERO) } else { pairs.filter_map(measured).min() }
    }

    /// Returns the round-trip time from this master to another, while that link is up.
    #[must_use]
    pub(crate) fn rtt_to(&self, number: u64, now: Duration) -> Option<Duration> {
        let peer = self.peers.get(&number)?;
        if peer.fresh(now).is_some() { peer.rtt() } else { None }
    }

    /// Returns the longest round-trip time that currently exists between two masters.
    #[must_use]
    pub fn longest_rtt(&self, now: Duration) -> Duration {
        let fresh = self.peers.values().filter_map(|peer| Some((peer, peer.fresh(now)?)));
        let all = fresh.flat_map(|(peer, probe)| probe.links.iter().map(|link| link.rtt).chain([peer.rtt()]));
        all.flatten().max().unwrap_or_default()
    }

    /// Returns how far the clocks in one region are ahead of those in another, in nanoseconds: the largest difference.
    #[must_use]
    pub fn link_skew(&self, from: &str, to: &str, now: Duration, wall: TimeNs) -> Option<i64> {
        let report = |(from, to)| {
            if to == self.number { self.own_report(from, now, wall) } else { self.reported(from, to, now) }
        };
        self.pairs(from, to).filter_map(|pair| report(pair)?.skew_ns).max_by_key(|ns| ns.unsigned_abs())
    }

    /// Returns the number of regions with which a master has a link that works in both directions, including its own.
    #[must_use]
    pub fn reach(&self, number: u64, now: Duration) -> usize {
        let is_connected = |other: u64| {
            if other == number {
                true
            } else if number == self.number {
                self.peers.get(&other).is_some_and(|peer| peer.fresh(now).is_some() && peer.sample.is_some())
            } else {
                self.reported(other, number, now).is_some_and(|report| report.rtt.is_some())
            }
        };
        let reached = self.masters().filter(|(other, region)| !region.is_empty() && is_connected(*other));
        reached.map(|(_, region)| region).collect::<BTreeSet<_>>().len()
    }

    /// Returns the skew of this master and of all that it can measure. Of two clocks, this master's is the reference.
    #[must_use]
    pub fn skews(&self, now: Duration, wall: TimeNs) -> Vec<Skew> {
        let measured = |(master, peer): (&u64, &Peer)| {
            peer.skew(now, wall).map(|(ns, error)| Skew { master: *master, ns, error })
        };
        let own = Skew { master: self.number, ns: 0, error: Duration::ZERO };
        let mut skews: Vec<Skew> = self.peers.iter().filter_map(measured).chain([own]).collect();
        skews.sort_by_key(|skew| skew.ns);
        // An even number of clocks has two in the middle. The one closer to this master's counts as the median.
        let middle = [skews[(skews.len() - 1) / 2], skews[skews.len() / 2]];
        let median = middle.into_iter().min_by_key(|skew| skew.ns.unsigned_abs()).unwrap_or(own);
        for skew in &mut skews {
            skew.ns = skew.ns.saturating_sub(median.ns);
            skew.error += median.error;
        }
        skews.sort_by_key(|skew| skew.master);
        skews
    }

    /// Returns `wall`, or the median of all masters' clocks if most of them contradict it.
    #[must_use]
    pub fn agreed_time(&self, now: Duration, wall: TimeNs) -> TimeNs {
        let differs = |peer: &&Peer| {
            peer.skew(now, wall).is_some_and(|(ns, _)| Duration::from_nanos(ns.unsigned_abs()) > SKEW_MAX)
        };
        // A single peer cannot outvote this master. This is called for every request, and usually ends here.
        if self.peers.values().filter(differs).count() < 2 {
            return wall;
        }
        let own = self.skews(now, wall).into_iter().find(|skew| skew.master == self.number);
        let correction_ns = own.filter(Skew::is_excessive).map_or(0, |skew| skew.ns);
        TimeNs::from_raw(wall.raw().saturating_sub(correction_ns))
    }

    /// Returns this master's measurement of the link from another; `None` while no probe has arrived and none is
    /// overdue.
    fn own_report(&self, from: u64, now: Duration, wall: TimeNs) -> Option<LinkReport> {
        let peer = self.peers.get(&from)?;
        let silent = now.saturating_sub(peer.since);
        let skew_ns = peer.skew(now, wall).map(|(ns, _)| ns);
        let is_known = peer.last.is_some() || silent >= DOWN_AFTER;
        let rtt = if skew_ns.is_some() { peer.rtt() } else { None };
        is_known.then_some(LinkReport { from, silent, rtt, skew_ns })
    }

    /// Returns what another master has recently reported about the link from `from` to it.
    fn reported(&self, from: u64, to: u64, now: Duration) -> Option<LinkReport> {
        self.peers.get(&to)?.fresh(now)?.links.iter().find(|link| link.from == from).copied()
    }

    fn masters(&self) -> impl Iterator<Item = (u64, &str)> {
        let others = self.peers.iter().map(|(number, peer)| (*number, peer.region.as_str()));
        others.chain([(self.number, self.region.as_str())])
    }

    /// Returns all pairs of a master in one region and another master in the other.
    fn pairs(&self, from: &str, to: &str) -> impl Iterator<Item = (u64, u64)> {
        let pairs = self.masters().flat_map(|one| self.masters().map(move |other| (one, other)));
        pairs.filter_map(move |((one, one_region), (other, other_region))| {
            (one_region == from && other_region == to && one != other).then_some((one, other))
        })
    }
}
