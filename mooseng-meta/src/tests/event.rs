//! Tests the event log.

use mooseng_types::{FormatVersion, FsError, TimeNs};

use crate::event::{EVENTS_MAX, Event, EventRecord, RECORDS_MAX, SubjectState, TEXT_MAX};
use crate::testing::World;
use crate::{ClusterCommand, Entry};

fn record(message: &str, state: Option<&str>) -> EventRecord {
    let subject = state.map(|state| SubjectState { key: "k".into(), state: state.into() });
    EventRecord { event: Some(Event::new("a", "b", message)), subject }
}

fn command(records: Vec<EventRecord>) -> ClusterCommand {
    ClusterCommand::RecordEvents { records }
}

fn world() -> World {
    let mut world = World::new();
    world.refused(FsError::NotSupported, command(vec![record("early", None)]));
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::OPERATIONS });
    world
}

#[test]
fn log_keeps_the_newest_events() {
    let mut world = world();
    let numbers: Vec<u64> = (1..=EVENTS_MAX + 70).collect();
    for some in numbers.chunks(RECORDS_MAX) {
        world.done(command(some.iter().map(|number| record(&number.to_string(), None)).collect()));
    }
    world.flush();
    let events = world.state.event_log().events(0, usize::MAX);
    assert!(events.iter().map(|row| row.number).eq(71..=EVENTS_MAX + 70));
    assert!(events.iter().all(|row| row.event.message == row.number.to_string()));
    assert_eq!(world.state.tables.rows.collect(b"je", &[], usize::MAX, |_, _| ()).len(), events.len());
    assert_eq!(world.state.event_log().events(100, 2), events[30..32]);
    assert_eq!(world.state.event_log().events(u64::MAX, 2), []);
}

#[test]
fn unchanged_state_is_recorded_once() {
    let mut world = world();
    for state in ["down", "down", "", "", "down"] {
        world.done(command(vec![record(state, Some(state))]));
    }
    let messages: Vec<_> =
        world.state.event_log().events(0, 9).into_iter().map(|row| row.event.message).collect();
    assert_eq!(messages, ["down", "", "down"]);
    assert_eq!(world.state.event_log().event_subjects(), [("k".into(), "down".into())].into());
}

#[test]
fn long_texts_are_cut_off_or_refused() {
    let (mut world, long) = (world(), "\u{20ac}".repeat(TEXT_MAX));
    world.done(command(vec![record(&long, None)]));
    world.refused(FsError::Invalid, command(vec![record("", Some(&long))]));
    world.refused(FsError::Invalid, command(vec![record("", None); RECORDS_MAX + 1]));
}

#[test]
fn encoding_matches_golden_bytes() {
    let command = command(vec![record("c", Some("s"))]).into();
    let entry = Entry { stamp: TimeNs::from_raw(1), request: None, command };
    assert!(entry.encode().ends_with(b"\x5a\x01\x01\x01a\x01b\x01c\x00\x01\x01k\x01s"));
    assert_eq!(Entry::decode(&entry.encode()), Ok(entry));
}
