//! Tests of which sessions get invalidations, and what a reply waits for.

use std::time::Duration;

use mooseng_types::{FileName, InodeId, SessionId};

use super::table::LEASES_MAX;
use super::*;
use crate::conn::ConnId;

const A: SessionId = SessionId::from_raw(1);
const B: SessionId = SessionId::from_raw(2);
const C: SessionId = SessionId::from_raw(3);
const FILE: InodeId = InodeId::from_raw(7);
const MS: Duration = Duration::from_millis(1);

/// Returns a table with three sessions that take read leases in epoch 2.
fn leases() -> LeaseTable {
    let mut leases = LeaseTable::default();
    for session in [A, B, C] {
        assert!(!leases.resumed(session, 1, MS), "its leases may be from an earlier leader");
        assert!(!leases.grant(session, FILE, MS));
        assert!(leases.resumed(session, 2, MS));
    }
    leases
}

fn delegate_entries(leases: &mut LeaseTable, session: SessionId, now: Duration) -> bool {
    leases.delegate(session, FILE, Rights::BUFFER_ENTRIES, now) == Rights::BUFFER_ENTRIES
}

fn invalidations(leases: &mut LeaseTable, now: Duration) -> Vec<(SessionId, u64, Vec<InodeId>)> {
    let due = leases.due(now, |session| Some(ConnId::Framed(session.raw() as usize)));
    due.into_iter().map(|(_, it)| (it.session, it.number, it.inodes)).collect()
}

#[test]
fn reply_waits_for_all_holders_to_ack() {
    let mut leases = leases();
    assert!(leases.grant(A, FILE, MS) && leases.grant(B, FILE, MS) && leases.grant(C, FILE, MS));
    let waits = leases.changed(&[FILE, InodeId::from_raw(8)], &[], || None, Some(A), MS);
    assert_eq!(invalidations(&mut leases, MS), [(B, 1, vec![FILE]), (C, 1, vec![FILE])]);
    assert_eq!(invalidations(&mut leases, 2 * MS), [], "once");
    leases.acknowledge(B, 2, 1);
    leases.acknowledge(C, 1, 1);
    assert!(!leases.is_satisfied(&waits, MS), "that was about another epoch");
    assert_eq!(invalidations(&mut leases, 300 * MS), [(C, 1, vec![FILE])], "it is resent");
    leases.acknowledge(C, 2, 1);
    assert!(leases.is_satisfied(&waits, MS));
    assert!(leases.changed(&[FILE], &[], || None, Some(A), MS).is_empty(), "no other session has a lease");
    assert!(!leases.changed(&[FILE], &[], || None, Some(B), MS).is_empty(), "the writer keeps its lease");
}

#[test]
fn unresponsive_holder_delays_reply_until_expiry() {
    let mut leases = leases();
    leases.grant(B, FILE, MS);
    let waits = leases.changed(&[FILE], &[], || None, Some(A), 2000 * MS);
    assert!(!leases.is_satisfied(&waits, 2500 * MS) && leases.is_satisfied(&waits, 2501 * MS));
    assert_eq!(invalidations(&mut leases, 2501 * MS), []);
    assert!(!leases.resumed(B, 2, 2600 * MS), "it needs a new epoch");
    assert!(leases.resumed(B, 3, 2600 * MS) && leases.grant(B, InodeId::from_raw(8), 2600 * MS));
}

#[test]
fn expired_holder_resumes_if_nothing_changed() {
    let mut leases = leases();
    leases.grant(B, FILE, MS);
    assert!(leases.resumed(B, 2, 9000 * MS));
    assert!(!leases.changed(&[FILE], &[], || None, Some(A), 9000 * MS).is_empty());
    assert!(!leases.resumed(B, 1, 9000 * MS), "a delayed resume changes nothing");
    assert!(leases.resumed(B, 2, 9000 * MS));
}

#[test]
fn new_leader_waits_for_inherited_leases() {
    let mut leases = LeaseTable::default();
    leases.begin([A, B, C], MS);
    let waits = leases.changed(&[FILE], &[], || None, Some(A), MS);
    assert!(!leases.is_satisfied(&waits, MS));
    leases.resumed(B, 0, MS);
    leases.resumed(C, 5, MS);
    assert!(!leases.is_satisfied(&waits, MS), "it may hold leases from the previous leader");
    leases.resumed(C, 6, MS);
    assert!(leases.is_satisfied(&waits, MS));
    leases.begin([A, B, C], MS);
    let again = leases.waits_for_retry(Some(A), MS);
    assert!(!leases.is_satisfied(&again, 2500 * MS) && leases.is_satisfied(&again, 2501 * MS));
}

