//! Snapshot transfer to a master that is behind the retained log. The leader sends a begin frame, all rows in key
//! order, and an end frame with their count and hash.
//!
//! Neither side holds more than a few frames in memory. The sender reads a view of its store and keeps running. The
//! receiver writes a separate store, which is used only after the end frame is verified.

mod receiver;
mod rows_hash;
mod sender;

use bytes::Bytes;
use mooseng_meta::{CodecError, MemoryStore};
use mooseng_protocol::status::CallError;
use mooseng_types::{FormatVersion, FormatVersions};

pub use receiver::{Received, SnapshotReceiver};
pub use sender::{Ending, Sent, SnapshotFrame, frames};

#[doc(hidden)]
#[expect(deprecated, reason = "released names")]
pub use crate::compat::Receiving;

use crate::store::{FjallStore, IncomingError, IncomingStore};

/// Maximum key length in a snapshot. The longest key a master creates is 272 bytes.
pub const KEY_MAX: usize = 1 << 10;
/// Maximum value length in a snapshot.
pub const VALUE_MAX: usize = 1 << 20;

/// A failed snapshot transfer. The snapshot counts as not sent; the leader restarts it if the receiver is still behind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// Sender: the connection or the receiver failed.
    #[error("send a snapshot, after {rows} rows")]
    Call {
        /// Rows sent before the failure.
        rows: u64,
        /// The receiver's error or the connection error.
        source: CallError,
    },
    /// Sender: this master is stopping.
    #[error("this master is stopping")]
    Stopped,
    /// Sender: its own store cannot be sent. Retrying does not help.
    #[error("this master's store cannot be sent: {0}")]
    Unsendable(Flaw),
    /// Receiver: the snapshot is invalid. The received rows are removed and it must be resent.
    #[error("the snapshot is refused at row {row}: {flaw}; the sender must send it again")]
    Refused {
        /// Rows received before the failure.
        row: u64,
        /// The defect.
        flaw: Flaw,
    },
    /// Receiver: writing the rows to disk failed. The received rows are removed.
    #[error("receive a snapshot; check whether this master's disk is full or broken")]
    Sink(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// A defect in a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Flaw {
    /// The begin frame has no snapshot message.
    #[error("it has no snapshot metadata")]
    NoSnapshot,
    /// A row frame is empty.
    #[error("a frame has no rows")]
    NoRows,
    /// A key is not greater than the previous key.
    #[error("the rows are not in order")]
    Order,
    /// A key or value exceeds its maximum length.
    #[error("a row of {key} and {value} bytes is too long")]
    TooLong {
        /// Key length.
        key: usize,
        /// Value length.
        value: usize,
    },
    /// The rows include the base row, which is local to each store.
    #[error("it has the sender's base row")]
    HasBase,
    /// A row that describes the store cannot be decoded.
    #[error("a store metadata row is invalid: {0}")]
    Landmark(#[from] CodecError),
    /// This master does not support the snapshot's format version.
    #[error(
        "it has format version {level}, this master supports {levels}: run a release that supports it, or raise format_version_max"
    )]
    Level {
        /// The snapshot's format version.
        level: FormatVersion,
        /// The format versions this master supports.
        levels: FormatVersions,
    },
    /// A required row is missing.
    #[error("it has no {0}")]
    Missing(&'static str),
    /// The applied index in the rows differs from the index in the message.
    #[error("its rows are as of entry {found}, not {said}")]
    Index {
        /// The index in the rows.
        found: u64,
        /// The index in the message.
        said: u64,
    },
    /// The received row count differs from the sent count.
    #[error("{sent} rows were sent, {come} arrived")]
    Count {
        /// The sender's count.
        sent: u64,
        /// The receiver's count.
        come: u64,
    },
    /// The hash of the received rows differs from the sender's.
    #[error("the hash of the rows does not match")]
    Hash,
}

/// The destination of received rows. Dropping it discards them.
pub trait SnapshotSink {
    /// The resulting store.
    type Store;
    /// The write error.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Appends rows whose keys are greater than all earlier keys.
    fn write(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), Self::Error>;

    /// Completes the store and records its base entry `base` (index and term). A disk-backed sink is durable on return.
    fn finish(self, base: (u64, u64)) -> Result<Self::Store, Self::Error>;
}

impl SnapshotSink for IncomingStore {
    type Store = FjallStore;
    type Error = IncomingError;

    fn write(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), IncomingError> {
        Self::write(self, rows)
    }

    fn finish(self, base: (u64, u64)) -> Result<FjallStore, IncomingError> {
        Self::finish(self, base)
    }
}

/// An in-memory sink for the simulator and tests.
#[derive(Debug, Default)]
pub struct MemorySink(Vec<(Bytes, Bytes)>);

impl SnapshotSink for MemorySink {
    type Store = MemoryStore;
    type Error = std::convert::Infallible;

    fn write(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), Self::Error> {
        self.0.extend(rows);
        Ok(())
    }

    fn finish(mut self, (index, term): (u64, u64)) -> Result<MemoryStore, Self::Error> {
        use mooseng_meta::{Batch, MetaStore as _, base_row};
        self.0.push(base_row(index, term));
        let store = MemoryStore::new();
        let rows = self.0.into_iter().map(|(key, value)| (key.to_vec(), Some(value))).collect();
        store.write(&Batch { applied_index: index, rows });
        Ok(store)
    }
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
