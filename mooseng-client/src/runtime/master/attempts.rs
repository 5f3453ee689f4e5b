//! The attempts of one request to the leader: pooled connections, timeouts and retries.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::rate_limit::Resource;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::Progress;
use mooseng_types::FsError;

use super::pool::{Acquired, Bounds, SLICE, Slot};
use super::watch::Connection;
use super::{MasterClient, dial};
use crate::common::interrupt;
use crate::pure::rpc::{LeaderView, Next, Retry};
use crate::runtime::wire;
use crate::{ClientError, Result};

/// Timeout of one attempt, counted from its last progress.
const TRY_MAX: Duration = Duration::from_secs(10);
/// Timeout of one attempt if no other master can be asked who leads.
const TRY_ALONE_MAX: Duration = Duration::from_secs(3);
/// Connections opened in advance to a leader that may be in another region. They do not expire.
const WARM_CONNECTIONS: usize = 4;
/// The longest pause before the next connection attempt to a master that has no room for one.
const REFUSED_PAUSE: Duration = Duration::from_millis(400);
/// How long a request is retried once the client is closing and has stored everything.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a request is retried.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) total: Duration,
    /// The limit while the leader replies that a lease is held.
    pub(super) lease_held: Duration,
    /// Whether the request waits while the client is locked out, because accepted data depends on it.
    pub(super) outlasts_lockout: bool,
    /// A request that has certainly had no effect ends after this time if a lease is held, to get a new number.
    pub(super) renumber_after: Duration,
}

impl From<Duration> for Limits {
    fn from(total: Duration) -> Self {
        Self { total, lease_held: total, outlasts_lockout: false, renumber_after: Duration::MAX }
    }
}

impl Limits {
    /// Returns what remains after this time.
    pub(super) fn after(self, spent: Duration) -> Self {
        let lease_held = self.lease_held.min(self.total).saturating_sub(spent);
        Self { total: self.total.saturating_sub(spent), lease_held, ..self }
    }

    /// Returns the limits for a request that may still be applied under its number.
    pub(super) fn in_doubt(self) -> Self {
        Self { renumber_after: Duration::MAX, ..self }
    }
}

impl MasterClient {
    /// Retries until a reply arrives or the limit passes. Also returns whether an attempt without a reply may have been
    /// applied.
    pub(super) fn attempts<R: Rpc>(
        &self,
        limit: Limits,
        what: &'static str,
        make: impl Fn() -> R,
    ) -> (Result<R::Reply>, bool) {
        // The client polls with these whatever its programs do, so they could use up a small limit by themselves.
        if ![pb::GetExportRequest::KIND, pb::ServeS3Request::KIND].contains(&R::KIND) {
            self.throttle().charge(Resource::Requests, 1);
        }
        let start = self.clock.monotonic();
        self.pending_since.lock().push(start);
        let result = self.attempts_since(start, limit, what, make);
        let mut pending_since = self.pending_since.lock();
        if let Some(at) = pending_since.iter().position(|since| *since == start) {
            pending_since.swap_remove(at);
        }
        result
    }

    /// Charges for the further changes of a batch, as the leader counts them.
    pub(super) fn charge_batch(&self, reply: &pb::BatchReply) {
        self.throttle().charge(Resource::Requests, reply.answers.len().saturating_sub(1) as u64);
    }

    /// Returns how long the oldest pending request has waited.
    pub(crate) fn longest_wait(&self) -> Duration {
        let oldest = self.pending_since.lock().iter().min().copied();
        oldest.map_or(Duration::ZERO, |since| self.clock.monotonic().saturating_sub(since))
    }

