//! Errors that the client reports to programs.

use mooseng_protocol::convert::BadMessage;
use mooseng_types::{ChunkCause, FsError, InodeId, snapshot};

/// Why written data was permanently lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Loss {
    /// The session ended before the data was committed.
    #[error("the session expired before the data was committed")]
    SessionExpired,
    /// Another client got the write lease before the data was committed.
    #[error("another client got the write lease before the data was committed")]
    LeaseTaken,
    /// Every server that had the data stopped before a sync covered it.
    #[error("every chunkserver that had the data stopped before it was synced")]
    Interrupted,
    /// No chain accepted the data within the time limit.
    #[error("the chunkservers could not write the data: {0}")]
    Unwritable(ChunkCause),
    /// The masters refused the lease or the commit.
    #[error("the masters refused the data: {0}")]
    Refused(FsError),
    /// The masters did not reply within the time limit.
    #[error("the masters did not reply in time")]
    NoAnswer,
    /// Another client changed the file or directory while this client was cut off from the masters.
    #[error(
        "the change conflicts with one that another client made while this client was cut off; see /lost+found"
    )]
    Conflict,
    /// An earlier process of the mount ended before it had saved a change or reported its loss.
    #[error("an earlier process of the mount ended with changes that were not durable")]
    Restarted,
}

/// Why a range of a file cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unreadable {
    /// Every copy of some block is damaged, gone or stale.
    #[error("every copy is damaged or gone")]
    NoWholeCopy,
    /// No server that has a copy replied within the time limit.
    #[error("no chunkserver that has a copy answered in time")]
    NoAnswer,
}

/// The error of a client operation.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The operation was refused.
    #[error(transparent)]
    Refused(#[from] FsError),
    /// Written data is lost.
    #[error(transparent)]
    Lost(#[from] Loss),
    /// Data cannot be read.
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
    /// The operation was retried for `retry_ms`; its outcome is unknown.
    #[error("{what}: gave up after {after_ms} ms: {last}")]
    GaveUp {
        /// The operation.
        what: &'static str,
        /// How long it was retried.
        after_ms: u64,
        /// The error of the last attempt.
        last: String,
    },
    /// The session expired while the request was in flight; it may or may not have been applied.
    #[error("{what}: the session expired while the request was in flight")]
    InDoubt {
        /// The operation.
        what: &'static str,
    },
    /// The peer rejected the request permanently, or its reply is malformed.
    #[error("{what}: {message}")]
    Rejected {
        /// The operation.
        what: &'static str,
        /// A human-readable reason.
        message: String,
    },
    /// The masters refuse the client's certificate or key. Unwritten data is kept until they accept it again.
    #[error("{reason}")]
    Denied {
        /// The cause, and what to do.
        reason: String,
    },
    /// A panic has left the client unusable. Changes that were not synced may be lost.
    #[error("the client has failed, and unsynced changes may be lost; connect again ({reason})")]
    #[non_exhaustive]
    Failed {
        /// Where the panic occurred.
        reason: String,
    },
    /// The client has been closed.
    #[error("the client has been closed")]
    Closed,
    /// This process was forked from one that had a connection.
    #[error(
        "a child of fork can use no connection if its parent had one; connect only after the fork, or exec first"
    )]
    Forked,
    /// A signal interrupted the wait. Dirty data is kept; a request that was already sent may still take effect.
    #[error("the call was interrupted")]
    Interrupted,
}

const EINTR: i32 = 4;
const EIO: i32 = 5;
const EACCES: i32 = 13;

impl ClientError {
    /// The `errno` that a program sees (Linux numbers).
    #[must_use]
    pub fn errno(&self) -> i32 {
        match self {
            Self::Refused(error) | Self::Lost(Loss::Refused(error)) => error.errno(),
            Self::Lost(Loss::Unwritable(ChunkCause::Full)) => FsError::NoSpace.errno(),
            Self::Interrupted => EINTR,
            Self::Denied { .. } => EACCES,
            Self::Lost(_)
            | Self::Unreadable(_)
            | Self::GaveUp { .. }
            | Self::InDoubt { .. }
            | Self::Failed { .. }
            | Self::Rejected { .. }
            | Self::Forked
            | Self::Closed => EIO,
        }
    }

    /// Whether this is the refusal `error`.
    #[must_use]
    pub fn is(&self, error: FsError) -> bool {
        matches!(self, Self::Refused(mine) if *mine == error)
    }

    /// Turns the absence of an object in a snapshot into `ESTALE`: only the removal of the snapshot can cause it.
    pub(crate) fn stale_in_snapshot(self, object: InodeId) -> Self {
        if self.is(FsError::NotFound) && snapshot::is_in_range(object) { FsError::Stale.into() } else { self }
    }
}

impl From<BadMessage> for ClientError {
    fn from(bad: BadMessage) -> Self {
        Self::Rejected { what: "reply", message: bad.to_string() }
    }
}

/// Converts a failure to start a thread.
pub(crate) fn no_thread(error: std::io::Error) -> ClientError {
    ClientError::Rejected { what: "start a thread", message: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_keeps_errno_and_other_errors_are_eio() {
        assert_eq!(ClientError::from(FsError::NotEmpty).errno(), 39);
        assert_eq!(ClientError::from(Loss::Unwritable(ChunkCause::Full)).errno(), 28);
        assert_eq!(ClientError::from(Loss::Refused(FsError::NoSpace)).errno(), 28);
        assert_eq!(ClientError::from(Loss::Interrupted).errno(), 5);
        assert_eq!(ClientError::Closed.errno(), 5);
        assert!(ClientError::from(FsError::NoSpace).is(FsError::NoSpace));
        assert!(!ClientError::Closed.is(FsError::Io));
    }
}
