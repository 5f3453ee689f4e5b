//! The table of open connections. Each has two threads and a descriptor, so their number is limited.
//!
//! Clients pool connections and reconnect if the server has closed one. An idle client connection therefore expires,
//! and is evicted early when the table is full. Connections from other chunkservers are few and never expire.

use std::collections::{HashMap, VecDeque};
use std::net::{Shutdown, TcpListener};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mooseng_env::Threads;
use mooseng_protocol::frame::{FLAG_ERROR, FLAG_REPLY, Header};
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_protocol::transport::{FrameStream, Socket};
use mooseng_types::ChunkCause;

use crate::runtime::connection::{Service, serve};
use crate::runtime::outbox::Outbox;
use crate::service::completion::fault;

/// Maximum number of unauthenticated connections; one more evicts the oldest. A legitimate peer authenticates within
/// milliseconds, so an attacker would have to open this many in that time to displace it.
const UNAUTHENTICATED_MAX: usize = 256;
/// How long to wait for the hello of an excess connection in order to reply with an error.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(200);
/// A client's connection is closed after this long without a request. Clients close theirs sooner; earlier releases never do.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The idle timeout while the table is full. A new connection needs this time to send its first request.
const IDLE_TIMEOUT_WHEN_FULL: Duration = Duration::from_millis(100);
/// A full table closes up to this fraction of its connections at once, so that one scan admits many new ones.
const EVICTED_AT_ONCE: usize = 16;

/// The connections of a server, and their threads.
#[derive(Debug)]
pub(crate) struct Connections {
    max: usize,
    open: Mutex<Open>,
    next: AtomicU64,
    stopping: AtomicBool,
    threads: Threads,
}

/// The open connections.
#[derive(Debug, Default)]
struct Open {
    sockets: HashMap<u64, Arc<Socket>>,
    /// Unauthenticated connections, oldest first.
    unauthenticated: VecDeque<u64>,
    /// Client connections.
    clients: HashMap<u64, Arc<Outbox>>,
}

impl Open {
    /// Closes up to `count` client connections that have been idle for `timeout`, the longest idle first.
    fn close_idle(&mut self, now: Duration, timeout: Duration, count: usize) {
        let idle = self.clients.iter().filter_map(|(id, outbox)| Some((outbox.idle_since()?, *id)));
        let mut idle: Vec<_> = idle.filter(|(since, _)| now.saturating_sub(*since) >= timeout).collect();
        idle.sort_unstable();
        for (_, id) in idle.into_iter().take(count) {
            if !self.clients.get(&id).is_some_and(|outbox| outbox.retire()) {
                continue;
            }
            self.clients.remove(&id);
            if let Some(socket) = self.sockets.remove(&id) {
                drop(socket.shutdown(Shutdown::Both));
            }
        }
    }
}

impl Connections {
    /// An empty table for up to `max` connections.
    pub(crate) fn new(max: usize) -> Self {
        let (next, stopping) = (AtomicU64::new(0), AtomicBool::new(false));
        Self { max, open: Mutex::default(), next, stopping, threads: Threads::default() }
    }

    /// Serves an accepted connection on a thread of its own, or refuses it if the table is full of busy ones.
    pub(crate) fn begin(self: &Arc<Self>, service: &Arc<Service>, socket: Arc<Socket>) {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        {
            let mut open = self.lock();
            if open.sockets.len() >= self.max {
                let count = self.max.div_ceil(EVICTED_AT_ONCE);
                open.close_idle(service.clock.monotonic(), IDLE_TIMEOUT_WHEN_FULL, count);
            }
            if open.sockets.len() >= self.max {
                drop(open);
                return refuse(&service.rpc_metrics, socket, self.max);
            }
            open.sockets.insert(id, Arc::clone(&socket));
            open.unauthenticated.push_back(id);
            if open.unauthenticated.len() > UNAUTHENTICATED_MAX.min(self.max / 2)
                && let Some(oldest) = open.unauthenticated.pop_front()
                && let Some(socket) = open.sockets.get(&oldest)
            {
                // An error means that the connection has ended already.
                drop(socket.shutdown(Shutdown::Both));
            }
        }
        let (this, service) = (Arc::clone(self), Arc::clone(service));
        let spawned = self.threads.spawn("connection", move || {
            serve(&service, socket, |role, outbox| this.mark_authenticated(id, role, outbox));
            this.remove(id);
        });
        if let Err(error) = spawned {
            tracing::error!(%error, "failed to start a connection thread; closing the connection");
            self.remove(id);
        }
    }

