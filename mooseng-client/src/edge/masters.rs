//! RPCs to the leader: a connection pool, and retries up to the configured limit.
//!
//! A caller takes a connection from the pool, sends, receives and returns it; no other thread is involved. When another
//! master becomes leader, the caller's socket is shut down ([`watch`]) and it resends the request, with the same
//! number, to the new leader. A frozen leader therefore costs an election, not a timeout. After every [`SLICE`] without
//! a reply, the caller asks the other masters whether one of them leads.

mod dial;
mod files;
mod names;
mod own_changes;
mod watch;

#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use mooseng_env::{Clock, Entropy};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::{FsError, SessionId};

use super::door::TimedDoor;
use super::teller::Teller;
use super::wire::{self, Own};
use crate::config::ClientConfig;
use crate::session::contents::Contents;
use crate::session::{Believed, Kind, MetaCache, Next, RequestIds, Retry};
use crate::{ClientError, Result, interrupt, lock};

use watch::Connection;
pub(crate) use watch::Watch;

/// How long a caller waits before checking whether the leader has changed, and between checks.
const SLICE: Duration = Duration::from_millis(50);
/// Timeout of one attempt.
const TRY_MAX: Duration = Duration::from_secs(10);
/// Timeout of one attempt if no other master can be asked who leads.
const TRY_ALONE_MAX: Duration = Duration::from_secs(3);
/// How long to wait for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of idle connections.
const IDLE_MAX: usize = 32;
/// Maximum number of session expiries during one operation, so that masters that reject every session are not retried
/// forever.
const RENEWALS_MAX: u32 = 4;
/// How long a request is retried once the client is closing and has nothing left to store.
const CLOSING_PATIENCE: Duration = Duration::from_secs(3);

/// The session state that requests need.
#[derive(Debug)]
pub(crate) struct Session {
    /// The session id.
    pub(crate) id: SessionId,
    /// How long the session survives without a keep-alive.
    pub(crate) timeout: Duration,
    /// Duration of its first read leases, measured from the request.
    pub(crate) read_lease: Option<Duration>,
    /// Its first reservation for closed files.
    pub(crate) write_back_bytes: Option<u64>,
    ids: Mutex<RequestIds>,
}

/// The client for RPCs to the leader, shared by all threads.
#[derive(Debug)]
pub(crate) struct MasterClient {
    own: Own,
    door: Arc<TimedDoor>,
    instance: String,
    retry: Duration,
    watch: Arc<Watch>,
    idle: Mutex<Vec<Connection>>,
    session: RwLock<Arc<Session>>,
    renewing: Mutex<()>,
    sessions_lost: AtomicU64,
    /// Incremented before the client tries to reclaim its session.
    lapses: AtomicU64,
    /// Incremented after the client has reclaimed or replaced its session.
    renewals: AtomicU64,
    is_closing: AtomicBool,
    takes_late_changes: AtomicBool,
    /// Delegated operations that must reach the masters before any other request.
    teller: Arc<Teller>,
    /// File contents that arrived with lookups and listings.
    pub(crate) contents: Mutex<Contents>,
    /// Start times of the pending requests.
    unanswered: Mutex<Vec<Duration>>,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
}

