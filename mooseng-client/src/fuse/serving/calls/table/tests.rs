//! Tests of the request table, with request ids as replies.

use super::*;
use crate::common::interrupt;
use crate::runtime::recording::Operation;

const START: Duration = Duration::from_secs(100);
const MS: Duration = Duration::from_millis(1);
const NONE: [u64; 0] = [];

fn request(id: u64, kind: Kind, inode: u64) -> Request {
    Request {
        id,
        thread: 7,
        uid: None,
        operation: Operation::Plain("call"),
        kind,
        objects: [InodeId::from_raw(inode); 2],
        is_direct: false,
    }
}

fn insert(table: &mut Table<u64>, id: u64, kind: Kind, now: Duration) -> (Key, Interrupt) {
    table.insert(request(id, kind, 1), id, now)
}

/// Returns the replies sent at `now` if each thread has a signal, is not killed and is in a page fault.
fn tick(table: &mut Table<u64>, now: Duration) -> Vec<u64> {
    let due = table
        .due(now)
        .into_iter()
        .filter(|(_, _, condition)| matches!(condition, Condition::Always | Condition::Signalled));
    due.filter_map(|(key, _, _)| table.cancel(key, now)).collect()
}

fn is_raised(token: &Interrupt) -> bool {
    token.run(interrupt::check).is_err()
}

#[test]
fn interrupt_takes_effect_after_grace_period() {
    let mut table = Table::new(2);
    let [(quick, _), (slow, token)] = [1, 2].map(|id| insert(&mut table, id, Kind::Query, START));
    insert(&mut table, 3, Kind::Query, START);
    assert!(table.interrupt(1) && table.interrupt(2) && !table.interrupt(4));
    assert_eq!(tick(&mut table, START + GRACE - MS), NONE);
    assert_eq!(table.take_reply(quick), Some(1));
    assert_eq!(tick(&mut table, START + GRACE), [2]);
    assert!(is_raised(&token));
    assert_eq!(table.take_reply(slow), None);
    assert_eq!(tick(&mut table, 1000 * START), NONE, "a request without an interrupt waits");
    table.remove(slow);
    assert!(!is_raised(&insert(&mut table, 5, Kind::Query, START).1), "the slot has a new token");
}

#[test]
fn abandoned_change_blocks_requests_on_its_objects() {
    let mut table = Table::new(2);
    let (change, token) = insert(&mut table, 1, Kind::Change, START);
    table.interrupt(1);
    assert_eq!(tick(&mut table, START + GRACE), NONE);
    assert!(is_raised(&token));
    assert_eq!(tick(&mut table, START + GRACE + UNWIND), [1]);
    assert!(GRACE + UNWIND < Duration::from_secs(1));
    let (same, _) = insert(&mut table, 2, Kind::Query, START);
    let (other, _) = table.insert(request(3, Kind::Change, 2), 3, START);
    assert_eq!([change, same, other].map(|key| table.is_blocked(key)), [false, true, false]);
    table.remove(change);
    assert!(!table.is_blocked(same));
}

#[test]
fn abandoned_sync_blocks_syncs_but_not_reads() {
    let mut table = Table::new(2);
    insert(&mut table, 1, Kind::Sync, START);
    table.interrupt(1);
    assert_eq!(tick(&mut table, START + GRACE), [1]);
    let later = [(2, Kind::Sync), (3, Kind::ReadPage(0..4096))]
        .map(|(id, kind)| insert(&mut table, id, kind, START).0);
    assert_eq!(later.map(|key| table.is_blocked(key)), [true, false]);
}

#[test]
fn killed_process_gets_short_grace_on_close() {
    let mut table = Table::new(2);
    let mut now = START;
    for (id, grace) in [(1, GRACE), (2, EXIT_GRACE), (3, EXIT_GRACE)] {
        insert(&mut table, id, Kind::Flush, now);
        table.interrupt(id);
        assert_eq!(tick(&mut table, now + grace - MS), NONE);
        now += grace;
        assert_eq!(tick(&mut table, now), [id]);
    }
    insert(&mut table, 4, Kind::Flush, now + EXIT_WINDOW);
    table.interrupt(4);
    assert_eq!(tick(&mut table, now + EXIT_WINDOW + EXIT_GRACE), NONE);
}

#[test]
fn stalled_read_ahead_fails_and_its_retries_wait() {
    let mut table = Table::new(2);
    insert(&mut table, 1, Kind::ReadPages(0..1 << 20), START);
    assert_eq!(tick(&mut table, START + READ_AHEAD_TIMEOUT - MS), NONE);
    assert_eq!(tick(&mut table, START + READ_AHEAD_TIMEOUT), [1]);
    insert(&mut table, 2, Kind::ReadPage(0..4096), START);
    insert(&mut table, 3, Kind::ReadPages(0..1 << 16), START);
    assert_eq!(table.due(2 * START), []);
}

#[test]
fn read_ahead_on_a_slow_link_gets_its_allowance() {
    let mut table = Table::new(2);
    insert(&mut table, 1, Kind::ReadPages(0..1 << 20), START);
    table.link_allowance = 10 * READ_AHEAD_TIMEOUT;
    assert_eq!(tick(&mut table, START + 10 * READ_AHEAD_TIMEOUT), NONE);
    assert_eq!(tick(&mut table, START + 11 * READ_AHEAD_TIMEOUT), [1]);
}

