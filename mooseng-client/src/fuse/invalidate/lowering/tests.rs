//! Tests of short reads from a file that has shrunk from 900 bytes to 10. A page has 100 bytes.

use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use mooseng_env::stoppable_clock::StoppableClock;
use mooseng_env::{Clock, SystemClock};
use mooseng_types::FileKind;

use super::*;
use crate::fuse::Root;
use crate::fuse::invalidate::notify::InvalidationScope;
use crate::fuse::invalidate::turns::Disturbance;

const INODE: InodeId = InodeId::from_raw(7);
const DROP_ALL: Disturbance = Disturbance::Invalidation(InvalidationScope::Everything);
const ATTRIBUTES: Disturbance = Disturbance::Invalidation(InvalidationScope::Attributes);
const WRITE: Disturbance = Disturbance::Write { thread: 0 };

fn attr(size: u64) -> Attributes {
    Attributes::new(INODE, FileKind::File).with(|it| it.size = size)
}

fn kernel_with(clock: Arc<dyn Clock>) -> Kernel {
    let kernel = Kernel::new(Root(InodeId::ROOT), Duration::ZERO, clock);
    kernel.record_attr(&attr(900), Duration::ZERO);
    kernel
}

fn kernel_after(disturbances: &[Disturbance]) -> Kernel {
    let kernel = kernel_with(Arc::<SystemClock>::default());
    disturbances.iter().for_each(|kind| kernel.disturb(INODE, *kind, || ()));
    kernel
}

/// The reader cannot be seen in `/proc`.
fn pages(count: u64) -> PageRead {
    PageRead { thread: 0, range: 0..100 * count, returned: 10, page_size: 100 }
}

fn read(kernel: &Kernel, read: &PageRead) -> (Answer, Sequel) {
    let mut answer = None;
    let sequel = kernel.answer_short_read(INODE, read, || 10, |it| answer = Some(it));
    (answer.unwrap(), sequel)
}

#[test]
fn shrinking_file_is_invalidated_only_if_it_has_pages() {
    let kernel = kernel_after(&[]);
    let drops = || [(); 2].map(|()| kernel.begin_drop(INODE));
    assert_eq!((kernel.note_shrinking(&attr(900)), drops()), (false, [true; 2]));
    assert!(kernel.note_shrinking(&attr(10)));
    kernel.record_attr(&attr(10), Duration::ZERO);
    assert_eq!((kernel.note_shrinking(&attr(10)), drops()), (true, [false; 2]));
    kernel.record_read_pages(INODE, &pages(9), 10);
    assert_eq!(drops(), [true, false]);
    assert_eq!(read(&kernel, &pages(9)), (Answer::Data, Sequel::Nothing));
    assert_eq!((kernel.note_shrinking(&attr(10)), drops()), (false, [true; 2]));
}

#[test]
fn only_dropping_all_pages_clears_the_way_for_read_ahead() {
    let answer_after = |disturbances: &[Disturbance]| read(&kernel_after(disturbances), &pages(9)).0;
    assert_eq!(answer_after(&[ATTRIBUTES, WRITE, DROP_ALL]), Answer::Data);
    assert_eq!(answer_after(&[Disturbance::Write { thread: u32::MAX }, DROP_ALL]), Answer::Refusal);
    let one_page = Disturbance::Invalidation(InvalidationScope::Pages { from: 0, to: 1 });
    for last in [ATTRIBUTES, WRITE, one_page] {
        assert_eq!(answer_after(&[DROP_ALL, last]), Answer::Refusal, "{last:?}");
    }
}

#[test]
fn refusal_vouches_for_no_other_read() {
    let (kernel, beyond_end) =
        (kernel_after(&[WRITE]), PageRead { range: 500..900, returned: 0, ..pages(0) });
    assert_eq!([&beyond_end, &pages(5)].map(|it| read(&kernel, it).0), [Answer::Refusal; 2]);
}

#[test]
fn doubtful_page_is_dropped_a_bounded_number_of_times() {
    let kernel = kernel_after(&[WRITE]);
    let drops = (0..100).take_while(|_| read(&kernel, &pages(1)) == (Answer::Data, Sequel::DropPages));
    assert_eq!(drops.count(), 8);
    assert!(!kernel.note_shrinking(&attr(10)));
    kernel.record_attr(&attr(900), Duration::ZERO);
    assert!(!kernel.note_shrinking(&attr(900)));
    assert_eq!(read(&kernel, &pages(1)).1, Sequel::DropPages, "after another truncation");
}

