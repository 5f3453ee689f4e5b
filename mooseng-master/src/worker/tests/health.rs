//! Provokes health conditions and events on a single leader, and evicts a session.

use mooseng_types::FsError;

use super::*;
use crate::core::testing::assert_provoked;
use crate::lease::FENCE;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn unreported_copies_raise_no_false_alarm() {
    let (mut leader, _, grant) = with_a_chunk();
    report(&mut leader, 1, grant.chunk, false);
    pass(&mut leader, 4 * SECOND);
    let counting = leader.health();
    assert_eq!(counting.len(), 1, "{counting:?}");
    report(&mut leader, 2, grant.chunk, false);
    pass(&mut leader, 4 * SECOND);
    let counted = leader.health();
    assert_eq!(counted, []);
    assert_provoked("CHUNKS_NOT_COUNTED", &counted, &counting);
    report(&mut leader, 2, grant.chunk, true);
    pass(&mut leader, 2 * SECOND);
    assert_provoked("CHUNKS_IN_DOUBT", &counted, &leader.health());
}

#[test]
fn losses_of_a_client_are_reported() {
    let mut leader = Leader::new();
    let (session, before) = (leader.open(1), leader.health());
    leader.call(1, &pb::ResumeSessionRequest { session, recent_losses: 2, ..Default::default() }).unwrap();
    assert_provoked("WRITE_BACK_FAILED", &before, &leader.health());
}

#[test]
fn wrong_clock_and_hazards_of_a_client_are_reported_until_they_end() {
    use mooseng_protocol::schema::{MountHazard, ResumeSessionRequest};
    let mut leader = Leader::new();
    let (session, before) = (leader.open(1), leader.health());
    let plain = ResumeSessionRequest { session, ..Default::default() };
    leader.call(1, &ResumeSessionRequest { wall_ns: Some(i64::MIN), ..plain.clone() }).unwrap();
    assert_provoked("CLOCK_SKEW", &before, &leader.health());
    let hazards = vec![MountHazard::ExportWithoutOption.into()];
    leader.call(1, &ResumeSessionRequest { hazards, ..plain.clone() }).unwrap();
    assert_provoked("MOUNT_UNSAFE", &before, &leader.health());
    leader.call(1, &plain).unwrap();
    assert_eq!(leader.health(), before);
}

/// Sends the heartbeats of `count` servers for 10 s. `link_ms` gives the time from one server to another, and `first`
/// is the disk of server 1.
fn probe(leader: &mut Leader, count: u32, first: &pb::DiskStatus, link_ms: fn(u32, u32) -> u32) {
    for _ in 0..20 {
        for server in 1..=count {
            let peers = (1..=2).map(|step| (server + step - 1) % count + 1).filter(|to| *to != server);
            let peers: Vec<_> =
                peers.map(|to| pb::PeerLatency { server: to, probe_ms: link_ms(server, to) }).collect();
            let disks = vec![if server == 1 { first.clone() } else { good_disk() }];
            let beat = pb::HeartbeatRequest { server, disks, peers, ..Default::default() };
            let asked = leader.call(100 + u64::from(server), &beat).unwrap().probe_peers;
            assert!(asked.iter().map(|it| it.server).eq(beat.peers.iter().map(|it| it.server)));
        }
        leader.call(1, &pb::ResumeSessionRequest { session: 1, ..Default::default() }).unwrap();
        leader.pass(SECOND / 2);
    }
}

fn good_disk() -> pb::DiskStatus {
    pb::DiskStatus { total_bytes: 1 << 40, free_bytes: 1 << 40, probe_ms: 5, ..Default::default() }
}

/// Returns how many new chunks, one for each sequence number, get a copy on server 1.
fn placed_on_first(leader: &mut Leader, inode: u64, numbers: std::ops::Range<u32>) -> usize {
    let has_copy = |index: &u32| {
        let meta = Some(pb::RequestMeta { session: 1, seq: (*index).into(), acked_below: (*index).into() });
        let grant = pb::GrantWriteRequest { meta, inode, index: *index, ..Default::default() };
        leader.call(1, &grant).unwrap().servers.iter().any(|it| it.server == 1)
    };
    numbers.filter(has_copy).count()
}

