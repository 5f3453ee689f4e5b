//! Reads the event log.

use std::collections::BTreeMap;

use crate::codec::v1::row::decode;
use crate::codec::v1::row::event::{StoredEvent, StoredState};
use crate::event::{EVENTS_MAX, EventRow};
use crate::key;
use crate::tables::EventLog;

impl EventLog<'_> {
    /// Returns the number of the oldest event that is kept.
    #[must_use]
    pub fn first_event(self) -> u64 {
        self.last_event().saturating_sub(EVENTS_MAX) + 1
    }

    /// Returns up to `limit` events with a number above `after`, the oldest first.
    #[must_use]
    pub fn events(self, after: u64, limit: usize) -> Vec<EventRow> {
        let from = key::event(after.saturating_add(1).max(self.first_event()));
        self.tables.rows.collect(key::EVENTS, &from, limit, |key, value| {
            let StoredEvent(time, event) = decode(key, value);
            EventRow { number: key::number_at(key, key::EVENTS.len()), time, event }
        })
    }

    /// Returns the last recorded state of a subject, unless it is the default.
    #[must_use]
    pub fn event_subject(self, subject: &str) -> Option<String> {
        self.tables.row(&key::event_subject(subject)).map(|StoredState(state)| state)
    }

    /// Returns the last recorded state of each subject that is not in its default state.
    #[must_use]
    pub fn event_subjects(self) -> BTreeMap<String, String> {
        let rows = self.tables.rows.collect(key::EVENT_SUBJECTS, &[], usize::MAX, |key, value| {
            let name = key.get(key::EVENT_SUBJECTS.len()..).unwrap_or_default();
            (String::from_utf8_lossy(name).into_owned(), decode::<StoredState>(key, value).0)
        });
        rows.into_iter().collect()
    }
}
