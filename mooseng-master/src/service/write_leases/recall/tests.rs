//! Tests of recall retransmission and acknowledgement.

use mooseng_protocol::frame::Header;
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::recall::Recall;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, SessionId};
use prost::Message as _;

use crate::core::testing::{Leader, framed, number, principal};
use crate::service::tests::leases::{grant, held, release};
use crate::write_lease::Recalls;
use crate::write_lease::recalls::{RECALLS_MAX, RESEND_ACKNOWLEDGED_EVERY, RESEND_EVERY};

use super::*;

/// Returns the recalls sent since the last call, with their connections.
fn recalled(leader: &mut Leader) -> Vec<(u64, Recall)> {
    let pushed = std::mem::take(&mut leader.pushed).into_iter();
    let recalls = pushed.filter(|(_, frame)| frame.header.kind == pb::Recall::KIND);
    let recall = |body| Recall::try_from(pb::Recall::decode(body).unwrap()).unwrap();
    recalls.map(|(conn, frame)| (number(conn), recall(frame.body))).collect()
}

/// Has the second session request the lease of [`held`], and returns the recall.
fn wanted() -> (Leader, u64, Recall) {
    let (mut leader, inode, _) = held();
    assert_eq!(leader.send(2, 7, &grant(2, 1, inode)), []);
    let recalls = recalled(&mut leader);
    let [(1, recall)] = recalls[..] else { panic!("{recalls:?}") };
    let what = Recalled::Chunk { inode: InodeId::from_raw(inode), index: ChunkIndex::from_raw(0) };
    assert_eq!((recall.session, recall.what), (SessionId::from_raw(1), what));
    (leader, inode, recall)
}

fn acknowledge(leader: &mut Leader, conn: u64, session: u64, recall: Recall) {
    leader.call(conn, &pb::AcknowledgeRecallRequest { session, number: recall.number }).unwrap();
}

#[test]
fn acknowledged_recall_is_resent_slowly() {
    let (mut leader, inode, recall) = wanted();
    acknowledge(&mut leader, 1, 1, recall);
    let mut passed = Duration::ZERO;
    let again = loop {
        leader.pass(RESEND_EVERY);
        passed += RESEND_EVERY;
        // The sender retries after a refusal.
        leader.send(2, 7, &grant(2, 1, inode));
        let recalls = recalled(&mut leader);
        if !recalls.is_empty() {
            break recalls;
        }
        assert!(passed < Duration::from_secs(10), "the recall was dropped");
    };
    assert_eq!(again, [(1, recall)], "the same one");
    assert!(passed >= RESEND_ACKNOWLEDGED_EVERY, "{passed:?}");
    leader.pass(RESEND_EVERY);
    assert_eq!(recalled(&mut leader), [(1, recall)], "it needs a new acknowledgement");
}

#[test]
fn unacknowledged_recall_is_resent_quickly() {
    let (mut leader, _, recall) = wanted();
    leader.pass(RESEND_EVERY / 2);
    assert_eq!(recalled(&mut leader), []);
    leader.pass(RESEND_EVERY / 2);
    assert_eq!(recalled(&mut leader), [(1, recall)]);
}

#[test]
fn reconnect_resends_unacknowledged_recall() {
    let (mut leader, _, recall) = wanted();
    let resume = pb::ResumeSessionRequest { session: 1, ..Default::default() };
    leader.call(1, &resume).unwrap();
    assert_eq!(recalled(&mut leader), [], "it is the old one");
    let now = leader.now;
    leader.core.closed(now, framed(1));
    leader.call(11, &resume).unwrap();
    assert_eq!(recalled(&mut leader), [(11, recall)]);
    acknowledge(&mut leader, 11, 1, recall);
    leader.call(12, &resume).unwrap();
    assert_eq!(recalled(&mut leader), [], "the client has it in its queue");
}

#[test]
fn foreign_recall_ack_is_ignored() {
    let (mut leader, _, recall) = wanted();
    acknowledge(&mut leader, 2, 2, recall);
    acknowledge(&mut leader, 2, 1, recall);
    acknowledge(&mut leader, 1, 1, Recall { number: recall.number + 1, ..recall });
    leader.pass(RESEND_EVERY);
    assert_eq!(recalled(&mut leader), [(1, recall)]);
    let outsider = Principal { client: Some([9; 16]), ..principal(Role::Client) };
    let header = Header { kind: pb::AcknowledgeRecallRequest::KIND, request: 3, ..Header::default() };
    let request = pb::AcknowledgeRecallRequest { session: 1, number: recall.number };
    let replies = leader.send_as(&outsider, 1, header, &request);
    let refused = Leader::read::<pb::AcknowledgeRecallRequest>(&replies[0].1);
    assert!(matches!(refused, Err(CallError::Rejected { .. })), "{refused:?}");
    leader.pass(RESEND_EVERY);
    assert_eq!(recalled(&mut leader), [(1, recall)]);
}

#[test]
fn recall_ends_when_lease_moves() {
    let (mut leader, inode, recall) = wanted();
    leader.send(1, 9, &release(1, 3, inode));
    assert!(leader.core.service.cell(CellId::ROOT).recalls.count() == 0);
    assert_eq!(leader.send(3, 8, &grant(3, 1, inode)), []);
    let recalls = recalled(&mut leader);
    let [(2, next)] = recalls[..] else { panic!("{recalls:?}") };
    assert!(next.number > recall.number && next.session == SessionId::from_raw(2));
    leader.send(2, 10, &pb::CloseSessionRequest { meta: grant(2, 2, inode).meta });
    assert!(
        leader.core.service.cell(CellId::ROOT).recalls.count() == 0,
        "closing the session ends the recall too"
    );
}

#[test]
fn recall_numbers_rise_across_leaders() {
    let (mut first, mut second) = (Recalls::default(), Recalls::default());
    let numbers = |recalls: &mut Recalls, term| {
        recalls.end();
        recalls.begin(term);
        ask_for(recalls, 3, Duration::ZERO);
        let due = recalls.due(Duration::ZERO, |_| Some(framed(1)));
        due.iter().map(|(_, recall)| recall.number).collect::<Vec<_>>()
    };
    let all = [numbers(&mut first, 4), numbers(&mut second, 5), numbers(&mut first, 6)].concat();
    assert!(all.len() == 9 && all.is_sorted_by(|a, b| a < b), "{all:?}");
}

/// Requests recalls for this many files and returns how many of them were new.
fn ask_for(recalls: &mut Recalls, files: u64, now: Duration) -> usize {
    let what = |file| Recalled::Chunk { inode: InodeId::from_raw(file), index: ChunkIndex::from_raw(0) };
    (1..=files).filter(|file| recalls.request_or_revoke(what(*file), SessionId::from_raw(1), now)).count()
}

#[test]
fn recalls_are_bounded_and_expire() {
    let mut recalls = Recalls::default();
    assert_eq!(ask_for(&mut recalls, 2 * RECALLS_MAX as u64, Duration::ZERO), RECALLS_MAX);
    assert_eq!(ask_for(&mut recalls, 1, RESEND_ACKNOWLEDGED_EVERY / 2), 0);
    recalls.drop_unwanted(RESEND_ACKNOWLEDGED_EVERY);
    assert_eq!(recalls.count(), 1);
}
