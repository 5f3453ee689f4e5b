//! Forwards requests down a write chain. Each server forwards while it writes locally, and replies when both are done.
//! The chains of one length share a [`Link`] to each next server, with one connection for small requests and several for
//! bulk data.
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
//! 3 s is broken, even if it passes the small packets of a probe.
//!
//! With regions, both probe times grow with the longest round trip, and a first connection that the next server has
//! closed is opened again, because a write would wait three round trips for it.

mod dial;
mod growth;
mod link;
mod outstanding;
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
use mooseng_protocol::status::CallError;
use mooseng_types::{ChunkCause, FormatVersion, ServerId};
use parking_lot::Mutex;

use self::dial::Dialer;
pub(crate) use self::growth::BulkLimits;
use self::link::{Link, Waiter};
use self::outstanding::{Forwarded, Scope};
use self::timeouts::Timeouts;
use crate::identity::ServerUuid;
use crate::runtime::round_trip::RoundTrip;
use crate::service::completion::{blame, fault};
use crate::service::request::Request;

/// Maximum number of idle links: enough for three copies on 256 servers.
const LINKS_MAX: usize = 512;
/// Time without a reply before the next server is probed, and between probes.
const PROBE_AFTER: Duration = Duration::from_millis(250);
/// How long a server has to answer the hello of a new connection.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Once any link is found slow, all links get this much extra time for a round trip, and keep it for as long. The
/// bottleneck may be this server's own network link, on which the probes of all servers are late or lost.
const SLOW_DELAY: Duration = Duration::from_secs(1);

/// The connections to downstream servers.
#[derive(Debug)]
pub(crate) struct WriteChain {
    links: Mutex<HashMap<LinkKey, Arc<Link>>>,
    dialer: Arc<Dialer>,
    limits: BulkLimits,
    round_trip: Arc<RoundTrip>,
    /// Until when a link counts as slow, in ms of the monotonic clock.
    slow_until_ms: AtomicU64,
    /// Whether a master has replied since the start, which shows that this server can look up names.
    has_found_master: AtomicBool,
    /// The threads that probe servers and open connections.
    threads: Threads,
}

/// How the requests of a peer are forwarded.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Routing {
    /// On one connection per next server. A client before format version 22 repeats a failed request under the same
    /// version, and only the order of that link's connections stops the first attempt (`link_order.rs`).
    Single,
    /// On any connection. The client's new version stops a late request.
    Spread,
}

impl Routing {
    /// Returns the routing for the requests of the sender of this hello.
    pub(crate) fn of(hello: &pb::Hello) -> Self {
        let raises_version = if hello.role() == pb::Role::Chunkserver {
            // In a chunkserver's hello, `epoch` carries the connection's number if the sender spreads requests, and 0
            // if it does not (`Dialer::connect`).
            hello.epoch != 0
        } else {
            hello.level_highest >= u32::from(FormatVersion::SITES.raw())
        };
        if raises_version { Self::Spread } else { Self::Single }
    }
}

#[derive(PartialEq, Eq, Hash, Debug)]
struct LinkKey {
    address: String,
    routing: Routing,
    /// The servers after the next one. A connection's reader blocks while it forwards, so if chains of all lengths shared
    /// it, three servers could each wait for the next.
    downstream: usize,
}

/// Reports to the sender of a request that it is progressing. It must not block.
pub(crate) type Reporter = Arc<dyn Fn() + Send + Sync>;

impl WriteChain {
    /// Creates a chain without connections.
    pub(crate) fn new(
        uuid: ServerUuid,
        caller: Caller,
        clock: Arc<dyn Clock>,
        round_trip: Arc<RoundTrip>,
        limits: BulkLimits,
    ) -> Self {
        Self {
            links: Mutex::default(),
            dialer: Arc::new(Dialer::new(uuid, caller, clock)),
            limits,
            round_trip,
            slow_until_ms: AtomicU64::new(0),
            has_found_master: AtomicBool::new(false),
            threads: Threads::default(),
        }
    }

