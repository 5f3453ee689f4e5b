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
//! With regions, both probe times grow with the longest round trip, and a connection that the next server has closed as
//! idle is opened again, because a write would wait three round trips for it.

use std::collections::HashMap;
use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mooseng_env::{Clock, Threads};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::{FrameStream, Mux};
use mooseng_types::{ChunkCause, ServerId};
use parking_lot::Mutex;

use crate::runtime::round_trip::RoundTrip;
use crate::service::completion::{blame, fault};
use crate::service::request::Request;

/// Maximum number of cached connections.
const LINKS_MAX: usize = 256;
/// After a failed connection attempt, the next waits half its duration and at least this long, because each attempt
/// blocks an upstream connection.
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// Time without a reply before the next server is probed, and between probes.
const PROBE_AFTER: Duration = Duration::from_millis(250);
/// How long a server has to answer the hello of a new connection.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// With regions, a connection is kept open for this long after its last use.
const KEEP_WARM: Duration = Duration::from_secs(600);

/// The request timeout for a live server.
struct Timeouts {
    base: Duration,
    /// Added per server after the next one.
    per_downstream: Duration,
    max: Duration,
}

const WRITE_TIMEOUTS: Timeouts = Timeouts {
    base: Duration::from_secs(7),
    per_downstream: Duration::from_millis(500),
    max: Duration::from_secs(9),
};
const SYNC_TIMEOUTS: Timeouts = Timeouts {
    base: Duration::from_secs(45),
    per_downstream: Duration::from_secs(1),
    max: Duration::from_secs(55),
};

impl Timeouts {
    fn of(request: &Request) -> Duration {
        let limits = match request {
            Request::Write(it) if !it.sync => WRITE_TIMEOUTS,
            Request::Extents(it) if !it.sync => WRITE_TIMEOUTS,
            Request::Read(_) => WRITE_TIMEOUTS,
            // A truncation is synced before it is acknowledged.
            Request::Write(_)
            | Request::Sync(_)
            | Request::Truncate(_)
            | Request::Deliver(_)
            | Request::Extents(_)
            | Request::Packed(_) => SYNC_TIMEOUTS,
        };
        let downstream = u32::try_from(request.downstream_count()).unwrap_or(u32::MAX);
        (limits.base + limits.per_downstream * downstream).min(limits.max)
    }
}

/// The connections to downstream servers.
#[derive(Debug)]
pub(crate) struct WriteChain {
    links: Mutex<HashMap<String, Arc<Link>>>,
    caller: Caller,
    clock: Arc<dyn Clock>,
    round_trip: Arc<RoundTrip>,
    /// The liveness probe threads.
    probing: Threads,
}

#[derive(Debug, Default)]
struct Link {
    connected: Mutex<Option<Arc<Connected>>>,
    /// The earliest next connection attempt, in ms of the monotonic clock.
    not_before_ms: AtomicU64,
    /// When a request was last forwarded, in ms of the monotonic clock.
    used_ms: AtomicU64,
}

type Callback = Box<dyn FnOnce(Result<(), CallError>) + Send>;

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
}

#[derive(Default)]
struct Deadlines {
    next: u64,
    /// The deadline and callback of each request.
    requests: HashMap<u64, (u64, Callback)>,
    /// The server is silent, and outstanding requests fail with that cause.
    silent: bool,
}

impl std::fmt::Debug for Outstanding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Waiting").field("due", &self.due.lock().requests.len()).finish_non_exhaustive()
    }
}

impl Outstanding {
    fn new(now_ms: u64) -> Self {
        Self { due: Mutex::default(), last_reply_ms: AtomicU64::new(now_ms), probing: AtomicBool::new(false) }
    }

    /// Registers a request that times out at `until_ms`.
    fn begin(&self, now_ms: u64, until_ms: u64, done: Callback) -> u64 {
        let mut due = self.due.lock();
        if due.requests.is_empty() {
            self.last_reply_ms.store(now_ms, Ordering::Release);
        }
        due.next += 1;
        let id = due.next;
        due.requests.insert(id, (until_ms, done));
        id
    }

    /// Completes a request unless it has timed out.
    fn end(&self, id: u64, result: Result<(), CallError>, now_ms: u64) {
        let mut due = self.due.lock();
        if !matches!(result, Err(CallError::Transport(_))) {
            self.last_reply_ms.store(now_ms, Ordering::Release);
        }
        let silent = due.silent;
        let Some((_, done)) = due.requests.remove(&id) else { return };
        drop(due);
        done(match result {
            Err(CallError::Transport(_)) if silent => Err(silent_error("the server has stopped responding")),
            other => other,
        });
    }

