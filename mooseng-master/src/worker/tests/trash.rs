//! Tests that deleted objects are purged on expiry, or earlier when the chunkservers are nearly full.

use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{FormatVersion, InodeId};

use crate::core::testing::Leader;

const RETENTION: Duration = Duration::from_secs(300);

/// A leader with a chunkserver, and two deleted files in its trash.
fn with_a_trash() -> (Leader, [InodeId; 2]) {
    fill_trash(Leader::new())
}

fn fill_trash(mut leader: Leader) -> (Leader, [InodeId; 2]) {
    leader.serve_chunks(1);
    let class = pb::StorageClass {
        name: "kept".into(),
        keep: "1".into(),
        trash_retention_s: u32::try_from(RETENTION.as_secs()).unwrap(),
        ..Default::default()
    };
    leader.call(9, &pb::PutClassRequest { class: Some(class), ..Default::default() }).unwrap();
    let set = pb::SetClassRequest { name: "kept".into(), inodes: vec![1], dry_run: false };
    assert_eq!(leader.call(9, &set).unwrap().changed, 1);
    let session = leader.open(1);
    let meta = |seq| Some(pb::RequestMeta { session, seq, acked_below: seq });
    let files = [("a", 1), ("b", 5)].map(|(name, seq)| {
        let name = bytes::Bytes::from(name);
        let create = pb::CreateRequest {
            meta: meta(seq),
            parent: 1,
            name: name.clone(),
            kind: 8,
            ..Default::default()
        };
        let inode = leader.call(1, &create).unwrap().attr.unwrap().inode;
        let grant = pb::GrantWriteRequest { meta: meta(seq + 1), inode, ..Default::default() };
        let pb::GrantWriteReply { chunk, version, .. } = leader.call(1, &grant).unwrap();
        let chunks = vec![pb::CommittedChunk { chunk, version, release: true, ..Default::default() }];
        let commit = pb::CommitWriteRequest {
            meta: meta(seq + 2),
            inode,
            size_at_least: 9000,
            chunks,
            mtime_ns: None,
        };
        leader.call(1, &commit).unwrap();
        leader
            .call(1, &pb::UnlinkRequest { meta: meta(seq + 3), parent: 1, name, ..Default::default() })
            .unwrap();
        InodeId::from_raw(inode)
    });
    (leader, files)
}

/// Advances time while the chunkserver reports this disk usage.
fn pass_with_used(leader: &mut Leader, percent: u64, time: Duration) {
    pass_with_disks(leader, &[disk(percent)], time);
}

fn disk(used_percent: u64) -> pb::DiskStatus {
    pb::DiskStatus { total_bytes: 100 << 30, free_bytes: (100 - used_percent) << 30, ..Default::default() }
}

/// Chunkserver 1 reports these disks.
fn pass_with_disks(leader: &mut Leader, disks: &[pb::DiskStatus], time: Duration) {
    let until = leader.now.mono + time;
    while leader.now.mono < until {
        let disks = disks.to_vec();
        leader.call(101, &pb::HeartbeatRequest { server: 1, disks, ..Default::default() }).unwrap();
        leader.pass(Duration::from_millis(500));
    }
}

fn are_there(leader: &Leader, files: [InodeId; 2]) -> [bool; 2] {
    files.map(|file| leader.core.state().namespace().attributes(file).is_ok())
}

#[test]
fn trash_keeps_file_until_expiry() {
    let (mut leader, files) = with_a_trash();
    pass_with_used(&mut leader, 50, RETENTION - Duration::from_secs(5));
    assert_eq!(are_there(&leader, files), [true; 2]);
    pass_with_used(&mut leader, 50, Duration::from_secs(20));
    assert_eq!(are_there(&leader, files), [false; 2]);
}

#[test]
fn clock_step_does_not_change_retention() {
    const YEAR: i64 = 365 * 86_400;
    for version in [FormatVersion::RECLAIM, FormatVersion::REGIONS] {
        let (mut leader, files) = fill_trash(Leader::bootstrapped_by(SUPPORTED.up_to(version).unwrap()));
        leader.ahead_s = YEAR;
        pass_with_used(&mut leader, 50, RETENTION - Duration::from_secs(5));
        assert_eq!(are_there(&leader, files), [true; 2], "{version:?}");
        pass_with_used(&mut leader, 50, Duration::from_secs(20));
        assert_eq!(are_there(&leader, files), [false; 2], "{version:?}");
    }
}

