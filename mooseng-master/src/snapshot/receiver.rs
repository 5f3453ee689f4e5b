//! Snapshot receiver: validates incoming rows, writes them to a new store and verifies the result.

use bytes::Bytes;
use mooseng_meta::{Membership, StoreProperty, store_property};
use mooseng_types::FormatVersions;

use super::rows_hash::RowsHash;
use super::{Ending, Flaw, KEY_MAX, SnapshotError, SnapshotSink, VALUE_MAX};
use crate::raft::Message;

/// A snapshot being received. It is unusable after an error; dropping it discards the sink's contents.
pub struct SnapshotReceiver<S> {
    message: Message,
    index: u64,
    term: u64,
    sink: S,
    levels: FormatVersions,
    rows: u64,
    bytes: u64,
    hash: RowsHash,
    /// The last key received; empty before the first row.
    last: Bytes,
    format_seen: bool,
    applied_index: Option<u64>,
    membership: Option<Membership>,
}

/// A completely received snapshot.
#[derive(Debug)]
pub struct Received<T> {
    /// The message to pass to the consensus core.
    pub message: Message,
    /// The rows; durable if disk-backed.
    pub store: T,
    /// The master group as of the snapshot.
    pub membership: Membership,
    /// Row count.
    pub rows: u64,
    /// Total bytes of keys and values.
    pub bytes: u64,
}

impl<S> std::fmt::Debug for SnapshotReceiver<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { index, rows, bytes, .. } = self;
        f.debug_struct("Receiving")
            .field("index", index)
            .field("rows", rows)
            .field("bytes", bytes)
            .finish_non_exhaustive()
    }
}

impl<S: SnapshotSink> SnapshotReceiver<S> {
    /// Starts receiving into the empty `sink`, for a master that supports `levels`.
    pub fn begin(message: Message, sink: S, levels: FormatVersions) -> Result<Self, SnapshotError> {
        let refused = SnapshotError::Refused { row: 0, flaw: Flaw::NoSnapshot };
        let (index, term) = match &message.snapshot {
            Some(snapshot) if snapshot.index > 0 && snapshot.term > 0 => (snapshot.index, snapshot.term),
            _ => return Err(refused),
        };
        Ok(Self {
            message,
            index,
            term,
            sink,
            levels,
            rows: 0,
            bytes: 0,
            hash: RowsHash::default(),
            last: Bytes::new(),
            format_seen: false,
            applied_index: None,
            membership: None,
        })
    }

    /// Returns the initial message, which identifies the sender and the snapshot.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// Accepts rows. On return the frame may be acknowledged, and the sender then sends the next.
    pub fn rows(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), SnapshotError> {
        if rows.is_empty() {
            return Err(self.refused(Flaw::NoRows));
        }
        for (key, value) in &rows {
            self.check(key, value).map_err(|flaw| self.refused(flaw))?;
            self.hash.row(key, value);
            self.rows += 1;
            self.bytes += (key.len() + value.len()) as u64;
            self.last = key.clone();
        }
        self.sink.write(rows).map_err(|error| SnapshotError::Sink(Box::new(error)))
    }

    /// Runs the checks that need all rows and completes the store. The snapshot is valid only once this succeeds.
    pub fn end(mut self, end: Ending) -> Result<Received<S::Store>, SnapshotError> {
        let membership = self.verify(end).map_err(|flaw| self.refused(flaw))?;
        let Self { message, index, term, sink, rows, bytes, .. } = self;
        let store = sink.finish((index, term)).map_err(|error| SnapshotError::Sink(Box::new(error)))?;
        Ok(Received { message, store, membership, rows, bytes })
    }

    fn refused(&self, flaw: Flaw) -> SnapshotError {
        SnapshotError::Refused { row: self.rows, flaw }
    }

    fn check(&mut self, key: &Bytes, value: &Bytes) -> Result<(), Flaw> {
        if key.len() > KEY_MAX || value.len() > VALUE_MAX {
            return Err(Flaw::TooLong { key: key.len(), value: value.len() });
        }
        // No key is empty, so the first key also passes this check.
        if *key <= self.last {
            return Err(Flaw::Order);
        }
        match store_property(key, value)? {
            Some(StoreProperty::Base { .. }) => return Err(Flaw::HasBase),
            Some(StoreProperty::Level(level)) if !self.levels.has(level) => {
                return Err(Flaw::Level { level, levels: self.levels });
            }
            Some(StoreProperty::Format) => self.format_seen = true,
            Some(StoreProperty::AppliedIndex(index)) => self.applied_index = Some(index),
            Some(StoreProperty::Membership(membership)) => self.membership = Some(membership),
            _ => {}
        }
        Ok(())
    }

    fn verify(&mut self, end: Ending) -> Result<Membership, Flaw> {
        if end.rows != self.rows {
            return Err(Flaw::Count { sent: end.rows, come: self.rows });
        }
        if end.hash != self.hash.value() {
            return Err(Flaw::Hash);
        }
        if !self.format_seen {
            return Err(Flaw::Missing("format"));
        }
        let found = self.applied_index.ok_or(Flaw::Missing("applied index"))?;
        if found != self.index {
            return Err(Flaw::Index { found, said: self.index });
        }
        self.membership.take().ok_or(Flaw::Missing("group of masters"))
    }
}
