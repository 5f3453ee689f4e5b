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

/// The result of a request, after all its attempts.
#[derive(Debug)]
pub(super) struct CallOutcome<T> {
    pub(super) result: Result<T>,
    /// An attempt without a reply may have been applied.
    pub(super) is_in_doubt: bool,
}

impl<T> CallOutcome<T> {
    pub(super) fn failed(error: ClientError, is_in_doubt: bool) -> Self {
        Self { result: Err(error), is_in_doubt }
    }

    /// The failure of a request that is not in doubt.
    pub(super) fn without_effect(error: ClientError) -> Self {
        Self { result: Err(error), is_in_doubt: false }
    }
}

impl MasterClient {
    /// Retries until a reply arrives or a limit passes.
    pub(super) fn attempts<R: Rpc>(
        &self,
        limits: Limits,
        what: &'static str,
        make: impl Fn() -> R,
    ) -> CallOutcome<R::Reply> {
        // The client polls with these two requests whatever its programs do. They are exempt from the rate limit,
        // because they could use up a small one by themselves.
        if ![pb::GetExportRequest::KIND, pb::ServeS3Request::KIND].contains(&R::KIND) {
            self.throttle().charge(Resource::Requests, 1);
        }
        let start = self.clock.monotonic();
        self.pending_since.lock().push(start);

        let retry = Retry::new(what, start, limits.total).with_held_limit(limits.lease_held);
        let outcome = LeaderCall { masters: self, what, limits, start, retry, lacks_reply: false }.run(make);

        let mut pending_since = self.pending_since.lock();
        if let Some(position) = pending_since.iter().position(|since| *since == start) {
            pending_since.swap_remove(position);
        }
        outcome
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

    /// Connects to the leader. `probe_replies` is the number of probes that the other masters had answered when the
    /// attempt began.
    fn dial(
        &self,
        slot: Slot<'_, Connection>,
        view: &LeaderView,
        probe_replies: u64,
    ) -> std::result::Result<Connection, CallError> {
        let wait = ReplyWait { term: view.term, since: self.clock.monotonic(), probe_replies };
        let caller = self.identity.caller_of_masters(0, self.watch.epoch());
        let timeout = self.connect_timeout();
        let keep_waiting = || wait.may_continue(self, timeout);
        let dialed = self
            .metrics
            .pass::<pb::Hello, _>(&view.leader, || dial::dial(&view.leader, &caller, SLICE, keep_waiting));
        if matches!(&dialed, Err(error @ CallError::Unavailable { .. }) if !error.is_untrusted()) {
            slot.refused(&view.leader, self.now() + self.jittered(REFUSED_PAUSE));
        }
        let (stream, reply) = dialed?;

        // The group was force-recovered without this master, so its state is outdated.
        if !self.watch.is_current(reply.epoch) {
            return Err(CallError::NotLeader { leader: None });
        }

        let connection = self.watch.adopt(&view.leader, stream);
        if !reply.leader_address.is_empty() {
            // The master would redirect the request. During an election it is asked again soon, without a handshake.
            self.put_idle(connection);
            return Err(CallError::NotLeader { leader: Some(reply.leader_address) });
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

/// One request on its way to whichever master leads.
struct LeaderCall<'a> {
    masters: &'a MasterClient,
    what: &'static str,
    limits: Limits,
    start: Duration,
    retry: Retry,
    /// An attempt was sent and got no reply.
    lacks_reply: bool,
}

/// The result of one attempt.
struct Attempt<T> {
    reply: std::result::Result<T, CallError>,
    /// It used a connection from the pool, which the master may have closed long ago.
    is_reused: bool,
}

impl LeaderCall<'_> {
    fn run<R: Rpc>(mut self, make: impl Fn() -> R) -> CallOutcome<R::Reply> {
        let masters = self.masters;
        loop {
            if let Err(error) = masters.failure().check().and_then(|()| masters.cell().check()) {
                return CallOutcome::without_effect(error);
            }

            let view = masters.watch.view();
            let attempt = self.attempt(&view, &make());
            let now = masters.now();
            let error = match attempt.reply {
                Ok(reply) => return self.succeeded(reply, now),
                Err(error) => error,
            };
            if let Some(outcome) = self.ends_at_once(&error, now) {
                return outcome;
            }

            // This updates the leader hint, so the next attempt may go to another master.
            let had_stalled = self.retry.has_stalled();
            let random = masters.entropy.next_u64();
            let next = masters.watch.failed(&mut self.retry, &view, &error, attempt.is_reused, now, random);
            if self.retry.has_stalled() && !had_stalled {
                tracing::warn!(what = self.what, %error, cell = masters.cell().id.raw(), "waiting for the masters");
            }

            let is_closed = masters.is_closing.load(Ordering::Acquire) && now >= self.start + CLOSING_TIMEOUT;
            let may_retry = if is_closed { Err(ClientError::Closed) } else { masters.check_wait() };
            match next {
                Next::End(error) => return CallOutcome::failed(error, self.retry.is_in_doubt()),
                _ if let Err(error) = may_retry => return CallOutcome::failed(error, self.lacks_reply),
                Next::Again => {}
                Next::Pause(time) => masters.clock.sleep(time),
                // The announcement of a new leader ends this wait early.
                Next::Await(time) => masters.watch.wait(view.news, time),
            }
        }
    }

    fn succeeded<T>(&self, reply: T, now: Duration) -> CallOutcome<T> {
        self.masters.credentials().lockout.admitted();
        if self.retry.has_stalled() {
            let stall_ms = now.saturating_sub(self.start).as_millis() as u64;
            tracing::info!(what = self.what, stall_ms, "the masters respond again");
        }
        CallOutcome { result: Ok(reply), is_in_doubt: self.retry.is_in_doubt() }
    }

    /// Returns the outcome if this error ends the call without a change of the leader hint.
    fn ends_at_once<T>(&self, error: &CallError, now: Duration) -> Option<CallOutcome<T>> {
        match error {
            // The caller has run out of time, which says nothing about the leader.
            CallError::Transport(_) if interrupt::is_overdue() => {
                Some(CallOutcome::failed(ClientError::Interrupted, self.lacks_reply))
            }
            // The caller repeats the request under a new sequence number. A number that stayed in flight would keep the
            // masters from discarding their stored replies to later ones.
            CallError::Refused(FsError::LeaseHeld)
                if !self.retry.is_in_doubt()
                    && now.saturating_sub(self.start) >= self.limits.renumber_after =>
            {
                Some(CallOutcome::without_effect(FsError::LeaseHeld.into()))
            }
            CallError::Denied { .. } => {
                let credentials = self.masters.credentials();
                credentials.refused(now, &error.to_string());
                if !self.limits.outlasts_lockout
                    && !interrupt::is_masked()
                    && let Err(denied) = credentials.lockout.check()
                {
                    return Some(CallOutcome::failed(denied, self.lacks_reply));
                }
                // Another master may know better, so the next one is tried.
                None
            }
            _ => None,
        }
    }

    /// Makes one attempt on one connection.
    fn attempt<R: Rpc>(&mut self, view: &LeaderView, request: &R) -> Attempt<R::Reply> {
        let masters = self.masters;
        let mut wait =
            ReplyWait { term: view.term, since: masters.now(), probe_replies: masters.watch.probe_replies() };
        let (mut connection, is_reused) = match self.connect(view, wait) {
            Ok(connected) => connected,
            Err(error) => return Attempt { reply: Err(error), is_reused: false },
        };

        let stream = &mut connection.stream;
        let socket = Arc::clone(stream.writer().socket());
        let mut progress = Progress::default();
        let keep_waiting = || {
            // A batch with inline data may need longer than the timeout to cross a slow link.
            let now = masters.now();
            if progress.observe(socket.traffic(), now) {
                wait.since = now;
            }
            wait.may_continue(masters, TRY_MAX)
        };
        let reply = wire::call_inspecting(&masters.metrics, stream, request, SLICE, keep_waiting, |body| {
            masters.note_log_position(body)
        });

        if matches!(reply, Err(CallError::Transport(_))) {
            self.lacks_reply = true;
            if masters.now() >= wait.since + TRY_MAX {
                tracing::warn!(kind = R::NAME, server = &*view.leader, "a request timed out");
            }
            // If one idle connection was closed, the others to that master probably were too.
            if is_reused {
                masters.pool.retain(|address| *address != *connection.address);
            }
        } else {
            masters.put_idle(connection);
        }
        Attempt { reply, is_reused }
    }

    /// Returns a connection to the presumed leader, and whether it comes from the pool.
    fn connect(
        &self,
        view: &LeaderView,
        wait: ReplyWait,
    ) -> std::result::Result<(Connection, bool), CallError> {
        let masters = self.masters;
        let keep_waiting = || wait.may_continue(masters, TRY_ALONE_MAX);
        let observe = || (masters.now(), masters.watch.connections_to(&view.leader));
        loop {
            match masters.pool.acquire(&view.leader, Bounds::of(masters.timers()), observe, keep_waiting)? {
                // A request sent on a closed connection would count as in doubt.
                Acquired::LongIdle(connection) if wire::is_closed(&connection.stream) => {}
                Acquired::Idle(connection) | Acquired::LongIdle(connection) => return Ok((connection, true)),
                Acquired::Dial(slot) => return Ok((masters.dial(slot, view, wait.probe_replies)?, false)),
            }
        }
    }
}

/// A caller's wait for the presumed leader.
#[derive(Clone, Copy)]
struct ReplyWait {
    /// The term of the leader hint when the attempt began.
    term: u64,
    /// When the wait began, or data last moved.
    since: Duration,
    /// How many probes the other masters had answered when the attempt began.
    probe_replies: u64,
}

impl ReplyWait {
    /// Whether the caller may keep waiting. Also probes the other masters.
    fn may_continue(self, masters: &MasterClient, timeout: Duration) -> bool {
        let now = masters.now();
        let waited = now.saturating_sub(self.since);
        if waited >= timeout
            || interrupt::is_overdue()
            || masters.watch.term() != self.term
            || masters.cell().check().is_err()
            || masters.failure().has_occurred()
        {
            return false;
        }

        // A frozen leader closes no connection. Without probes, a missed announcement would cost the whole timeout.
        let timers = masters.timers();
        if !timers.is_wan() || waited >= timers.poll_masters_after() {
            masters.watch.probe_others(masters.session().id, self.term, now, waited);
        }

        // If there are other masters and none answers probes, only an attempt there can find a new leader. The wait
        // then ends early, after `TRY_ALONE_MAX`.
        waited < TRY_ALONE_MAX
            || masters.watch.masters().len() == 1
            || masters.watch.probe_replies() != self.probe_replies
    }
}