    fn fail_overdue(&self, now_ms: u64) {
        let mut due = self.due.lock();
        let overdue: Vec<u64> =
            due.requests.iter().filter(|(_, (until, _))| *until <= now_ms).map(|(id, _)| *id).collect();
        let expired: Vec<_> = overdue.iter().filter_map(|id| due.requests.remove(id)).collect();
        drop(due);
        for (_, done) in expired {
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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PeerFailure {
    Silent,
    Gone,
}

/// Whether a probe error means that the server is dead. Any reply proves it alive, and other errors may be local, such
/// as a lack of descriptors.
fn peer_failure(error: &CallError) -> Option<PeerFailure> {
    use std::io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    match error {
        CallError::Transport(TransportError::TimedOut { .. }) => Some(PeerFailure::Silent),
        CallError::Transport(TransportError::Io { source, .. }) => match source.kind() {
            TimedOut | HostUnreachable | NetworkUnreachable => Some(PeerFailure::Silent),
            ConnectionRefused => Some(PeerFailure::Gone),
            _ => None,
        },
        _ => None,
    }
}

impl Link {
    /// Returns the connection, opening it if necessary.
    fn connected(
        &self,
        address: &str,
        caller: &Caller,
        clock: &dyn Clock,
        rtt: Duration,
    ) -> Result<Arc<Connected>, CallError> {
        let mut slot = self.connected.lock();
        if let Some(connected) = slot.as_ref()
            && !connected.mux.is_closed()
            && !connected.can_give_way()
        {
            return Ok(Arc::clone(connected));
        }
        let begun = to_ms(clock.monotonic());
        if begun < self.not_before_ms.load(Ordering::Acquire) {
            return Err(fault(ChunkCause::Unreachable, "a recent connection attempt failed"));
        }
        match Mux::connect(address, caller, PROBE_TIMEOUT + rtt, |_, _| {}) {
            Ok((mux, _)) => {
                let outstanding = Arc::new(Outstanding::new(to_ms(clock.monotonic())));
                let connected = Arc::new(Connected { mux, outstanding });
                *slot = Some(Arc::clone(&connected));
                Ok(connected)
            }
            Err(error) => {
                let now = to_ms(clock.monotonic());
                let pause = to_ms(RETRY_AFTER).max((now - begun) / 2);
                self.not_before_ms.store(now + pause, Ordering::Release);
                *slot = None;
                Err(match error {
                    // The server refused the connection, not the request.
                    CallError::Rejected { message } | CallError::Denied { message, .. } => {
                        fault(ChunkCause::Unreachable, message)
                    }
                    error if peer_failure(&error) == Some(PeerFailure::Silent) => {
                        silent_error("connecting to the server timed out")
                    }
                    other => other,
                })
            }
        }
    }
}

impl WriteChain {
    /// Creates a chain without connections.
    pub(crate) fn new(caller: Caller, clock: Arc<dyn Clock>, round_trip: Arc<RoundTrip>) -> Self {
        Self { links: Mutex::default(), caller, clock, round_trip, probing: Threads::default() }
    }

    /// Forwards `request` to `next`. `done` is called once, must not block, and gets an error that names the server at
    /// fault. This may block on the connection or socket, so it runs on the upstream reader thread.
    pub(crate) fn forward(
        &self,
        next: &pb::ServerAddress,
        request: &Request,
        payload: &[IoSlice<'_>],
        done: impl FnOnce(Result<(), CallError>) + Send + 'static,
    ) {
        let server = ServerId::from_raw(next.server);
        let done: Callback = Box::new(move |result| done(result.map_err(|error| blame(server, error))));
        let link = self.link(&next.address);
        let connected = match link.connected(&next.address, &self.caller, &*self.clock, self.round_trip.get())
        {
            Ok(connected) => connected,
            Err(error) => return done(Err(error)),
        };
        let now = self.now_ms();
        link.used_ms.store(now, Ordering::Release);
        let id = connected.outstanding.begin(now, now + to_ms(Timeouts::of(request)), done);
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

    fn start<R: Rpc>(&self, connected: &Connected, id: u64, request: &R, payload: &[IoSlice<'_>]) {
        let (outstanding, clock) = (Arc::clone(&connected.outstanding), Arc::clone(&self.clock));
        connected.mux.start(request, payload, move |reply| {
            outstanding.end(id, reply.map(drop), to_ms(clock.monotonic()));
        });
    }

    /// Times out hung requests and probes quiet servers. Call every quarter of a second; never blocks.
    pub(crate) fn check_health(&self) {
        let (now, rtt) = (self.now_ms(), self.round_trip.get());
        let links: Vec<_> =
            self.links.lock().iter().map(|(to, link)| (to.clone(), Arc::clone(link))).collect();
        for (address, link) in links {
            // A locked link is reconnecting.
            let connected = link.connected.try_lock().and_then(|slot| slot.clone());
            let Some(connected) = connected else { continue };
            connected.outstanding.fail_overdue(now);
            let is_recent = now.saturating_sub(link.used_ms.load(Ordering::Acquire)) < to_ms(KEEP_WARM);
            let is_cold = !rtt.is_zero() && is_recent && connected.mux.is_closed();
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
        let link = Arc::<Link>::default();
        links.insert(address.to_owned(), Arc::clone(&link));
        link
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_grow_upstream_and_stay_below_client_timeouts() {
        let limit = |sync, downstream| {
            let chain = vec![pb::ServerAddress::default(); downstream];
            Timeouts::of(&Request::Write(pb::WriteChunkRequest { sync, chain, ..Default::default() }))
        };
        for downstream in 0..4 {
            assert!(limit(false, downstream) < limit(false, downstream + 1));
            assert!(limit(true, downstream) < limit(true, downstream + 1));
        }
        assert!(limit(false, 15) < Duration::from_secs(10));
        assert!(limit(true, 15) < Duration::from_secs(60));
        assert!(PROBE_AFTER + PROBE_TIMEOUT < WRITE_TIMEOUTS.base);
    }

    #[test]
    fn truncate_and_synced_write_use_sync_timeout() {
        let write = |sync| Request::Write(pb::WriteChunkRequest { sync, ..Default::default() });
        let cut = Request::Truncate(pb::TruncateChunkRequest::default());
        assert!(
            Timeouts::of(&write(false)) < Timeouts::of(&cut),
            "a slow disk must not count as a silent server"
        );
        assert_eq!(Timeouts::of(&cut), Timeouts::of(&write(true)));
        assert_eq!(Timeouts::of(&cut), Timeouts::of(&Request::Sync(pb::SyncChunkRequest::default())));
    }
}
