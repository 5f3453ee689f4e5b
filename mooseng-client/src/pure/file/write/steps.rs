//! The steps shared by all operations: `acquire` a lease, `send` a piece, `sync` a chain, `commit`. Each inspects the
//! state, issues at most one action and marks it as in progress. Pure.

pub(crate) mod acquire;
pub(crate) mod commit;
pub(crate) mod send;
pub(crate) mod sync;

use std::time::Duration;

use crate::pure::file::Action;

/// The result of a step.
#[derive(Debug)]
pub(crate) enum Progress {
    /// There is nothing to do.
    Ready,
    /// Perform this action next.
    Do(Action),
    /// Work is in progress, or a backoff lasts until this time.
    Wait(Option<Duration>),
}

/// Returns the earlier of two poll times.
pub(crate) fn earliest(a: Option<Duration>, b: Option<Duration>) -> Option<Duration> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    }
}