#[test]
fn slow_link_is_named_and_avoided_until_it_recovers() {
    let (mut leader, inode, _) = with_a_chunk();
    assert_eq!([3, 4].map(|number| leader.serve_chunks(number)), [3, 4]);
    probe(&mut leader, 4, &good_disk(), |_, to| 300 * to);
    let evenly_slow = leader.health();
    probe(&mut leader, 4, &good_disk(), |from, to| if from == 1 || to == 1 { 200 } else { 2 });
    let found = leader.health();
    assert_provoked("SERVER_SLOW", &evenly_slow, &found);
    assert!(found.iter().all(|it| it.id != "SERVER_SLOW" || it.message.contains("s1:1")), "{found:?}");
    let locate = pb::LocateRequest { session: 1, inode, first_index: 0, count: 1 };
    let chunk = leader.call(1, &locate).unwrap().chunks.remove(0);
    assert_eq!((chunk.servers[0].server, chunk.nearest), (2, 1));
    assert_eq!(placed_on_first(&mut leader, inode, 4..200), 0);
    probe(&mut leader, 4, &good_disk(), |_, _| 2);
    assert!(leader.health().iter().all(|it| it.id != "SERVER_SLOW"));
    assert!(placed_on_first(&mut leader, inode, 200..220) > 0);
}

#[test]
fn problems_of_a_disk_come_and_go() {
    let (mut leader, inode, _) = with_a_chunk();
    let mut with = |disk| {
        probe(&mut leader, 2, &disk, |_, _| 1);
        leader.health()
    };
    let bad = with(pb::DiskStatus { free_bytes: 4096, probe_ms: 400, skipped_containers: 1, ..good_disk() });
    let good = with(good_disk());
    assert_provoked("DISK_FULL", &good, &bad);
    assert_provoked("CONTAINERS_SKIPPED", &good, &bad);
    assert_eq!(with(pb::DiskStatus { state: pb::DiskState::ReadOnly.into(), ..good_disk() }), good);
    assert_provoked("DISK_SLOW", &good, &with(pb::DiskStatus { stalled: true, ..good_disk() }));
    assert_provoked("DISK_SLOW", &good, &with(pb::DiskStatus { probe_ms: 400, ..good_disk() }));
    assert_eq!(placed_on_first(&mut leader, inode, 4..24), 20, "the goal needs the slow server");
}

#[test]
fn space_of_a_dead_server_is_not_free() {
    let (mut leader, ..) = with_a_chunk();
    for (seconds, free) in [(10, 2 << 40), (15, 1 << 40)] {
        pass_with(&mut leader, &[1], seconds * SECOND);
        assert_eq!(leader.call(99, &pb::ClusterStatusRequest {}).unwrap().free_bytes, Some(free));
        assert_eq!(leader.call(1, &pb::StatFsRequest {}).unwrap().free_bytes, free / 2);
    }
}

#[test]
fn lapsed_session_with_a_deleted_file_is_reported_until_it_ends() {
    let (mut leader, inode, _) = with_a_chunk();
    leader.call(1, &pb::OpenRequest { session: 1, inode, number: 1 }).unwrap();
    let meta = Some(pb::RequestMeta { session: 1, seq: 4, acked_below: 4 });
    leader.call(1, &pb::UnlinkRequest { meta, parent: 1, name: "f".into(), ..Default::default() }).unwrap();
    let active = leader.health();
    pass(&mut leader, 70 * SECOND);
    let lapsed = leader.health();
    assert_provoked("SESSION_HOLDS_SPACE", &active, &lapsed);
    leader.send(99, 1, &pb::EvictSessionRequest { session: 1 });
    leader.pass(FENCE + SECOND);
    assert_provoked("SESSION_HOLDS_SPACE", &leader.health(), &lapsed);
}

#[test]
fn session_of_a_dead_gateway_ends_within_an_hour() {
    let mut leader = Leader::new();
    for (client, name) in
        [(1, mooseng_protocol::s3::session_name("host", "127.0.0.1:9400")), (2, "host:/mnt".into())]
    {
        let request =
            pb::OpenSessionRequest { client_id: vec![client; 16].into(), name, ..Default::default() };
        leader.call(client.into(), &request).unwrap();
    }
    for _ in 0..120 {
        leader.pass(30 * SECOND);
    }
    let names: Vec<_> =
        leader.core.state().session_table().sessions().into_iter().map(|row| row.name).collect();
    assert_eq!(names, ["host:/mnt"]);
}

