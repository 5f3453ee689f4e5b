//! Tests that idle content gets its archive goal, and returns to its previous goal when modified.

use std::time::Duration;

use mooseng_protocol::pb;

use super::{health, pass_with, pushed, report, with_a_chunk};

const DELAY_S: u32 = 120;

#[test]
fn idle_file_is_archived_until_modified() {
    let (mut leader, inode, grant) = with_a_chunk();
    assert_eq!(leader.serve_chunks(3), 3);
    [1, 2].into_iter().for_each(|server| report(&mut leader, server, grant.chunk, false));
    let nothing = pb::ChunkReportRequest { server: 3, full: true, last: true, ..Default::default() };
    leader.call(103, &nothing).unwrap();
    let class = pb::StorageClass {
        name: "cold".into(),
        keep: "2".into(),
        archive: "3".into(),
        archive_delay_s: DELAY_S,
        ..Default::default()
    };
    leader.call(9, &pb::PutClassRequest { class: Some(class), ..Default::default() }).unwrap();
    let set = pb::SetClassRequest { name: "cold".into(), inodes: vec![inode], dry_run: false };
    assert_eq!(leader.call(9, &set).unwrap().changed, 1);

    let all = [1, 2, 3];
    let delay = Duration::from_secs(DELAY_S.into());
    pass_with(&mut leader, &all, delay - Duration::from_secs(10));
    assert_eq!(health(&mut leader).0, [(2, 2, 1)]);
    assert_eq!(pushed::<pb::CopyChunk>(&mut leader), []);
    pass_with(&mut leader, &all, Duration::from_secs(20));
    assert_eq!(health(&mut leader).0, [(3, 2, 1)]);
    assert!(matches!(&pushed::<pb::CopyChunk>(&mut leader)[..], [(3, _)]));

    // After a change, the existing copies meet the goal again.
    let session = leader.open(1);
    let change = pb::SetAttrRequest {
        meta: Some(pb::RequestMeta { session, seq: 9, acked_below: 9 }),
        inode,
        mode: Some(0o600),
        ..Default::default()
    };
    leader.call(1, &change).unwrap();
    pass_with(&mut leader, &all, Duration::from_secs(20));
    assert_eq!(health(&mut leader).0, [(2, 2, 1)]);
}
