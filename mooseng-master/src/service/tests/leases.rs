//! A contended lease fixture for tests of parked requests and recalls.

use mooseng_protocol::pb;

use crate::core::testing::Leader;

/// Returns a leader, a file and the grant for its only chunk. The leader has a chunkserver and three sessions, each on
/// the connection of its number; the first session holds the lease.
pub(crate) fn held() -> (Leader, u64, pb::GrantWriteReply) {
    let mut leader = Leader::new();
    leader.serve_chunks(1);
    let sessions = [1, 2, 3].map(|client| leader.open(client));
    assert_eq!(sessions, [1, 2, 3]);
    for session in sessions {
        leader.call(session, &pb::ResumeSessionRequest { session, ..Default::default() }).unwrap();
    }
    let create =
        pb::CreateRequest { meta: meta(1, 1), parent: 1, name: "f".into(), kind: 8, ..Default::default() };
    let inode = leader.call(1, &create).unwrap().attr.unwrap().inode;
    let chunk = leader.call(1, &grant(1, 2, inode)).unwrap();
    (leader, inode, chunk)
}

pub(in crate::service) fn meta(session: u64, seq: u64) -> Option<pb::RequestMeta> {
    Some(pb::RequestMeta { session, seq, acked_below: seq })
}

pub(in crate::service) fn grant(session: u64, seq: u64, inode: u64) -> pb::GrantWriteRequest {
    pb::GrantWriteRequest { meta: meta(session, seq), inode, ..Default::default() }
}

pub(in crate::service) fn release(session: u64, seq: u64, inode: u64) -> pb::ReleaseLeaseRequest {
    pb::ReleaseLeaseRequest { meta: meta(session, seq), inode, indexes: vec![0] }
}
