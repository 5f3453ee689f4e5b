//! Encoding of the event log's rows and records.

use mooseng_types::TimeNs;

use super::{FORMAT, RowValue, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::event::{Event, EventRecord, SubjectState};

/// The value of an event's row.
pub(crate) struct StoredEvent(pub(crate) TimeNs, pub(crate) Event);

/// The value of a subject's row.
pub(crate) struct StoredState(pub(crate) String);

impl Writer {
    fn event(&mut self, event: &Event) {
        for text in [&event.kind, &event.subject, &event.message, &event.actor] {
            self.bytes(text.as_bytes());
        }
    }

    pub(crate) fn event_record(&mut self, record: &EventRecord) {
        self.option(record.event.as_ref(), Self::event);
        self.option(record.subject.as_ref(), |w, subject| {
            w.bytes(subject.key.as_bytes());
            w.bytes(subject.state.as_bytes());
        });
    }
}

impl Reader<'_> {
    fn event(&mut self) -> Result<Event, CodecError> {
        Ok(Event { kind: self.text()?, subject: self.text()?, message: self.text()?, actor: self.text()? })
    }

    pub(crate) fn event_record(&mut self) -> Result<EventRecord, CodecError> {
        let event = self.option(Self::event)?;
        let subject = self.option(|r| Ok(SubjectState { key: r.text()?, state: r.text()? }))?;
        Ok(EventRecord { event, subject })
    }
}

impl StoredEvent {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 128);
        w.time(self.0);
        w.event(&self.1);
        w.finish()
    }
}

impl RowValue for StoredEvent {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self(r.time()?, r.event()?);
        r.finish(row)
    }
}

impl StoredState {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 2 + self.0.len());
        w.bytes(self.0.as_bytes());
        w.finish()
    }
}

impl RowValue for StoredState {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self(r.text()?);
        r.finish(row)
    }
}
