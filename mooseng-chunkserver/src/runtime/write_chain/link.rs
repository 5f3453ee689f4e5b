//! A *link*: the connections to one server that follows this one in write chains, and the requests forwarded on them.
//!
//! The *first* connection is opened when a request needs it, and carries the small ones. Those for bulk data are opened in
//! the background, so that no request waits for one or fails for lack of one.

mod health;

use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mooseng_env::Condvar;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::Progress;
use mooseng_types::ChunkCause;
use parking_lot::Mutex;

use super::dial::{Connection, Dialer};
use super::growth::{Demand, Growth};
use super::outstanding::{Forwarded, Outstanding, Turn};
use super::{Reporter, Routing, silent_error};
use crate::runtime::sizing::SMALL_BYTES_MAX;
use crate::service::completion::fault;
use crate::service::request::Request;

/// After a failed connection attempt, the next waits half its duration and at least this long, because each attempt
/// blocks an upstream connection.
const RETRY_AFTER_MS: u64 = 10;

/// Receives the progress and the result of a request.
pub(super) struct Waiter {
    pub(super) report: Reporter,
    pub(super) done: Box<dyn FnOnce(Result<(), CallError>) + Send>,
}

/// The connections to one server. Its locks are taken in the order of the fields.
pub(super) struct Link {
    address: String,
    routing: Routing,
    dialer: Arc<Dialer>,
    first: Mutex<Option<Arc<Connection>>>,
    bulk: Mutex<Vec<Arc<Connection>>>,
    requests: Arc<Requests>,
    /// The earliest next attempt to open the first connection. All times are in ms of the monotonic clock.
    not_before_ms: AtomicU64,
    /// When a request was last forwarded.
    used_ms: AtomicU64,
    /// Until when the link counts as slow.
    slow_until_ms: AtomicU64,
    /// Whether a [`Task`] runs.
    has_task: AtomicBool,
}

/// What the callbacks of the requests share with their link. They must not hold its connections, which own them.
struct Requests {
    state: Mutex<State>,
    /// Signalled when a request has been sent or has ended.
    advanced: Condvar,
}

struct State {
    outstanding: Outstanding<Waiter>,
    growth: Growth,
    /// When the server last showed that it is alive, or the oldest request began.
    last_reply_ms: u64,
    /// A connection has failed since the last request began.
    has_failed: bool,
}

/// Slow work that a link needs to have done.
#[derive(Clone, Copy, Debug)]
pub(super) enum Task {
    Probe,
    Reopen,
}

/// A request that has its connection, and may have to wait for its turn.
pub(super) struct Routed {
    id: u64,
    connection: Arc<Connection>,
    /// Whether the caller must open a connection for bulk data, or cancel that.
    pub(super) wants_connection: bool,
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Link").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Requests {
    /// Completes a request unless it has timed out. `is_silent` means that its connection was given up because the
    /// server stopped responding; a transport error is then reported as that.
    fn end(&self, id: u64, result: Result<(), CallError>, is_silent: bool, now_ms: u64) {
        let is_lost = matches!(result, Err(CallError::Transport(_)));
        let mut state = self.state.lock();
        if is_lost {
            state.has_failed = true;
        } else {
            state.last_reply_ms = now_ms;
        }
        let Some(request) = state.outstanding.end(id) else { return };
        state.growth.record_completed(request.payload_bytes);
        drop(state);
        self.advanced.notify_all();
        let done = request.waiter.done;
        done(if is_lost && is_silent {
            Err(silent_error("the server has stopped responding"))
        } else {
            result
        });
    }
}

