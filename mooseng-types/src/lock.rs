//! Advisory file locks: their owners, the table of one file, its queue of waiters, and deadlock detection.
//!
//! The masters and a client that holds a file's lock delegation run the same code.

mod deadlock;
mod queue;
mod table;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use self::deadlock::is_deadlock;
pub use self::queue::{WaitQueue, Waiter, YIELD};
pub use self::table::LockTable;
use crate::SessionId;

/// The most locks of one session. Adjacent ranges of one owner and mode count as one.
pub const LOCKS_MAX: usize = 1 << 16;
/// The most locks of one session on one file. They must fit into one log entry.
pub const FILE_LOCKS_MAX: usize = 4096;
/// The most files whose locks are delegated to one session.
pub const DELEGATIONS_MAX: usize = 4096;
/// The most waiters for one file.
pub const WAITERS_MAX: usize = 1024;
/// The longest interval at which a waiter repeats its request to the leader.
pub const POLL: Duration = Duration::from_secs(1);

/// The interface through which a lock was taken.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum LockKind {
    /// `flock`. It conflicts with no record lock.
    Flock,
    /// A record lock of a process (`F_SETLK`).
    Posix,
    /// A record lock of an open file description (`F_OFD_SETLK`). It is exempt from deadlock detection.
    OpenFile,
}

/// Whether a lock admits others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockMode {
    /// A read lock.
    Shared,
    /// A write lock.
    Exclusive,
}

/// The holder of a lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LockOwner {
    /// The client.
    pub session: SessionId,
    /// The kind of all its locks.
    pub kind: LockKind,
    /// The client's number for the process or open file description.
    pub id: u64,
}

/// A non-empty range of byte offsets, including both ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockRange {
    first: u64,
    last: u64,
}

impl LockRange {
    /// The highest offset. A range that ends here covers the end of the file, however it grows.
    pub const END: u64 = i64::MAX as u64;
    /// The whole file.
    pub const ALL: Self = Self { first: 0, last: Self::END };

    /// Returns the range, cut off at [`LockRange::END`], or `None` if it is empty.
    #[must_use]
    pub fn new(first: u64, last: u64) -> Option<Self> {
        let last = last.min(Self::END);
        (first <= last).then_some(Self { first, last })
    }

    /// Returns the offset of the first byte.
    #[must_use]
    pub fn first(self) -> u64 {
        self.first
    }

    /// Returns the offset of the last byte.
    #[must_use]
    pub fn last(self) -> u64 {
        self.last
    }

    /// Whether the two have a byte in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

/// A lock that is held or wanted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lock {
    /// Its holder.
    pub owner: LockOwner,
    /// Its mode.
    pub mode: LockMode,
    /// The locked bytes; the whole file for `flock`.
    pub range: LockRange,
    /// The process on the client's machine, for display.
    pub pid: u32,
}

impl Lock {
    /// Whether the two cannot be held at the same time.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.owner != other.owner
            && (self.owner.kind == LockKind::Flock) == (other.owner.kind == LockKind::Flock)
            && (self.mode == LockMode::Exclusive || other.mode == LockMode::Exclusive)
            && self.range.overlaps(other.range)
    }
}
