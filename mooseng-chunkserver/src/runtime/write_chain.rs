//! Forwards requests down a write chain. Each server forwards while it writes locally, and replies when both are done.
//! All chains share one connection per downstream server.
//!
//! A slow server is not considered dead: a sync may take long, and a copy would be lost needlessly. If a link has
//! outstanding requests and no reply for [`PROBE_AFTER`], the server is probed with a hello on a new connection, which
//! involves no disk or queue. Only if the probe gets no reply within [`PROBE_TIMEOUT`], and no other reply arrives, is
//! the server silent. Detection takes 2 s, so a process that stalls for a second keeps its copies. Each request also
//! times out after [`Timeouts`], which detects a hung disk. Both are well below the client's timeouts (10 s for a write,
//! 60 s for a sync). The limit grows with the number of downstream servers, so the one just before the hung server
//! reports first.
//!
//! A slow link is no fault either. While it is backlogged and moving, or the next server reports that of its own link,
//! no request times out, and each is reported upstream as progressing. A path that delivers nothing for
//! [`UNACKNOWLEDGED_MAX`] is broken, even if it passes the small packets of a probe.
//!
//! With regions, both probe times grow with the longest round trip, and a connection that the next server has closed as
//! idle is opened again, because a write would wait three round trips for it.

mod dial;
mod timeouts;

use std::collections::HashMap;
use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mooseng_env::{Clock, Threads};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::{FrameStream, Mux, Progress};
use mooseng_types::{ChunkCause, ServerId};
use parking_lot::Mutex;

use self::dial::{PeerFailure, peer_failure};
use self::timeouts::Timeouts;
use crate::identity::ServerUuid;
use crate::runtime::link_order::link_id;
use crate::runtime::round_trip::RoundTrip;
use crate::service::completion::{blame, fault};
use crate::service::request::Request;

/// Maximum number of cached connections.
const LINKS_MAX: usize = 256;
/// Time without a reply before the next server is probed, and between probes.
const PROBE_AFTER: Duration = Duration::from_millis(250);
/// How long a server has to answer the hello of a new connection.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long sent data may stay unacknowledged. TCP has sent it four times by then.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(3);
/// A backlogged link that moves less than this between two checks is slow.
const SLOW_BYTES_MAX: u64 = 1 << 20;
/// The queueing delay that is assumed of all links while one is slow, and for how long. This server's own link may be the
/// full one, on which probes are late or lost.
const SLOW_DELAY: Duration = Duration::from_secs(1);
/// With regions, a connection is kept open for this long after its last use.
const KEEP_WARM: Duration = Duration::from_secs(600);

/// The connections to downstream servers.
#[derive(Debug)]
pub(crate) struct WriteChain {
    links: Mutex<HashMap<String, Arc<Link>>>,
    uuid: ServerUuid,
    caller: Caller,
    clock: Arc<dyn Clock>,
    round_trip: Arc<RoundTrip>,
    /// Until when a link counts as slow, in ms of the monotonic clock.
    slow_until_ms: AtomicU64,
    /// Whether a master has replied since the start, which shows that this server can look up names.
    has_found_master: AtomicBool,
    /// The liveness probe threads.
    probing: Threads,
}

#[derive(Debug, Default)]
struct Link {
    /// The same on all its connections, so that the next server can refuse late requests.
    id: u64,
    connected: Mutex<Option<Arc<Connected>>>,
    /// The earliest next connection attempt, in ms of the monotonic clock.
    not_before_ms: AtomicU64,
    /// When a request was last forwarded, in ms of the monotonic clock.
    used_ms: AtomicU64,
}

type Callback = Box<dyn FnOnce(Result<(), CallError>) + Send>;

/// Tells the sender of a request that it is progressing. It must not block.
pub(crate) type Reporter = Arc<dyn Fn() + Send + Sync>;

/// A connection and its outstanding requests.
#[derive(Debug)]
struct Connected {
    mux: Arc<Mux>,
    outstanding: Arc<Outstanding>,
}

