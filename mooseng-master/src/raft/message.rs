//! Raft messages between masters, in a form independent of both the library and the schema.

use bytes::Bytes;

use super::LogEntry;

/// A Raft message with the library's semantics. [`super::Node::step`] rejects invalid ones.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Message {
    /// The library's kind of message.
    pub kind: u32,
    /// The recipient's number and incarnation.
    pub to: u64,
    /// The sender's number and incarnation.
    pub from: u64,
    /// The sender's term.
    pub term: u64,
    /// The term of the entry at `index`.
    pub log_term: u64,
    /// A log index.
    pub index: u64,
    /// The entries following `index`.
    pub entries: Vec<LogEntry>,
    /// The commit index.
    pub commit: u64,
    /// The term of that entry.
    pub commit_term: u64,
    /// Whether a reply is a rejection.
    pub reject: bool,
    /// A hint at where the logs may diverge.
    pub reject_hint: u64,
    /// Opaque data that the reply echoes.
    pub context: Bytes,
    /// The sender's priority. Masters never set it.
    pub priority: i64,
    /// A snapshot request. Masters never set it.
    pub request_snapshot: u64,
    /// The metadata of the accompanying snapshot.
    pub snapshot: Option<SnapshotMeta>,
}

/// The metadata of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SnapshotMeta {
    /// The last entry in it.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The voters at that entry, as number and incarnation.
    pub voters: Vec<u64>,
    /// The learners at that entry.
    pub learners: Vec<u64>,
}

impl Message {
    /// Returns the index of the accompanying snapshot, or 0 if there is none.
    #[must_use]
    pub fn snapshot_index(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |snapshot| snapshot.index)
    }
}
