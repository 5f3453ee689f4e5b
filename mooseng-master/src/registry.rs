//! The chunkserver registry: liveness, free space and reported copies, as seen by this master. This is soft state,
//! rebuilt from heartbeats and reports and never replicated.

mod known_server;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use mooseng_erasure::Sketch;
use mooseng_meta::{MetaState, ServerMode, ServerRow};
use mooseng_types::{ChunkId, ChunkVersion, Part, ServerId, Site, Topology};

pub use self::known_server::KnownServer;
use crate::conn::ConnId;
use crate::multiregion::placement::{Candidate, Distance, Place};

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
}

/// The scrub status of a server, determined by its least recently scrubbed disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Scrubbed {
    /// The duration of a pass in seconds; 0 if scrubbing is off or not reported.
    pub period_s: u64,
    /// When the last pass ended or, if none has, when the first began, by the server's wall clock. 0 if none has begun.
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
    pub copies: Vec<(Part, Copy)>,
    /// The copies and shards that it no longer has.
    pub lost: Vec<Part>,
}

/// All chunkservers of the cluster.
#[derive(Debug, Default)]
pub struct Registry {
    servers: BTreeMap<ServerId, KnownServer>,
    /// The locations of machines that do not report their own.
    topology: Topology,
    /// A counter that increases whenever the correct placement of copies may have changed.
    places: u64,
}

impl Registry {
    /// Creates a registry of these servers.
    #[must_use]
    pub fn of(servers: &[ServerRow]) -> Self {
        let mut registry = Self::default();
        registry.know_all(servers);
        registry
    }

    /// Creates a registry of a state's servers, located by its topology.
    #[must_use]
    pub fn of_state(state: &MetaState) -> Self {
        let mut registry = Self { topology: state.topology(), ..Self::default() };
        registry.know_all(&state.servers());
        registry
    }

    /// Replaces the topology and updates the servers' locations.
    pub fn know_topology(&mut self, topology: Topology, rows: &[ServerRow]) {
        self.topology = topology;
        self.know_all(rows);
    }

