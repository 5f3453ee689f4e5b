//! One chunkserver as this master sees it now.

mod damaged;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use mooseng_meta::{ServerMode, ServerPlace};
use mooseng_protocol::door::{Requests, Snapshot};
use mooseng_types::{CHUNK_SIZE, ChunkId, Part, ServerId};

use super::{Copy, Disk, Scrubbed};
use crate::conn::ConnId;
use crate::multiregion::placement::{Candidate, Place};

/// A server with so many requests that are not answered yet has too much to do: as many as fill the queue of a disk.
const UNDER_WAY_MAX: u64 = 1024;

/// A server that has not spoken for this long is down.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A chunkserver's present state.
#[derive(Debug, Default)]
pub struct KnownServer {
    /// Its name.
    pub name: String,
    /// Where it serves chunks.
    pub address: String,
    /// The machine's address, if the server's is a number.
    pub(super) ip: Option<IpAddr>,
    /// Where it stands, as it says or the topology.
    pub place: ServerPlace,
    /// What it is there for.
    pub mode: ServerMode,
    /// It has said where it stands since the state can keep that.
    pub has_placed: bool,
    /// The connection it keeps to this master.
    pub conn: Option<ConnId>,
    /// When it last spoke.
    pub heard: Option<Duration>,
    /// Its disks.
    pub disks: Vec<Disk>,
    /// When its copies were last checked.
    pub scrubbed: Scrubbed,
    /// What has passed its door, as it told last.
    pub door: Option<Snapshot>,
    /// How long it took to answer, on average between the last two times that it told.
    pub(super) latency: Option<Duration>,
    /// Its full report is in.
    pub reported: bool,
    /// What it has, once it has reported.
    pub copies: BTreeMap<Part, Copy>,
    /// The damaged replicas of which it can still read the intact blocks.
    pub(super) damaged: damaged::DamagedReplicas,
    /// Deletions ordered and not yet confirmed.
    pub deleting: BTreeSet<Part>,
    /// Deletions ordered and confirmed.
    pub confirmed: BTreeSet<Part>,
    pub(super) recently_given: u64,
    pub(super) report_parts: BTreeMap<Part, Copy>,
}

impl KnownServer {
    /// Whether it can be used.
    #[must_use]
    pub fn is_up(&self, now: Duration) -> bool {
        self.conn.is_some() && self.heard.is_some_and(|heard| now.saturating_sub(heard) < SILENCE_MAX)
    }

    /// Sums of what somebody else tells may be anything.
    fn sum(&self, of: impl Fn(&Disk) -> u64) -> u64 {
        self.disks.iter().filter(|disk| !disk.failed).map(of).fold(0, u64::saturating_add)
    }

    pub(super) fn has_in_doubt(&self, chunk: ChunkId) -> bool {
        self.copies.get(&Part::whole(chunk)).is_some_and(|copy| copy.in_doubt)
    }

    /// It has this copy no more.
    pub(super) fn lost(&mut self, part: Part) {
        self.copies.remove(&part);
        self.report_parts.remove(&part);
        if self.deleting.remove(&part) {
            self.confirmed.insert(part);
        }
    }

    /// Bytes of its working disks.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.sum(|disk| disk.total_bytes)
    }

    /// Bytes it can still take.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.sum(|disk| disk.free_bytes)
    }

    /// Bytes that new copies can take. Where nothing is free, the server empties its quarantine for them.
    pub(crate) fn room_for_copies(&self) -> u64 {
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

    /// Whether some disk of its has room for a whole chunk.
    #[must_use]
    pub fn has_room_for_a_chunk(&self) -> bool {
        self.disks.iter().any(|disk| !disk.failed && disk.free_bytes >= CHUNK_SIZE)
    }

    /// It tells what has passed its door; of that, requests of this kind say how soon it answers.
    pub fn tell_door(&mut self, door: Snapshot, kind: u16) {
        self.latency = door.mean_since(self.door.as_ref(), kind).or(self.latency);
        self.door = Some(door);
    }

    /// The machine it runs on, as far as its address says.
    #[must_use]
    pub fn host(&self) -> &str {
        self.address.rsplit_once(':').map_or(self.address.as_str(), |(host, _)| host)
    }

    /// Where it stands, as copies are kept apart by it and readers are near to it.
    pub(super) fn stands(&self) -> Place<'_> {
        Place { region: &self.place.region, rack: &self.place.rack, host: self.host() }
    }

    /// As placement sees it.
    #[must_use]
    pub fn candidate(&self, server: ServerId) -> Candidate<'_> {
        let under_way =
            |door: &Snapshot| door.requests.iter().map(Requests::under_way).fold(0, u64::saturating_add);
        Candidate {
            server,
            labels: &self.place.labels,
            region: &self.place.region,
            rack: &self.place.rack,
            host: self.host(),
            free_bytes: self.room_for_copies(),
            total_bytes: self.total_bytes(),
            recently_given: self.recently_given,
            latency: self.latency,
            is_overloaded: self.door.as_ref().is_some_and(|door| under_way(door) >= UNDER_WAY_MAX),
        }
    }
}
