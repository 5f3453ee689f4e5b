//! Sends a request so that it takes effect at most once, whatever happens to the leader or the session.
//!
//! Four loops surround each attempt of a change. From the outside in:
//!
//! | function | repeats the request | with |
//! |---|---|---|
//! | `numbered_within` | after a revocation of locks | a new number |
//! | `across_sessions` | after the session has ended, if its [`Kind`] permits | the next session |
//! | `send_until_lease_is_free` | while another client holds a lease | a new number |
//! | `within_session`, through `attempts` | after a failover, a timeout or a lapse of the session | the same number |
//!
//! The masters store the reply to each number, and answer a repetition with it.

use std::time::Duration;

use mooseng_protocol::attribution::Attributed;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_types::FsError;

use super::attempts::{CallOutcome, Limits};
use super::{MasterClient, Session};
use crate::common::interrupt;
use crate::pure::rpc::{AcrossSessions, Kind, WithinSession};
use crate::runtime::revocations::Revocations;
use crate::{ClientError, Result};

/// Maximum number of revocations of locks during one operation, so that it is not retried forever.
const REVOCATIONS_MAX: u32 = 16;
/// How long a request that waits for a lease keeps its number. The session's window of numbers cannot move past it.
const RENUMBER_AFTER: Duration = Duration::from_millis(500);

impl MasterClient {
    /// Sends a read-only request.
    pub(super) fn query<R: Rpc>(&self, what: &'static str, make: impl Fn(u64) -> R) -> Result<R::Reply> {
        // Without this, the reply could lack changes that this client has already reported as done.
        self.flush_ops()?;
        self.query_now(what, make)
    }

    /// Sends a read-only request without flushing delegated operations first.
    pub(super) fn query_now<R: Rpc>(&self, what: &'static str, make: impl Fn(u64) -> R) -> Result<R::Reply> {
        across_sessions(self, Kind::Query, what, |session| {
            within_session(self, session, self.retry.into(), what, || make(session.id.raw()))
        })
    }

    /// Sends a mutating request. It is numbered, and every retry uses the same number.
    pub(super) fn mutate<R: Rpc>(
        &self,
        what: &'static str,
        make: impl Fn(pb::RequestMeta) -> R,
    ) -> Result<R::Reply> {
        // Without this, a change could overtake the queued create of its object.
        self.flush_ops()?;
        self.numbered(Kind::Change, what, attributed(make))
    }

    /// Sends a mutating request that is never retried under another session.
    pub(super) fn mutate_bound<R: Rpc>(
        &self,
        what: &'static str,
        make: impl Fn(pb::RequestMeta) -> R,
    ) -> Result<R::Reply> {
        self.flush_ops()?;
        self.numbered(Kind::Bound, what, attributed(make))
    }

    /// Sends a numbered request without flushing delegated operations first.
    pub(super) fn numbered<R: Rpc>(
        &self,
        kind: Kind,
        what: &'static str,
        make: impl Fn(pb::RequestMeta) -> R,
    ) -> Result<R::Reply> {
        self.numbered_within(self.retry.into(), kind, what, make)
    }

    /// Like `numbered`, with other limits than the mount's.
    pub(super) fn numbered_within<R: Rpc>(
        &self,
        limits: Limits,
        kind: Kind,
        what: &'static str,
        make: impl Fn(pb::RequestMeta) -> R,
    ) -> Result<R::Reply> {
        let limits =
            Limits { outlasts_lockout: kind == Kind::Bound, renumber_after: RENUMBER_AFTER, ..limits };
        let send = |session: &Session| send_until_lease_is_free(self, session, limits, what, &make);

        for _ in 0..REVOCATIONS_MAX {
            match across_sessions(self, kind, what, send) {
                // The masters did not execute the request, and it is not fenced so far. The next round waits until the
                // revocation is handled, checks again, and sends it under a new number.
                Err(error) if error.is(FsError::LocksRevoked) && self.revocations.check().is_ok() => {
                    self.revocations.note_revocation();
                }
                result => return result,
            }
        }
        Err(FsError::LocksRevoked.into())
    }
}

/// Sends a request under the current session, and under later ones if its kind permits.
fn across_sessions<T>(
    masters: &MasterClient,
    kind: Kind,
    what: &'static str,
    send: impl Fn(&Session) -> CallOutcome<T>,
) -> Result<T> {
    let mut request = AcrossSessions::new(kind, what);
    loop {
        let outcome = send(&masters.session());
        if let Some(result) = request.conclude(outcome.result, outcome.is_in_doubt) {
            return result;
        }
    }
}

