//! Checks single decisions, including those that the model omits.

use mooseng_types::{FileKind, InodeId};

use super::table::Table;
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const PAGE: u64 = 4096;

fn attr(content_version: u64, size: u64) -> Attributes {
    let mut attr = Attributes::new(InodeId::from_raw(7), FileKind::File);
    attr.content_version = content_version;
    attr.size = size;
    attr
}

/// An open file whose attributes the kernel has got at one second, for one second.
fn open_file(size: u64) -> ObjectState {
    let mut state = Table::default().state(InodeId::from_raw(7), SECOND).clone();
    send(&mut state, &attr(1, size), AttrOutcome::MayDiscard);
    state.add_handle();
    state
}

fn send(state: &mut ObjectState, attr: &Attributes, reception: AttrOutcome) {
    state.record_reply(attr, reception, 5, SECOND, 2 * SECOND);
}

fn read(range: Range<u64>, size: u64) -> PageRead {
    let returned = size.clamp(range.start, range.end) - range.start;
    PageRead { thread: 5, range, returned, page_size: PAGE }
}

#[test]
fn open_refreshes_while_another_clients_change_is_recent() {
    let mut state = open_file(0);
    assert!(!state.open(&attr(1, 0), Pages::Unknown, false, SECOND).needs_refresh);
    assert!(state.open(&attr(2, 9), Pages::Unknown, false, SECOND).needs_refresh);
    send(&mut state, &attr(2, 9), AttrOutcome::MayDiscard);
    assert!(
        state.open(&attr(2, 9), Pages::Right, false, 2 * SECOND).needs_refresh,
        "the reply may be discarded"
    );
    assert!(!state.open(&attr(2, 9), Pages::Right, false, 3 * SECOND).needs_refresh);
    assert!(
        state.open(&attr(2, 9), Pages::Right, true, 3 * SECOND).needs_refresh,
        "old pages have yet to go"
    );
}

#[test]
fn open_after_a_local_write_only_invalidates_the_attributes() {
    let mut state = open_file(0);
    state.begin_write(9);
    let opening = state.open(&attr(2, 9), Pages::Right, false, SECOND);
    assert_eq!(opening, Opening { invalidates_attributes: true, needs_refresh: false });
}

#[test]
fn shrunk_file_may_be_longer_until_an_undisturbed_open() {
    let mut state = open_file(9);
    state.note_change(SECOND);
    send(&mut state, &attr(2, 5), AttrOutcome::MayDiscard);
    state.open(&attr(2, 5), Pages::Right, false, SECOND);
    assert!(state.length.may_exceed(5));
    state.open(&attr(2, 5), Pages::Right, false, 3 * SECOND);
    assert!(!state.length.may_exceed(5));
}

#[test]
fn new_mode_goes_before_a_raise_unless_the_caller_needs_the_length() {
    let mut state = open_file(4);
    let mut private = attr(2, 20);
    private.mode ^= 0o4;
    assert_eq!(state.plan_reply(&private, AttrOutcome::NeedsLength, SECOND), Some(4));
    send(&mut state, &private, AttrOutcome::NeedsLength);
    assert_eq!(
        state.plan_reply(&private, AttrOutcome::MayDiscard, SECOND),
        None,
        "the raise has voided the mode"
    );
    send(&mut state, &private, AttrOutcome::MayDiscard);
    assert_eq!(state.plan_reply(&private, AttrOutcome::MayDiscard, SECOND), Some(4));
    state.note_request(6);
    assert_eq!(state.raise_waits_until(20), Some(SECOND + APPLY_TIME));
    state.note_request(5);
    assert_eq!(state.raise_waits_until(20), None);
    assert!(state.sent.may_have_old_access());
    send(&mut state, &private, AttrOutcome::Applies);
    assert!(!state.sent.may_have_old_access());
}

#[test]
fn refused_range_is_answered_in_folios_of_any_size() {
    let mut state = open_file(99 * PAGE);
    assert_eq!(state.read(&read(32 * PAGE..64 * PAGE, 10), 10, SECOND), ReadReply::Refusal);
    assert_eq!(state.read(&read(32 * PAGE..48 * PAGE, 10), 10, SECOND), ReadReply::DataThenDropEnd);
    assert!(state.drop_waits_until().is_some());
    assert_eq!(state.read(&read(0..32 * PAGE, 10), 10, SECOND), ReadReply::DataThenDropEnd);
    assert_eq!(state.read(&read(0..PAGE, 10), 10, SECOND), ReadReply::Data, "the length is lowered");
}

#[test]
fn single_page_is_not_refused_after_a_local_truncation() {
    let mut state = open_file(99 * PAGE);
    state.note_cached_write(0..10, PAGE);
    send(&mut state, &attr(2, 10), AttrOutcome::Applies);
    assert_eq!(state.read(&read(PAGE..2 * PAGE, 10), 10, SECOND), ReadReply::Data);
}

#[test]
fn read_of_a_partly_written_folio_is_no_read_ahead() {
    let mut state = open_file(99 * PAGE);
    state.note_cached_write(1..4 * PAGE, PAGE);
    assert!(!state.is_read_ahead(&(0..4 * PAGE), PAGE));
    assert!(state.is_read_ahead(&(0..8 * PAGE), PAGE));
    let drop = state.begin_full_drop().unwrap();
    state.end_full_drop(drop);
    assert!(state.is_read_ahead(&(0..4 * PAGE), PAGE));
}

#[test]
fn write_past_the_kernels_end_drops_the_bytes_that_a_read_has_put_there() {
    let mut state = open_file(1000);
    state.read(&read(0..PAGE, 1500), 1500, SECOND);
    assert_eq!(state.take_bytes_in_gap(1000), None, "it leaves no gap");
    assert_eq!(state.take_bytes_in_gap(1500), Some(1000..1500));
    state.read(&read(0..PAGE, 1500), 1500, SECOND);
    state.end_raise(1500);
    assert_eq!(state.take_bytes_in_gap(9000), None);
}

#[test]
fn rollback_can_name_the_old_length_only_once_after_a_raise() {
    let mut state = open_file(10);
    state.end_raise(30);
    assert_eq!(state.length.begin_truncation(), 10..=30);
    assert_eq!(state.length.begin_truncation(), 30..=30);
    state.begin_write(50);
    assert_eq!(state.length.begin_truncation(), 50..=50);
}