    fn attempts_since<R: Rpc>(
        &self,
        start: Duration,
        limit: Limits,
        what: &'static str,
        make: impl Fn() -> R,
    ) -> (Result<R::Reply>, bool) {
        let mut retry = Retry::new(what, start, limit.total).with_held_limit(limit.lease_held);
        let mut lacks_reply = false;
        loop {
            if let Err(error) = self.failure().check().and_then(|()| self.cell().check()) {
                return (Err(error), false);
            }
            let view = self.watch.view();
            let (outcome, reused) = self.attempt(&view, &make(), &mut lacks_reply);
            let now = self.clock.monotonic();
            let error = match outcome {
                Ok(reply) => {
                    self.credentials().lockout.admitted();
                    if retry.has_stalled() {
                        let stall_ms = now.saturating_sub(start).as_millis() as u64;
                        tracing::info!(what, stall_ms, "the masters respond again");
                    }
                    return (Ok(reply), retry.is_in_doubt());
                }
                // The caller has run out of time, which says nothing about the leader.
                Err(CallError::Transport(_)) if interrupt::is_overdue() => {
                    return (Err(ClientError::Interrupted), lacks_reply);
                }
                Err(CallError::Refused(held @ FsError::LeaseHeld))
                    if !retry.is_in_doubt() && now.saturating_sub(start) >= limit.renumber_after =>
                {
                    return (Err(held.into()), false);
                }
                // Another master may know better, so the next one is tried.
                Err(error @ CallError::Denied { .. }) => {
                    self.credentials().refused(now, &error.to_string());
                    if !limit.outlasts_lockout
                        && !interrupt::is_masked()
                        && let Err(denied) = self.credentials().lockout.check()
                    {
                        return (Err(denied), lacks_reply);
                    }
                    error
                }
                Err(error) => error,
            };
            let had_stalled = retry.has_stalled();
            let next = self.watch.failed(&mut retry, &view, &error, reused, now, self.entropy.next_u64());
            if retry.has_stalled() && !had_stalled {
                tracing::warn!(what, %error, cell = self.cell().id.raw(), "waiting for the masters");
            }
            let is_closed = self.is_closing.load(Ordering::Acquire) && now >= start + CLOSING_TIMEOUT;
            let stop = if is_closed { Err(ClientError::Closed) } else { self.check_wait() };
            match next {
                Next::End(error) => return (Err(error), retry.is_in_doubt()),
                _ if let Err(error) = stop => return (Err(error), lacks_reply),
                Next::Again => {}
                Next::Pause(time) => self.clock.sleep(time),
                Next::Await(time) => self.watch.wait(view.news, time),
            }
        }
    }

    /// Makes one attempt on one connection. Also returns whether the connection was reused. Sets `lacks_reply` if the
    /// request was sent and got no reply.
    fn attempt<R: Rpc>(
        &self,
        view: &LeaderView,
        request: &R,
        lacks_reply: &mut bool,
    ) -> (std::result::Result<R::Reply, CallError>, bool) {
        let begun = (self.clock.monotonic(), self.watch.probe_replies());
        let connected = loop {
            let keep_waiting = || self.may_wait(view.term, begun, TRY_ALONE_MAX);
            let observe = || (self.now(), self.watch.connections_to(&view.leader));
            match self.pool.acquire(&view.leader, Bounds::of(self.timers()), observe, keep_waiting) {
                Ok(Acquired::Rested(connection)) if wire::is_closed(&connection.stream) => {}
                Ok(Acquired::Idle(connection) | Acquired::Rested(connection)) => {
                    break Ok((connection, true));
                }
                Ok(Acquired::Dial(slot)) => {
                    break self.dial(slot, view, begun.1).map(|connection| (connection, false));
                }
                Err(error) => break Err(error),
            }
        };
        let (mut connection, reused) = match connected {
            Ok(connected) => connected,
            Err(error) => return (Err(error), false),
        };
        let stream = &mut connection.stream;
        let socket = Arc::clone(stream.writer().socket());
        let mut progress = Progress::default();
        let mut since = begun;
        let keep_waiting = || {
            // A batch with inline data may need longer than the timeout to cross a slow link.
            let now = self.now();
            if progress.observe(socket.traffic(), now) {
                since.0 = now;
            }
            self.may_wait(view.term, since, TRY_MAX)
        };
        let outcome =
            wire::call_inspecting(&self.metrics, stream, request, SLICE, keep_waiting, |body| self.saw(body));
        match &outcome {
            Err(CallError::Transport(_)) => {
                *lacks_reply = true;
                if self.now() >= since.0 + TRY_MAX {
                    tracing::warn!(kind = R::NAME, server = &*view.leader, "a request timed out");
                }
                // If one idle connection was closed, the others to that master probably were too.
                if reused {
                    self.pool.retain(|address| *address != *connection.address);
                }
            }
            _ => self.put_idle(connection),
        }
        (outcome, reused)
    }