#[test]
fn restart_with_a_wrong_clock_keeps_the_trash() {
    let (mut old, files) = with_a_trash();
    old.core.flush(old.now.mono);
    old.pass(Duration::from_millis(10));
    let mut leader = old.restarted();
    leader.ahead_s = 365 * 86_400;
    leader.pass(Duration::from_millis(100));
    leader.serve_chunks(1);
    pass_with_used(&mut leader, 50, RETENTION - Duration::from_secs(5));
    assert_eq!(are_there(&leader, files), [true; 2]);
    pass_with_used(&mut leader, 50, Duration::from_secs(20));
    assert_eq!(are_there(&leader, files), [false; 2]);
}

#[test]
fn full_cluster_purges_trash_early() {
    let (mut leader, files) = with_a_trash();
    pass_with_used(&mut leader, 94, Duration::from_secs(60));
    assert_eq!(are_there(&leader, files), [true; 2]);
    pass_with_used(&mut leader, 96, Duration::from_secs(20));
    assert_eq!(are_there(&leader, files), [false; 2]);
}

#[test]
fn trash_is_kept_while_all_servers_are_down() {
    let (mut leader, files) = with_a_trash();
    leader.pass(Duration::from_secs(60));
    assert_eq!(are_there(&leader, files), [true; 2]);
}

#[test]
fn trash_is_kept_while_one_server_is_down() {
    let (mut leader, files) = with_a_trash();
    leader.serve_chunks(2);
    pass_with_used(&mut leader, 99, Duration::from_secs(60));
    assert_eq!(leader.core.state().servers().len(), 2);
    assert_eq!(are_there(&leader, files), [true; 2]);
}

#[test]
fn trash_is_kept_while_free_space_is_unknown() {
    let in_state = |state: pb::DiskState, used| pb::DiskStatus { state: state.into(), ..disk(used) };
    let read_only = |used| in_state(pb::DiskState::ReadOnly, used);
    let removed = || pb::DiskStatus { state: pb::DiskState::Removed.into(), ..Default::default() };
    for (disks, is_kept) in [
        (vec![], true),
        (vec![read_only(10)], true),
        (vec![read_only(100)], true),
        (vec![disk(99), read_only(10)], true),
        (vec![disk(99), pb::DiskStatus { failed: true, ..disk(100) }], true),
        (vec![disk(99), in_state(pb::DiskState::Draining, 10)], true),
        (vec![removed()], true),
        (vec![disk(99), removed()], false),
    ] {
        let (mut leader, files) = with_a_trash();
        pass_with_disks(&mut leader, &disks, Duration::from_secs(40));
        assert_eq!(are_there(&leader, files), [is_kept; 2], "{disks:?}");
    }
}

#[test]
fn restore_uses_recreated_directory() {
    let (mut leader, [file, other]) = with_a_trash();
    let restore = |inode: InodeId, name: &'static str| pb::RestoreTrashRequest {
        inode: inode.raw(),
        parent: 1,
        name: name.into(),
    };
    assert_eq!(leader.call(9, &restore(file, "a")).unwrap().inode, file.raw());
    assert!(leader.call(9, &restore(file, "a")).is_err(), "it is not in the trash any more");
    assert!(leader.call(9, &restore(other, "a")).is_err(), "the name is taken");
    let purge = pb::PurgeTrashRequest { inodes: vec![file.raw(), other.raw()] };
    assert_eq!(leader.call(9, &purge).unwrap().purged, 1);

    let session = leader.open(2);
    let meta = |seq| Some(pb::RequestMeta { session, seq, acked_below: seq });
    let make = |seq| pb::CreateRequest {
        meta: meta(seq),
        parent: 1,
        name: "dir".into(),
        kind: 4,
        mode: 0o755,
        ..Default::default()
    };
    let old = leader.call(2, &make(1)).unwrap().attr.unwrap().inode;
    leader
        .call(2, &pb::RmdirRequest { meta: meta(2), parent: 1, name: "dir".into(), ..Default::default() })
        .unwrap();
    let there = leader.call(2, &make(3)).unwrap().attr.unwrap().inode;
    let old = InodeId::from_raw(old);
    assert_eq!(leader.call(9, &restore(old, "dir")).unwrap().inode, there);
    assert_eq!(leader.call(9, &restore(old, "old")).unwrap().inode, old.raw());
}