/// The outstanding requests of a connection. Each holds a reference, so this outlives the connection until all
/// complete.
struct Outstanding {
    due: Mutex<Deadlines>,
    last_reply_ms: AtomicU64,
    /// A probe is in progress.
    probing: AtomicBool,
    /// The next server has reported progress since the last check.
    has_report: AtomicBool,
}

#[derive(Default)]
struct Deadlines {
    next: u64,
    requests: HashMap<u64, Forwarded>,
    progress: Progress,
    /// The connection's counter at the last check.
    acknowledged_bytes: u64,
    /// The server is silent, and outstanding requests fail with that cause.
    silent: bool,
}

/// An outstanding request.
struct Forwarded {
    /// When it began or last progressed, in ms of the monotonic clock.
    since_ms: u64,
    timeout_ms: u64,
    report: Reporter,
    done: Callback,
}

impl std::fmt::Debug for Outstanding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Waiting").field("due", &self.due.lock().requests.len()).finish_non_exhaustive()
    }
}

impl Outstanding {
    fn new(now_ms: u64) -> Self {
        Self {
            due: Mutex::default(),
            last_reply_ms: AtomicU64::new(now_ms),
            probing: AtomicBool::new(false),
            has_report: AtomicBool::new(false),
        }
    }

    /// Registers a request.
    fn begin(&self, request: Forwarded) -> u64 {
        let mut due = self.due.lock();
        if due.requests.is_empty() {
            self.last_reply_ms.store(request.since_ms, Ordering::Release);
            due.progress = Progress::default();
        }
        due.next += 1;
        let id = due.next;
        due.requests.insert(id, request);
        id
    }

    /// Completes a request unless it has timed out.
    fn end(&self, id: u64, result: Result<(), CallError>, now_ms: u64) {
        let mut due = self.due.lock();
        if !matches!(result, Err(CallError::Transport(_))) {
            self.last_reply_ms.store(now_ms, Ordering::Release);
        }
        let silent = due.silent;
        let Some(Forwarded { done, .. }) = due.requests.remove(&id) else { return };
        drop(due);
        done(match result {
            Err(CallError::Transport(_)) if silent => Err(silent_error("the server has stopped responding")),
            other => other,
        });
    }

    fn fail_overdue(&self, now_ms: u64) {
        let mut due = self.due.lock();
        let is_overdue = |_: &u64, request: &mut Forwarded| request.since_ms + request.timeout_ms <= now_ms;
        let expired: Vec<_> = due.requests.extract_if(is_overdue).collect();
        drop(due);
        for (_, Forwarded { done, .. }) in expired {
            done(Err(silent_error("the server is alive, but the request timed out")));
        }
    }

    /// Whether requests are outstanding and no reply has arrived for [`PROBE_AFTER`] and two round trips.
    fn is_quiet(&self, now_ms: u64, rtt: Duration) -> bool {
        let since = now_ms.saturating_sub(self.last_reply_ms.load(Ordering::Acquire));
        u128::from(since) >= (PROBE_AFTER + 2 * rtt).as_millis() && !self.due.lock().requests.is_empty()
    }
}

impl Connected {
    /// Whether a better path works, and no request on a new connection could overtake one on this.
    fn can_give_way(self: &Arc<Self>) -> bool {
        self.mux.is_superseded()
            && Arc::strong_count(self) == 1
            && self.outstanding.due.lock().requests.is_empty()
    }

    /// Restarts the timeouts while a slow link is moving, and closes the connection if its path is broken. Returns whether
    /// the link is slow.
    fn check_progress(&self, now: Duration, rtt: Duration) -> bool {
        let has_report = self.outstanding.has_report.swap(false, Ordering::AcqRel);
        let mut due = self.outstanding.due.lock();
        if due.requests.is_empty() {
            return false;
        }
        let traffic = self.mux.traffic();
        // Without a backlog, acknowledgements prove nothing: the kernel of a frozen server sends them too.
        let is_crossing = due.progress.observe(traffic, now) && traffic.is_backlogged();
        let moved_bytes = traffic.acknowledged_bytes.saturating_sub(due.acknowledged_bytes);
        due.acknowledged_bytes = traffic.acknowledged_bytes;
        if is_crossing || has_report {
            self.outstanding.last_reply_ms.store(to_ms(now), Ordering::Release);
            let mut reporters = Vec::with_capacity(due.requests.len());
            for request in due.requests.values_mut() {
                request.since_ms = to_ms(now);
                reporters.push(Arc::clone(&request.report));
            }
            drop(due);
            for report in reporters {
                report();
            }
        } else if due.progress.is_path_broken(now, UNACKNOWLEDGED_MAX + 16 * rtt) {
            due.silent = true;
            drop(due);
            tracing::warn!(
                peer = self.mux.peer(),
                "the network delivers no data to the next server in a write chain; closing the connection"
            );
            self.mux.close();
        }
        is_crossing && moved_bytes < SLOW_BYTES_MAX
    }

