//! RPCs to the leader: a connection pool, and retries up to the configured limit.
//!
//! A caller takes a connection from the pool, sends, receives and returns it; no other thread is involved. When another
//! master becomes leader, the caller's socket is shut down ([`watch`]) and it resends the request, with the same
//! number, to the new leader. A frozen leader therefore costs an election, not a timeout. While a reply is overdue, the
//! caller asks the other masters whether one of them leads, at first every 50 ms.
//!
//! The modules `request` and `attempts` send and repeat requests. Most others have one typed function for each request
//! of a subject, on a view such as [`MasterClient::namespace`] or [`MasterClient::files`].

mod access;
mod attempts;
mod delegated;
mod dial;
mod files;
mod followers;
pub(crate) mod gateway;
mod inodes;
mod locks;
mod map_reader;
mod names;
mod pool;
mod quotas;
mod relay;
mod request;
mod reservations;
mod restart;
mod watch;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mooseng_env::{Clock, Entropy};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_types::SessionId;
use parking_lot::{Mutex, RwLock};

use self::pool::Pool;
use self::watch::Connection;
use super::cell_link::CellLink;
use super::credentials::Credentials;
use super::failure::Failure;
use super::metrics::RpcMetrics;
use super::op_queue::SharedOpQueue;
use super::revocations::Revocations;
use super::throttle::Throttle;
use super::timers::SharedTimers;
use super::wire::Identity;
use crate::common::config::ClientOptions;
use crate::common::interrupt;
use crate::pure::cache::inline::Contents;
use crate::pure::rpc::{ReadRouter, RequestIds, Timers};
use crate::pure::writeback::credits::Credits;
use crate::{ClientError, Result};

pub(crate) use self::followers::{FollowerAnswer, FollowerRead};
pub(crate) use self::map_reader::MapReader;
pub(crate) use self::watch::LeaderWatch;

/// The random part of a connection's timeout. Clients still give up before servers and administrators do, so these get
/// through any queue of clients.
const CONNECT_JITTER_MS: u64 = 500;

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
    /// The timers for the round-trip time that the cluster had when the session was opened.
    pub(crate) timers: Timers,
    ids: Mutex<RequestIds>,
}

/// The client for RPCs to the leader, shared by all threads.
#[derive(Debug)]
pub(crate) struct MasterClient {
    identity: Identity,
    metrics: Arc<RpcMetrics>,
    instance: String,
    retry: Duration,
    timers: SharedTimers,
    watch: Arc<LeaderWatch>,
    router: Mutex<ReadRouter>,
    pool: Pool<Connection>,
    session: RwLock<Arc<Session>>,
    renewing: Mutex<()>,
    sessions_lost: AtomicU64,
    /// Incremented before the client tries to reclaim its session.
    lapses: AtomicU64,
    /// Incremented after the client has reclaimed or replaced its session.
    renewals: AtomicU64,
    /// When a leader last answered a keep-alive, or else opened the session, in milliseconds.
    kept_alive_ms: AtomicU64,
    is_closing: AtomicBool,
    is_abandoned: AtomicBool,
    supports_deferred: AtomicBool,
    supports_packed: AtomicBool,
    /// Whether the masters' disks were full at the last keep-alive.
    pub(crate) refuses_growth: AtomicBool,
    /// Delegated operations that must reach the masters before any other request.
    op_queue: Arc<SharedOpQueue>,
    /// File contents that arrived with lookups and listings.
    pub(crate) contents: Mutex<Contents>,
    pub(crate) revocations: Revocations,
    pub(crate) credits: Arc<Mutex<Credits>>,
    /// Start times of the pending requests.
    pending_since: Mutex<Vec<Duration>>,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
}