    /// Closes the connections of clients that have been idle for [`IDLE_TIMEOUT`].
    pub(crate) fn expire(&self, now: Duration) {
        self.lock().close_idle(now, IDLE_TIMEOUT, usize::MAX);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    fn mark_authenticated(&self, id: u64, role: Role, outbox: &Arc<Outbox>) {
        let mut open = self.lock();
        open.unauthenticated.retain(|other| *other != id);
        if role == Role::Client {
            open.clients.insert(id, Arc::clone(outbox));
        }
    }

    fn remove(&self, id: u64) {
        let mut open = self.lock();
        open.sockets.remove(&id);
        open.clients.remove(&id);
        open.unauthenticated.retain(|other| *other != id);
    }

    /// Stops accepting connections and requests, and waits for requests in flight.
    pub(crate) fn stop(&self, listener: &TcpListener) {
        self.stopping.store(true, Ordering::Release);
        // On Linux, shutting down the listener wakes the thread blocked in accept.
        if let Err(error) = rustix::net::shutdown(listener, rustix::net::Shutdown::Both) {
            tracing::warn!(%error, "failed to shut down the listener");
        }
        for socket in self.lock().sockets.values() {
            // An error means that the connection has ended already.
            drop(socket.shutdown(Shutdown::Read));
        }
        self.threads.join();
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Replies to the hello of an excess connection with an error, so that the peer knows the reason.
fn refuse(rpc_metrics: &RpcMetrics, socket: Arc<Socket>, max: usize) {
    let Ok(mut stream) = FrameStream::new(socket) else { return };
    rpc_metrics.rejections().unauthenticated(&stream.reader().peer(), &"too many connections are open");
    let Ok(frame) = stream.reader().receive_within(REFUSAL_TIMEOUT) else { return };
    let message = format!("the server has {max} connections, its limit");
    let header = Header { flags: FLAG_REPLY | FLAG_ERROR, ..frame.header };
    // The peer may have disconnected, which is harmless.
    drop(stream.writer().send(header, &fault(ChunkCause::Busy, message).to_reply(), &[]));
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;
    use mooseng_env::{Clock, SystemClock, nonce};
    use mooseng_protocol::handshake::Caller;
    use mooseng_protocol::pb;
    use mooseng_protocol::principal::PrincipalKey;
    use mooseng_protocol::status::CallError;

    #[test]
    fn idle_connection_expires_but_busy_one_stays() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (connections, clock) = (Connections::new(8), Arc::new(SystemClock::default()));
        let [(idle, _), (_busy, outbox)] = [0, 1].map(|id| {
            let client = Socket::connect(listener.local_addr().unwrap(), Duration::from_secs(20)).unwrap();
            let socket = Arc::new(Socket::accepted(listener.accept().unwrap().0));
            let (_, writer) = FrameStream::new(Arc::clone(&socket)).unwrap().split();
            let times = (Arc::default(), Role::Client);
            let outbox = Arc::new(Outbox::new(writer, Arc::default(), Arc::clone(&clock) as _, times));
            connections.lock().sockets.insert(id, socket);
            connections.mark_authenticated(id, Role::Client, &outbox);
            (client, outbox)
        });
        outbox.begin_request(Header::default());
        connections.expire(IDLE_TIMEOUT / 2);
        assert_eq!(connections.lock().sockets.len(), 2);
        connections.expire(clock.monotonic() + IDLE_TIMEOUT);
        assert_eq!(Vec::from_iter(connections.lock().sockets.keys().copied()), [1]);
        assert_eq!((&idle).read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn excess_connection_gets_busy_error() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = std::thread::spawn(move || {
            let socket = Socket::accepted(listener.accept().unwrap().0);
            refuse(&RpcMetrics::default(), Arc::new(socket), 1024);
        });
        let caller = Caller::new(pb::Hello::default(), PrincipalKey::new(&[7; 32]), nonce);
        let refused = FrameStream::connect(&address, &caller, Duration::from_secs(5)).unwrap_err();
        assert!(
            matches!(refused, CallError::Chunk { server: None, cause: ChunkCause::Busy, .. }),
            "{refused}"
        );
        server.join().unwrap();
    }
}