    /// Forwards `request` to `next`. `done` is called once, must not block, and gets an error that names the server at
    /// fault. This may wait for a connection, for its socket or for an earlier request of the same copy, so it runs on the
    /// upstream reader thread.
    pub(crate) fn forward(
        &self,
        next: &pb::ServerAddress,
        routing: Routing,
        request: &Request,
        payload: &[IoSlice<'_>],
        report: Reporter,
        done: impl FnOnce(Result<(), CallError>) + Send + 'static,
    ) {
        let server = ServerId::from_raw(next.server);
        let downstream = match routing {
            Routing::Single => 0,
            Routing::Spread => request.downstream_count(),
        };
        let link = self.link(LinkKey { address: next.address.clone(), routing, downstream });

        let paths = self.dialer.caller.paths();
        if !link.is_open() && !paths.can_locate(&next.address, Role::Chunkserver, PROBE_TIMEOUT) {
            return done(Err(self.unresolved(next)));
        }
        // The client drops the server that an error names. Without the name, it would blame this one.
        let done = move |result: Result<(), CallError>| done(result.map_err(|error| blame(server, error)));
        let first_connection = match link.connect(self.delay()) {
            Ok(connection) => connection,
            Err(error) => return done(Err(error)),
        };

        let payload_bytes = payload.iter().map(|slice| slice.len()).sum();
        let forwarded = Forwarded {
            scope: Scope::of(request, payload_bytes),
            payload_bytes,
            since_ms: self.dialer.now_ms(),
            timeout_ms: to_ms(Timeouts::of(request)),
            waiter: Waiter { report, done: Box::new(done) },
        };
        let routed = link.route(first_connection, forwarded);
        if routed.wants_connection {
            self.grow(&link);
        }
        link.send(&routed, request, payload);
    }

    /// Opens a connection for bulk data in the background, if the limits allow it.
    fn grow(&self, link: &Arc<Link>) {
        let total = self.links.lock().values().map(|link| link.bulk_connections()).sum();
        if !self.limits.allow(link.bulk_connections(), total) {
            return link.cancel_bulk();
        }
        let growing = Arc::clone(link);
        let rtt = self.delay();
        if let Err(error) = self.threads.spawn("connect", move || growing.open_bulk(rtt)) {
            tracing::warn!(%error, "failed to start a thread; a write chain keeps the connections that it has");
            link.cancel_bulk();
        }
    }

    /// Records that a master has replied.
    pub(crate) fn note_master(&self) {
        self.has_found_master.store(true, Ordering::Relaxed);
    }

    /// Returns the error for a next server whose name has no known address.
    fn unresolved(&self, next: &pb::ServerAddress) -> CallError {
        let error = fault(ChunkCause::Unreachable, format!("the lookup of {} has failed", next.address));
        // If this server has not reached a master either, its own name lookup is suspect. The error then names no
        // server, so that the client drops this one from the chain, and not the healthy next one.
        if self.has_found_master.load(Ordering::Relaxed) {
            blame(ServerId::from_raw(next.server), error)
        } else {
            error
        }
    }

    /// Times out hung requests, probes quiet servers and closes idle connections. Call every quarter of a second; never
    /// waits for the network.
    pub(crate) fn check_health(&self) {
        let now_ms = self.dialer.now_ms();
        let rtt = self.delay();
        let has_regions = !self.round_trip.get().is_zero();
        let mut links = self.links.lock();
        let expired: Vec<_> =
            links.extract_if(|_, link| link.has_expired(now_ms) && is_unused(link)).collect();
        let remaining: Vec<_> = links.values().cloned().collect();
        drop(links);
        drop(expired);
        for link in remaining {
            let is_slow = link.check(now_ms, rtt);
            if is_slow {
                self.slow_until_ms.store(now_ms + to_ms(SLOW_DELAY), Ordering::Release);
            }
            let Some(task) = link.begin_task(now_ms, rtt, has_regions) else { continue };
            let probed = Arc::clone(&link);
            if let Err(error) = self.threads.spawn("probe", move || probed.run_task(task, rtt)) {
                tracing::error!(%error, "failed to start a liveness probe thread; retrying");
                link.end_task();
            }
        }
    }

    /// Closes all connections.
    pub(crate) fn close(&self) {
        let links = std::mem::take(&mut *self.links.lock());
        for link in links.into_values() {
            link.close();
        }
        self.threads.join();
    }

    fn link(&self, key: LinkKey) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(&key) {
            return Arc::clone(link);
        }
        if links.len() >= LINKS_MAX {
            links.retain(|_, link| !is_unused(link));
        }
        let link = Arc::new(Link::new(key.address.clone(), key.routing, Arc::clone(&self.dialer)));
        links.insert(key, Arc::clone(&link));
        link
    }

    /// Returns the longest round trip that a live server may need.
    fn delay(&self) -> Duration {
        let is_slow = self.dialer.now_ms() < self.slow_until_ms.load(Ordering::Acquire);
        self.round_trip.get() + if is_slow { SLOW_DELAY } else { Duration::ZERO }
    }
}

/// Whether a link in the locked table has no request, and no thread is about to give it one.
fn is_unused(link: &Arc<Link>) -> bool {
    Arc::strong_count(link) == 1 && !link.has_requests()
}

fn silent_error(message: &str) -> CallError {
    fault(ChunkCause::Silent, message)
}

fn to_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