    /// Whether a caller may keep waiting; `begun` holds its start time and the reply count at that time. Also probes
    /// the other masters.
    fn may_wait(&self, term: u64, begun: (Duration, u64), longest: Duration) -> bool {
        let now = self.clock.monotonic();
        let waited = now.saturating_sub(begun.0);
        if waited >= longest
            || interrupt::is_overdue()
            || self.watch.term() != term
            || self.cell().check().is_err()
            || self.failure().has_occurred()
        {
            return false;
        }
        let timers = self.timers();
        if !timers.is_wan() || waited >= timers.poll_masters_after() {
            self.watch.probe_others(self.session().id, term, now, waited);
        }
        waited < TRY_ALONE_MAX || self.watch.masters().len() == 1 || self.watch.probe_replies() != begun.1
    }

    /// Connects to the leader. `probe_replies` is their count when the attempt began.
    fn dial(
        &self,
        slot: Slot<'_, Connection>,
        view: &LeaderView,
        probe_replies: u64,
    ) -> std::result::Result<Connection, CallError> {
        let begun = (self.clock.monotonic(), probe_replies);
        let caller = self.identity.caller_of_masters(0, self.watch.epoch());
        let timeout = self.connect_timeout();
        let keep_waiting = || self.may_wait(view.term, begun, timeout);
        let dialed = self
            .metrics
            .pass::<pb::Hello, _>(&view.leader, || dial::dial(&view.leader, &caller, SLICE, keep_waiting));
        if matches!(&dialed, Err(error @ CallError::Unavailable { .. }) if !error.is_untrusted()) {
            slot.refused(&view.leader, self.now() + self.jittered(REFUSED_PAUSE));
        }
        let (stream, reply) = dialed?;
        if !self.watch.is_current(reply.epoch) {
            return Err(CallError::NotLeader { leader: None });
        }
        let named = Some(reply.leader_address).filter(|address| !address.is_empty());
        let connection = self.watch.adopt(&view.leader, stream);
        if named.is_some() {
            // The master would redirect the request. During an election it is asked again soon, without a handshake.
            self.put_idle(connection);
            return Err(CallError::NotLeader { leader: named });
        }
        Ok(connection)
    }

    /// Closes the connections that have been unused for a while, except a few to the leader. To be called periodically.
    pub(crate) fn close_idle_connections(&self, now: Duration) {
        let timers = self.timers();
        let kept = if timers.is_wan() { WARM_CONNECTIONS } else { 1 };
        self.pool.expire(now, timers.idle_connection(), &self.watch.view().leader, kept);
    }

    /// Opens connections to the leader, so that no program waits for their handshakes.
    pub(crate) fn warm_up(&self) {
        let view = self.watch.view();
        self.pool.retain(|address| *address == *view.leader);
        for _ in 0..WARM_CONNECTIONS {
            if self.is_closing.load(Ordering::Acquire) {
                return;
            }
            let Some(slot) = self.pool.slot_below(WARM_CONNECTIONS, Bounds::of(self.timers())) else {
                return;
            };
            // The first caller that needs a connection deals with the failure.
            let Ok(connection) = self.dial(slot, &view, self.watch.probe_replies()) else { return };
            self.put_idle(connection);
        }
    }

    fn put_idle(&self, connection: Connection) {
        self.pool.put(Arc::clone(&connection.address), connection);
    }
}
