//! The chunkserver registry: liveness, free space and reported copies, as seen by this master. This is soft state,
//! rebuilt from heartbeats and reports and never replicated.
//!
//! [`sessions`] tracks clients in the same way, and `versions` the format versions that connected nodes support.

mod capacity;
mod cells;
pub(crate) mod chunkserver;
mod congestion;
mod copies;
mod hosts;
mod invariants;
pub(crate) mod lag;
pub(crate) mod log_probes;
mod outlier;
mod regions;
mod reports;
pub(crate) mod security;
pub mod sessions;
mod sources;
mod usable;
pub(crate) mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use mooseng_erasure::Sketch;
use mooseng_meta::{MetaState, ServerMode, ServerRow};
use mooseng_types::{ChunkId, ChunkVersion, ReplicaId, ServerId, Site, Topology};

use self::chunkserver::coverage::Coverage;
use crate::conn::ConnId;
use crate::deferred_drops::DeferredDrops;
use crate::failure_table::FailureTable;
use crate::multiregion::placement::{Candidate, Distance, Links, Place};

pub(crate) use self::cells::chunk_ids;
pub use self::chunkserver::KnownServer;

/// The free space that counts as ample, however small a fraction of the total it is.
const AMPLE_BYTES: u64 = 64 << 30;

/// A disk of a chunkserver, as reported by the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Disk {
    /// Its size.
    pub total_bytes: u64,
    /// Its free space.
    pub free_bytes: u64,
    /// Whether it has failed and is out of use.
    pub failed: bool,
    /// Copies on it.
    pub copies: u64,
    /// The bytes in its quarantine.
    pub quarantine_bytes: u64,
    /// Whether it is closed to new copies.
    pub closed: bool,
    /// Identifies its file system, which other disks may share; 0 if unknown.
    pub volume: u64,
}

/// The description of a disk, for the event log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskLabel {
    /// Its directory.
    pub path: String,
    /// `failed`, `read-only`, `draining` or `removed`; empty if it is in full use.
    pub state: &'static str,
    /// Why it has failed.
    pub reason: String,
}

/// The scrub status of a server, determined by its least recently scrubbed disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Scrubbed {
    /// The duration of a pass in seconds; 0 if scrubbing is off or not reported.
    pub period_s: u64,
    /// When the last pass ended or, if none has, when the first began, in seconds since the epoch. 0 if none has begun.
    pub since_unix_s: u64,
    /// Whether every disk has completed a pass.
    pub complete: bool,
}

/// A copy, as reported by its server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Copy {
    /// The last version it has adopted.
    pub version: ChunkVersion,
    /// Whether its server stopped during a write, so that unsynced data may be lost.
    pub in_doubt: bool,
    /// Whether every block of this version has passed a checksum check since the copy was first reported to this
    /// master.
    pub verified: bool,
    /// Whether its disk is being drained, so that it must move to another server.
    pub leaving: bool,
    /// The sketch of a verified shard, for comparison with the other shards of its chunk.
    pub sketch: Option<Sketch>,
}

/// A server's report of its copies: either a page of a full report, or the changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// Whether this belongs to a full report.
    pub full: bool,
    /// Whether this is the last page of a full report.
    pub last: bool,
    /// The copies and shards that the server has.
    pub copies: Vec<(ReplicaId, Copy)>,
    /// The copies and shards that it no longer has.
    pub lost: Vec<ReplicaId>,
}

/// All chunkservers of the cluster.
#[derive(Debug, Default)]
pub struct Registry {
    servers: BTreeMap<ServerId, KnownServer>,
    /// The locations of machines that do not report their own.
    topology: Topology,
    /// A counter that increases whenever the correct placement of copies may have changed.
    placement_version: u64,
    /// The links between regions, as last seen by this master as leader; empty without regions.
    pub(crate) links: Links,
    /// The credentials of this master and its peers.
    pub(crate) credentials: security::Credentials,
    /// When nodes could not connect to this master.
    pub(crate) congestion: congestion::Congestion,
    kept: cells::Kept,
    copies: copies::Copies,
    /// The servers that have reported damaged replicas.
    with_damage: BTreeSet<ServerId>,
    /// The write chains that have broken between two servers, although the second was up.
    broken_chains: FailureTable,
    /// The tables of ended terms.
    pub(crate) deferred_drops: DeferredDrops,
    /// When the servers' probes are compared next.
    next_comparison: Duration,
}

impl Registry {
    /// Creates a registry of these servers.
    #[must_use]
    pub fn of(servers: &[ServerRow]) -> Self {
        let mut registry = Self::default();
        registry.sync_servers(servers);
        registry
    }

    /// Creates a registry of a state's servers, located by its topology.
    #[must_use]
    pub fn of_state(state: &MetaState) -> Self {
        let mut registry = Self { topology: state.topology(), ..Self::default() };
        registry.sync_servers(&state.servers());
        registry
    }

    /// Replaces the topology and updates the servers' locations.
    pub fn set_topology(&mut self, topology: Topology, rows: &[ServerRow]) {
        self.topology = topology;
        self.sync_servers(rows);
    }

