//! The retry policy: which master to try next, how long to wait, and when to give up. Pure: time and randomness are
//! arguments.

use std::time::Duration;

use mooseng_protocol::status::{CallError, TransportError};
use mooseng_types::FsError;

use super::backoff::Backoff;
use super::leader::{LeaderHint, LeaderView};
use crate::{ClientError, Loss};

/// Maximum number of consecutive attempts without a wait, when each had a reason to try another master.
const HOPS_MAX: u32 = 2;
/// A stall of this length is logged.
const STALL: Duration = Duration::from_secs(1);

/// How a request is handled when its session has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Changes nothing.
    Query,
    /// Changes something, and may be sent under any session.
    Change,
    /// Data or its write lease, valid only in the original session. Under another it could overwrite other clients'
    /// newer changes.
    Bound,
}

impl Kind {
    /// Returns the error for a request refused because its session expired, or `None` to resend it under the next
    /// session. `in_doubt` means that an earlier attempt may have been applied.
    #[must_use]
    pub fn expired(self, what: &'static str, in_doubt: bool) -> Option<ClientError> {
        match self {
            Self::Query => None,
            // A request sent once and refused had no effect. Otherwise the old session may have applied it, and
            // repeating it could be wrong.
            Self::Change => in_doubt.then_some(ClientError::InDoubt { what }),
            Self::Bound => Some(Loss::SessionExpired.into()),
        }
    }
}

/// The next step after a failed attempt.
#[derive(Debug)]
pub enum Next {
    /// Try again at once.
    Again,
    /// Try again after this time.
    Pause(Duration),
    /// Try again after this time, or as soon as a master names the leader.
    Await(Duration),
    /// Fail with this error.
    End(ClientError),
}

/// The retry state of one request.
#[derive(Debug)]
pub struct Retry {
    what: &'static str,
    start: Duration,
    limit: Duration,
    /// The limit while the leader replies that a lease is held.
    held_limit: Duration,
    election_backoff: Backoff,
    lease_backoff: Backoff,
    /// The attempts in a row that were made without a wait.
    hops: u32,
    in_doubt: bool,
    stalled: bool,
}

impl Retry {
    /// Starts a request that is retried for at most `limit`.
    #[must_use]
    pub fn new(what: &'static str, start: Duration, limit: Duration) -> Self {
        Self {
            what,
            start,
            limit,
            held_limit: limit,
            election_backoff: Backoff::election(),
            lease_backoff: Backoff::lease_held(),
            hops: 0,
            in_doubt: false,
            stalled: false,
        }
    }

    /// Ends the request sooner if the leader keeps replying that a lease is held.
    pub(crate) fn with_held_limit(self, held_limit: Duration) -> Self {
        Self { held_limit: held_limit.min(self.limit), ..self }
    }

    /// Whether an attempt without a reply may have been applied.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.in_doubt
    }

    /// Whether the request has waited long enough to be logged.
    #[must_use]
    pub fn has_stalled(&self) -> bool {
        self.stalled
    }

    /// Handles a failed attempt to the presumed leader in `view`; `reused` marks a pooled connection. Updates the
    /// leader hint from the error, and returns the leader's address if it is new.
    pub fn failed(
        &mut self,
        hint: &mut LeaderHint,
        view: &LeaderView,
        error: &CallError,
        reused: bool,
        now: Duration,
        random: u64,
    ) -> (Next, Option<String>) {
        let elapsed = now.saturating_sub(self.start);

        // A refusal is the leader's answer, so no other master is tried.
        match error {
            CallError::Refused(FsError::LeaseHeld) if elapsed < self.held_limit => {
                return (Next::Pause(self.lease_backoff.next(random)), None);
            }
            CallError::Refused(refusal) => return (Next::End((*refusal).into()), None),
            error if !error.is_retryable() && !matches!(error, CallError::Denied { .. }) => {
                let message = error.to_string();
                return (Next::End(ClientError::Rejected { what: self.what, message }), None);
            }
            _ => {}
        }

        // Of the remaining errors, only these two prove that the request was not executed.
        self.in_doubt |= !matches!(error, CallError::NotLeader { .. } | CallError::Denied { .. });
        if elapsed >= self.limit {
            let after_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
            let last = error.to_string();
            return (Next::End(ClientError::GaveUp { what: self.what, after_ms, last }), None);
        }
        self.stalled |= elapsed >= STALL;

        let HintUpdate { may_retry_at_once, new_leader } = update_hint(hint, view, error, reused, now);
        self.hops += 1;
        // During an election every master redirects, and the client would circle among them without a pause.
        if may_retry_at_once && self.hops <= HOPS_MAX {
            return (Next::Again, new_leader);
        }
        self.hops = 0;
        (Next::Await(self.election_backoff.next(random)), new_leader)
    }
}

