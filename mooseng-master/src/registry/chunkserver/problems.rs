//! The problems of chunkservers that are up: slow links, and disks that are slow, full or partly loaded.
//!
//! Each server probes its own disks, and the links to the next servers of its region. Clients have no say. Probes pause
//! while there is nothing to protect: those of a disk while it is idle, and those of links while all disks are.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use mooseng_protocol::health::is_disk_full;
use mooseng_types::ServerId;

use crate::registry::outlier::{Limits, SYNC, Verdict};
use crate::registry::{KnownServer, Registry};

/// How many servers probe each link. The best result counts, so one with a bad link of its own condemns no other.
const WITNESSES: usize = 2;
const LINK: Limits = Limits { floor_ms: 50, hold: Duration::from_secs(3) };
/// The least time without progress after which a server reports a disk as stalled.
const STALLED_MS: u32 = 5000;
/// The interval between comparisons of all servers.
const COMPARE_EVERY: Duration = Duration::from_millis(500);
/// The most disks with problems that a server's status lists, so that all servers fit in one reply.
const LISTED_MAX: usize = 16;

/// What a server has measured, and the verdicts on it.
#[derive(Debug, Default)]
pub(in crate::registry) struct Probes {
    /// The time of its probes of each peer, in milliseconds.
    peers: Vec<(ServerId, u32)>,
    link: Verdict,
    disks: Vec<DiskProbe>,
}

#[derive(Clone, Copy, Debug, Default)]
struct DiskProbe {
    /// The last known time, with which the other disks are compared; 0 if there is none.
    ms: u32,
    is_in_use: bool,
    verdict: Verdict,
    skipped_containers: u32,
}

/// What a heartbeat says about the health of a disk.
pub(crate) struct DiskReading {
    pub(crate) probe_ms: u32,
    pub(crate) failed: bool,
    pub(crate) stalled: bool,
    pub(crate) skipped_containers: u32,
}

/// What is wrong with a disk that is in service.
pub(crate) struct DiskProblem {
    pub(crate) path: String,
    pub(crate) full: bool,
    /// 0 unless it is slow.
    pub(crate) slow_ms: u32,
    pub(crate) skipped_containers: u32,
}

impl KnownServer {
    /// Records the measurements in a heartbeat.
    pub(crate) fn record_probes(
        &mut self,
        disks: impl ExactSizeIterator<Item = DiskReading>,
        peers: impl Iterator<Item = (ServerId, u32)>,
    ) {
        self.probes.peers = peers.take(WITNESSES).collect();
        self.probes.disks.resize(disks.len(), DiskProbe::default());
        for (known, disk) in self.probes.disks.iter_mut().zip(disks) {
            // A disk may hang on some files, and still complete its probes.
            let ms = disk.probe_ms.max(if disk.stalled { STALLED_MS } else { 0 });
            // An idle disk is not probed and reports 0, so its last time is kept.
            let (ms, is_in_use) = if ms > 0 { (ms, true) } else { (known.ms, false) };
            let probe = DiskProbe { ms, is_in_use, skipped_containers: disk.skipped_containers, ..*known };
            *known = if disk.failed { DiskProbe::default() } else { probe };
        }
    }

    /// Whether its link or any disk is slow. The masters do not know which disk has a copy.
    pub(crate) fn is_slow(&self) -> bool {
        self.slow_link_ms() > 0 || self.slow_disks().next().is_some()
    }

    /// Returns how long a probe of its link takes; 0 unless that is slow.
    pub(crate) fn slow_link_ms(&self) -> u32 {
        self.probes.link.slow_ms
    }

    /// Returns the positions of its slow disks.
    pub(crate) fn slow_disks(&self) -> impl Iterator<Item = u32> {
        (0..).zip(&self.probes.disks).filter(|(_, disk)| disk.verdict.slow_ms > 0).map(|(at, _)| at)
    }