    /// Returns the location of the machine with this address, from a chunkserver on it or from the topology.
    #[must_use]
    pub fn location_of(&self, address: IpAddr) -> Option<Place<'_>> {
        let address = address.to_canonical();
        if let Some(neighbour) = self.servers.values().find(|server| server.ip == Some(address)) {
            return Some(neighbour.location());
        }
        let Site { region, rack } = self.topology.site(address)?;
        Some(Place { region, rack, host: "" })
    }

    /// Updates a server from its row in the replicated state.
    pub fn upsert(&mut self, row: &ServerRow) {
        self.copy_row(row);
        self.locate_servers();
    }

    fn copy_row(&mut self, row: &ServerRow) {
        let is_known = self.servers.contains_key(&row.server);
        let server = self.servers.entry(row.server).or_default();
        if server.address != row.address {
            server.claims.forget_process();
            // The server may have moved, so its next machine says nothing about its former neighbours.
            server.machine = None;
        }
        server.name.clone_from(&row.name);
        server.address.clone_from(&row.address);
        let ip = server.host().trim_matches(['[', ']']).parse().ok();
        server.ip = ip.map(|ip: IpAddr| ip.to_canonical());
        server.stated_place.clone_from(&row.place);
        if !is_known || server.mode != row.mode {
            self.placement_version += 1;
        }
        server.mode = row.mode;
    }

    /// Updates all servers from the replicated state, removing those that it no longer has.
    pub fn sync_servers(&mut self, rows: &[ServerRow]) {
        for row in rows {
            self.copy_row(row);
        }
        let known: BTreeSet<ServerId> = rows.iter().map(|row| row.server).collect();
        for (removed, _) in self.servers.extract_if(.., |id, _| !known.contains(id)) {
            self.copies.remove_server(removed);
            self.broken_chains.forget_server(removed);
            // Its removal may leave a single host, and copies can then no longer be spread over hosts.
            self.placement_version += 1;
        }
        self.locate_servers();
    }

    /// Returns a counter that changes when the correct placement of copies may have changed: a server came or went, or
    /// its host, location, labels or mode changed.
    #[must_use]
    pub fn placement_version(&self) -> u64 {
        self.placement_version
    }

    /// Records contact with a server over `conn`. Returns `None` if it is unknown, or is up over a newer connection or
    /// as another process.
    pub fn heartbeat(
        &mut self,
        id: ServerId,
        conn: ConnId,
        now: Duration,
        disks: Vec<Disk>,
    ) -> Option<&mut KnownServer> {
        let server = self.servers.get_mut(&id)?;
        // After a partition, the last heartbeat of an abandoned connection may still arrive, followed by its close.
        // Connection ids increase, so that connection has the lower one.
        if server.is_up(now) && (server.conn > Some(conn) || server.claims.is_rival(conn)) {
            return None;
        }
        if server.conn != Some(conn) {
            server.claims.forget_process();
            // A new connection may be a new process, which must report its copies again.
            server.conn = Some(conn);
            server.has_placed = false;
            server.coverage = Coverage::default();
            server.reported = false;
            server.reporting_at = None;
            server.deleting.clear();
            server.confirmed.clear();
        }
        server.heard = Some(now);
        server.disks = disks;
        server.recently_given = 0;
        Some(server)
    }

    /// Handles a closed connection.
    pub fn closed(&mut self, conn: ConnId) {
        for server in self.servers.values_mut().filter(|server| server.conn == Some(conn)) {
            server.conn = None;
        }
    }

    /// Clears the unconfirmed deletions, so that they are sent again.
    pub fn clear_deletions(&mut self) {
        for server in self.servers.values_mut() {
            server.deleting.clear();
        }
    }

    /// Drops the confirmations of replicas whose deletion everywhere has been committed.
    pub fn clear_confirmed(&mut self, replicas: &[ReplicaId]) {
        for server in self.servers.values_mut().filter(|server| !server.confirmed.is_empty()) {
            for replica in replicas {
                server.confirmed.remove(replica);
            }
        }
    }

    /// Returns the servers that could take new copies.
    pub fn candidates(&self, now: Duration, leave_out: &[ServerId]) -> Vec<Candidate<'_>> {
        let usable = self.servers.iter().filter(|(id, server)| {
            server.is_up(now) && server.mode == ServerMode::Normal && !leave_out.contains(id)
        });
        usable.map(|(id, server)| server.candidate(*id)).collect()
    }

    /// Records that a new copy was assigned to `server`.
    pub fn record_assignment(&mut self, server: ServerId) {
        if let Some(server) = self.servers.get_mut(&server) {
            server.recently_given += 1;
        }
    }

    /// Returns a server.
    #[must_use]
    pub fn get(&self, id: ServerId) -> Option<&KnownServer> {
        self.servers.get(&id)
    }

    /// Returns a server mutably.
    pub fn get_mut(&mut self, id: ServerId) -> Option<&mut KnownServer> {
        self.servers.get_mut(&id)
    }

    /// Returns the server with this address: the newest, because it may have taken the address of a dead one.
    pub(crate) fn server_at(&self, address: &str) -> Option<ServerId> {
        self.servers.iter().rev().find(|(_, server)| server.address == address).map(|(id, _)| *id)
    }

    /// Iterates over all servers.
    pub fn iter(&self) -> impl Iterator<Item = (ServerId, &KnownServer)> {
        self.servers.iter().map(|(id, server)| (*id, server))
    }

    /// Whether there is enough free space for the data that clients briefly buffer, so that no write-back fails for
    /// lack of space.
    #[must_use]
    pub fn has_ample_space(&self, now: Duration) -> bool {
        let up = self.servers.values().filter(|server| server.is_up(now));
        let add = |(free, total): (u64, u64), server: &KnownServer| {
            (free.saturating_add(server.free_bytes()), total.saturating_add(server.total_bytes()))
        };
        let (free, total) = up.fold((0, 0), add);
        !self.are_all_silent(now) && free >= (total / 10).min(AMPLE_BYTES)
    }

    /// Whether a server outside `leave_out` has not contacted this master since it started.
    #[must_use]
    pub fn awaits(&self, leave_out: &[ServerId]) -> bool {
        self.servers.iter().any(|(id, server)| server.heard.is_none() && !leave_out.contains(id))
    }

    /// Whether there are servers and none is up. Their free space is then unknown.
    #[must_use]
    pub fn are_all_silent(&self, now: Duration) -> bool {
        !self.servers.is_empty() && !self.servers.values().any(|server| server.is_up(now))
    }

    /// Returns those of `servers` that are up and, with `needs_report`, have reported a copy of `chunk`.
    #[must_use]
    pub fn up_with(
        &self,
        chunk: ChunkId,
        needs_report: bool,
        servers: &[ServerId],
        now: Duration,
    ) -> Vec<ServerId> {
        let replica = ReplicaId::full_copy(chunk);
        let has = |id: ServerId, server: &KnownServer| {
            !needs_report || (server.has_reported(chunk.cell()) && self.copy(id, replica).is_some())
        };
        let is_up =
            |id: &ServerId| self.servers.get(id).is_some_and(|server| server.is_up(now) && has(*id, server));
        servers.iter().copied().filter(is_up).collect()
    }

    /// Whether all these servers are known. Servers register through the root group, so the leader of another cell may
    /// not know all of them yet.
    #[must_use]
    pub fn knows(&self, servers: &[ServerId]) -> bool {
        servers.iter().all(|id| self.servers.contains_key(id))
    }

    /// Returns the addresses of `servers`, which hold `chunk`. Servers that are up come first, and among them those
    /// whose copy is not in doubt; the order is otherwise kept.
    #[must_use]
    pub fn addresses(&self, chunk: ChunkId, servers: &[ServerId], now: Duration) -> Vec<(ServerId, String)> {
        let mut known: Vec<_> = servers.iter().filter_map(|id| Some((*id, self.servers.get(id)?))).collect();
        known.sort_by_key(|(id, server)| (!server.is_up(now), self.has_in_doubt(*id, chunk)));
        known.into_iter().map(|(id, server)| (id, server.address.clone())).collect()
    }

    /// Returns the addresses for a reader that may use any copy, the nearest first and slow ones last. Also
    /// returns how many leading entries are better than the rest, or 0 if all are equal. If all copies are in doubt,
    /// every reader gets the same order.
    #[must_use]
    pub fn nearest_first(
        &self,
        reader: &Place<'_>,
        chunk: ChunkId,
        servers: &[ServerId],
        now: Duration,
    ) -> (Vec<(ServerId, String)>, u32) {
        let rank = |id: &ServerId| {
            let server = self.servers.get(id)?;
            Some((
                !server.is_up(now),
                self.has_in_doubt(*id, chunk),
                server.is_slow(),
                Distance::between(reader, &server.location()),
                self.links.distance(reader.region, &server.place.region),
            ))
        };
        let mut ranked: Vec<_> = servers.iter().filter_map(|id| Some((rank(id)?, *id))).collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        let best = ranked.first().map(|(rank, _)| *rank);
        if best.is_some_and(|(_, in_doubt, ..)| in_doubt) {
            return (self.addresses(chunk, servers, now), 0);
        }
        let first_worse = (0_u32..).zip(&ranked).find(|(_, (rank, _))| Some(*rank) != best);
        let nearest = first_worse.map_or(0, |(count, _)| count);
        let address = |(_, id)| Some((id, self.servers.get(&id)?.address.clone()));
        (ranked.into_iter().filter_map(address).collect(), nearest)
    }

    /// Returns the addresses of these servers in order, with an empty one for an unknown server.
    #[must_use]
    pub fn in_order(&self, servers: &[ServerId]) -> Vec<(ServerId, String)> {
        let address = |id: &ServerId| self.servers.get(id).map(|server| server.address.clone());
        servers.iter().map(|id| (*id, address(id).unwrap_or_default())).collect()
    }
}

#[cfg(test)]
mod tests;