/// What a failed attempt has shown about the leader.
struct HintUpdate {
    may_retry_at_once: bool,
    /// The leader that a master has named, if that is news.
    new_leader: Option<String>,
}

/// Updates the leader hint from the `error` of an attempt under `view`.
fn update_hint(
    hint: &mut LeaderHint,
    view: &LeaderView,
    error: &CallError,
    reused: bool,
    now: Duration,
) -> HintUpdate {
    // The hint's term counts its changes; it is not a Raft term. The hint ignores reports about an earlier term, so
    // callers that fail together move it only once.
    let term = view.term;
    let mut new_leader = None;
    let may_retry_at_once = match error {
        CallError::NotLeader { leader: Some(address) } => {
            if hint.hinted(term, address, now) {
                new_leader = Some(address.clone());
            }
            // The named master was not accepted, for example because it is the one that has just died.
            if hint.term() == term {
                hint.pass(term, now);
            }
            true
        }
        CallError::NotLeader { leader: None } => {
            hint.pass(term, now);
            true
        }
        // A connection closed while idle says nothing about the master. Its other idle connections have been dropped.
        CallError::Transport(error) if reused && !matches!(error, TransportError::TimedOut { .. }) => true,
        CallError::Transport(_) => {
            // The master is not silent if the connection was shut down because the leader changed.
            if hint.term() == term {
                hint.silent(term, &view.leader, now);
            }
            true
        }
        // A retired master may keep running with a revoked certificate, so the next master is tried.
        _ if matches!(error, CallError::Denied { .. }) || error.is_untrusted() => {
            hint.pass(term, now);
            false
        }
        // The retry is immediate only if the hint has moved to another master meanwhile.
        _ => hint.term() != term,
    };
    HintUpdate { may_retry_at_once, new_leader }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hint() -> LeaderHint {
        LeaderHint::new(&["a".to_owned(), "b".to_owned(), "c".to_owned()])
    }

    fn liveness() -> CallError {
        TransportError::TimedOut { peer: "a".into(), deadline_ms: 1 }.into()
    }

    #[test]
    fn untrusted_master_is_passed_over() {
        let mut hint = LeaderHint::new(&["a".into(), "b".into()]);
        let view = hint.now();
        let error = CallError::Unavailable { message: "a is not trusted: revoked".into() };
        update_hint(&mut hint, &view, &error, false, Duration::ZERO);
        assert_eq!(&*hint.now().leader, "b");
    }

    #[test]
    fn retry_skips_silent_master_and_waits_after_two_hops() {
        let mut hint = hint();
        let mut retry = Retry::new("test", Duration::ZERO, Duration::from_secs(60));
        let mut requested_at = Vec::new();
        for _ in 0..3 {
            let now = hint.now();
            requested_at.push(now.leader.to_string());
            let (next, _) = retry.failed(&mut hint, &now, &liveness(), false, Duration::ZERO, 0);
            assert_eq!(matches!(next, Next::Await(_)), requested_at.len() == 3, "{next:?}");
        }
        assert_eq!(requested_at, ["a", "b", "c"]);
        assert!(retry.is_in_doubt());
    }

    #[test]
    fn refusal_is_final_but_held_lease_is_retried() {
        let mut hint = hint();
        let now = hint.now();
        let mut retry = Retry::new("test", Duration::ZERO, Duration::from_secs(60));
        let held = CallError::Refused(FsError::LeaseHeld);
        let (next, _) = retry.failed(&mut hint, &now, &held, false, Duration::from_secs(1), 0);
        assert!(matches!(next, Next::Pause(_)));
        let (next, _) = retry.failed(&mut hint, &now, &held, false, Duration::from_secs(60), 0);
        assert!(matches!(next, Next::End(error) if error.is(FsError::LeaseHeld)));
        assert!(!retry.is_in_doubt(), "both were replies");
    }

    #[test]
    fn timeout_reports_last_error() {
        let mut hint = hint();
        let now = hint.now();
        let mut retry = Retry::new("test", Duration::ZERO, Duration::from_secs(60));
        let (next, _) = retry.failed(&mut hint, &now, &liveness(), false, Duration::from_secs(60), 0);
        let Next::End(ClientError::GaveUp { what: "test", after_ms: 60_000, last }) = next else {
            panic!("{next:?}")
        };
        assert!(last.contains("no reply"), "{last}");
    }

    #[test]
    fn closed_idle_connection_does_not_mark_master_silent() {
        let mut hint = hint();
        let now = hint.now();
        let mut retry = Retry::new("test", Duration::ZERO, Duration::from_secs(60));
        let closed = CallError::Transport(TransportError::Closed { peer: "a".into() });
        let (next, _) = retry.failed(&mut hint, &now, &closed, true, Duration::ZERO, 0);
        assert!(matches!(next, Next::Again));
        assert_eq!(*hint.now().leader, *"a");
    }
}
