//! Tests the order and content of the messages to a master.

use mooseng_env::{Disk, MemoryDisk, SystemEntropy};
use mooseng_types::{ChunkId, ChunkVersion, ClusterId};

use super::*;
use crate::store::PackedCopy;

fn reporter() -> Reporter {
    let events = Arc::<CopyEvents>::default();
    let store = Store::open(Vec::new(), ClusterId::from_bytes([1; 16]), 0, Arc::clone(&events)).unwrap();
    Reporter {
        store: Arc::new(store),
        events,
        scrubbers: Arc::default(),
        uuid: [1; 16],
        name: "s".into(),
        topology: Topology { labels: vec!["A".into()], ..Topology::default() },
        address: "s:1".into(),
        number: AtomicU32::new(0),
        marks: Marks::default(),
        rpc_metrics: Arc::default(),
    }
}

fn report(message: MasterMessage) -> pb::ChunkReportRequest {
    match message {
        MasterMessage::Report(report) => report,
        other => panic!("{other:?}"),
    }
}

#[test]
fn every_tenth_heartbeat_carries_rpc_metrics() {
    let reporter = reporter();
    let mut state = HeartbeatState::default();
    assert!(matches!(state.next(&reporter), MasterMessage::Register(_)));
    state.on_register_reply(&reporter, Ok(pb::RegisterServerReply { server: 4 })).unwrap();
    let mut sent = Vec::new();
    for beat in 0..21 {
        match state.next(&reporter) {
            MasterMessage::Beat(request) => {
                sent.extend(request.door.map(|metrics| (beat, metrics.strangers)))
            }
            other => panic!("{other:?}"),
        }
        state.on_heartbeat_reply(&reporter, &pb::HeartbeatReply::default());
        reporter.rpc_metrics.rejections().unauthenticated(&"peer", &"why");
        state.start_round();
    }
    assert_eq!(sent, [(0, 0), (10, 10), (20, 20)]);
}

#[test]
fn server_registers_again_on_request() {
    let (reporter, mut state) = (reporter(), HeartbeatState::default());
    let registers = |state: &mut HeartbeatState| match state.next(&reporter) {
        MasterMessage::Register(request) => request.labels == ["A"],
        _ => false,
    };
    assert!(registers(&mut state));
    state.on_register_reply(&reporter, Ok(pb::RegisterServerReply { server: 1 })).unwrap();
    state.on_heartbeat_reply(&reporter, &pb::HeartbeatReply::default());
    state.start_round();
    assert!(!registers(&mut state));
    state.on_heartbeat_reply(&reporter, &pb::HeartbeatReply { register_again: true, ..Default::default() });
    state.start_round();
    assert!(registers(&mut state));
}

#[test]
fn reports_go_only_to_leader_and_are_resent_on_failure() {
    let reporter = reporter();
    let mut state = HeartbeatState::default();
    assert!(matches!(state.next(&reporter), MasterMessage::Register(_)));
    state.on_register_reply(&reporter, Err(CallError::NotLeader { leader: None })).unwrap();
    assert!(matches!(state.next(&reporter), MasterMessage::Wait), "it has no number yet");
    state.start_round();
    assert!(matches!(state.next(&reporter), MasterMessage::Register(_)));
    state.on_register_reply(&reporter, Ok(pb::RegisterServerReply { server: 4 })).unwrap();
    assert!(matches!(state.next(&reporter), MasterMessage::Beat(beat) if beat.server == 4));

    let present = CopyEvent::Present { version: ChunkVersion::from_raw(3), in_doubt: true, verified: true };
    let whole = ReplicaId::full_copy(ChunkId::from_raw(9));
    let shards = [1, 2].map(|index| ReplicaId::new(whole.chunk(), index).unwrap());
    state.on_heartbeat_reply(&reporter, &pb::HeartbeatReply::default());
    assert!(matches!(state.next(&reporter), MasterMessage::Wait));
    state.start_round();
    assert!(matches!(state.next(&reporter), MasterMessage::Beat(_)));
    let leader_reply = || pb::HeartbeatReply { leader: true, ..Default::default() };
    state.on_heartbeat_reply(&reporter, &leader_reply());
    let full = report(state.next(&reporter));
    assert!(full.full && full.last && full.chunks.is_empty(), "a new leader gets a full report first");
    state.on_report_result(true);

    reporter.events.record(whole, present);
    reporter.events.record(shards[0], present);
    reporter.events.record(shards[1], CopyEvent::Lost);
    let failed = FailedFetch { source: "s:2".into(), reason: FetchReason::Damaged };
    reporter.events.fetch_failed(shards[0], &failed);
    for arrived in [false, true] {
        let report = report(state.next(&reporter));
        let status = |index| pb::CopyStatus {
            chunk: 9,
            version: 3,
            in_doubt: true,
            part: index,
            verified: true,
            leaving: false,
            sketch: None,
        };
        assert_eq!(report.chunks, [status(0), status(1)]);
        let failed = pb::FetchFailure { chunk: 9, index: 1, source: "s:2".into(), reason: 2 };
        assert_eq!(report.failed, [failed]);
        assert_eq!((report.lost, report.lost_parts), (vec![], vec![pb::PartRef { chunk: 9, index: 2 }]));
        state.on_report_result(arrived);
    }
    assert!(matches!(state.next(&reporter), MasterMessage::Wait));

    state.on_heartbeat_reply(
        &reporter,
        &pb::HeartbeatReply { leader: true, want_full_report: true, ..Default::default() },
    );
    for _ in 0..2 {
        let full = report(state.next(&reporter));
        assert!(full.full && full.last);
        state.on_report_result(false);
    }
}

