//! Tests of liveness, chunk reports and the order of addresses.

use mooseng_meta::ServerPlace;

use super::chunkserver::SILENCE_MAX;
use super::*;

fn registry() -> Registry {
    let mut registry = Registry::default();
    for id in [1, 2] {
        let server = ServerId::from_raw(id);
        registry.upsert(&ServerRow {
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

fn whole(chunk: u64) -> ReplicaId {
    ReplicaId::full_copy(ChunkId::from_raw(chunk))
}

fn copy(in_doubt: bool) -> Copy {
    Copy { version: ChunkVersion::from_raw(3), in_doubt, verified: false, leaving: false, sketch: None }
}

#[test]
fn copies_in_doubt_are_listed_last() {
    let mut registry = registry();
    let (one, two, now) = (ServerId::from_raw(1), ServerId::from_raw(2), Duration::from_secs(9));
    for (server, conn, in_doubt) in [(one, 1, true), (two, 2, false)] {
        registry.heartbeat(server, ConnId::Framed(conn), now, Vec::new()).unwrap();
        let copies = (0..5).map(|raw| (whole(raw), copy(in_doubt))).collect();
        registry.report(server, Report { full: true, last: true, copies, lost: Vec::new() });
    }
    let chunk = ChunkId::from_raw(1);
    let first = |registry: &Registry| registry.addresses(chunk, &[one, two], now)[0].0;
    assert_eq!(first(&registry), two);
    assert_eq!(registry.replicas(chunk), [(one, 0, copy(true)), (two, 0, copy(false))]);
    registry.report(one, Report { copies: vec![(whole(1), copy(false))], ..Report::default() });
    assert_eq!(first(&registry), one);
    assert_eq!(registry.replicas_of(one, None, 2), [whole(0), whole(1)]);
    assert_eq!(registry.replicas_of(one, Some(whole(3)), 9), [whole(4)]);
}

#[test]
fn topology_locates_servers_and_orders_reads() {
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
    let (now, before) = (Duration::from_secs(9), registry.placement_version());
    let topology = Topology::parse("10.1.0.0/16 eu|r1\n10.2.0.0/16 eu|r2\n10.3.0.0/16 us|r3").unwrap();
    registry.set_topology(topology, &rows);
    assert_eq!(registry.placement_version(), before + 2, "copies may belong elsewhere");
    let racks: Vec<&str> = registry.iter().map(|(_, server)| server.place.rack.as_str()).collect();
    assert_eq!(racks, ["r1", "r2", "r9"], "a server's own location wins");
    let ids = [1, 2, 3].map(ServerId::from_raw);
    for id in ids {
        registry.heartbeat(id, ConnId::Framed(id.raw() as usize), now, Vec::new()).unwrap();
    }
    let order = |registry: &Registry, from: &str| {
        let reader = registry.location_of(from.parse().unwrap())?;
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
    assert_eq!(order(&registry, "10.9.0.1"), None, "the location is unknown");
    registry.closed(ConnId::Framed(2));
    assert_eq!(order(&registry, "10.2.0.9"), Some((vec![1, 3, 2], 1)), "servers that are down come last");
    for id in ids {
        registry.report(id, Report { copies: vec![(whole(1), copy(true))], ..Report::default() });
    }
    assert_eq!(order(&registry, "10.1.0.3"), Some((vec![1, 3, 2], 0)), "copies in doubt may differ");
}

#[test]
fn disk_sizes_saturate() {
    let mut registry = registry();
    let disk = Disk { total_bytes: u64::MAX, free_bytes: u64::MAX, ..Disk::default() };
    let server =
        registry.heartbeat(ServerId::from_raw(1), ConnId::Framed(1), Duration::ZERO, vec![disk; 3]).unwrap();
    assert_eq!((server.total_bytes(), server.free_bytes()), (u64::MAX, u64::MAX));
}

fn disk(free_bytes: u64) -> Disk {
    Disk { total_bytes: 100, free_bytes, ..Disk::default() }
}

#[test]
fn liveness_needs_heartbeat_and_connection() {
    let mut registry = registry();
    let (first, now) = (ServerId::from_raw(1), Duration::from_secs(100));
    registry
        .heartbeat(first, ConnId::Framed(7), now, vec![disk(5), Disk { failed: true, ..disk(9) }])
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
fn quarantine_counts_as_space_on_full_server() {
    let mut registry = registry();
    let (server, now) = (ServerId::from_raw(1), Duration::ZERO);
    let kept = |free| Disk { quarantine_bytes: 7, ..disk(free) };
    for (disks, room) in [
        (vec![kept(0), disk(0)], 7),
        (vec![kept(0), disk(2)], 2),
        (vec![Disk { closed: true, ..kept(0) }], 0),
    ] {
        registry.heartbeat(server, ConnId::Framed(1), now, disks).unwrap();
        assert_eq!(registry.candidates(now, &[])[0].free_bytes, room);
    }
}

#[test]
fn full_report_applies_on_last_page() {
    let mut registry = registry();
    let server = ServerId::from_raw(1);
    registry.heartbeat(server, ConnId::Framed(1), Duration::ZERO, Vec::new()).unwrap();
    let part =
        |raw, last| Report { full: true, last, copies: vec![(whole(raw), copy(false))], lost: Vec::new() };
    assert!(registry.report(server, part(10, false)));
    assert!(!registry.get(server).unwrap().reported);
    assert!(registry.report(server, part(11, true)));
    assert!(registry.get(server).unwrap().reported);
    assert_eq!(registry.count_replicas(server), 2);
    registry.report(server, Report { lost: vec![whole(10)], ..Report::default() });
    assert_eq!(registry.replicas_of(server, None, 9), [whole(11)]);
    assert!(!registry.report(ServerId::from_raw(9), Report::default()));
}

#[test]
fn shards_are_distinct_from_full_copies() {
    let mut registry = registry();
    let (server, now) = (ServerId::from_raw(1), Duration::from_secs(9));
    registry.heartbeat(server, ConnId::Framed(1), now, Vec::new()).unwrap();
    let part = ReplicaId::new(ChunkId::from_raw(7), 3).unwrap();
    let has = |part, in_doubt| Report { copies: vec![(part, copy(in_doubt))], ..Report::default() };
    let lost = |part| Report { lost: vec![part], ..Report::default() };
    registry.report(server, has(part, false));
    assert_eq!(registry.replicas(part.chunk()), [(server, 3, copy(false))]);
    registry.report(server, has(whole(7), true));
    registry.report(server, has(part, false));
    let reported = [(server, 0, copy(true)), (server, 3, copy(false))];
    assert_eq!(registry.replicas(part.chunk()), reported, "the full copy is still in doubt");
    registry.get_mut(server).unwrap().deleting.insert(whole(7));
    registry.report(server, lost(part));
    let after = registry.get(server).unwrap();
    assert!(after.deleting.contains(&whole(7)) && after.confirmed.is_empty(), "the command was for the copy");
    assert_eq!(registry.replicas_of(server, None, 9), [whole(7)]);
    registry.report(server, lost(whole(7)));
    registry.report(server, has(part, false));
    let after = registry.get(server).unwrap();
    assert!(after.confirmed.contains(&whole(7)));
    assert_eq!(registry.replicas_of(server, None, 9), [part]);
}

#[test]
fn late_heartbeat_on_old_connection_is_ignored() {
    let (mut registry, server, now) = (registry(), ServerId::from_raw(1), Duration::from_secs(9));
    let [old, new] = [1, 2].map(ConnId::Framed);
    for conn in [old, new, old] {
        registry.heartbeat(server, conn, now, Vec::new());
    }
    registry.closed(old);
    assert_eq!(registry.candidates(now, &[]).len(), 1);
}

#[test]
fn reads_of_a_slow_client_do_not_count_against_their_server() {
    use mooseng_protocol::rpc::Rpc as _;
    use mooseng_protocol::rpc_metrics::{RequestStats, Snapshot};

    let kind = mooseng_protocol::pb::ReadChunkRequest::KIND;
    let reads =
        RequestStats { kind, requests: 1, total_us: 10_000_000, below_us: vec![1], ..Default::default() };
    let mut registry = registry();
    let id = ServerId::from_raw(1);
    let server = registry.servers.get_mut(&id).unwrap();
    server.record_metrics(Snapshot { requests: vec![reads], ..Default::default() }, kind);
    assert_eq!(server.candidate(id).latency, None);
}
