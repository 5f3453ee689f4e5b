//! The registry's record of one chunkserver.

pub(crate) mod clones;
pub(super) mod coverage;
mod damaged;
pub(crate) mod problems;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use mooseng_meta::{ServerMode, ServerPlace};
use mooseng_protocol::rpc_metrics::{RequestStats, Snapshot};
use mooseng_types::{CHUNK_SIZE, ChunkId, Distinguish, ReplicaId, ServerId};

use super::{Copy, Disk, DiskLabel, Scrubbed};
use crate::conn::ConnId;
use crate::multiregion::placement::{AVOIDED, Candidate, Place};

/// The number of requests in flight at which a server is overloaded: enough to fill a disk's queue.
const IN_FLIGHT_MAX: u64 = 1024;

/// A server that has been silent for this long is down.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A chunkserver's present state.
#[derive(Debug, Default)]
pub struct KnownServer {
    /// Its name.
    pub name: String,
    /// The address at which it serves chunks.
    pub address: String,
    /// The machine's IP address, if the server's address is numeric.
    pub(super) ip: Option<IpAddr>,
    /// The machine that it has reported to this master.
    pub(super) machine: Option<u64>,
    /// The name of its host: the host in the address of the first server there.
    pub(super) host_name: String,
    /// Its location in its row, to which the topology may add.
    pub(super) stated_place: ServerPlace,
    /// Its location, as reported by the server or given by the topology.
    pub place: ServerPlace,
    /// Its administrative mode.
    pub mode: ServerMode,
    /// Whether it has reported its location since the format version allows storing it.
    pub has_placed: bool,
    /// The connection it keeps to this master.
    pub conn: Option<ConnId>,
    /// The time of its last message.
    pub heard: Option<Duration>,
    /// Its disks.
    pub disks: Vec<Disk>,
    /// Their descriptions, in the same order.
    pub disk_labels: Vec<DiskLabel>,
    /// How far its wall clock is ahead of the masters', as it has measured.
    pub clock_skew_ms: i64,
    /// When its copies were last checked.
    pub scrubbed: Scrubbed,
    /// Its last reported RPC metrics.
    pub door: Option<Snapshot>,
    /// Whether its full report has arrived.
    pub reported: bool,
    /// The copies and shards passed to [`Registry::report`](super::Registry::report). A master leaves it empty.
    #[deprecated(note = "use `Registry::copy` or `Registry::replicas_of`")]
    #[doc(hidden)]
    pub copies: BTreeMap<ReplicaId, Copy>,
    /// The damaged replicas of which it can still read the intact blocks.
    pub(super) damaged: damaged::DamagedReplicas,
    /// Deletions that were sent and are not yet confirmed.
    pub deleting: BTreeSet<ReplicaId>,
    /// Deletions that were sent and confirmed.
    pub confirmed: BTreeSet<ReplicaId>,
    /// Whether a disk that is short of space is about to have more.
    pub(crate) is_freeing: bool,
    /// Whether one of its disks hangs.
    pub(crate) has_stalled_disk: bool,
    /// The chunks whose fetches were progressing at its last heartbeat.
    pub(crate) fetching: Vec<ChunkId>,
    pub(super) claims: clones::Claims,
    pub(super) coverage: coverage::Coverage,
    pub(super) probes: problems::Probes,
    /// The copies assigned to it since its last heartbeat.
    pub(super) recently_given: u64,
    /// When it was admitted to report over this connection, or last sent a page of a full report.
    pub(super) reporting_at: Option<Duration>,
}

impl KnownServer {
    /// Whether it can be used.
    #[must_use]
    pub fn is_up(&self, now: Duration) -> bool {
        self.conn.is_some() && self.heard.is_some_and(|heard| now.saturating_sub(heard) < SILENCE_MAX)
    }

    /// Sums a value over the working disks. It saturates, because reported values may be arbitrary.
    fn sum(&self, of: impl Fn(&Disk) -> u64) -> u64 {
        self.disks.iter().filter(|disk| !disk.failed).map(of).fold(0, u64::saturating_add)
    }