fn write(store: &Store, disk: usize, ids: impl IntoIterator<Item = u64>) {
    let sum = |chunk| mooseng_protocol::checksum::of_range(ReplicaId::full_copy(chunk), 0, b"x");
    let sums: Vec<_> = ids.into_iter().map(ChunkId::from_raw).map(|chunk| (chunk, sum(chunk))).collect();
    let copies = sums.iter().map(|(chunk, checksums)| PackedCopy { chunk: *chunk, bytes: b"x", checksums });
    store.write_packed(disk, ChunkVersion::from_raw(1), &copies.collect::<Vec<_>>()).unwrap();
}

/// A registered server with the chunks 2 to 15,001 on two disks, whose leader wants a full report.
fn reporting() -> (Reporter, HeartbeatState, pb::HeartbeatReply) {
    let (reporter, cluster) = (reporter(), ClusterId::from_bytes([1; 16]));
    let disks = [(); 2].map(|()| {
        let (disk, root) = (MemoryDisk::new(1 << 30), std::path::PathBuf::from("/disk"));
        disk.create_dir_all(&root).unwrap();
        crate::identity::mark_disk(&disk, &SystemEntropy, &root, cluster, cluster).unwrap();
        (Arc::new(disk) as Arc<dyn Disk>, root)
    });
    let store = Store::open(disks.into(), cluster, 0, Arc::clone(&reporter.events)).unwrap();
    (0..2).for_each(|disk| write(&store, disk, (2 + disk as u64..15_002).step_by(2)));
    let (reporter, mut state) = (Reporter { store: Arc::new(store), ..reporter }, HeartbeatState::default());
    let wanting = pb::HeartbeatReply { leader: true, want_full_report: true, ..Default::default() };
    state.on_register_reply(&reporter, Ok(pb::RegisterServerReply { server: 4 })).unwrap();
    state.on_heartbeat_reply(&reporter, &wanting);
    (reporter, state, wanting)
}

/// Sends a report and the heartbeat that is due after it. Returns the report's chunks, `full` and `last`.
fn exchange(
    state: &mut HeartbeatState,
    reporter: &Reporter,
    reply: &pb::HeartbeatReply,
) -> (Vec<u64>, bool, bool) {
    let page = report(state.next(reporter));
    state.on_report_result(true);
    state.yield_to_heartbeat(true);
    assert!(matches!(state.next(reporter), MasterMessage::Beat(_)));
    state.on_heartbeat_reply(reporter, reply);
    (page.chunks.iter().map(|copy| copy.chunk).collect(), page.full, page.last)
}

#[test]
fn full_report_continues_between_heartbeats_and_changes_follow_it() {
    let (reporter, mut state, wanting) = reporting();
    assert!(exchange(&mut state, &reporter, &wanting) == ((2..10_002).collect(), true, false));
    write(&reporter.store, 0, [1, 15_002]);
    let content = pb::HeartbeatReply { want_full_report: false, ..wanting.clone() };
    assert!(exchange(&mut state, &reporter, &content) == ((10_002..15_003).collect(), true, true));
    assert_eq!(exchange(&mut state, &reporter, &wanting), (vec![1, 15_002], false, false));
    assert!(exchange(&mut state, &reporter, &wanting) == ((1..10_001).collect(), true, false));
    assert!(!state.must_reconnect());
}

#[test]
fn report_is_repeated_if_the_leader_still_wants_one() {
    let (reporter, mut state, wanting) = reporting();
    let lasts = [(); 4].map(|()| exchange(&mut state, &reporter, &wanting).2);
    assert_eq!(lasts, [false, true, false, true]);
}

#[test]
fn abandoned_report_ends_the_connection() {
    let (reporter, mut state, _) = reporting();
    exchange(&mut state, &reporter, &pb::HeartbeatReply::default());
    assert!(state.must_reconnect() && matches!(state.next(&reporter), MasterMessage::Wait));
}
