//! Tests that work which cannot proceed is named, blocks no other work, and resumes.

use mooseng_protocol::schema::{self, RepairObstacle};

use super::*;
use crate::core::testing::assert_provoked;

const GIB: u64 = 1 << 30;

/// Advances time while these servers report so many free bytes of 100 GiB.
fn pass_with_free(leader: &mut Leader, servers: &[(u32, u64)], seconds: u64) {
    for _ in 0..2 * seconds {
        for &(server, free_bytes) in servers {
            let disks = vec![pb::DiskStatus { total_bytes: 100 * GIB, free_bytes, ..Default::default() }];
            leader
                .call(100 + u64::from(server), &pb::HeartbeatRequest { server, disks, ..Default::default() })
                .unwrap();
        }
        leader.pass(Duration::from_millis(500));
    }
}

pub(super) fn obstacles(leader: &mut Leader) -> Vec<(RepairObstacle, u64)> {
    let stuck = leader.call(99, &schema::ChunkHealthRequest {}).unwrap().stuck;
    stuck.iter().map(|it| (it.obstacle(), it.chunks)).collect()
}

fn targets(leader: &mut Leader) -> Vec<u64> {
    pushed::<pb::CopyChunk>(leader).iter().map(|(server, _)| *server).collect()
}

#[test]
fn obstacle_is_named_until_it_is_removed() {
    let (mut leader, _) = with_three_servers();
    let before = leader.health();
    pass_with_free(&mut leader, &[(1, GIB)], 12);
    assert_eq!(obstacles(&mut leader), [(RepairObstacle::NoServer, 1)]);
    assert_provoked("REPAIR_STUCK", &before, &leader.health());
    pass_with_free(&mut leader, &[(1, GIB), (3, mooseng_types::CHUNK_SIZE - 1)], 3);
    assert_eq!((obstacles(&mut leader), targets(&mut leader)), (vec![(RepairObstacle::NoSpace, 1)], vec![]));
    pass_with_free(&mut leader, &[(1, GIB), (3, GIB)], 2);
    assert_eq!((obstacles(&mut leader), targets(&mut leader)), (vec![], vec![3]));
}

#[test]
fn lost_chunk_does_not_stop_balancing() {
    let (mut leader, chunk) = with_three_servers();
    let inode = leader.core.state().chunk(ChunkId::from_raw(chunk)).unwrap().inode.raw();
    let meta = |seq| Some(pb::RequestMeta { session: 1, seq, acked_below: seq });
    let lost = leader
        .call(1, &pb::GrantWriteRequest { meta: meta(4), inode, index: 1, ..Default::default() })
        .unwrap();
    let chunks = vec![pb::CommittedChunk {
        index: 1,
        chunk: lost.chunk,
        version: 1,
        release: true,
        ..Default::default()
    }];
    leader
        .call(
            1,
            &pb::CommitWriteRequest { meta: meta(5), inode, size_at_least: 65 << 20, chunks, mtime_ns: None },
        )
        .unwrap();
    pass_with_free(&mut leader, &[(1, 80 * GIB), (2, 40 * GIB), (3, 80 * GIB)], 40);
    assert_eq!((health(&mut leader).1[0], targets(&mut leader)), (1, vec![3]));
}

#[test]
fn chunk_of_an_impossible_class_is_balanced() {
    let (mut leader, _) = with_three_servers();
    let class =
        Some(pb::StorageClass { name: "default".into(), keep: "2C:strict".into(), ..Default::default() });
    leader
        .call(9, &pb::PutClassRequest { class, force: true, change: "default".into(), dry_run: false })
        .unwrap();
    pass_with_free(&mut leader, &[(1, 80 * GIB), (2, 80 * GIB), (3, 80 * GIB)], 5);
    assert_eq!(obstacles(&mut leader), [(RepairObstacle::NoServer, 1)]);
    pass_with_free(&mut leader, &[(1, 80 * GIB), (2, 40 * GIB), (3, 80 * GIB)], 40);
    assert_eq!(targets(&mut leader), [3]);
}

#[test]
fn df_counts_only_space_for_both_copies() {
    let (mut leader, _) = with_three_servers();
    pass_with_free(&mut leader, &[(1, GIB), (2, 2 * GIB), (3, 90 * GIB)], 1);
    assert_eq!(leader.call(1, &pb::StatFsRequest {}).unwrap().free_bytes, 3 * GIB);
}

#[test]
fn only_copy_on_an_adopted_disk_is_taken_up_before_the_repair_delay() {
    let (mut leader, chunk) = with_three_servers();
    pass_with_free(&mut leader, &[(3, GIB)], 4);
    verified(&mut leader, 3, chunk);
    pass_with_free(&mut leader, &[(3, GIB)], 8);
    let row = leader.core.state().chunk(ChunkId::from_raw(chunk)).unwrap();
    assert!(row.layout.copies().unwrap().contains(&ServerId::from_raw(3)), "{row:?}");
}
