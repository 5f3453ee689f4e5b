//! The event log: a bounded, replicated history of what happened to the cluster.
//!
//! The leader words each event, and the state machine stores it unchanged. Replicas of different releases therefore
//! produce the same rows.

use mooseng_types::TimeNs;

/// The number of events kept. Each further one displaces the oldest.
pub const EVENTS_MAX: u64 = 10_000;
/// The most records in one command.
pub const RECORDS_MAX: usize = 64;
/// The most bytes in one text of a record.
pub const TEXT_MAX: usize = 512;

/// Something that happened to the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// The kind of subject, such as `server` or `disk`.
    pub kind: String,
    /// The name of the subject.
    pub subject: String,
    /// What happened, as a sentence.
    pub message: String,
    /// Who caused it; empty if the leader only observed it.
    pub actor: String,
}

/// An event in the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EventRow {
    /// Its position in the log, from 1.
    pub number: u64,
    /// When the leader recorded it.
    pub time: TimeNs,
    /// The event.
    pub event: Event,
}

/// The last recorded state of a subject. A new leader compares its observations with it, so that it neither repeats an
/// event nor misses a change that happened during the election.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SubjectState {
    /// Identifies the subject.
    pub key: String,
    /// Its state; empty for the default, which is not stored.
    pub state: String,
}

/// One addition to the event log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EventRecord {
    /// The event to append.
    pub event: Option<Event>,
    /// The state to store. If the subject has it already, the record has no effect.
    pub subject: Option<SubjectState>,
}

impl Event {
    /// Creates an event without an actor. Long texts are cut off.
    #[must_use]
    pub fn new(kind: &str, subject: &str, message: &str) -> Self {
        let cut = |text: &str| text.split_at(text.floor_char_boundary(TEXT_MAX)).0.to_owned();
        Self { kind: cut(kind), subject: cut(subject), message: cut(message), actor: String::new() }
    }
}

impl EventRecord {
    /// Returns all texts of the record.
    pub(crate) fn texts(&self) -> impl Iterator<Item = &String> {
        let event =
            self.event.iter().flat_map(|event| [&event.kind, &event.subject, &event.message, &event.actor]);
        event.chain(self.subject.iter().flat_map(|subject| [&subject.key, &subject.state]))
    }
}