#[test]
fn repeated_reply_waits_for_pending_acks() {
    let mut leases = leases();
    leases.grant(B, FILE, MS);
    leases.changed(&[FILE], &[], || None, Some(A), MS);
    let again = leases.waits_for_retry(Some(A), MS);
    assert!(!leases.is_satisfied(&again, MS));
    leases.acknowledge(B, 2, 1);
    assert!(leases.is_satisfied(&again, MS) && leases.waits_for_retry(Some(A), MS).is_empty());
}

#[test]
fn contended_inode_backs_off() {
    let mut leases = leases();
    let mut conflicts = 0;
    for ms in 1..20_000 {
        let now = ms * MS;
        for session in [A, B] {
            leases.resumed(session, 2, now);
            leases.grant(session, FILE, now);
            let waits = leases.changed(&[FILE], &[], || None, Some(session), now);
            conflicts += u32::from(!waits.is_empty());
            [A, B].into_iter().for_each(|client| leases.acknowledge(client, 2, u64::MAX));
        }
    }
    assert!((3..12).contains(&conflicts), "{conflicts}");
    assert!(leases.grant(A, FILE, 60_000 * MS) || leases.resumed(A, 2, 60_000 * MS));
}

#[test]
fn reader_of_a_large_directory_ends_its_delegation_but_not_its_read_lease() {
    let mut leases = leases();
    assert!(leases.grant(A, FILE, MS) && delegate_entries(&mut leases, A, MS));
    let mut waits = Waits::default();
    for _ in 0..2 {
        leases.downgrade_directory(FILE, Some(B), MS, || true);
        leases.check_conflict(FILE, false, Some(B), MS, &mut waits);
    }
    let (_, push) = leases.due(MS, |_| Some(ConnId::Framed(1))).remove(0);
    assert_eq!((push.number, &push.changed[&FILE]), (1, &Vec::new()));
    assert!(!leases.is_satisfied(&waits, MS));
    leases.acknowledge(A, 2, 1);
    assert!(leases.is_satisfied(&waits, MS) && !leases.may_be_buffered(FILE, B, MS));

    let waits = leases.changed(&[FILE], &[], || None, Some(B), MS);
    assert!(!leases.is_satisfied(&waits, MS), "the former holder still caches the directory");
}

#[test]
fn directory_delegation_needs_sole_holder() {
    let mut leases = leases();
    let is_granted = |leases: &mut LeaseTable, now| {
        leases.resumed(A, 2, now);
        leases.grant(A, FILE, now) && delegate_entries(leases, A, now)
    };
    assert!(is_granted(&mut leases, MS));
    let mut waits = Waits::default();
    leases.check_conflict(FILE, false, Some(B), MS, &mut waits);
    assert_eq!(invalidations(&mut leases, MS), [(A, 1, vec![FILE])]);
    leases.acknowledge(A, 2, 1);
    assert!(leases.is_satisfied(&waits, MS) && leases.grant(B, FILE, MS));
    assert!(!is_granted(&mut leases, 2000 * MS), "the other session may cache it");
    leases.closed(B);
    assert!(is_granted(&mut leases, 2000 * MS));
    leases.begin([A, B], 3000 * MS);
    leases.resumed(A, 5, 3000 * MS);
    leases.resumed(A, 6, 3000 * MS);
    assert!(leases.grant(A, FILE, 5000 * MS) && !delegate_entries(&mut leases, A, 5000 * MS));
    leases.resumed(A, 6, 5501 * MS);
    assert!(delegate_entries(&mut leases, A, 5501 * MS), "the previous leader's leases have expired");
}

