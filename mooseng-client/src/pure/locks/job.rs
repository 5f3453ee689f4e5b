//! The inputs and effects of the lock state machine.

use std::time::Duration;

use mooseng_types::InodeId;
use mooseng_types::lock::Lock;

use crate::Result;

/// The time, and what the client knows about its session.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    /// The time, on a clock that includes suspension.
    pub time: Duration,
    /// Whether the cluster's format version has locks. If not, they apply within this client.
    pub is_supported: bool,
    /// Whether the session cannot have timed out, and no revocation awaits handling. Only then is a delegation used.
    pub is_confirmed: bool,
    /// How long a call waits for the session to be confirmed.
    pub patience: Duration,
    /// The number of delegated operations that the client has made.
    pub changes: u64,
}

/// What a program asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallKind {
    /// Sets the lock, or fails if another conflicts.
    Try,
    /// Sets the lock as soon as none conflicts.
    Wait,
    /// Returns a conflicting lock.
    Test,
    /// Removes the owner's locks in the range.
    Unlock,
    /// The same, because the owner has closed the file.
    Close,
}

/// What the runtime must do.
#[derive(Debug)]
pub enum Effect {
    /// Ends the call with this number. Only [`CallKind::Test`] returns a lock.
    Reply(u64, Result<Option<Lock>>),
    /// Runs a job, and reports its result to [`Locks::done`](super::Locks::done).
    Run(Job),
}

/// One request to the masters, with the steps around it.
///
/// The runtime publishes the file's data and the queued names first if the action [releases](Action::releases)
/// something. It revalidates its caches before it reports [`Outcome::Delegated`], or [`Outcome::Granted`] for an
/// [`Action::Acquire`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Job {
    /// The file.
    pub inode: InodeId,
    /// The request.
    pub action: Action,
}

/// A request to the masters.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Sets a lock.
    Acquire {
        /// The lock.
        lock: Lock,
        /// Whether to enter the queue on a conflict.
        wait: bool,
        /// The place in the queue; 0 if there is none yet.
        ticket: u64,
        /// Whether the client would take the delegation instead.
        delegate: bool,
        /// Whether it replaces an exclusive lock by a shared one.
        downgrades: bool,
    },
    /// Removes a range, or makes it shared.
    Release {
        /// The range and its owner.
        lock: Lock,
        /// Whether the range is removed.
        unlock: bool,
        /// Whether some of it was exclusive.
        was_exclusive: bool,
    },
    /// Asks about a lock, with the ticket for its place in the queue, or 0 if it has none.
    Query(Query, Lock, u64),
    /// Returns the delegation with these locks.
    Return(Vec<Lock>),
}

/// The kind of an [`Action::Query`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Query {
    /// Asks for a conflicting lock.
    Test,
    /// Keeps the place in the queue.
    Wait,
    /// Leaves the queue.
    Cancel,
}

/// The masters' reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The request was executed.
    Granted,
    /// It was not executed, and the file's locks are delegated to this client.
    Delegated,
    /// Another lock conflicts.
    Conflict(Option<Lock>),
    /// Waiting would deadlock.
    Deadlock,
    /// Ask again, with this ticket.
    Pending(u64),
    /// Nothing conflicts. A waiter sets its lock with this ticket.
    Free(u64),
}

impl Action {
    /// Whether another client may get a lock because of it.
    #[must_use]
    pub fn releases(&self) -> bool {
        matches!(self, Self::Release { .. } | Self::Return(_) | Self::Acquire { downgrades: true, .. })
    }

    /// Whether it may end an exclusive lock, under which programs may have written to a mapping.
    #[must_use]
    pub fn ends_exclusive(&self) -> bool {
        self.releases() && !matches!(self, Self::Release { was_exclusive: false, .. })
    }
}