#[test]
fn flapping_server_does_not_flood_the_log() {
    let mut leader = Leader::new();
    leader.serve_chunks(1);
    for _ in 0..20 {
        pass_with(&mut leader, &[1], SECOND);
        leader.pass(6 * SECOND);
    }
    let events = leader.events("server");
    assert!(events[0].ends_with("is up") && events[1].ends_with("is down"), "{events:?}");
    assert!(events.len() == 10 && events[9].contains("flapping"), "{events:?}");
}

#[test]
fn nothing_is_recorded_below_the_format_version() {
    let mut leader = Leader::bootstrapped_by(SUPPORTED.up_to(FormatVersion::REGIONS).unwrap());
    leader.serve_chunks(1);
    leader.call(99, &pb::SetTopologyRequest::default()).unwrap();
    pass_with(&mut leader, &[1], SECOND);
    assert_eq!(leader.core.state().event_log().last_event(), 0);
    assert!(leader.call(99, &pb::ListEventsRequest::default()).unwrap_err().to_string().contains("upgrade"));
}

#[test]
fn eviction_outwaits_the_read_leases_and_fences_the_writer() {
    let (mut leader, inode, _) = with_a_chunk();
    let meta = |seq| Some(pb::RequestMeta { session: 1, seq, acked_below: seq });
    let grant = |seq| pb::GrantWriteRequest { meta: meta(seq), inode, ..Default::default() };
    leader.call(1, &grant(4)).unwrap();
    let list = |leader: &mut Leader| {
        leader.call(99, &pb::ListSessionsRequest { after: 0, only: 1 }).unwrap().sessions
    };
    assert_eq!(list(&mut leader)[0].written_inodes, [inode]);

    assert!(leader.send(99, 1, &pb::EvictSessionRequest { session: 1 }).is_empty());
    assert!(leader.pass(FENCE - SECOND / 10).is_empty() && list(&mut leader).len() == 1);
    let renewal =
        leader.call(1, &pb::ResumeSessionRequest { session: 1, read_epoch: 1, ..Default::default() });
    assert!(matches!(renewal, Err(CallError::Unavailable { .. })), "{renewal:?}");
    let replies = leader.pass(SECOND);
    Leader::read::<pb::EvictSessionRequest>(&replies[0].1).unwrap();
    assert!(list(&mut leader).is_empty() && leader.events("session").len() == 1);
    assert!(matches!(leader.call(1, &grant(5)), Err(CallError::Refused(FsError::SessionExpired))));
    assert!(leader.call(99, &pb::EvictSessionRequest { session: 1 }).is_err());
}

#[test]
fn quota_is_reported_near_its_limit() {
    let (mut leader, ..) = with_a_chunk();
    let mut with_limit = |inodes| {
        let account = Some(pb::QuotaAccount::default());
        leader
            .call(99, &pb::SetQuotaRequest { account, hard_inodes: Some(inodes), ..Default::default() })
            .unwrap();
        leader.health()
    };
    assert_provoked("QUOTA_NEAR_LIMIT", &with_limit(9), &with_limit(1));
}

#[test]
fn schedule_is_reported_while_a_writer_blocks_its_snapshot() {
    let (mut leader, inode, grant) = with_a_chunk();
    report(&mut leader, 1, grant.chunk, false);
    let meta = Some(pb::RequestMeta { session: 1, seq: 4, acked_below: 4 });
    leader.call(1, &pb::GrantWriteRequest { meta, inode, ..Default::default() }).unwrap();
    let schedule = Some(pb::SnapshotSchedule { every_s: 60, keep_last: 1, ..Default::default() });
    leader.call(99, &pb::SetScheduleRequest { path: "/".into(), schedule, dry_run: false }).unwrap();
    let before = leader.health();
    leader.ahead_s = 400;
    pass(&mut leader, SECOND);
    assert_provoked("SNAPSHOT_OVERDUE", &before, &leader.health());
}