#[test]
fn session_with_the_most_leases_yields_when_the_total_is_too_high() {
    let mut leases = leases();
    for (session, count) in [(A, 10_000), (B, 50)] {
        (0..count).for_each(|raw| assert!(leases.grant(session, InodeId::from_raw(raw), MS)));
    }
    let epoch = |leases: &LeaseTable, session| leases.clients[&session].epoch;
    leases.limit_total(10_050);
    assert!(leases.resumed(A, epoch(&leases, A), MS));
    leases.limit_total(10_000);
    assert!(!leases.resumed(A, epoch(&leases, A), MS) && leases.resumed(B, epoch(&leases, B), MS));
    leases.resumed(A, epoch(&leases, A) + 1, MS);
    assert!(leases.holders.len() > 5000, "one step does not sweep the whole table");
    (0..2).for_each(|_| leases.tick(MS));
    assert_eq!(leases.holders.len(), 50);
}

#[test]
fn stale_entries_are_swept() {
    let mut leases = leases();
    for epoch in 3..20 {
        leases.resumed(A, epoch, MS);
        (0..3000).for_each(|raw| assert!(!leases.grant(A, InodeId::from_raw(raw), MS) || epoch > 2));
    }
    assert!(leases.holders.len() <= 3000);
    leases.closed(A);
    assert!(leases.holders.is_empty());
    (0..=LEASES_MAX as u64).for_each(|raw| assert!(leases.grant(B, InodeId::from_raw(raw), MS)));
    assert!(!leases.grant(B, FILE, MS) || leases.clients[&B].leases > LEASES_MAX);
    assert!(!leases.resumed(B, 2, MS), "it needs a new epoch");
}

#[test]
fn second_change_waits_for_first_ack() {
    let mut leases = leases();
    leases.grant(B, FILE, MS);
    leases.changed(&[FILE], &[], || None, Some(A), MS);
    let second = leases.changed(&[FILE], &[], || None, Some(C), MS);
    assert!(!leases.is_satisfied(&second, MS), "it still caches the state before both changes");
    let later = 2000 * MS;
    assert!(leases.grant(C, FILE, later) && !delegate_entries(&mut leases, C, later));
    leases.acknowledge(B, 2, 1);
    assert!(leases.is_satisfied(&second, later) && delegate_entries(&mut leases, C, later));
    assert!(leases.unacknowledged.is_empty());
}

#[test]
fn few_name_changes_push_and_many_recall() {
    let (mut leases, directory) = (leases(), InodeId::ROOT);
    let name = FileName::parse(b"new").unwrap();
    let change = |leases: &mut LeaseTable| {
        leases.changed(&[directory; 2], &[(directory, name.clone())], || None, Some(A), MS)
    };
    let pushed = |leases: &mut LeaseTable| leases.due(MS, |_| Some(ConnId::Framed(1))).remove(0).1.changed;
    leases.grant(B, directory, MS);
    for number in 1..=15 {
        let waits = change(&mut leases);
        assert_eq!(pushed(&mut leases), [(directory, vec![name.clone()])].into());
        assert!(!leases.is_satisfied(&waits, MS));
        leases.acknowledge(B, 2, number);
    }
    change(&mut leases);
    change(&mut leases);
    assert!(pushed(&mut leases).is_empty(), "a push and a recall together are a recall");
    assert!(!leases.grant(B, directory, MS));
}

#[test]
fn file_leases_never_back_off() {
    let mut leases = leases();
    for number in 1..10 {
        assert!(leases.grant_file(B, FILE, MS));
        assert!(!leases.changed(&[FILE], &[], || None, Some(A), MS).is_empty());
        leases.acknowledge(B, 2, number);
    }
}

#[test]
fn commits_are_pushed_while_the_holder_watches() {
    let mut leases = leases();
    assert!(leases.grant(B, FILE, MS));
    let attr = mooseng_types::Attributes::new(FILE, mooseng_types::FileKind::File);
    let written = || Some(Written { attr, ranges: vec![0..1, 5..9] });
    let pushed = |leases: &mut LeaseTable| leases.due(MS, |_| Some(ConnId::Framed(1)))[0].1.commits.len();
    for (number, watched) in [(1, &[FILE.raw()][..]), (2, &[])] {
        let waits = leases.changed(&[FILE], &[], written, Some(A), MS);
        assert!(pushed(&mut leases) == 1 && !leases.is_satisfied(&waits, MS));
        leases.recall_unwatched(B, 2, number, watched);
        leases.acknowledge(B, 2, number);
        assert!(leases.is_satisfied(&waits, MS));
    }
    assert_eq!(pushed(&mut leases), 0, "the lease is recalled");
    leases.acknowledge(B, 2, 3);
    assert!(leases.changed(&[FILE], &[], written, Some(A), MS).is_empty());
}