impl MasterClient {
    /// Opens a session at the first leader found. Tries for at most `patience`.
    pub(crate) fn connect(
        config: &ClientConfig,
        own: Own,
        patience: Duration,
        door: Arc<TimedDoor>,
        teller: Arc<Teller>,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Result<Self> {
        let mut client = Self {
            own,
            instance: config.instance.clone(),
            retry: patience,
            watch: Watch::new(&config.masters, Arc::clone(&door)),
            door,
            idle: Mutex::new(Vec::new()),
            session: RwLock::new(Arc::new(Session {
                id: SessionId::from_raw(0),
                timeout: Duration::ZERO,
                read_lease: None,
                write_back_bytes: None,
                ids: Mutex::default(),
            })),
            renewing: Mutex::new(()),
            sessions_lost: AtomicU64::new(0),
            lapses: AtomicU64::new(0),
            renewals: AtomicU64::new(0),
            is_closing: AtomicBool::new(false),
            takes_late_changes: AtomicBool::new(false),
            teller,
            contents: Mutex::default(),
            unanswered: Mutex::default(),
            clock,
            entropy,
        };
        client.open_session(MetaCache::FIRST_EPOCH)?;
        client.retry = Duration::from_millis(config.retry_ms);
        Ok(client)
    }

    /// Returns the current session.
    pub(crate) fn session(&self) -> Arc<Session> {
        Arc::clone(&self.session.read().unwrap_or_else(std::sync::PoisonError::into_inner))
    }

    /// Returns how many of this client's sessions have expired. Leases end with their session.
    pub(crate) fn sessions_lost(&self) -> u64 {
        self.sessions_lost.load(Ordering::Acquire)
    }

    /// Returns how often the masters have reported that the session timed out.
    pub(crate) fn lapses(&self) -> u64 {
        self.lapses.load(Ordering::Acquire)
    }

    /// How often the session has been reclaimed or replaced.
    pub(crate) fn renewals(&self) -> u64 {
        self.renewals.load(Ordering::Acquire)
    }

    /// All data is stored: from here on no request waits out an outage.
    pub(crate) fn begin_closing(&self) {
        self.is_closing.store(true, Ordering::Release);
    }

    /// Whether the cluster's format level is known to support deferred changes. Never reverts to `false`.
    pub(crate) fn take_late_changes(&self) -> bool {
        self.takes_late_changes.load(Ordering::Relaxed)
    }

    /// Returns the queue of delegated operations not yet sent to the masters.
    pub(crate) fn teller(&self) -> &Arc<Teller> {
        &self.teller
    }

    /// Returns the RPC metrics, which record every request.
    pub(crate) fn door(&self) -> &Arc<TimedDoor> {
        &self.door
    }

    /// The caller of a connection that receives the session's pushes.
    pub(crate) fn control_caller(&self) -> Caller {
        self.own.caller_of_masters(self.session().id.raw(), self.watch.epoch())
    }

    /// Returns the presumed leader and a number that increases with each leader change.
    pub(crate) fn leader(&self) -> (Arc<str>, u64) {
        let believed = self.watch.believed();
        (believed.leader, believed.term)
    }

    /// Returns the shared leader hint.
    pub(crate) fn watch(&self) -> &Arc<Watch> {
        &self.watch
    }

    /// Reclaims a session that has timed out, or opens a new one if it has ended; once, however many callers notice. `renewals` is the count
    /// from before the request that was refused.
    pub(crate) fn renew(&self, expired: SessionId, renewals: u64) -> Result<()> {
        let _renewing = lock(&self.renewing);
        if self.session().id != expired || self.renewals() != renewals {
            return Ok(());
        }
        tracing::warn!(session = %expired, "the session has timed out; reclaiming it");
        self.lapses.fetch_add(1, Ordering::AcqRel);
        // The client requests read leases later, when it reports its open files.
        self.open_session(0)?;
        self.renewals.fetch_add(1, Ordering::AcqRel);
        Ok(())
    }

    fn open_session(&self, read_epoch: u64) -> Result<()> {
        let request = pb::OpenSessionRequest {
            client_id: self.own.client_id.to_vec().into(),
            name: if self.instance.is_empty() { self.own.name.clone() } else { self.instance.clone() },
            replaces: !self.instance.is_empty(),
            cell: 0,
            read_epoch,
        };
        let reply = self.tries(self.retry, "open a session", || request.clone()).0?;
        let old = self.session().id;
        if old.raw() == reply.session {
            tracing::info!(session = %old, "reclaimed the session");
            return Ok(());
        }
        if old.raw() != 0 {
            tracing::warn!(session = %old, "the session has ended; its leases and uncommitted data are lost");
            self.sessions_lost.fetch_add(1, Ordering::AcqRel);
        }
        let session = Session {
            id: SessionId::from_raw(reply.session),
            timeout: Duration::from_millis(reply.timeout_ms.max(300).into()),
            read_lease: reply.read_lease_ms.map(|ms| Duration::from_millis(ms.into())),
            write_back_bytes: reply.write_back_bytes,
            ids: Mutex::default(),
        };
        tracing::info!(session = %session.id, timeout_ms = reply.timeout_ms, "session opened");
        *self.session.write().unwrap_or_else(std::sync::PoisonError::into_inner) = Arc::new(session);
        Ok(())
    }

    /// Sends a read-only request.
    fn query<R: Rpc>(&self, what: &'static str, make: impl Fn(u64) -> R) -> Result<R::Reply> {
        self.tell_changes()?;
        self.query_now(what, make)
    }

    /// Sends a read-only request without flushing delegated operations first.
    fn query_now<R: Rpc>(&self, what: &'static str, make: impl Fn(u64) -> R) -> Result<R::Reply> {
        self.request(Kind::Query, what, |session| {
            self.tries_in(session, self.retry, what, || make(session.id.raw()))
        })
    }

    /// Sends a mutating request. It is numbered, and every retry uses the same number.
    fn mutate<R: Rpc>(&self, what: &'static str, make: impl Fn(pb::RequestMeta) -> R) -> Result<R::Reply> {
        self.tell_changes()?;
        self.numbered(Kind::Change, what, make)
    }

    /// Sends a mutating request that is never retried under another session.
    fn mutate_bound<R: Rpc>(
        &self,
        what: &'static str,
        make: impl Fn(pb::RequestMeta) -> R,
    ) -> Result<R::Reply> {
        self.tell_changes()?;
        self.numbered(Kind::Bound, what, make)
    }

    fn numbered<R: Rpc>(
        &self,
        kind: Kind,
        what: &'static str,
        make: impl Fn(pb::RequestMeta) -> R,
    ) -> Result<R::Reply> {
        self.numbered_within(self.retry, kind, what, make)
    }

    fn numbered_within<R: Rpc>(
        &self,
        limit: Duration,
        kind: Kind,
        what: &'static str,
        make: impl Fn(pb::RequestMeta) -> R,
    ) -> Result<R::Reply> {
        self.request(kind, what, |session| {
            let number = Number::begin(session);
            let tries = || self.tries_in(session, limit, what, || make(number.meta()));
            match tries() {
                // A master may still apply it, and only the reply updates this client's cache. The FUSE layer has released the caller.
                (Err(ClientError::Interrupted), true) => (interrupt::masked(tries).0, true),
                other => other,
            }
        })
    }

    /// Tries a request under one session, which is reclaimed if it has lapsed. The request keeps its number, so it
    /// still runs exactly once.
    fn tries_in<R: Rpc>(
        &self,
        session: &Session,
        limit: Duration,
        what: &'static str,
        make: impl Fn() -> R,
    ) -> (Result<R::Reply>, bool) {
        let mut in_doubt = false;
        for _ in 0..RENEWALS_MAX {
            let renewals = self.renewals();
            let (answer, is_in_doubt) = self.tries(limit, what, &make);
            in_doubt |= is_in_doubt;
            if !answer.as_ref().is_err_and(|error| error.is(FsError::SessionExpired)) {
                return (answer, in_doubt);
            }
            if let Err(error) = self.renew(session.id, renewals) {
                return (Err(error), in_doubt);
            }
            if self.session().id != session.id {
                break;
            }
        }
        (Err(FsError::SessionExpired.into()), in_doubt)
    }

    /// Sends a request under the current session, and under later ones if its kind permits.
    fn request<T>(
        &self,
        kind: Kind,
        what: &'static str,
        make: impl Fn(&Session) -> (Result<T>, bool),
    ) -> Result<T> {
        for _ in 0..RENEWALS_MAX {
            let session = self.session();
            match make(&session) {
                (Err(error), in_doubt) if error.is(FsError::SessionExpired) => {
                    if let Some(error) = kind.expired(what, in_doubt) {
                        return Err(error);
                    }
                }
                (other, _) => return other,
            }
        }
        Err(FsError::SessionExpired.into())
    }

    /// Retries until a reply arrives or the limit passes. Also returns whether an attempt without a reply may have been
    /// applied.
    fn tries<R: Rpc>(
        &self,
        limit: Duration,
        what: &'static str,
        make: impl Fn() -> R,
    ) -> (Result<R::Reply>, bool) {
        let start = self.clock.monotonic();
        lock(&self.unanswered).push(start);
        let answer = self.tries_since(start, limit, what, make);
        let mut unanswered = lock(&self.unanswered);
        if let Some(at) = unanswered.iter().position(|since| *since == start) {
            unanswered.swap_remove(at);
        }
        answer
    }

    /// Returns how long the oldest pending request has waited.
    pub(crate) fn longest_wait(&self) -> Duration {
        let oldest = lock(&self.unanswered).iter().min().copied();
        oldest.map_or(Duration::ZERO, |since| self.clock.monotonic().saturating_sub(since))
    }

    fn tries_since<R: Rpc>(
        &self,
        start: Duration,
        limit: Duration,
        what: &'static str,
        make: impl Fn() -> R,
    ) -> (Result<R::Reply>, bool) {
        let mut retry = Retry::new(what, start, limit);
        let mut is_unanswered = false;
        loop {
            let believed = self.watch.believed();
            let (outcome, reused) = self.try_once(&believed, &make(), &mut is_unanswered);
            let now = self.clock.monotonic();
            let error = match outcome {
                Ok(reply) => {
                    if retry.has_stalled() {
                        let stall_ms = now.saturating_sub(start).as_millis() as u64;
                        tracing::info!(what, stall_ms, "the masters answer again");
                    }
                    return (Ok(reply), retry.is_in_doubt());
                }
                Err(error) => error,
            };
            let had_stalled = retry.has_stalled();
            let next =
                self.watch.failed(&mut retry, &believed, &error, reused, (now, self.entropy.next_u64()));
            if retry.has_stalled() && !had_stalled {
                tracing::warn!(what, %error, "waiting for the masters");
            }
            let is_closed = self.is_closing.load(Ordering::Acquire) && now >= start + CLOSING_PATIENCE;
            let stop = if is_closed { Err(ClientError::Closed) } else { interrupt::check() };
            match next {
                Next::End(error) => return (Err(error), retry.is_in_doubt()),
                _ if let Err(error) = stop => return (Err(error), is_unanswered),
                Next::Again => {}
                Next::Pause(time) => self.clock.sleep(time),
                Next::Await(time) => self.watch.wait(believed.news, time),
            }
        }
    }

    /// Makes one attempt on one connection. Also returns whether the connection was reused. Sets `is_unanswered` if the
    /// request was sent and got no reply.
    fn try_once<R: Rpc>(
        &self,
        believed: &Believed,
        request: &R,
        is_unanswered: &mut bool,
    ) -> (std::result::Result<R::Reply, CallError>, bool) {
        let begun = (self.clock.monotonic(), self.watch.answers());
        let keep_waiting = || self.may_wait(believed.term, begun, TRY_MAX);
        let idle = self.take_idle(&believed.leader);
        let reused = idle.is_some();
        let mut connection = match idle.map_or_else(|| self.dial(believed, begun), Ok) {
            Ok(connection) => connection,
            Err(error) => return (Err(error), false),
        };
        let stream = &mut connection.stream;
        let outcome = wire::call(&self.door, stream, request, SLICE, keep_waiting);
        match &outcome {
            Err(CallError::Transport(_)) => {
                *is_unanswered = true;
                // If one idle connection was closed, the others to that master probably were too.
                if reused {
                    lock(&self.idle).retain(|idle| idle.address != connection.address);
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
        if waited >= longest || self.watch.term() != term {
            return false;
        }
        self.watch.ask_around(self.session().id, term, now);
        waited < TRY_ALONE_MAX || self.watch.masters().len() == 1 || self.watch.answers() != begun.1
    }

    fn dial(
        &self,
        believed: &Believed,
        begun: (Duration, u64),
    ) -> std::result::Result<Connection, CallError> {
        let caller = self.own.caller_of_masters(0, self.watch.epoch());
        let keep_waiting = || self.may_wait(believed.term, begun, CONNECT_TIMEOUT);
        let (stream, reply) =
            self.door.pass::<pb::Hello, _>(|| dial::dial(&believed.leader, &caller, SLICE, keep_waiting))?;
        if !self.watch.is_current(reply.epoch) {
            return Err(CallError::NotLeader { leader: None });
        }
        let named = Some(reply.leader_address).filter(|address| !address.is_empty());
        if named.is_some() {
            // The master names another leader and would redirect the request there.
            return Err(CallError::NotLeader { leader: named });
        }
        Ok(self.watch.adopt(&believed.leader, stream))
    }

    fn take_idle(&self, leader: &str) -> Option<Connection> {
        let mut idle = lock(&self.idle);
        let at = idle.iter().rposition(|connection| *connection.address == *leader)?;
        Some(idle.remove(at))
    }

    /// Returns a connection to the pool, which is LIFO. The oldest is dropped if the pool is full or the leader has
    /// changed.
    fn put_idle(&self, connection: Connection) {
        let mut idle = lock(&self.idle);
        if idle.first().is_some_and(|first| idle.len() >= IDLE_MAX || first.address != connection.address) {
            drop(idle.remove(0));
        }
        idle.push(connection);
    }
}

/// The sequence number of one request. Dropping it marks the request as completed.
struct Number<'a> {
    session: &'a Session,
    seq: u64,
}

impl<'a> Number<'a> {
    fn begin(session: &'a Session) -> Self {
        let seq = lock(&session.ids).begin();
        Self { session, seq }
    }

    fn meta(&self) -> pb::RequestMeta {
        let acked_below = lock(&self.session.ids).acked_below();
        pb::RequestMeta { session: self.session.id.raw(), seq: self.seq, acked_below }
    }
}

impl Drop for Number<'_> {
    fn drop(&mut self) {
        lock(&self.session.ids).end(self.seq);
    }
}
