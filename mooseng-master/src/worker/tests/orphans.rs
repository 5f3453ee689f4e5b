//! Tests of the reaping of unlinked files.

use mooseng_types::InodeId;

use super::*;

/// More than two commands reap.
const FILES: u64 = 1100;

#[test]
fn file_that_a_pass_has_skipped_is_reaped_once_it_is_closed() {
    let mut leader = Leader::new();
    let session = leader.open(1);
    let meta = |seq| Some(pb::RequestMeta { session, seq, acked_below: seq });
    let mut inodes = Vec::new();
    for seq in 1..=FILES {
        let name = seq.to_string().into();
        let create = pb::CreateRequest { meta: meta(seq), parent: 1, name, kind: 8, ..Default::default() };
        inodes.push(leader.call(1, &create).unwrap().attr.unwrap().inode);
    }
    for seq in 1..=FILES {
        let name = seq.to_string().into();
        let unlink = pb::UnlinkRequest { meta: meta(FILES + seq), parent: 1, name, ..Default::default() };
        leader.call(1, &unlink).unwrap();
    }

    let mut orphans_with_open = |open_inodes, as_of| {
        let list = pb::ResumeSessionRequest {
            session,
            open_inodes,
            list_follows: true,
            as_of,
            ..Default::default()
        };
        leader.call(1, &list).unwrap();
        leader.pass(Duration::from_secs(2));
        leader.core.state().namespace().orphans(usize::MAX)
    };
    assert_eq!(orphans_with_open(vec![inodes[0]], 3 * FILES), [InodeId::from_raw(inodes[0])]);
    assert_eq!(orphans_with_open(Vec::new(), 4 * FILES), []);
}
