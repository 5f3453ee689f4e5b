//! Tests of which sessions get invalidations, and what a reply waits for.

use super::*;

const A: SessionId = SessionId::from_raw(1);
const B: SessionId = SessionId::from_raw(2);
const C: SessionId = SessionId::from_raw(3);
const FILE: InodeId = InodeId::from_raw(7);
const MS: Duration = Duration::from_millis(1);

/// Returns a table with three sessions that take read leases in epoch 2.
fn leases() -> ReadLeases {
    let mut leases = ReadLeases::default();
    for session in [A, B, C] {
        assert!(!leases.resumed(session, 1, MS), "what it has may be from an earlier leader");
        assert!(!leases.grant(session, FILE, MS));
        assert!(leases.resumed(session, 2, MS));
    }
    leases
}

fn told(leases: &mut ReadLeases, now: Duration) -> Vec<(SessionId, u64, Vec<InodeId>)> {
    let due = leases.due(now, |session| Some(ConnId::Framed(session.raw() as usize)));
    due.into_iter().map(|(_, it)| (it.session, it.number, it.inodes)).collect()
}

#[test]
fn a_change_is_answered_when_all_others_who_were_told_of_the_object_have_forgotten_it() {
    let mut leases = leases();
    assert!(leases.grant(A, FILE, MS) && leases.grant(B, FILE, MS) && leases.grant(C, FILE, MS));
    let waits = leases.changed(&[FILE, InodeId::from_raw(8)], &[], Some(A), MS);
    assert_eq!(told(&mut leases, MS), [(B, 1, vec![FILE]), (C, 1, vec![FILE])]);
    assert_eq!(told(&mut leases, 2 * MS), [], "once");
    leases.confirmed(B, 2, 1);
    leases.confirmed(C, 1, 1);
    assert!(!leases.may_answer(&waits, MS), "that was about another epoch");
    assert_eq!(told(&mut leases, 300 * MS), [(C, 1, vec![FILE])], "it may have got lost");
    leases.confirmed(C, 2, 1);
    assert!(leases.may_answer(&waits, MS));
    assert!(leases.changed(&[FILE], &[], Some(A), MS).is_empty(), "nobody else has one now");
    assert!(!leases.changed(&[FILE], &[], Some(B), MS).is_empty(), "who has changed it keeps its own");
}

#[test]
fn who_does_not_answer_is_waited_for_until_it_may_believe_nothing_any_more() {
    let mut leases = leases();
    leases.grant(B, FILE, MS);
    let waits = leases.changed(&[FILE], &[], Some(A), 2000 * MS);
    assert!(!leases.may_answer(&waits, 2500 * MS) && leases.may_answer(&waits, 2501 * MS));
    assert_eq!(told(&mut leases, 2501 * MS), []);
    assert!(!leases.resumed(B, 2, 2600 * MS), "it has to begin anew");
    assert!(leases.resumed(B, 3, 2600 * MS) && leases.grant(B, InodeId::from_raw(8), 2600 * MS));
}

#[test]
fn who_was_silent_goes_on_if_nothing_has_changed_meanwhile() {
    let mut leases = leases();
    leases.grant(B, FILE, MS);
    assert!(leases.resumed(B, 2, 9000 * MS));
    assert!(!leases.changed(&[FILE], &[], Some(A), 9000 * MS).is_empty());
    assert!(!leases.resumed(B, 1, 9000 * MS), "a resume that was long on its way changes nothing");
    assert!(leases.resumed(B, 2, 9000 * MS));
}

#[test]
fn a_new_leader_waits_for_what_the_last_one_may_have_given() {
    let mut leases = ReadLeases::default();
    leases.begin([A, B, C], MS);
    let waits = leases.changed(&[FILE], &[], Some(A), MS);
    assert!(!leases.may_answer(&waits, MS));
    leases.resumed(B, 0, MS);
    leases.resumed(C, 5, MS);
    assert!(!leases.may_answer(&waits, MS), "it may have some of the last leader");
    leases.resumed(C, 6, MS);
    assert!(leases.may_answer(&waits, MS));
    leases.begin([A, B, C], MS);
    let again = leases.again(Some(A), MS);
    assert!(!leases.may_answer(&again, 2500 * MS) && leases.may_answer(&again, 2501 * MS));
}

#[test]
fn an_answer_that_is_given_again_waits_for_what_the_first_one_may_have_waited_for() {
    let mut leases = leases();
    leases.grant(B, FILE, MS);
    leases.changed(&[FILE], &[], Some(A), MS);
    let again = leases.again(Some(A), MS);
    assert!(!leases.may_answer(&again, MS));
    leases.confirmed(B, 2, 1);
    assert!(leases.may_answer(&again, MS) && leases.again(Some(A), MS).is_empty());
}

