//! Appends to the event log.

use mooseng_types::{FormatVersion, FsError, TimeNs};

use crate::codec::v1::row::Number;
use crate::codec::v1::row::event::{StoredEvent, StoredState};
use crate::event::{EVENTS_MAX, Event, EventRecord, RECORDS_MAX, SubjectState, TEXT_MAX};
use crate::key;
use crate::reply::Reply;
use crate::tables::{EventLog, Tables};

/// Stores the records in order.
pub(crate) fn record(tables: &mut Tables, stamp: TimeNs, records: &[EventRecord]) -> Result<Reply, FsError> {
    if tables.format_version < FormatVersion::OPERATIONS {
        return Err(FsError::NotSupported);
    }
    if records.len() > RECORDS_MAX
        || records.iter().flat_map(EventRecord::texts).any(|text| text.len() > TEXT_MAX)
    {
        return Err(FsError::Invalid);
    }
    for EventRecord { event, subject } in records {
        if let Some(subject) = subject {
            let has_changed = set_state(tables, subject);
            if !has_changed {
                continue;
            }
        }
        if let Some(event) = event {
            append(tables, stamp, event);
        }
    }
    Ok(Reply::Done)
}

/// Stores a subject's state. Returns whether it has changed.
fn set_state(tables: &mut Tables, SubjectState { key, state }: &SubjectState) -> bool {
    let key = key::event_subject(key);
    if tables.row::<StoredState>(&key).map(|row| row.0).unwrap_or_default() == *state {
        return false;
    }
    if state.is_empty() {
        tables.rows.delete(&key);
    } else {
        tables.rows.put(&key, StoredState(state.clone()).encode().into());
    }
    true
}

fn append(tables: &mut Tables, stamp: TimeNs, event: &Event) {
    let number = tables.event_log().last_event() + 1;
    tables.rows.put(key::LAST_EVENT, Number(number).encode().into());
    tables.rows.put(&key::event(number), StoredEvent(stamp, event.clone()).encode().into());
    if number > EVENTS_MAX {
        tables.rows.delete(&key::event(number - EVENTS_MAX));
    }
}

impl EventLog<'_> {
    /// Returns the number of the latest event; 0 if there is none.
    #[must_use]
    pub fn last_event(self) -> u64 {
        self.tables.row(key::LAST_EVENT).map_or(0, |Number(number)| number)
    }
}