/// Sends a change under new numbers for as long as the leader refuses it because of another client's lease.
fn send_until_lease_is_free<R: Rpc>(
    masters: &MasterClient,
    session: &Session,
    limits: Limits,
    what: &'static str,
    make: &impl Fn(pb::RequestMeta) -> R,
) -> CallOutcome<R::Reply> {
    let start = masters.now();
    let mut remaining = limits;
    loop {
        let outcome = send_with_one_number(masters, session, remaining, what, make);
        remaining = limits.after(masters.now().saturating_sub(start));

        // A request that may have been applied must not get a new number, or it could be applied twice.
        let is_lease_held = outcome.result.as_ref().is_err_and(|error| error.is(FsError::LeaseHeld));
        if !is_lease_held || outcome.is_in_doubt || remaining.lease_held.is_zero() {
            return outcome;
        }
        if let Err(error) = interrupt::check() {
            return CallOutcome::without_effect(error);
        }
    }
}

/// Numbers a change, and repeats it under that number until its result is known.
fn send_with_one_number<R: Rpc>(
    masters: &MasterClient,
    session: &Session,
    limits: Limits,
    what: &'static str,
    make: &impl Fn(pb::RequestMeta) -> R,
) -> CallOutcome<R::Reply> {
    if let Err(error) = masters.revocations.await_handled(masters.retry) {
        return CallOutcome::without_effect(error);
    }
    let number = SequenceNumber::begin(session);
    // Without this, a program could still make a change after it has lost the lock that protects it.
    if let Err(error) = masters.revocations.check() {
        return CallOutcome::without_effect(error);
    }

    // Every attempt carries the same number. Otherwise a retry after a failover would, for example, create the file
    // again, and fail with `EEXIST`.
    let make_numbered = || make(number.meta());
    let outcome = within_session(masters, session, limits, what, make_numbered);

    // A master may still apply an interrupted request, and only the reply updates this client's cache. The request is
    // therefore repeated with interrupts masked. No program waits for that, because the FUSE layer has released the
    // caller.
    if outcome.is_in_doubt && matches!(outcome.result, Err(ClientError::Interrupted)) {
        let repeated =
            interrupt::masked(|| within_session(masters, session, limits.in_doubt(), what, make_numbered));
        return CallOutcome { result: repeated.result, is_in_doubt: true };
    }
    outcome
}

/// Tries a request under one session, which is reclaimed if it has lapsed.
fn within_session<R: Rpc>(
    masters: &MasterClient,
    session: &Session,
    limits: Limits,
    what: &'static str,
    make: impl Fn() -> R,
) -> CallOutcome<R::Reply> {
    let mut call = WithinSession::default();
    loop {
        // Read before the request, so that callers who all find the session lapsed renew it only once.
        let renewals = masters.renewals();
        let limits = if call.is_in_doubt() { limits.in_doubt() } else { limits };
        let CallOutcome { result, is_in_doubt } = masters.attempts(limits, what, &make);
        if !call.needs_renewal(&result, is_in_doubt) {
            return CallOutcome { result, is_in_doubt: call.is_in_doubt() };
        }

        if let Err(error) = masters.renew(session.id, renewals) {
            return CallOutcome::failed(error, call.is_in_doubt());
        }
        // The request's number means nothing in another session.
        let is_reclaimed = masters.session().id == session.id;
        if !call.renewed(is_reclaimed) {
            return CallOutcome { result, is_in_doubt: call.is_in_doubt() };
        }
    }
}

/// Makes a request name the user whose change this thread prepares.
fn attributed<R>(make: impl Fn(pb::RequestMeta) -> R) -> impl Fn(pb::RequestMeta) -> Attributed<R> {
    let user = Revocations::program().uid;
    move |meta| Attributed::new(make(meta), &[user])
}

/// The sequence number of one request. Dropping it marks the request as completed.
struct SequenceNumber<'a> {
    session: &'a Session,
    seq: u64,
}

impl<'a> SequenceNumber<'a> {
    fn begin(session: &'a Session) -> Self {
        let seq = session.ids.lock().begin();
        Self { session, seq }
    }

    fn meta(&self) -> pb::RequestMeta {
        let acked_below = self.session.ids.lock().acked_below();
        pb::RequestMeta { session: self.session.id.raw(), seq: self.seq, acked_below }
    }
}

impl Drop for SequenceNumber<'_> {
    fn drop(&mut self) {
        self.session.ids.lock().end(self.seq);
    }
}