#[test]
fn length_from_an_earlier_process_may_be_greater() {
    let kernel = Kernel::new(Root(InodeId::ROOT), Duration::ZERO, Arc::<SystemClock>::default());
    kernel.adopt(&attr(10), Duration::ZERO);
    assert_eq!(read(&kernel, &pages(1)), (Answer::Data, Sequel::DropPages));
    kernel.disturb(INODE, DROP_ALL, || ());
    assert_eq!(read(&kernel, &pages(1)), (Answer::Data, Sequel::Nothing));
    kernel.disturb(INODE, WRITE, || ());
    assert_eq!(read(&kernel, &pages(1)), (Answer::Data, Sequel::Nothing));
}

#[test]
fn read_ahead_that_arrives_during_an_invalidation_is_refused() {
    let kernel = &kernel_after(&[]);
    let ((begin, begun), (unlock, unlocked)) = (sync_channel(0), sync_channel(0));
    std::thread::scope(|scope| {
        scope.spawn(move || kernel.disturb(INODE, DROP_ALL, || (begin.send(()), unlocked.recv())));
        begun.recv().unwrap();
        let answer = read(kernel, &pages(9)).0;
        unlock.send(()).unwrap();
        assert_eq!(answer, Answer::Refusal);
    });
}

#[test]
fn repetition_keeps_its_turn_until_its_thread_makes_another_call() {
    let clock = Arc::<StoppableClock>::default();
    let kernel = kernel_with(Arc::clone(&clock) as _);
    let beyond_end = PageRead { range: 500..900, returned: 0, ..pages(0) };
    kernel.disturb(INODE, WRITE, || ());
    clock.while_stopped(|| {
        assert_eq!(read(&kernel, &pages(5)).0, Answer::Refusal);
        assert_eq!(kernel.take_turn(INODE, &beyond_end), None);
        kernel.note_call(INODE, 0);
        assert_eq!(kernel.take_turn(INODE, &beyond_end), Some(Prospect::Disturbed));
    });
}

#[test]
fn refused_reader_that_has_moved_on_delays_no_change() {
    let clock = Arc::<StoppableClock>::default();
    let kernel = &kernel_with(Arc::clone(&clock) as _);
    let ((send_id, ids), (finish, finished)) = (sync_channel(0), sync_channel::<()>(0));
    std::thread::scope(|scope| {
        // It stays busy, because not every kernel tells where a thread sleeps.
        scope.spawn(move || {
            send_id.send(rustix::thread::gettid().as_raw_pid().cast_unsigned()).unwrap();
            while finished.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {}
        });
        let (prefetch, _finish) = (PageRead { thread: ids.recv().unwrap(), ..pages(9) }, finish);
        clock.while_stopped(|| {
            for kind in [WRITE, ATTRIBUTES, DROP_ALL] {
                kernel.disturb(INODE, WRITE, || ());
                assert_eq!(read(kernel, &prefetch).0, Answer::Refusal);
                kernel.disturb(INODE, kind, || ());
            }
        });
    });
}

#[test]
fn repeated_page_behind_the_end_drops_no_pages() {
    let behind = |range| PageRead { range, returned: 0, ..pages(0) };
    let sequel_after = |disturbances: &[Disturbance]| {
        let kernel = kernel_after(&[WRITE]);
        assert_eq!(read(&kernel, &behind(500..900)).0, Answer::Refusal);
        disturbances.iter().for_each(|kind| kernel.disturb(INODE, *kind, || ()));
        read(&kernel, &behind(500..600))
    };
    assert_eq!(sequel_after(&[]), (Answer::Data, Sequel::Nothing));
    assert_eq!(sequel_after(&[ATTRIBUTES]), (Answer::Data, Sequel::DropPages));
}

#[test]
fn only_unfilled_pages_of_a_shrunk_file_delay_a_drop() {
    let kernel = kernel_after(&[WRITE]);
    let is_delayed = || kernel.may_lower_unannounced(INODE);
    kernel.record_written_pages(INODE);
    assert!(!is_delayed(), "it has not shrunk");
    assert!(kernel.note_size(INODE, 10) && is_delayed());
    assert!(kernel.begin_drop(INODE) && !is_delayed());
    assert_eq!((read(&kernel, &pages(9)).0, is_delayed()), (Answer::Refusal, true));
}