    /// Returns the location of the machine with this address, from a chunkserver on it or from the topology.
    #[must_use]
    pub fn whereabouts(&self, address: IpAddr) -> Option<Place<'_>> {
        let address = address.to_canonical();
        if let Some(neighbour) = self.servers.values().find(|server| server.ip == Some(address)) {
            return Some(neighbour.stands());
        }
        let Site { region, rack } = self.topology.site(address)?;
        Some(Place { region, rack, host: "" })
    }

    /// Updates a server from its row in the replicated state.
    pub fn know(&mut self, row: &ServerRow) {
        let is_known = self.servers.contains_key(&row.server);
        let server = self.servers.entry(row.server).or_default();
        server.name.clone_from(&row.name);
        server.address.clone_from(&row.address);
        let ip = server.host().trim_matches(['[', ']']).parse().ok();
        server.ip = ip.map(|ip: IpAddr| ip.to_canonical());
        let mut place = row.place.clone();
        if place.region.is_empty()
            && place.rack.is_empty()
            && let Some(site) = server.ip.and_then(|address| self.topology.site(address))
        {
            (place.region, place.rack) = (site.region.clone(), site.rack.clone());
        }
        if !is_known || server.place != place || server.mode != row.mode {
            self.places += 1;
        }
        server.place = place;
        server.mode = row.mode;
    }

    /// Updates all servers from the replicated state, removing those that it no longer has.
    pub fn know_all(&mut self, rows: &[ServerRow]) {
        rows.iter().for_each(|row| self.know(row));
        self.servers.retain(|id, _| rows.iter().any(|row| row.server == *id));
    }

    /// Returns a counter that changes when the correct placement of copies may have changed: a server is new, or its
    /// labels or mode changed.
    #[must_use]
    pub fn places(&self) -> u64 {
        self.places
    }

    /// Records contact with a server over `conn`. Returns `None` if it is unknown, or is up over a newer connection.
    pub fn heard(
        &mut self,
        id: ServerId,
        conn: ConnId,
        now: Duration,
        disks: Vec<Disk>,
    ) -> Option<&mut KnownServer> {
        let server = self.servers.get_mut(&id)?;
        // After a partition, the last heartbeat of an abandoned connection may still arrive, followed by its close.
        if server.is_up(now) && server.conn > Some(conn) {
            return None;
        }
        if server.conn != Some(conn) {
            // A new connection may be a new process, which must report its copies again.
            server.conn = Some(conn);
            server.has_placed = false;
            server.reported = false;
            server.report_parts.clear();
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

    /// Discards all reports, because another leader may decide deletions without this master.
    pub fn forget_reports(&mut self) {
        for server in self.servers.values_mut() {
            server.reported = false;
            server.report_parts.clear();
            server.copies.clear();
            server.deleting.clear();
            server.confirmed.clear();
        }
    }

    /// Clears the unconfirmed deletions, so that they are sent again.
    pub fn forget_deletions(&mut self) {
        self.servers.values_mut().for_each(|server| server.deleting.clear());
    }

    /// Drops the confirmations of replicas whose deletion everywhere has been committed.
    pub fn forget_confirmed(&mut self, parts: &[Part]) {
        for server in self.servers.values_mut() {
            for part in parts {
                server.confirmed.remove(part);
            }
        }
    }

    /// Applies a report. Returns `false` if the server is unknown.
    pub fn report(&mut self, id: ServerId, report: Report) -> bool {
        let Some(server) = self.servers.get_mut(&id) else { return false };
        if report.full {
            server.report_parts.extend(report.copies);
            if report.last {
                server.copies = std::mem::take(&mut server.report_parts);
                server.reported = true;
            }
        } else {
            for (part, copy) in report.copies {
                server.copies.insert(part, copy);
                server.confirmed.remove(&part);
            }
        }
        for part in report.lost {
            server.lost(part);
        }
        true
    }

    /// Returns the servers that could take new copies.
    pub fn candidates(&self, now: Duration, leave_out: &[ServerId]) -> Vec<Candidate<'_>> {
        let usable = self.servers.iter().filter(|(id, server)| {
            server.is_up(now) && server.mode == ServerMode::Normal && !leave_out.contains(id)
        });
        usable.map(|(id, server)| server.candidate(*id)).collect()
    }

    /// Records that a new copy was assigned to `server`.
    pub fn given(&mut self, server: ServerId) {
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

    /// Iterates over all servers.
    pub fn iter(&self) -> impl Iterator<Item = (ServerId, &KnownServer)> {
        self.servers.iter().map(|(id, server)| (*id, server))
    }

    /// Whether there is enough free space for the data that clients briefly buffer, so that no write-back fails for
    /// lack of space.
    #[must_use]
    pub fn has_ample_room(&self, now: Duration) -> bool {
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

    /// Returns those of `servers` that are up and, with `sure`, have reported a copy of `chunk`.
    #[must_use]
    pub fn up_with(&self, chunk: ChunkId, sure: bool, servers: &[ServerId], now: Duration) -> Vec<ServerId> {
        let part = Part::whole(chunk);
        let has = |server: &KnownServer| !sure || (server.reported && server.copies.contains_key(&part));
        let is_up =
            |id: &ServerId| self.servers.get(id).is_some_and(|server| server.is_up(now) && has(server));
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
        known.sort_by_key(|(_, server)| (!server.is_up(now), server.has_in_doubt(chunk)));
        known.into_iter().map(|(id, server)| (id, server.address.clone())).collect()
    }

    /// Returns the addresses for a reader that may use any copy, the nearest first among equally good ones. Also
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
                server.has_in_doubt(chunk),
                Distance::between(reader, &server.stands()),
            ))
        };
        let mut ranked: Vec<_> = servers.iter().filter_map(|id| Some((rank(id)?, *id))).collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        let best = ranked.first().map(|(rank, _)| *rank);
        if best.is_some_and(|(_, in_doubt, _)| in_doubt) {
            return (self.addresses(chunk, servers, now), 0);
        }
        let next = (0_u32..).zip(&ranked).find(|(_, (rank, _))| Some(*rank) != best);
        let nearest = next.map_or(0, |(count, _)| count);
        let address = |(_, id)| Some((id, self.servers.get(&id)?.address.clone()));
        (ranked.into_iter().filter_map(address).collect(), nearest)
    }

    /// Returns the reported replicas of a chunk, in server order: full copies with index 0, and shards.
    #[must_use]
    pub fn pieces(&self, chunk: ChunkId) -> Vec<(ServerId, u8, Copy)> {
        let Some(last) = Part::new(chunk, Part::INDEX_MAX) else { return Vec::new() };
        let pieces = |(id, server): (&ServerId, &KnownServer)| {
            let id = *id;
            let pieces = server.copies.range(Part::whole(chunk)..=last);
            pieces.map(move |(part, copy)| (id, part.index(), *copy)).collect::<Vec<_>>()
        };
        self.servers.iter().flat_map(pieces).collect()
    }

    /// Returns the addresses of these servers in order, with an empty one for an unknown server.
    #[must_use]
    pub fn in_order(&self, servers: &[ServerId]) -> Vec<(ServerId, String)> {
        let address = |id: &ServerId| self.servers.get(id).map(|server| server.address.clone());
        servers.iter().map(|id| (*id, address(id).unwrap_or_default())).collect()
    }

    /// Returns up to `limit` of a server's replicas after `after`, in order.
    #[must_use]
    pub fn parts_of(&self, id: ServerId, after: Option<Part>, limit: usize) -> Vec<Part> {
        let from = after.map_or(Unbounded, Excluded);
        let copies =
            self.servers.get(&id).into_iter().flat_map(|server| server.copies.range((from, Unbounded)));
        copies.take(limit).map(|(part, _)| *part).collect()
    }
}

