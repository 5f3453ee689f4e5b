//! Combines the local and downstream results of a chained request, and attributes failures to a server.

use mooseng_protocol::status::{CallError, TransportError};
use mooseng_types::{ChunkCause, ServerId};

/// Tracks a request that runs locally and, if forwarded, downstream.
#[derive(Debug)]
pub struct Completion {
    local: Option<Result<(), CallError>>,
    downstream: Option<Result<(), CallError>>,
}

impl Completion {
    /// Creates the state of a pending request.
    #[must_use]
    pub fn new(forwarded: bool) -> Self {
        Self { local: None, downstream: if forwarded { None } else { Some(Ok(())) } }
    }

    /// Records the local result. Returns the outcome if the request is complete.
    pub fn finish_local(&mut self, result: Result<(), CallError>) -> Option<Result<(), CallError>> {
        self.local.get_or_insert(result);
        self.outcome()
    }

    /// Records the downstream result. Returns the outcome if the request is complete.
    pub fn finish_downstream(&mut self, result: Result<(), CallError>) -> Option<Result<(), CallError>> {
        self.downstream.get_or_insert(result);
        self.outcome()
    }

    /// Returns the outcome once both results are there. The local error usually takes precedence; the client encounters
    /// the downstream one again under a new lease.
    fn outcome(&mut self) -> Option<Result<(), CallError>> {
        if self.local.is_none() || self.downstream.is_none() {
            return None;
        }
        let local = self.local.take()?;
        let downstream = self.downstream.take()?;
        // A forwarded request without an answer can still arrive, and undo later writes of the same version. If the
        // local error would let the client go on under that version, it receives the downstream error instead.
        let is_unanswered =
            matches!(chunk_cause(&downstream), Some(ChunkCause::Silent | ChunkCause::Unreachable));
        if is_unanswered && !concerns_the_copy(&local) {
            return Some(downstream);
        }
        Some(if local.is_err() { local } else { downstream })
    }
}

/// Whether a result makes the client distrust this server's copy, and so get a new version before it goes on. Every
/// cause of a chunk error does, except those listed.
fn concerns_the_copy(result: &Result<(), CallError>) -> bool {
    !matches!(
        chunk_cause(result),
        None | Some(
            ChunkCause::Full
                | ChunkCause::Busy
                | ChunkCause::Garbled
                | ChunkCause::Stopping
                | ChunkCause::TokenExpired
                | ChunkCause::TokenInvalid
        )
    )
}

fn chunk_cause(result: &Result<(), CallError>) -> Option<ChunkCause> {
    match result {
        Err(CallError::Chunk { cause, .. }) => Some(*cause),
        _ => None,
    }
}

/// Builds an error attributed to this server.
#[must_use]
pub fn fault(cause: ChunkCause, message: impl Into<String>) -> CallError {
    CallError::Chunk { server: None, cause, message: message.into() }
}

/// Attributes a downstream failure to `server` for the upstream reply. An error that already names a server is
/// unchanged, and a rejected request is attributed to no server.
#[must_use]
pub fn blame(server: ServerId, error: CallError) -> CallError {
    let (cause, message) = match error {
        CallError::Rejected { .. } | CallError::Chunk { server: Some(_), .. } => return error,
        CallError::Chunk { server: None, cause, message } => (cause, message),
        CallError::Transport(error) => (cause_of(&error), error_chain(&error)),
        CallError::Unavailable { message } => (ChunkCause::Busy, message),
        // Chunkservers never reply with these errors.
        other => (ChunkCause::Unreachable, other.to_string()),
    };
    CallError::Chunk { server: Some(server), cause, message }
}

fn cause_of(error: &TransportError) -> ChunkCause {
    match error {
        TransportError::TimedOut { .. } => ChunkCause::Silent,
        _ => ChunkCause::Unreachable,
    }
}

/// Formats an error and its sources on one line.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {}", error_chain(source)),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blamed(error: CallError) -> Option<(u32, ChunkCause)> {
        match blame(ServerId::from_raw(3), error) {
            CallError::Chunk { server: Some(server), cause, .. } => Some((server.raw(), cause)),
            _ => None,
        }
    }

    #[test]
    fn blame_names_failed_server_and_cause() {
        let peer = || "p".to_owned();
        assert_eq!(blamed(fault(ChunkCause::Full, "")), Some((3, ChunkCause::Full)));
        assert_eq!(blamed(fault(ChunkCause::Fenced, "")), Some((3, ChunkCause::Fenced)));
        let further = CallError::Chunk {
            server: Some(ServerId::from_raw(5)),
            cause: ChunkCause::Silent,
            message: String::new(),
        };
        assert_eq!(blamed(further), Some((5, ChunkCause::Silent)));
        let closed = TransportError::Closed { peer: peer() };
        assert_eq!(blamed(closed.into()), Some((3, ChunkCause::Unreachable)));
        let late = TransportError::TimedOut { peer: peer(), deadline_ms: 1 };
        assert_eq!(blamed(late.into()), Some((3, ChunkCause::Silent)));
        assert_eq!(blamed(CallError::Unavailable { message: peer() }), Some((3, ChunkCause::Busy)));
        assert_eq!(blamed(CallError::Rejected { message: peer() }), None, "no single server is at fault");
    }

    #[test]
    fn transient_error_does_not_hide_a_request_without_a_reply() {
        let outcome = |local, downstream| {
            let mut both = Completion::new(true);
            both.finish_local(Err(fault(local, "")));
            chunk_cause(&both.finish_downstream(Err(fault(downstream, ""))).unwrap())
        };
        for unanswered in [ChunkCause::Silent, ChunkCause::Unreachable] {
            assert_eq!(outcome(ChunkCause::Full, unanswered), Some(unanswered));
            assert_eq!(outcome(ChunkCause::Busy, unanswered), Some(unanswered));
            // The next server may have the only intact copy, which the client must know before it excludes that one.
            assert_eq!(outcome(ChunkCause::Interrupted, unanswered), Some(ChunkCause::Interrupted));
        }
    }

    #[test]
    fn completion_needs_both_results_and_prefers_local_error() {
        let full = || Err(fault(ChunkCause::Full, ""));
        let busy = || Err(fault(ChunkCause::Busy, ""));
        assert!(matches!(Completion::new(false).finish_local(Ok(())), Some(Ok(()))));
        for local_first in [true, false] {
            let mut both = Completion::new(true);
            let outcome = if local_first {
                assert!(both.finish_local(full()).is_none());
                both.finish_downstream(busy())
            } else {
                assert!(both.finish_downstream(busy()).is_none());
                both.finish_local(full())
            };
            assert!(matches!(outcome, Some(Err(CallError::Chunk { cause: ChunkCause::Full, .. }))));
        }
        let mut both = Completion::new(true);
        assert!(both.finish_local(Ok(())).is_none());
        assert!(matches!(
            both.finish_downstream(busy()),
            Some(Err(CallError::Chunk { cause: ChunkCause::Busy, .. }))
        ));
    }
}