#[test]
fn page_read_and_direct_io_cancellation_depends_on_thread() {
    let mut table = Table::new(2);
    let (page, _) = insert(&mut table, 1, Kind::ReadPage(0..4096), START);
    let (direct, _) = table.insert(Request { is_direct: true, ..request(2, Kind::Query, 1) }, 2, START);
    table.interrupt(1);
    let due = [(page, 7, Condition::KilledOrNotFaulting), (direct, 7, Condition::Killed)];
    assert_eq!(table.due(START + GRACE), due);
    assert_eq!(table.due(START + GRACE + MS), []);
    assert_eq!(table.due(START + GRACE + INSPECT_INTERVAL), due);
}

#[test]
fn caller_is_inspected_for_as_long_as_it_waits() {
    let mut table = Table::new(2);
    let [sync, close] =
        [(1, Kind::Sync), (2, Kind::Flush)].map(|(id, kind)| insert(&mut table, id, kind, START).0);
    table.interrupt(1);
    for now in [START + GRACE, 1000 * START] {
        assert_eq!(table.due(now), [(sync, 7, Condition::Signalled), (close, 7, Condition::Killed)]);
        assert!(!table.has_interrupts(), "the monitor slows down again");
    }
}

#[test]
fn committed_reply_is_not_abandoned() {
    let mut table = Table::new(2);
    let (key, _) = insert(&mut table, 1, Kind::Query, START);
    table.interrupt(1);
    table.reply_mut(key, true);
    assert_eq!(tick(&mut table, 2 * START), NONE);
    assert_eq!(table.take_reply(key), Some(1));
}

#[test]
fn last_reader_offloads_when_others_stall() {
    let mut table = Table::new(2);
    let keys = [1, 2, 3, 4, 5].map(|id| insert(&mut table, id, Kind::Query, START).0);
    assert_eq!([0, 1].map(|at| table.admit(keys[at], 9, START)), [Ok(Place::Reader); 2]);
    let later = START + STALLED;
    assert_eq!(table.admit(keys[2], 9, START), Err(later));
    assert_eq!([2, 3].map(|at| table.admit(keys[at], 9, later)), [Ok(Place::Worker(9)); 2]);
    assert_eq!(table.admit(keys[4], 9, later), Err(later + STALLED));
    table.remove(keys[0]);
    assert_eq!(table.admit(keys[4], 9, later), Ok(Place::Reader));
}

#[test]
fn offloaded_bytes_are_bounded() {
    let mut table = Table::new(1);
    let places: Vec<_> = (0..600)
        .map(|id| {
            let now = START + STALLED * id;
            let (key, _) = insert(&mut table, id.into(), Kind::Change, now);
            table.admit(key, 1 << 20, now)
        })
        .collect();
    assert_eq!(places.iter().filter(|place| **place == Ok(Place::Worker(1 << 20))).count(), 512);
}

#[test]
fn shutdown_serves_saving_requests_longest() {
    let mut table = Table::new(2);
    for (id, kind) in [(1, Kind::Change), (2, Kind::ReadPage(0..4096)), (3, Kind::WriteBack), (4, Kind::Sync)]
    {
        insert(&mut table, id, kind, START);
    }
    let mut ended = |phase| table.enter(phase, START).into_iter().map(|(_, id)| id).collect::<Vec<_>>();
    assert_eq!(ended(Phase::ReadOnly), NONE);
    assert_eq!(ended(Phase::Draining), [1, 2]);
    assert_eq!(ended(Phase::Stopped), [3, 4]);
    assert!(!Phase::ReadOnly.serves(&Kind::Change) && Phase::ReadOnly.serves(&Kind::Query));
}

#[test]
fn read_counts_until_its_reply_is_sent() {
    let mut table = Table::new(2);
    let file = InodeId::from_raw(1);
    let has_read = |table: &Table<u64>, received| table.has_read_before(file, 1, received);
    table.insert(request(1, Kind::ReadPage(0..100), 9), 1, START);
    assert!(!has_read(&table, 9), "it reads another file");
    for kind in [Kind::ReadPage(0..100), Kind::ReadPages(0..900)] {
        let (key, _) = insert(&mut table, 2, kind, START);
        assert!(!has_read(&table, 1), "it has arrived later");
        assert!(!table.has_read_before(file, 0, 9), "a read must not wait for itself");
        table.take_reply(key);
        assert!(has_read(&table, 9) && table.read_stalls_at(file, 9).is_some());
        table.remove(key);
    }
    let (key, _) = insert(&mut table, 3, Kind::ReadPage(0..100), START);
    assert_eq!((table.cancel(key, START), has_read(&table, 9)), (Some(3), false));
}

#[test]
fn sync_ignores_throttled_requests_outside_the_background_queue() {
    let mut table = Table::new(4);
    let (write, _) = insert(&mut table, 1, Kind::Change, START);
    let (read_ahead, _) = insert(&mut table, 2, Kind::ReadPages(0..8192), START);
    assert_eq!(table.in_progress_for(None), 2);
    table.note_throttled(write);
    table.note_throttled(read_ahead);
    assert_eq!(table.in_progress_for(None), 1);
}