#[cfg(test)]
mod tests {
    use mooseng_meta::ServerPlace;

    use super::known_server::SILENCE_MAX;
    use super::*;

    fn registry() -> Registry {
        let mut registry = Registry::default();
        for id in [1, 2] {
            let server = ServerId::from_raw(id);
            registry.know(&ServerRow {
                server,
                uuid: [id as u8; 16],
                name: String::new(),
                address: format!("a{id}"),
                place: ServerPlace::default(),
                mode: ServerMode::Normal,
            });
        }
        registry
    }

    fn whole(chunk: u64) -> Part {
        Part::whole(ChunkId::from_raw(chunk))
    }

    fn copy(in_doubt: bool) -> Copy {
        Copy { version: ChunkVersion::from_raw(3), in_doubt, verified: false, leaving: false, sketch: None }
    }

    #[test]
    fn whole_copies_come_before_those_in_doubt_until_they_are_told_to_be_whole() {
        let mut registry = registry();
        let (one, two, now) = (ServerId::from_raw(1), ServerId::from_raw(2), Duration::from_secs(9));
        for (server, conn, in_doubt) in [(one, 1, true), (two, 2, false)] {
            registry.heard(server, ConnId::Framed(conn), now, Vec::new()).unwrap();
            let copies = (0..5).map(|raw| (whole(raw), copy(in_doubt))).collect();
            registry.report(server, Report { full: true, last: true, copies, lost: Vec::new() });
        }
        let chunk = ChunkId::from_raw(1);
        let first = |registry: &Registry| registry.addresses(chunk, &[one, two], now)[0].0;
        assert_eq!(first(&registry), two);
        assert_eq!(registry.pieces(chunk), [(one, 0, copy(true)), (two, 0, copy(false))]);
        registry.report(one, Report { copies: vec![(whole(1), copy(false))], ..Report::default() });
        assert_eq!(first(&registry), one);
        assert_eq!(registry.parts_of(one, None, 2), [whole(0), whole(1)]);
        assert_eq!(registry.parts_of(one, Some(whole(3)), 9), [whole(4)]);
    }