    /// Returns the problems of its disks that are in service.
    pub(crate) fn disk_problems(&self) -> Vec<DiskProblem> {
        let disks = self.disks.iter().zip(&self.disk_labels).zip(&self.probes.disks);
        let all = disks.map(|((disk, label), probe)| DiskProblem {
            path: label.path.clone(),
            full: !disk.failed && !disk.closed && is_disk_full(disk.total_bytes, disk.free_bytes),
            slow_ms: probe.verdict.slow_ms,
            skipped_containers: probe.skipped_containers,
        });
        all.filter(|disk| disk.full || disk.slow_ms > 0 || disk.skipped_containers > 0)
            .take(LISTED_MAX)
            .collect()
    }
}

impl Registry {
    /// Returns the servers that `id` should probe: the next ones of its region that are up, in a ring.
    pub(crate) fn probe_peers(&self, id: ServerId, now: Duration) -> Vec<(ServerId, String)> {
        let ring = self.servers.range((Excluded(id), Unbounded)).chain(self.servers.range(..id));
        let region = self.region_of(id);
        let needs_probes =
            |server: &KnownServer| server.is_slow() || server.probes.disks.iter().any(|disk| disk.is_in_use);
        let witnesses = if self.servers.values().any(needs_probes) { WITNESSES } else { 0 };
        ring.filter(|(_, peer)| peer.is_up(now) && peer.place.region == region)
            .take(witnesses)
            .map(|(id, peer)| (*id, peer.address.clone()))
            .collect()
    }

    /// Updates the verdicts on all servers, if that is due.
    pub(crate) fn compare_probes(&mut self, now: Duration) {
        if now < self.next_comparison {
            return;
        }
        self.next_comparison = now + COMPARE_EVERY;
        let mut best_link_ms = BTreeMap::new();
        for server in self.servers.values_mut() {
            if !server.is_up(now) {
                server.probes = Probes::default();
            }
            for &(peer, ms) in &server.probes.peers {
                let best = best_link_ms.entry(peer).or_insert(u32::MAX);
                *best = ms.min(*best);
            }
        }
        // A link is compared with the others of its region, and a disk with those of the same region and labels.
        let mut regions = BTreeMap::<_, Vec<_>>::new();
        let mut kinds = BTreeMap::<_, Vec<_>>::new();
        for (id, KnownServer { place, probes, .. }) in &mut self.servers {
            let link = (best_link_ms.get(id).copied().unwrap_or(0), &mut probes.link);
            regions.entry(&place.region).or_default().push(link);
            // Labels tell hard disks from faster ones.
            let kind = (&place.region, Vec::from_iter(place.labels.iter()));
            kinds
                .entry(kind)
                .or_default()
                .extend(probes.disks.iter_mut().map(|disk| (disk.ms, &mut disk.verdict)));
        }
        for links in regions.into_values() {
            compare(now, LINK, links, &[]);
        }
        let all_disks = known_times(kinds.values().flatten());
        for disks in kinds.into_values() {
            compare(now, SYNC, disks, &all_disks);
        }
    }
}

/// A time in milliseconds, or 0 if unknown, and the verdict that follows from it.
type Subject<'a> = (u32, &'a mut Verdict);

/// Compares the members of a group with each other. If fewer than two have a known time, they are compared with the
/// times in `wider`.
fn compare(now: Duration, limits: Limits, group: Vec<Subject<'_>>, wider: &[u32]) {
    let times = known_times(group.iter());
    for (ms, verdict) in group {
        verdict.update(now, limits, ms, if times.len() > 1 { &times } else { wider });
    }
}

fn known_times<'a, 'b: 'a>(subjects: impl Iterator<Item = &'a Subject<'b>>) -> Vec<u32> {
    let mut times: Vec<u32> = subjects.map(|(ms, _)| *ms).filter(|ms| *ms > 0).collect();
    times.sort_unstable();
    times
}
