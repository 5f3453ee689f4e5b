//! Forwards requests down a write chain. Each server forwards while it writes locally, and replies when both are done.
//! All chains share one connection per downstream server.
//!
//! A slow server is not considered dead: a sync may take long, and a copy would be lost needlessly. If a link has
//! outstanding requests and no reply for [`ASK_AFTER`], the server is probed with a hello on a new connection, which
//! involves no disk or queue. Only if the probe gets no reply within [`ASK_TIMEOUT`], and no other reply arrives, is
//! the server silent. Detection takes 2 s, so a process that stalls for a second keeps its copies. Each request also
//! times out after [`Limits`], which detects a hung disk. Both are well below the client's timeouts (10 s for a write,
//! 60 s for a sync). The limit grows with the number of downstream servers, so the one just before the hung server
//! reports first.

use std::collections::HashMap;
use std::io::IoSlice;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mooseng_env::{Clock, Threads};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::{FrameStream, Mux};
use mooseng_types::{ChunkCause, ServerId};

use crate::completion::{blame, fault};
use crate::request::Request;

/// Maximum number of cached connections.
const LINKS_MAX: usize = 256;
/// After a failed connection attempt, the next waits half its duration and at least this long, because each attempt
/// blocks an upstream connection.
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// Time without a reply before the next server is probed, and between probes.
const ASK_AFTER: Duration = Duration::from_millis(250);
/// How long a server has to answer the hello of a new connection.
const ASK_TIMEOUT: Duration = Duration::from_millis(1500);

/// The request timeout for a live server.
struct Limits {
    one: Duration,
    /// Added per server after the next one.
    each_behind: Duration,
    most: Duration,
}

const WRITE_LIMITS: Limits = Limits {
    one: Duration::from_secs(7),
    each_behind: Duration::from_millis(500),
    most: Duration::from_secs(9),
};
const SYNC_LIMITS: Limits = Limits {
    one: Duration::from_secs(45),
    each_behind: Duration::from_secs(1),
    most: Duration::from_secs(55),
};

impl Limits {
    fn of(request: &Request) -> Duration {
        let limits = match request {
            Request::Write(it) if !it.sync => WRITE_LIMITS,
            Request::Read(_) => WRITE_LIMITS,
            // A truncation is synced before it is acknowledged.
            Request::Write(_) | Request::Sync(_) | Request::Truncate(_) | Request::Deliver(_) => SYNC_LIMITS,
        };
        let behind = u32::try_from(request.behind()).unwrap_or(u32::MAX);
        (limits.one + limits.each_behind * behind).min(limits.most)
    }
}

/// The connections to downstream servers.
#[derive(Debug)]
pub(crate) struct WriteChain {
    links: Mutex<HashMap<String, Arc<Link>>>,
    caller: Caller,
    clock: Arc<dyn Clock>,
    /// The liveness probe threads.
    asking: Threads,
}

#[derive(Debug, Default)]
struct Link {
    connected: Mutex<Option<Arc<Connected>>>,
    /// The earliest next connection attempt, in ms of the monotonic clock.
    not_before_ms: AtomicU64,
}

type Done = Box<dyn FnOnce(Result<(), CallError>) + Send>;

/// A connection and its outstanding requests.
#[derive(Debug)]
struct Connected {
    mux: Arc<Mux>,
    waiting: Arc<Waiting>,
}

/// The outstanding requests of a connection. Each holds a reference, so this outlives the connection until all
/// complete.
struct Waiting {
    due: Mutex<Due>,
    last_answer_ms: AtomicU64,
    /// A probe is in progress.
    asking: AtomicBool,
}

#[derive(Default)]
struct Due {
    next: u64,
    /// The deadline and callback of each request.
    requests: HashMap<u64, (u64, Done)>,
    /// The server is silent, and outstanding requests fail with that cause.
    silent: bool,
}

impl std::fmt::Debug for Waiting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Waiting").field("due", &lock(&self.due).requests.len()).finish_non_exhaustive()
    }
}

impl Waiting {
    fn new(now_ms: u64) -> Self {
        Self { due: Mutex::default(), last_answer_ms: AtomicU64::new(now_ms), asking: AtomicBool::new(false) }
    }

    /// Registers a request that times out at `until_ms`.
    fn begin(&self, now_ms: u64, until_ms: u64, done: Done) -> u64 {
        let mut due = lock(&self.due);
        if due.requests.is_empty() {
            self.last_answer_ms.store(now_ms, Ordering::Release);
        }
        due.next += 1;
        let id = due.next;
        due.requests.insert(id, (until_ms, done));
        id
    }

