//! Tests of the queue of delegated operations.

use mooseng_types::{FileKind, FileName, TimeNs};

use super::*;
use crate::common::types::{Caller, NewNode};

const MS: Duration = Duration::from_millis(1);

fn changes() -> OpQueue<&'static str> {
    let mut changes = OpQueue::new(20 * MS);
    assert!(!changes.wants_numbers() && changes.permitted());
    assert!(changes.wants_numbers() && !changes.permitted());
    changes.reserved(InodeId::from_raw(4096), 4096);
    changes
}

fn make(changes: &mut OpQueue<&'static str>, name: &str, now: Duration) -> Option<bool> {
    let (caller, kind) = (Caller::default(), FileKind::File);
    let change = DelegatedOp {
        inode: changes.next_inode(now)?,
        made: TimeNs::from_raw(1),
        what: OpKind::Make {
            place: (InodeId::from_raw(7), FileName::parse(name.as_bytes()).unwrap()),
            node: NewNode { kind, mode: 0o644, rdev: 0, target: vec![], caller },
            open: None,
        },
    };
    Some(changes.changed(change, now))
}

#[test]
fn dropped_inode_numbers_are_reserved_anew() {
    let mut changes = changes();
    changes.drop_numbers();
    assert!(changes.next_inode(MS).is_none() && changes.wants_numbers());
}

#[test]
fn fence_waits_for_the_batch_in_flight_and_keeps_only_new_files() {
    let (mut changes, mut cache) = (changes(), MetaCache::new(MS));
    let [directory, first, second, removed] = [7, 4096, 4097, 9].map(InodeId::from_raw);
    make(&mut changes, "first", MS);
    changes.begin().unwrap();
    make(&mut changes, "second", MS);
    assert!(!changes.delegate_locks(first) && changes.delegate_locks(second), "one create has been sent");
    let what =
        OpKind::Remove { place: (directory, FileName::parse(b"journal").unwrap()), is_directory: false };
    changes.changed(DelegatedOp { inode: removed, made: TimeNs::from_raw(1), what }, MS);
    changes.fence(&mut cache, MS);
    changes.end(1, MS);
    changes.drop_fenced(&mut cache, MS);
    let left: Vec<_> = changes.begin().unwrap().iter().map(|op| (op.inode, op.directories()[0])).collect();
    assert_eq!((left, changes.count()), (vec![(second, InodeId::LOST_AND_FOUND)], 3));
    let fails = [first, second, removed, directory].map(|inode| changes.take_rejection(inode));
    assert_eq!((fails, cache.epoch()), ([false, true, true, true], MetaCache::FIRST_EPOCH + 1));
}

#[test]
fn fence_leaves_the_operations_of_other_programs_in_their_places() {
    let (mut changes, mut cache) = (changes(), MetaCache::new(MS));
    let [holder, other] = [1, 2].map(|process| Program { process: Some(process), uid: None });
    let inodes = [1, 2, 3, 4].map(InodeId::from_raw);
    for (inode, program) in inodes.into_iter().zip([other, holder, other, holder]) {
        let what = OpKind::Set { change: Default::default(), takes_rights_away: false };
        changes.changed_by(program, DelegatedOp { inode, made: TimeNs::from_raw(1), what }, MS);
    }
    assert!(changes.fence_programs(&[holder].into(), &mut cache, MS));
    for kept in [1, 3] {
        assert!(!changes.is_sent(kept), "an fsync would return early");
        assert_eq!(changes.begin().unwrap().iter().map(|op| op.inode.raw()).collect::<Vec<_>>(), [kept]);
        changes.end(1, MS);
        changes.drop_fenced(&mut cache, MS);
    }
    assert!(changes.is_sent(4));
    assert_eq!(inodes.map(|inode| changes.take_rejection(inode)), [false, true, false, true]);
}

#[test]
fn ops_are_batched_and_sent_in_order() {
    let mut changes = changes();
    assert_eq!([0, 5].map(|ms| make(&mut changes, "n", ms * MS)), [Some(true), Some(false)]);
    assert_eq!((changes.due(), changes.count()), (Some(20 * MS), 2));
    let in_flight = changes.begin().unwrap();
    assert_eq!(in_flight.iter().map(|change| change.inode.raw()).collect::<Vec<_>>(), [4096, 4097]);
    make(&mut changes, "n", 6 * MS);
    assert_eq!(changes.begin(), None, "one after the other");
    changes.end(1, 7 * MS);
    assert!(changes.is_sent(1) && !changes.is_sent(2) && changes.due() == Some(27 * MS));
    assert_eq!(changes.begin().unwrap().len(), 2, "unapplied operations are resent");
    changes.failed(8 * MS);
    assert_eq!(changes.begin().unwrap().len(), 2);
    changes.end(2, MS);
    assert_eq!((changes.due(), changes.is_sent(3)), (None, true));
}