impl Link {
    pub(super) fn new(address: String, routing: Routing, dialer: Arc<Dialer>) -> Self {
        let state = State {
            outstanding: Outstanding::new(),
            growth: Growth::default(),
            last_reply_ms: 0,
            has_failed: false,
        };
        Self {
            address,
            routing,
            used_ms: AtomicU64::new(dialer.now_ms()),
            dialer,
            first: Mutex::default(),
            bulk: Mutex::default(),
            requests: Arc::new(Requests { state: Mutex::new(state), advanced: Condvar::default() }),
            not_before_ms: AtomicU64::new(0),
            slow_until_ms: AtomicU64::new(0),
            has_task: AtomicBool::new(false),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.first.lock().as_ref().is_some_and(|connection| !connection.mux.is_closed())
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.requests.state.lock().outstanding.is_empty()
    }

    pub(super) fn bulk_connections(&self) -> usize {
        self.bulk.lock().len()
    }

    /// Returns the first connection, opening it if necessary.
    pub(super) fn connect(&self, rtt: Duration) -> Result<Arc<Connection>, CallError> {
        let mut first = self.first.lock();
        // If the server has lost power, its idle connections still look open, and each would fail another request.
        // One failure therefore closes all of them.
        let has_failed = std::mem::take(&mut self.requests.state.lock().has_failed);
        if has_failed {
            drop(first.take_if(|connection| self.is_unused(connection)));
            self.close_bulk_if(|_| true);
        }
        // A connection is *superseded* if its network path is broken or a better one works. It is replaced only when it
        // is unused.
        if let Some(connection) = first.as_ref()
            && !connection.mux.is_closed()
            && !(connection.mux.is_superseded() && self.is_unused(connection))
        {
            return Ok(Arc::clone(connection));
        }
        let begun_ms = self.dialer.now_ms();
        if begun_ms < self.not_before_ms.load(Ordering::Acquire) {
            return Err(fault(ChunkCause::Unreachable, "a recent connection attempt failed"));
        }
        match self.dialer.connect(&self.address, self.routing, rtt) {
            Ok(connection) => Ok(Arc::clone(first.insert(Arc::new(connection)))),
            Err(error) => {
                let now_ms = self.dialer.now_ms();
                let pause_ms = RETRY_AFTER_MS.max((now_ms - begun_ms) / 2);
                self.not_before_ms.store(now_ms + pause_ms, Ordering::Release);
                *first = None;
                Err(error)
            }
        }
    }

    /// Opens the connection that [`Self::route`] has asked for.
    pub(super) fn open_bulk(&self, rtt: Duration) {
        match self.dialer.connect(&self.address, self.routing, rtt) {
            Ok(connection) => {
                self.bulk.lock().push(Arc::new(connection));
                self.requests.state.lock().growth.opened();
            }
            Err(error) => {
                tracing::debug!(address = self.address, %error, "failed to open a connection for bulk data; using the others");
                self.cancel_bulk();
            }
        }
    }

    /// Gives up, for a while, the connection that `route` has asked for.
    pub(super) fn cancel_bulk(&self) {
        self.requests.state.lock().growth.failed(self.dialer.now_ms());
    }

    /// Chooses the connection for a request, which is outstanding from now on.
    pub(super) fn route(&self, first: Arc<Connection>, request: Forwarded<Waiter>) -> Routed {
        let now_ms = request.since_ms;
        let is_bulk = self.routing == Routing::Spread && request.payload_bytes > SMALL_BYTES_MAX;
        let is_slow = self.is_slow(now_ms);
        let mut candidates = if is_bulk { self.usable_bulk() } else { Vec::new() };
        if is_slow {
            // Several connections would only starve each other.
            candidates.truncate(1);
        }
        let numbers: Vec<u64> = candidates.iter().map(|connection| connection.number).collect();

        let mut state = self.requests.state.lock();
        let connection = if candidates.is_empty() {
            first
        } else {
            candidates.swap_remove(state.outstanding.choose(&request, &numbers))
        };
        let is_busy = state.outstanding.uses(connection.number);
        // Bulk data asks for a connection of its own if there is none yet, and for a further one if the chosen one is
        // busy.
        let demand = if is_bulk && numbers.is_empty() {
            Demand::First
        } else if is_bulk && is_busy && !is_slow {
            Demand::Further
        } else {
            Demand::Met
        };
        let wants_connection = state.growth.begin(now_ms, demand);
        if state.outstanding.is_empty() {
            state.last_reply_ms = now_ms;
        }
        let id = state.outstanding.begin(request, connection.number);
        drop(state);

        // An idle connection starts to measure its progress afresh.
        if !is_busy {
            connection.sample.lock().progress = Progress::default();
        }
        connection.used_ms.store(now_ms, Ordering::Release);
        self.used_ms.store(now_ms, Ordering::Release);
        Routed { id, connection, wants_connection }
    }

    /// Sends a request as soon as it cannot overtake an earlier one that it must follow. Its timeout bounds the wait.
    pub(super) fn send(&self, routed: &Routed, request: &Request, payload: &[IoSlice<'_>]) {
        let mut state = self.requests.state.lock();
        loop {
            match state.outstanding.turn(routed.id) {
                Turn::Now => break,
                Turn::Later => self.requests.advanced.wait(&mut state),
                Turn::Never => return,
            }
        }
        drop(state);
        match request {
            Request::Write(write) => self.start(routed, write, payload),
            Request::Deliver(delivery) => self.start(routed, delivery, payload),
            Request::Extents(write) => self.start(routed, write, payload),
            Request::Packed(write) => self.start(routed, write, payload),
            Request::Sync(sync) => self.start(routed, sync, &[]),
            Request::Truncate(cut) => self.start(routed, cut, &[]),
            Request::Read(read) => self.start(routed, read, &[]),
        }
        self.requests.state.lock().outstanding.mark_sent(routed.id);
        self.requests.advanced.notify_all();
    }

    fn start<R: Rpc>(&self, routed: &Routed, request: &R, payload: &[IoSlice<'_>]) {
        let id = routed.id;
        let requests = Arc::clone(&self.requests);
        let dialer = Arc::clone(&self.dialer);
        let is_silent = Arc::clone(&routed.connection.is_silent);
        routed.connection.mux.start(request, payload, move |reply| {
            requests.end(id, reply.map(drop), is_silent.load(Ordering::Acquire), dialer.now_ms());
        });
    }

    /// Closes all connections.
    pub(super) fn close(&self) {
        let mut connections = Vec::from_iter(self.first.lock().take());
        connections.append(&mut self.bulk.lock());
        for connection in connections {
            connection.mux.close();
        }
    }

    fn is_slow(&self, now_ms: u64) -> bool {
        now_ms < self.slow_until_ms.load(Ordering::Acquire)
    }

    fn usable_bulk(&self) -> Vec<Arc<Connection>> {
        let mut connections = self.bulk.lock().clone();
        connections.retain(|connection| !connection.mux.is_closed() && !connection.mux.is_superseded());
        connections
    }

    /// Whether a connection has no request, and no thread is about to give it one. The caller holds the lock of `first`
    /// or `bulk`, whichever has the connection, so that no thread can take a new reference to it.
    fn is_unused(&self, connection: &Arc<Connection>) -> bool {
        Arc::strong_count(connection) == 1 && !self.requests.state.lock().outstanding.uses(connection.number)
    }

    /// Closes the chosen connections for bulk data, except those in use.
    fn close_bulk_if(&self, is_chosen: impl Fn(&Connection) -> bool) {
        let is_closing =
            |connection: &mut Arc<Connection>| is_chosen(connection) && self.is_unused(connection);
        let closing: Vec<_> = self.bulk.lock().extract_if(.., is_closing).collect();
        // This waits for their readers, so it happens without the lock.
        drop(closing);
    }
}
