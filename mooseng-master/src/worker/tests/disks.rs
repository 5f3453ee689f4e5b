//! Tests of copies on a draining disk.

use super::*;

/// Reports the copy of server 2, and whether it is on the draining disk.
fn report_from_second(leader: &mut Leader, chunk: u64, verified: bool, leaving: bool) {
    let chunks = vec![pb::CopyStatus { chunk, version: 1, verified, leaving, ..Default::default() }];
    leader.call(102, &pb::ChunkReportRequest { server: 2, chunks, ..Default::default() }).unwrap();
}

/// Advances time while server 2 reports a draining disk and another with `free_bytes` free.
fn pass_with_free_space(leader: &mut Leader, free_bytes: u64, time: Duration) {
    let until = leader.now.mono + time;
    let open = pb::DiskStatus { total_bytes: 1 << 40, free_bytes, ..Default::default() };
    let free_bytes = 1 << 40;
    let drained = pb::DiskStatus { state: pb::DiskState::Draining.into(), free_bytes, ..open.clone() };
    while leader.now.mono < until {
        let disks = vec![drained.clone(), open.clone()];
        leader.call(102, &pb::HeartbeatRequest { server: 2, disks, ..Default::default() }).unwrap();
        pass_with(leader, &[1, 3], Duration::from_millis(500));
    }
}

#[test]
fn drained_disk_copy_moves_within_server() {
    let (mut leader, chunk) = with_three_servers();
    report_from_second(&mut leader, chunk, false, true);
    pass_with_free_space(&mut leader, 1 << 40, Duration::from_secs(2));
    assert_eq!(health(&mut leader), (vec![(2, 2, 1)], vec![0, 0, 0, 0, 0, 1]));
    let given = pushed::<pb::CopyChunk>(&mut leader);
    let [(2, order)] = &given[..] else { panic!("{given:?}") };
    assert!(order.replace && order.chunk == chunk, "{order:?}");
    report_from_second(&mut leader, chunk, true, false);
    pass_with_free_space(&mut leader, 1 << 40, Duration::from_secs(65));
    assert_eq!(health(&mut leader), (vec![(2, 2, 1)], vec![0; 6]));
    assert_eq!(pushed::<pb::CopyChunk>(&mut leader), []);
    assert_eq!(pushed::<pb::QuarantineChunks>(&mut leader), []);
    assert_eq!(second(&mut leader).1, Some(false), "it has the copy as before");
}

#[test]
fn drained_disk_copy_leaves_full_server() {
    let (mut leader, chunk) = with_three_servers();
    pass_with_free_space(&mut leader, 1 << 20, Duration::from_secs(1));
    report_from_second(&mut leader, chunk, false, true);
    pass_with_free_space(&mut leader, 1 << 20, Duration::from_secs(2));
    let given = pushed::<pb::CopyChunk>(&mut leader);
    assert_eq!(given.iter().map(|(server, order)| (*server, order.chunk)).collect::<Vec<_>>(), [(3, chunk)]);
    verified(&mut leader, 3, chunk);
    verified(&mut leader, 1, chunk);
    pass_with_free_space(&mut leader, 1 << 20, Duration::from_secs(8));
    let gone = pushed::<pb::QuarantineChunks>(&mut leader);
    assert_eq!(gone.iter().map(|(server, _)| *server).collect::<Vec<_>>(), [2]);
}