    /// Completes a request unless it has timed out.
    fn end(&self, id: u64, result: Result<(), CallError>, now_ms: u64) {
        let mut due = lock(&self.due);
        if !matches!(result, Err(CallError::Transport(_))) {
            self.last_answer_ms.store(now_ms, Ordering::Release);
        }
        let silent = due.silent;
        let Some((_, done)) = due.requests.remove(&id) else { return };
        drop(due);
        done(match result {
            Err(CallError::Transport(_)) if silent => Err(silence("the server has fallen silent")),
            other => other,
        });
    }

    fn give_up_overdue(&self, now_ms: u64) {
        let mut due = lock(&self.due);
        let overdue: Vec<u64> =
            due.requests.iter().filter(|(_, (until, _))| *until <= now_ms).map(|(id, _)| *id).collect();
        let given_up: Vec<_> = overdue.iter().filter_map(|id| due.requests.remove(id)).collect();
        drop(due);
        for (_, done) in given_up {
            done(Err(silence("the server lives and does not answer this request in time")));
        }
    }

    /// Whether requests are outstanding and no reply has arrived for [`ASK_AFTER`].
    fn is_quiet(&self, now_ms: u64) -> bool {
        let since = now_ms.saturating_sub(self.last_answer_ms.load(Ordering::Acquire));
        u128::from(since) >= ASK_AFTER.as_millis() && !lock(&self.due).requests.is_empty()
    }
}

