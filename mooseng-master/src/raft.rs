//! Raft consensus: the replicated log, behind a facade. No code outside this folder refers to the Raft library.
//!
//! - [`node`]: the sans-I/O core: ticks, messages and proposals in; entries to persist, messages to send and committed
//!   entries out. Its output enforces persist-before-send.
//! - [`log`]: the on-disk log and its writer thread, which syncs all queued batches at once.
//! - [`memory_log`]: the part of the log that the core reads, in memory from the last purge on.
//! - `message`: peer messages; `convert`: field-by-field conversion to and from the library's messages; `validate`:
//!   validation before they reach the core.

mod convert;
pub mod log;
mod memory_log;
mod message;
pub mod node;
mod validate;

pub(crate) use self::node::BacklogHandler;
pub use message::{Message, SnapshotMeta};
#[doc(hidden)]
pub use node::{BacklogWork, Block};
pub use node::{
    ChangeError, MembershipChange, Node, NodeConfig, Output, Persist, ProposeError, Role, Timers,
};
pub(crate) use node::{MESSAGE_MAX, Pulse};

#[doc(hidden)]
#[expect(deprecated, reason = "released names")]
pub use crate::compat::SnapshotOf;

use bytes::Bytes;

/// One entry of the log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LogEntry {
    /// The leader's term.
    pub term: u64,
    /// The index, counted from 1 without gaps.
    pub index: u64,
    /// The library's kind of entry: 0 carries a command or, from a new leader, nothing.
    pub kind: u8,
    /// The command's bytes.
    pub data: Bytes,
}

/// The state that a voter must persist.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    /// The highest term seen.
    pub term: u64,
    /// The master voted for in that term, or 0 for none.
    pub vote: u64,
    /// A lower bound of the committed index.
    pub commit: u64,
}

/// The content of the log when it was opened.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Recovered {
    /// The last hard state.
    pub hard_state: HardState,
    /// Index and term of the last entry that is no longer kept.
    pub purged: (u64, u64),
    /// All entries after it.
    pub entries: Vec<LogEntry>,
}