    /// Probes the server and closes the connection if it is dead.
    fn probe(&self, address: &str, caller: &Caller, clock: &dyn Clock, rtt: Duration) {
        let last_reply = &self.outstanding.last_reply_ms;
        let before = last_reply.load(Ordering::Acquire);
        let result = FrameStream::connect(address, caller, PROBE_TIMEOUT + rtt);
        let dead = result.err().and_then(|error| peer_failure(&error));
        match dead.filter(|_| last_reply.load(Ordering::Acquire) == before) {
            Some(peer_failure) => {
                tracing::warn!(
                    peer = self.mux.peer(),
                    death = ?peer_failure,
                    "the next server in a write chain is dead; closing the connection"
                );
                self.outstanding.due.lock().silent = peer_failure == PeerFailure::Silent;
                self.mux.close();
            }
            None => last_reply.store(to_ms(clock.monotonic()), Ordering::Release),
        }
    }
}

impl WriteChain {
    /// Creates a chain without connections.
    pub(crate) fn new(
        uuid: ServerUuid,
        caller: Caller,
        clock: Arc<dyn Clock>,
        round_trip: Arc<RoundTrip>,
    ) -> Self {
        Self {
            links: Mutex::default(),
            uuid,
            caller,
            clock,
            round_trip,
            slow_until_ms: AtomicU64::new(0),
            has_found_master: AtomicBool::new(false),
            probing: Threads::default(),
        }
    }