    #[test]
    fn the_topology_says_where_those_stand_who_do_not_say_it_and_readers_get_the_nearest_first() {
        let row = |id: u32, address: &str, rack: &str| ServerRow {
            server: ServerId::from_raw(id),
            uuid: [id as u8; 16],
            name: String::new(),
            address: address.into(),
            place: ServerPlace { rack: rack.into(), ..ServerPlace::default() },
            mode: ServerMode::Normal,
        };
        let rows = [row(1, "10.1.0.1:7", ""), row(2, "[::ffff:10.2.0.1]:7", ""), row(3, "10.1.0.3:7", "r9")];
        let mut registry = Registry::of(&rows);
        let (now, before) = (Duration::from_secs(9), registry.places());
        let topology = Topology::parse("10.1.0.0/16 eu|r1\n10.2.0.0/16 eu|r2\n10.3.0.0/16 us|r3").unwrap();
        registry.know_topology(topology, &rows);
        assert_eq!(registry.places(), before + 2, "copies may belong elsewhere");
        let racks: Vec<&str> = registry.iter().map(|(_, server)| server.place.rack.as_str()).collect();
        assert_eq!(racks, ["r1", "r2", "r9"], "what a server says itself holds");
        let ids = [1, 2, 3].map(ServerId::from_raw);
        for id in ids {
            registry.heard(id, ConnId::Framed(id.raw() as usize), now, Vec::new()).unwrap();
        }
        let order = |registry: &Registry, from: &str| {
            let reader = registry.whereabouts(from.parse().unwrap())?;
            let (servers, nearest) = registry.nearest_first(&reader, ChunkId::from_raw(1), &ids, now);
            Some((servers.iter().map(|(id, _)| id.raw()).collect::<Vec<_>>(), nearest))
        };
        for (from, expected) in [
            ("10.2.0.1", (vec![2, 1, 3], 1)),
            ("10.2.0.9", (vec![2, 1, 3], 1)),
            ("10.1.0.3", (vec![3, 1, 2], 1)),
            ("10.3.0.1", (vec![1, 2, 3], 0)),
        ] {
            assert_eq!(order(&registry, from), Some(expected), "{from}");
        }
        assert_eq!(order(&registry, "10.9.0.1"), None, "nobody knows where that is");
        registry.closed(ConnId::Framed(2));
        assert_eq!(order(&registry, "10.2.0.9"), Some((vec![1, 3, 2], 1)), "what is down comes last");
        for id in ids {
            registry.report(id, Report { copies: vec![(whole(1), copy(true))], ..Report::default() });
        }
        assert_eq!(order(&registry, "10.1.0.3"), Some((vec![1, 3, 2], 0)), "copies in doubt may differ");
    }

    #[test]
    fn what_a_server_tells_of_its_disks_cannot_overflow() {
        let mut registry = registry();
        let disk = Disk { total_bytes: u64::MAX, free_bytes: u64::MAX, ..Disk::default() };
        let server =
            registry.heard(ServerId::from_raw(1), ConnId::Framed(1), Duration::ZERO, vec![disk; 3]).unwrap();
        assert_eq!((server.total_bytes(), server.free_bytes()), (u64::MAX, u64::MAX));
    }

    fn disk(free_bytes: u64) -> Disk {
        Disk { total_bytes: 100, free_bytes, ..Disk::default() }
    }

    #[test]
    fn a_server_is_up_while_it_speaks_and_its_connection_lives() {
        let mut registry = registry();
        let (first, now) = (ServerId::from_raw(1), Duration::from_secs(100));
        registry
            .heard(first, ConnId::Framed(7), now, vec![disk(5), Disk { failed: true, ..disk(9) }])
            .unwrap();
        assert_eq!(registry.candidates(now, &[]).iter().map(|c| c.free_bytes).collect::<Vec<_>>(), [5]);
        assert_eq!(registry.candidates(now, &[first]), []);
        assert_eq!(registry.candidates(now + SILENCE_MAX, &[]), []);
        let chunk = ChunkId::from_raw(1);
        let order = registry.addresses(chunk, &[ServerId::from_raw(2), first], now);
        assert_eq!(order[0].1, "a1", "the one that is up comes first");
        registry.closed(ConnId::Framed(7));
        assert_eq!(registry.candidates(now, &[]), []);
    }