    /// Returns the total size of its working disks.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.sum(|disk| disk.total_bytes)
    }

    /// Returns its free bytes.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.sum(|disk| disk.free_bytes)
    }

    /// Bytes that new copies can take. Where nothing is free, the server empties its quarantine for them.
    pub(crate) fn space_for_copies(&self) -> u64 {
        match self.free_bytes() {
            0 => self.sum(|disk| if disk.closed { 0 } else { disk.quarantine_bytes }),
            free => free,
        }
    }

    /// Bytes used on its disks that take new copies, without what is in quarantine, and the size of these disks.
    #[must_use]
    pub fn fill(&self) -> (u64, u64) {
        let open = self.disks.iter().filter(|disk| !disk.failed && !disk.closed);
        open.fold((0u64, 0u64), |(used, total), disk| {
            let free = disk.free_bytes.saturating_add(disk.quarantine_bytes);
            let more = disk.total_bytes.saturating_sub(free);
            (used.saturating_add(more), total.saturating_add(disk.total_bytes))
        })
    }

    /// Whether one of its disks has space for a full chunk.
    #[must_use]
    pub fn has_space_for_chunk(&self) -> bool {
        self.disks.iter().any(|disk| !disk.failed && disk.free_bytes >= CHUNK_SIZE)
    }

    /// Whether it can take a full chunk, if necessary by emptying a quarantine.
    pub(crate) fn can_fetch(&self) -> bool {
        let fits = |disk: &Disk| disk.free_bytes.saturating_add(disk.quarantine_bytes) >= CHUNK_SIZE;
        self.disks.iter().any(|disk| !disk.failed && !disk.closed && fits(disk))
    }

    /// Returns the name of the failure domain that the server must not share with another under a goal's rule; `None`
    /// if it has none of the rule's labels. A rack is named by its region and itself. Other domains leave the second
    /// part empty.
    pub(crate) fn domain<'a>(&'a self, rule: &'a Distinguish) -> Option<[&'a str; 2]> {
        let place = self.location();
        Some(match rule {
            Distinguish::Host => [place.host, ""],
            Distinguish::Rack => [place.region, place.rack],
            Distinguish::Region => [place.region, ""],
            Distinguish::Labels(_) => [rule.label_of(&self.place.labels)?.as_str(), ""],
        })
    }

    /// Whether a copy on a full disk could move to another one: a disk has space, and not all are on one file system.
    pub(crate) fn can_relocate(&self) -> bool {
        let working: Vec<_> = self.disks.iter().filter(|disk| !disk.failed && disk.total_bytes > 0).collect();
        // Volume 0 is an unknown file system, which counts as a separate one.
        let are_separate = |pair: &[&Disk]| pair[0].volume == 0 || pair[0].volume != pair[1].volume;
        self.has_space_for_chunk() && working.windows(2).any(are_separate)
    }

    /// Records reported RPC metrics. The kind of request has no effect.
    pub fn record_metrics(&mut self, metrics: Snapshot, _kind: u16) {
        self.door = Some(metrics);
    }

    /// Returns the host in the server's address.
    #[must_use]
    pub fn host(&self) -> &str {
        self.address.rsplit_once(':').map_or(self.address.as_str(), |(host, _)| host)
    }

    /// Returns its location, for failure domains and reader proximity.
    pub(crate) fn location(&self) -> Place<'_> {
        Place { region: &self.place.region, rack: &self.place.rack, host: &self.host_name }
    }

    /// Returns the server as a placement candidate.
    #[must_use]
    pub fn candidate(&self, server: ServerId) -> Candidate<'_> {
        let under_way = |metrics: &Snapshot| {
            metrics.requests.iter().map(RequestStats::in_flight).fold(0, u64::saturating_add)
        };
        Candidate {
            server,
            labels: &self.place.labels,
            region: &self.place.region,
            rack: &self.place.rack,
            host: &self.host_name,
            free_bytes: self.space_for_copies(),
            total_bytes: self.total_bytes(),
            recently_given: self.recently_given,
            // Only probes count. The duration of a request includes the link of its client.
            latency: self.is_slow().then_some(AVOIDED),
            is_overloaded: self.door.as_ref().is_some_and(|metrics| under_way(metrics) >= IN_FLIGHT_MAX),
        }
    }
}