    /// Forwards `request` to `next`. `done` is called once, must not block, and gets an error that names the server at
    /// fault. This may block on the connection or socket, so it runs on the upstream reader thread.
    pub(crate) fn forward(
        &self,
        next: &pb::ServerAddress,
        request: &Request,
        payload: &[IoSlice<'_>],
        report: Reporter,
        done: impl FnOnce(Result<(), CallError>) + Send + 'static,
    ) {
        let server = ServerId::from_raw(next.server);
        let link = self.link(&next.address);
        if !link.is_open() && !self.caller.paths().can_locate(&next.address, Role::Chunkserver, PROBE_TIMEOUT)
        {
            return done(Err(self.unresolved(next)));
        }
        let done: Callback = Box::new(move |result| done(result.map_err(|error| blame(server, error))));
        let connected = match link.connected(&next.address, &self.caller, &*self.clock, self.delay()) {
            Ok(connected) => connected,
            Err(error) => return done(Err(error)),
        };
        let now = self.now_ms();
        link.used_ms.store(now, Ordering::Release);
        let timeout_ms = to_ms(Timeouts::of(request));
        let id = connected.outstanding.begin(Forwarded { since_ms: now, timeout_ms, report, done });
        match request {
            Request::Write(it) => self.start(&connected, id, it, payload),
            Request::Deliver(it) => self.start(&connected, id, it, payload),
            Request::Extents(it) => self.start(&connected, id, it, payload),
            Request::Packed(it) => self.start(&connected, id, it, payload),
            Request::Sync(it) => self.start(&connected, id, it, &[]),
            Request::Truncate(it) => self.start(&connected, id, it, &[]),
            Request::Read(it) => self.start(&connected, id, it, &[]),
        }
    }

    /// Records that a master has replied.
    pub(crate) fn note_master(&self) {
        self.has_found_master.store(true, Ordering::Relaxed);
    }

    /// Returns the error for a next server whose name has no known address.
    fn unresolved(&self, next: &pb::ServerAddress) -> CallError {
        let error = fault(ChunkCause::Unreachable, format!("the lookup of {} has failed", next.address));
        // A server that has found no master either lacks name servers. It must leave the chain, not the healthy next one.
        if self.has_found_master.load(Ordering::Relaxed) {
            blame(ServerId::from_raw(next.server), error)
        } else {
            error
        }
    }

    fn start<R: Rpc>(&self, connected: &Connected, id: u64, request: &R, payload: &[IoSlice<'_>]) {
        let (outstanding, clock) = (Arc::clone(&connected.outstanding), Arc::clone(&self.clock));
        connected.mux.start(request, payload, move |reply| {
            outstanding.end(id, reply.map(drop), to_ms(clock.monotonic()));
        });
    }

    /// Times out hung requests and probes quiet servers. Call every quarter of a second; never blocks.
    pub(crate) fn check_health(&self) {
        let now = self.now_ms();
        let rtt = self.delay();
        let links: Vec<_> =
            self.links.lock().iter().map(|(to, link)| (to.clone(), Arc::clone(link))).collect();
        for (address, link) in links {
            // A locked link is reconnecting.
            let connected = link.connected.try_lock().and_then(|slot| slot.clone());
            let Some(connected) = connected else { continue };
            if connected.check_progress(Duration::from_millis(now), rtt) {
                self.slow_until_ms.store(now + to_ms(SLOW_DELAY), Ordering::Release);
            }
            connected.outstanding.fail_overdue(now);
            let is_recent = now.saturating_sub(link.used_ms.load(Ordering::Acquire)) < to_ms(KEEP_WARM);
            let is_cold = !self.round_trip.get().is_zero() && is_recent && connected.mux.is_closed();
            if !(is_cold || connected.outstanding.is_quiet(now, rtt))
                || connected.outstanding.probing.swap(true, Ordering::AcqRel)
            {
                continue;
            }
            let (caller, clock, probed) =
                (self.caller.clone(), Arc::clone(&self.clock), Arc::clone(&connected));
            let spawned = self.probing.spawn("probe", move || {
                if !is_cold {
                    probed.probe(&address, &caller, &*clock, rtt);
                } else if let Err(error) = link.connected(&address, &caller, &*clock, rtt) {
                    tracing::debug!(address, %error, "failed to reopen a chain's connection; its next write will");
                }
                probed.outstanding.probing.store(false, Ordering::Release);
            });
            if let Err(error) = spawned {
                tracing::error!(%error, "failed to start a liveness probe thread; retrying");
                connected.outstanding.probing.store(false, Ordering::Release);
            }
        }
    }

    /// Closes all connections.
    pub(crate) fn close(&self) {
        let links = std::mem::take(&mut *self.links.lock());
        for link in links.into_values() {
            let connected = link.connected.lock().take();
            if let Some(connected) = connected {
                connected.mux.close();
            }
        }
        self.probing.join();
    }

    fn link(&self, address: &str) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(address) {
            return Arc::clone(link);
        }
        if links.len() >= LINKS_MAX {
            let in_use = |link: &Arc<Link>| match link.connected.try_lock() {
                Some(slot) => slot.as_ref().is_some_and(|it| !it.outstanding.due.lock().requests.is_empty()),
                None => true,
            };
            links.retain(|_, link| in_use(link));
        }
        let link = Arc::new(Link { id: link_id(self.uuid, address), ..Link::default() });
        links.insert(address.to_owned(), Arc::clone(&link));
        link
    }

    /// Returns the longest round trip that a live server may need.
    fn delay(&self) -> Duration {
        let is_slow = self.now_ms() < self.slow_until_ms.load(Ordering::Acquire);
        self.round_trip.get() + if is_slow { SLOW_DELAY } else { Duration::ZERO }
    }

    fn now_ms(&self) -> u64 {
        to_ms(self.clock.monotonic())
    }
}

fn silent_error(message: &str) -> CallError {
    fault(ChunkCause::Silent, message)
}

fn to_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