#[test]
fn what_several_change_and_look_at_in_turn_is_leased_ever_more_seldom() {
    let mut leases = leases();
    let mut conflicts = 0;
    for ms in 1..20_000 {
        let now = ms * MS;
        for session in [A, B] {
            leases.resumed(session, 2, now);
            leases.grant(session, FILE, now);
            let waits = leases.changed(&[FILE], &[], Some(session), now);
            conflicts += u32::from(!waits.is_empty());
            [A, B].into_iter().for_each(|reader| leases.confirmed(reader, 2, u64::MAX));
        }
    }
    assert!((3..12).contains(&conflicts), "{conflicts}");
    assert!(leases.grant(A, FILE, 60_000 * MS) || leases.resumed(A, 2, 60_000 * MS));
}

#[test]
fn a_directory_is_left_to_who_is_alone_with_it_and_to_nobody_for_a_while_after_a_look() {
    let mut leases = leases();
    let is_left = |leases: &mut ReadLeases, now| {
        leases.resumed(A, 2, now);
        leases.grant(A, FILE, now) && leases.delegate_names(A, FILE, now)
    };
    assert!(is_left(&mut leases, MS));
    let mut waits = Waits::default();
    leases.look((FILE, false), Some(B), MS, &mut waits);
    assert_eq!(told(&mut leases, MS), [(A, 1, vec![FILE])]);
    leases.confirmed(A, 2, 1);
    assert!(leases.may_answer(&waits, MS) && leases.grant(B, FILE, MS));
    assert!(!is_left(&mut leases, 2000 * MS), "the other one may go by what it knows");
    leases.closed(B);
    assert!(is_left(&mut leases, 2000 * MS));
    leases.begin([A, B], 3000 * MS);
    leases.resumed(A, 5, 3000 * MS);
    leases.resumed(A, 6, 3000 * MS);
    assert!(leases.grant(A, FILE, 5000 * MS) && !leases.delegate_names(A, FILE, 5000 * MS));
    leases.resumed(A, 6, 5501 * MS);
    assert!(leases.delegate_names(A, FILE, 5501 * MS), "nobody has anything of the last leader");
}

#[test]
fn what_does_not_count_any_more_takes_no_room_for_long() {
    let mut leases = leases();
    for epoch in 3..20 {
        leases.resumed(A, epoch, MS);
        (0..3000).for_each(|raw| assert!(!leases.grant(A, InodeId::from_raw(raw), MS) || epoch > 2));
    }
    assert!(leases.holders.len() <= 3000);
    leases.closed(A);
    assert!(leases.holders.is_empty());
    (0..=LEASES_MAX as u64).for_each(|raw| assert!(leases.grant(B, InodeId::from_raw(raw), MS)));
    assert!(!leases.grant(B, FILE, MS) || leases.readers[&B].leases > LEASES_MAX);
    assert!(!leases.resumed(B, 2, MS), "it has to begin anew");
}

#[test]
fn a_second_change_waits_for_whoever_has_yet_to_confirm_the_first() {
    let mut leases = leases();
    leases.grant(B, FILE, MS);
    leases.changed(&[FILE], &[], Some(A), MS);
    let second = leases.changed(&[FILE], &[], Some(C), MS);
    assert!(!leases.may_answer(&second, MS), "it still goes by what was there before both");
    let later = 2000 * MS;
    assert!(leases.grant(C, FILE, later) && !leases.delegate_names(C, FILE, later));
    leases.confirmed(B, 2, 1);
    assert!(leases.may_answer(&second, later) && leases.delegate_names(C, FILE, later));
    assert!(leases.unconfirmed.is_empty());
}

#[test]
fn a_few_changes_of_names_are_pushed_and_many_end_the_lease() {
    let (mut leases, directory) = (leases(), InodeId::ROOT);
    let name = FileName::parse(b"new").unwrap();
    let change =
        |leases: &mut ReadLeases| leases.changed(&[directory; 2], &[(directory, name.clone())], Some(A), MS);
    let pushed = |leases: &mut ReadLeases| leases.due(MS, |_| Some(ConnId::Framed(1))).remove(0).1.changed;
    leases.grant(B, directory, MS);
    for number in 1..=15 {
        let waits = change(&mut leases);
        assert_eq!(pushed(&mut leases), [(directory, vec![name.clone()])].into());
        assert!(!leases.may_answer(&waits, MS));
        leases.confirmed(B, 2, number);
    }
    change(&mut leases);
    change(&mut leases);
    assert!(pushed(&mut leases).is_empty(), "a push and a recall together are a recall");
    assert!(!leases.grant(B, directory, MS));
}

#[test]
fn whoever_reads_a_file_hears_of_every_change_however_often_that_is() {
    let mut leases = leases();
    for number in 1..10 {
        assert!(leases.grant_file(B, FILE, MS));
        assert!(!leases.changed(&[FILE], &[], Some(A), MS).is_empty());
        leases.confirmed(B, 2, number);
    }
}