impl Connected {
    /// Probes the server and closes the connection if it is dead.
    fn ask(&self, address: &str, caller: &Caller, clock: &dyn Clock) {
        let last_answer = &self.waiting.last_answer_ms;
        let before = last_answer.load(Ordering::Acquire);
        let answer = FrameStream::connect(address, caller, ASK_TIMEOUT);
        let dead = answer.err().and_then(|error| death(&error));
        match dead.filter(|_| last_answer.load(Ordering::Acquire) == before) {
            Some(death) => {
                tracing::warn!(
                    peer = self.mux.peer(),
                    ?death,
                    "next server of a chain is dead, connection cut"
                );
                lock(&self.waiting.due).silent = death == Death::Silent;
                self.mux.close();
            }
            None => last_answer.store(to_ms(clock.monotonic()), Ordering::Release),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Death {
    Silent,
    Gone,
}

/// Whether a probe error means that the server is dead. Any reply proves it alive, and other errors may be local, such
/// as a lack of descriptors.
fn death(error: &CallError) -> Option<Death> {
    use std::io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    match error {
        CallError::Transport(TransportError::TimedOut { .. }) => Some(Death::Silent),
        CallError::Transport(TransportError::Io { source, .. }) => match source.kind() {
            TimedOut | HostUnreachable | NetworkUnreachable => Some(Death::Silent),
            ConnectionRefused => Some(Death::Gone),
            _ => None,
        },
        _ => None,
    }
}

impl WriteChain {
    /// Creates a chain without connections.
    pub(crate) fn new(caller: Caller, clock: Arc<dyn Clock>) -> Self {
        Self { links: Mutex::default(), caller, clock, asking: Threads::default() }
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
        let done: Done = Box::new(move |result| done(result.map_err(|error| blame(server, error))));
        let link = self.link(&next.address);
        let connected = match self.connected(&link, &next.address) {
            Ok(connected) => connected,
            Err(error) => return done(Err(error)),
        };
        let now = self.now_ms();
        let id = connected.waiting.begin(now, now + to_ms(Limits::of(request)), done);
        match request {
            Request::Write(it) => self.start(&connected, id, it, payload),
            Request::Deliver(it) => self.start(&connected, id, it, payload),
            Request::Sync(it) => self.start(&connected, id, it, &[]),
            Request::Truncate(it) => self.start(&connected, id, it, &[]),
            Request::Read(it) => self.start(&connected, id, it, &[]),
        }
    }

    fn start<R: Rpc>(&self, connected: &Connected, id: u64, request: &R, payload: &[IoSlice<'_>]) {
        let (waiting, clock) = (Arc::clone(&connected.waiting), Arc::clone(&self.clock));
        connected.mux.start(request, payload, move |reply| {
            waiting.end(id, reply.map(drop), to_ms(clock.monotonic()));
        });
    }

    /// Times out hung requests and probes quiet servers. Call every quarter of a second; never blocks.
    pub(crate) fn look_after(&self) {
        let now = self.now_ms();
        let links: Vec<_> =
            lock(&self.links).iter().map(|(to, link)| (to.clone(), Arc::clone(link))).collect();
        for (address, link) in links {
            // A locked link is reconnecting.
            let connected = link.connected.try_lock().ok().and_then(|slot| slot.clone());
            let Some(connected) = connected else { continue };
            connected.waiting.give_up_overdue(now);
            if !connected.waiting.is_quiet(now) || connected.waiting.asking.swap(true, Ordering::AcqRel) {
                continue;
            }
            let (caller, clock, asked) =
                (self.caller.clone(), Arc::clone(&self.clock), Arc::clone(&connected));
            let spawned = self.asking.spawn("ask", move || {
                asked.ask(&address, &caller, &*clock);
                asked.waiting.asking.store(false, Ordering::Release);
            });
            if let Err(error) = spawned {
                tracing::error!(%error, "no thread to ask whether a server lives");
                connected.waiting.asking.store(false, Ordering::Release);
            }
        }
    }

    /// Closes all connections.
    pub(crate) fn close(&self) {
        let links = std::mem::take(&mut *lock(&self.links));
        for link in links.into_values() {
            let connected = lock(&link.connected).take();
            if let Some(connected) = connected {
                connected.mux.close();
            }
        }
        self.asking.join();
    }

    fn link(&self, address: &str) -> Arc<Link> {
        let mut links = lock(&self.links);
        if let Some(link) = links.get(address) {
            return Arc::clone(link);
        }
        if links.len() >= LINKS_MAX {
            let in_use = |link: &Arc<Link>| match link.connected.try_lock() {
                Ok(slot) => slot.as_ref().is_some_and(|it| !lock(&it.waiting.due).requests.is_empty()),
                Err(_) => true,
            };
            links.retain(|_, link| in_use(link));
        }
        let link = Arc::<Link>::default();
        links.insert(address.to_owned(), Arc::clone(&link));
        link
    }

    fn connected(&self, link: &Link, address: &str) -> Result<Arc<Connected>, CallError> {
        let mut slot = lock(&link.connected);
        if let Some(connected) = slot.as_ref().filter(|connected| !connected.mux.is_closed()) {
            return Ok(Arc::clone(connected));
        }
        let begun = self.now_ms();
        if begun < link.not_before_ms.load(Ordering::Acquire) {
            return Err(fault(ChunkCause::Unreachable, "not reached a moment ago"));
        }
        match Mux::connect(address, &self.caller, ASK_TIMEOUT, |_, _| {}) {
            Ok((mux, _)) => {
                let waiting = Arc::new(Waiting::new(self.now_ms()));
                let connected = Arc::new(Connected { mux, waiting });
                *slot = Some(Arc::clone(&connected));
                Ok(connected)
            }
            Err(error) => {
                let now = self.now_ms();
                let pause = to_ms(RETRY_AFTER).max((now - begun) / 2);
                link.not_before_ms.store(now + pause, Ordering::Release);
                *slot = None;
                Err(match error {
                    // The server refused the connection, not the request.
                    CallError::Rejected { message } => fault(ChunkCause::Unreachable, message),
                    error if death(&error) == Some(Death::Silent) => {
                        silence("the server is not reached in time")
                    }
                    other => other,
                })
            }
        }
    }

    fn now_ms(&self) -> u64 {
        to_ms(self.clock.monotonic())
    }
}

fn silence(message: &str) -> CallError {
    fault(ChunkCause::Silent, message)
}

fn to_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_grow_upstream_and_stay_below_client_timeouts() {
        let limit = |sync, behind| {
            let chain = vec![pb::ServerAddress::default(); behind];
            Limits::of(&Request::Write(pb::WriteChunkRequest { sync, chain, ..Default::default() }))
        };
        for behind in 0..4 {
            assert!(limit(false, behind) < limit(false, behind + 1));
            assert!(limit(true, behind) < limit(true, behind + 1));
        }
        assert!(limit(false, 15) < Duration::from_secs(10));
        assert!(limit(true, 15) < Duration::from_secs(60));
        assert!(ASK_AFTER + ASK_TIMEOUT < WRITE_LIMITS.one);
    }

    #[test]
    fn truncate_and_synced_write_use_sync_timeout() {
        let write = |sync| Request::Write(pb::WriteChunkRequest { sync, ..Default::default() });
        let cut = Request::Truncate(pb::TruncateChunkRequest::default());
        assert!(Limits::of(&write(false)) < Limits::of(&cut), "a slow disk is no silent server");
        assert_eq!(Limits::of(&cut), Limits::of(&write(true)));
        assert_eq!(Limits::of(&cut), Limits::of(&Request::Sync(pb::SyncChunkRequest::default())));
    }
}
