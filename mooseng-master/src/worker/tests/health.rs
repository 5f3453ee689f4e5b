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
    assert_eq!(leader.core.state().last_event(), 0);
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