#[test]
fn full_batch_is_due_at_once_and_overflow_is_refused() {
    let mut changes = changes();
    let earliest = (0..WAITING_MAX).filter(|_| make(&mut changes, "n", MS).unwrap()).count();
    assert_eq!((earliest, changes.due()), (2, Some(Duration::ZERO)));
    assert!(make(&mut changes, "n", MS).is_none() && !changes.may_change(MS));
    assert!(!OpQueue::<()>::new(Duration::ZERO).may_change(MS), "the feature is disabled");
}

#[test]
fn distant_masters_get_large_batches_of_bounded_size() {
    for (name, queued, batch) in [("n".to_owned(), 2048, 1024), ("n".repeat(255), 856, 427)] {
        let mut changes = changes();
        changes.set_timers(Timers::new(100 * MS));
        assert_eq!(std::iter::from_fn(|| make(&mut changes, &name, MS)).count(), queued);
        assert_eq!(changes.begin().unwrap().len(), batch);
        assert_eq!([1, 421].map(|ms| changes.wait_for_space(ms * MS)), [Some(420 * MS), None]);
        changes.end(batch, 100 * MS);
        assert!(changes.may_change(519 * MS) && !changes.may_change(520 * MS));
    }
}

#[test]
fn large_queue_has_no_more_directories_than_a_keep_alive_lists() {
    let mut changes = changes();
    changes.set_timers(Timers::new(100 * MS));
    for raw in 2..2000 {
        let what = OpKind::Set { change: Default::default(), takes_rights_away: false };
        if changes.may_change(MS) {
            changes
                .changed(DelegatedOp { inode: InodeId::from_raw(raw), made: TimeNs::from_raw(1), what }, MS);
        }
    }
    assert_eq!(changes.directories().len(), WAITING_MAX);
}

#[test]
fn unresponsive_masters_stop_local_ops() {
    let mut changes = changes();
    make(&mut changes, "n", MS);
    assert!(make(&mut changes, "n", 220 * MS).is_some() && make(&mut changes, "n", 221 * MS).is_none());
    changes.begin();
    changes.failed(300 * MS);
    assert!(!changes.may_change(300 * MS));
    changes.begin();
    changes.end(1, 400 * MS);
    assert!(changes.may_change(400 * MS) && !changes.may_change(620 * MS));
}

#[test]
fn inode_numbers_are_sequential_and_refilled_early() {
    let mut changes = changes();
    let mut last = 0;
    for _ in 0..4096 + 10 {
        let next = changes.next_inode(MS).unwrap().raw();
        assert!(next > last, "{next} after {last}");
        last = next;
        make(&mut changes, "n", MS);
        changes.end(1, MS);
        if changes.wants_numbers() {
            changes.reserved(InodeId::from_raw(20_480), 4096);
        }
    }
    assert_eq!(last, 20_480 + 9);
}

#[test]
fn ack_waits_for_earlier_ops() {
    let mut changes = changes();
    changes.queue_ack("at once");
    assert_eq!(changes.take_ready_acks(), ["at once"]);
    make(&mut changes, "n", MS);
    changes.queue_ack("later");
    make(&mut changes, "m", MS);
    assert_eq!((changes.due(), changes.take_ready_acks()), (Some(Duration::ZERO), vec![]));
    changes.end(1, MS);
    assert_eq!(changes.take_ready_acks(), ["later"]);
}

#[test]
fn rejection_stops_local_ops_and_dropped_ops_count_as_sent() {
    let mut changes = changes();
    make(&mut changes, "m", MS);
    assert!(!changes.refused(FsError::NotFound, MS).unwrap().is_lost && !changes.is_sent(1));
    assert_eq!(changes.next_inode(2 * MS), None);
    assert!(changes.refused(FsError::NotFound, MS).unwrap().is_lost);
    assert!(changes.is_sent(1) && changes.directories().is_empty());
}

#[test]
fn reserved_inode_numbers_expire() {
    let mut changes = OpQueue::<()>::new(20 * MS);
    changes.permitted();
    changes.reserved_at(InodeId::from_raw(4096), 4096, MS);
    assert!(changes.next_inode(NUMBERS_FOR).is_some() && changes.next_inode(NUMBERS_FOR + MS).is_none());
    changes.expire_numbers(NUMBERS_FOR + MS);
    assert!(changes.wants_numbers());
}