impl MasterClient {
    /// Opens a session at the first leader found. Tries for at most `time_limit`.
    pub(crate) fn connect(
        options: &ClientOptions,
        identity: Identity,
        time_limit: Duration,
        metrics: Arc<RpcMetrics>,
        op_queue: Arc<SharedOpQueue>,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Result<Self> {
        let config = &options.config;
        let max_staleness = Duration::from_millis(options.max_staleness_ms);
        let mut client = Self {
            identity,
            instance: config.instance.clone(),
            retry: time_limit,
            timers: SharedTimers::new(Timers::FIRST_CONTACT),
            router: Mutex::new(ReadRouter::new(options.consistency, max_staleness)),
            watch: LeaderWatch::new(&config.masters, Arc::clone(&metrics)),
            metrics,
            pool: Pool::new(),
            session: RwLock::new(Arc::new(Session {
                id: SessionId::from_raw(0),
                timeout: Duration::ZERO,
                read_lease: None,
                write_back_bytes: None,
                timers: Timers::FIRST_CONTACT,
                ids: Mutex::default(),
            })),
            renewing: Mutex::new(()),
            sessions_lost: AtomicU64::new(0),
            lapses: AtomicU64::new(0),
            renewals: AtomicU64::new(0),
            kept_alive_ms: AtomicU64::new(0),
            is_closing: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
            supports_deferred: AtomicBool::new(false),
            supports_packed: AtomicBool::new(false),
            refuses_growth: AtomicBool::new(false),
            op_queue,
            contents: Mutex::default(),
            revocations: Revocations::default(),
            credits: Arc::default(),
            pending_since: Mutex::default(),
            clock,
            entropy,
        };
        if client.cell().is_local() {
            client.set_timers(Timers::default());
        }
        client.start_session()?;
        client.kept_alive();
        client.retry = Duration::from_millis(config.retry_ms);
        client.set_timers(client.session().timers);
        Ok(client)
    }

    /// Returns how long operations are retried.
    pub(crate) fn time_limit(&self) -> Duration {
        self.retry
    }

    /// Returns the monotonic time.
    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Returns a random time between half of `longest` and all of it, so that clients do not act in step.
    pub(crate) fn jittered(&self, longest: Duration) -> Duration {
        longest / 2 + longest * (self.entropy.next_u64() % 1024) as u32 / 2048
    }

    /// Returns the timeout for one attempt to connect to a master. If it were the same for all clients, a master with a
    /// long queue would begin each handshake just as its client gives up.
    pub(crate) fn connect_timeout(&self) -> Duration {
        self.timers().connect() + Duration::from_millis(self.entropy.next_u64() % CONNECT_JITTER_MS)
    }

    /// Returns the timers for the cluster's round-trip time.
    pub(crate) fn timers(&self) -> Timers {
        self.timers.get()
    }

    /// Returns the timers for the regions in a session reply. Nothing crosses regions in a local cell.
    pub(crate) fn timers_for(&self, regions: Option<&pb::RegionMap>) -> Timers {
        Timers::from_wire(if self.cell().is_local() { None } else { regions })
    }

    /// Returns the cell that this client serves.
    pub(crate) fn cell(&self) -> &CellLink {
        &self.identity.cell
    }

    pub(crate) fn failure(&self) -> &Arc<Failure> {
        &self.identity.failure
    }

    /// Fails if this thread must stop waiting: the client has failed or is gone, or the call is interrupted.
    pub(crate) fn check_wait(&self) -> Result<()> {
        self.failure().check()?;
        if self.is_abandoned.load(Ordering::Acquire) { Err(ClientError::Closed) } else { interrupt::check() }
    }

    /// Ends all waits, because nothing keeps the session alive any more.
    pub(crate) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Release);
        self.revocations.serve(false);
        self.op_queue.close();
    }

    /// Returns what keep-alives report about a mount's machine.
    pub(crate) fn hazards(&self) -> Vec<i32> {
        self.identity.hazards.to_wire()
    }

    pub(crate) fn throttle(&self) -> &Throttle {
        &self.identity.throttle
    }

    pub(crate) fn credentials(&self) -> &Credentials {
        &self.identity.credentials
    }

    /// Adapts to the cluster's round-trip time.
    pub(crate) fn set_timers(&self, timers: Timers) {
        self.timers.set(timers);
        self.watch.set_timers(timers);
        self.op_queue.set_timers(timers);
    }

    /// Returns the current session.
    pub(crate) fn session(&self) -> Arc<Session> {
        Arc::clone(&self.session.read())
    }

    /// Returns how many of this client's sessions have expired. Leases end with their session.
    pub(crate) fn sessions_lost(&self) -> u64 {
        self.sessions_lost.load(Ordering::Acquire)
    }

    /// Returns how often the masters have reported that the session timed out.
    pub(crate) fn lapses(&self) -> u64 {
        self.lapses.load(Ordering::Acquire)
    }

    /// Records that a leader has confirmed the session.
    pub(crate) fn kept_alive(&self) {
        self.kept_alive_ms.store(self.now().as_millis() as u64, Ordering::Relaxed);
    }

    /// Returns the time since a leader last confirmed the session.
    pub(crate) fn leader_silence(&self) -> Duration {
        self.now().saturating_sub(Duration::from_millis(self.kept_alive_ms.load(Ordering::Relaxed)))
    }

    /// How often the session has been reclaimed or replaced.
    pub(crate) fn renewals(&self) -> u64 {
        self.renewals.load(Ordering::Acquire)
    }

    /// All data is stored: from here on no request waits out an outage.
    pub(crate) fn begin_closing(&self) {
        self.is_closing.store(true, Ordering::Release);
    }

    /// Whether the cluster's format version is known to support deferred changes. Never reverts to `false`.
    pub(crate) fn supports_deferred_changes(&self) -> bool {
        self.supports_deferred.load(Ordering::Relaxed)
    }

    /// Returns the queue of delegated operations not yet sent to the masters.
    pub(crate) fn op_queue(&self) -> &Arc<SharedOpQueue> {
        &self.op_queue
    }

    /// Returns the RPC metrics, which record every request.
    pub(crate) fn metrics(&self) -> &Arc<RpcMetrics> {
        &self.metrics
    }

    /// The caller of a connection that receives the session's pushes.
    pub(crate) fn control_caller(&self) -> Caller {
        self.identity.caller_of_masters(self.session().id.raw(), self.watch.epoch())
    }

    /// Returns the presumed leader and a number that increases with each leader change.
    pub(crate) fn leader(&self) -> (Arc<str>, u64) {
        let view = self.watch.view();
        (view.leader, view.term)
    }

    /// Returns the shared leader hint.
    pub(crate) fn watch(&self) -> &Arc<LeaderWatch> {
        &self.watch
    }

    /// Reclaims a session that has timed out, or opens a new one if it has ended; once, however many callers notice.
    /// `renewals` is the count from before the request that was refused.
    pub(crate) fn renew(&self, expired: SessionId, renewals: u64) -> Result<()> {
        let _renewing = self.renewing.lock();
        if self.session().id != expired || self.renewals() != renewals {
            return Ok(());
        }
        tracing::warn!(session = %expired, "the session has timed out or was evicted; reclaiming it");
        self.lapses.fetch_add(1, Ordering::AcqRel);
        // The client requests read leases later, when it reports its open files.
        self.open_session(0)?;
        self.renewals.fetch_add(1, Ordering::AcqRel);
        Ok(())
    }

    fn open_session(&self, read_epoch: u64) -> Result<()> {
        let request = pb::OpenSessionRequest {
            client_id: self.identity.client_id.to_vec().into(),
            name: if self.instance.is_empty() { self.identity.name.clone() } else { self.instance.clone() },
            replaces: !self.instance.is_empty(),
            cell: self.cell().id.raw().into(),
            read_epoch,
        };
        let sent = self.clock.unsuspended();
        let reply = self.attempts(self.retry.into(), "open a session", || request.clone()).result?;
        let old = self.session().id;
        let timeout = Duration::from_millis(reply.timeout_ms.max(300).into());
        self.set_supports_packed(reply.packed);
        self.cell().gate.set_refused(reply.cell_read_only);
        self.credits.lock().void();
        self.credits.lock().apply_notice(reply.quotas.unwrap_or_default().parse(), sent);
        if old.raw() == reply.session {
            self.revocations.confirmed(sent, timeout, reply.locks, reply.locks_revoked);
            tracing::info!(session = %old, "reclaimed the session");
            return Ok(());
        }
        if old.raw() != 0 {
            tracing::warn!(session = %old, "the session has ended; its leases and uncommitted data are lost");
            self.op_queue.drop_numbers();
            self.sessions_lost.fetch_add(1, Ordering::AcqRel);
        }
        self.revocations.confirmed(sent, timeout, reply.locks, old.raw() != 0);
        let session = Session {
            id: SessionId::from_raw(reply.session),
            timeout,
            read_lease: reply.read_lease_ms.map(|ms| Duration::from_millis(ms.into())),
            write_back_bytes: reply.write_back_bytes,
            timers: self.timers_for(reply.regions.as_ref()),
            ids: Mutex::new(RequestIds::after(self.ledger().first_number())),
        };
        tracing::info!(session = %session.id, timeout_ms = reply.timeout_ms, "session opened");
        *self.session.write() = Arc::new(session);
        Ok(())
    }
}