    #[test]
    fn a_full_server_takes_new_copies_for_what_is_in_quarantine_on_its_open_disks() {
        let mut registry = registry();
        let (server, now) = (ServerId::from_raw(1), Duration::ZERO);
        let kept = |free| Disk { quarantine_bytes: 7, ..disk(free) };
        for (disks, room) in [
            (vec![kept(0), disk(0)], 7),
            (vec![kept(0), disk(2)], 2),
            (vec![Disk { closed: true, ..kept(0) }], 0),
        ] {
            registry.heard(server, ConnId::Framed(1), now, disks).unwrap();
            assert_eq!(registry.candidates(now, &[])[0].free_bytes, room);
        }
    }

    #[test]
    fn a_full_report_counts_when_its_last_part_is_in() {
        let mut registry = registry();
        let server = ServerId::from_raw(1);
        registry.heard(server, ConnId::Framed(1), Duration::ZERO, Vec::new()).unwrap();
        let part = |raw, last| Report {
            full: true,
            last,
            copies: vec![(whole(raw), copy(false))],
            lost: Vec::new(),
        };
        assert!(registry.report(server, part(10, false)));
        assert!(!registry.get(server).unwrap().reported);
        assert!(registry.report(server, part(11, true)));
        assert!(registry.get(server).unwrap().reported);
        assert_eq!(registry.get(server).unwrap().copies.len(), 2);
        registry.report(server, Report { lost: vec![whole(10)], ..Report::default() });
        assert_eq!(registry.get(server).unwrap().copies.keys().copied().collect::<Vec<_>>(), [whole(11)]);
        assert!(!registry.report(ServerId::from_raw(9), Report::default()));
    }

    #[test]
    fn parts_are_known_beside_whole_copies_and_are_never_taken_for_them() {
        let mut registry = registry();
        let (server, now) = (ServerId::from_raw(1), Duration::from_secs(9));
        registry.heard(server, ConnId::Framed(1), now, Vec::new()).unwrap();
        let part = Part::new(ChunkId::from_raw(7), 3).unwrap();
        let has = |part, in_doubt| Report { copies: vec![(part, copy(in_doubt))], ..Report::default() };
        let lost = |part| Report { lost: vec![part], ..Report::default() };
        registry.report(server, has(part, false));
        assert_eq!(registry.pieces(part.chunk()), [(server, 3, copy(false))]);
        registry.report(server, has(whole(7), true));
        registry.report(server, has(part, false));
        let told = [(server, 0, copy(true)), (server, 3, copy(false))];
        assert_eq!(registry.pieces(part.chunk()), told, "the whole copy is in doubt still");
        registry.get_mut(server).unwrap().deleting.insert(whole(7));
        registry.report(server, lost(part));
        let after = registry.get(server).unwrap();
        assert!(
            after.deleting.contains(&whole(7)) && after.confirmed.is_empty(),
            "the order was for the copy"
        );
        assert_eq!(after.copies.keys().copied().collect::<Vec<_>>(), [whole(7)]);
        registry.report(server, lost(whole(7)));
        registry.report(server, has(part, false));
        let after = registry.get(server).unwrap();
        assert!(after.confirmed.contains(&whole(7)));
        assert_eq!(after.copies.keys().copied().collect::<Vec<_>>(), [part]);
    }

    #[test]
    fn a_late_heartbeat_of_an_old_connection_does_not_take_a_server_down() {
        let (mut registry, server, now) = (registry(), ServerId::from_raw(1), Duration::from_secs(9));
        let [old, new] = [1, 2].map(ConnId::Framed);
        for conn in [old, new, old] {
            registry.heard(server, conn, now, Vec::new());
        }
        registry.closed(old);
        assert_eq!(registry.candidates(now, &[]).len(), 1);
    }
}
