//! The table of open connections. Each has two threads and a descriptor, so their number is limited.
//!
//! Clients pool connections and reconnect if the server has closed one. An idle client connection therefore expires,
//! and is evicted early when the table is full. The same goes for the connections of a principal at its own limit.
//! Other servers close their own idle connections. Clients cannot fill the table, so servers and
//! administrators get in even if no client is idle.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, Shutdown, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mooseng_env::Threads;
use mooseng_protocol::frame::{FLAG_ERROR, FLAG_REPLY, Header};
use mooseng_protocol::handshake::{CONNECTION_LIMIT, Limiter, PENDING_LIMIT};
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::NodeTls;
use mooseng_protocol::transport::{FrameStream, Socket};
use mooseng_types::ChunkCause;
use parking_lot::Mutex;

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
/// A full table closes up to one in this many of its connections at once, so that one scan admits many new ones. A
/// principal at its own limit loses up to this many.
const EVICTED_AT_ONCE: usize = 16;

/// One in this many places of the table is reserved for servers and administrators.
const RESERVED: usize = 6;

/// The connections of a server, and their threads.
#[derive(Debug)]
pub(crate) struct Connections {
    max: usize,
    open: Mutex<OpenConnections>,
    next: AtomicU64,
    stopping: AtomicBool,
    threads: Threads,
}

/// The open connections.
#[derive(Debug)]
struct OpenConnections {
    sockets: HashMap<u64, Arc<Socket>>,
    /// Unauthenticated connections and their sources, oldest first.
    unauthenticated: VecDeque<(u64, IpAddr)>,
    /// The connections that count towards a principal's limit.
    principals: HashMap<u64, Principal>,
    limiter: Limiter,
    /// Client connections.
    clients: HashMap<u64, Arc<Outbox>>,
}

impl OpenConnections {
    /// Closes up to `count` client connections that have been idle for `timeout`, the longest idle first. With `owner`,
    /// only that principal's.
    fn close_idle(&mut self, now: Duration, timeout: Duration, count: usize, owner: Option<&Principal>) {
        let is_owned = |id: &u64| {
            owner.is_none_or(|owner| {
                self.principals.get(id).is_some_and(|principal| is_same(principal, owner))
            })
        };
        let owned = self.clients.iter().filter(|(id, _)| is_owned(id));
        let idle = owned.filter_map(|(id, outbox)| Some((outbox.idle_since()?, *id)));
        let mut idle: Vec<_> = idle.filter(|(since, _)| now.saturating_sub(*since) >= timeout).collect();
        idle.sort_unstable();
        for (_, id) in idle.into_iter().take(count) {
            // `retire` marks the connection as closing, unless a request has arrived since the scan.
            if self.clients.get(&id).is_some_and(|outbox| outbox.retire()) {
                self.shut_down(id);
                self.remove(id);
            }
        }
    }

    fn shut_down(&self, id: u64) {
        if let Some(socket) = self.sockets.get(&id) {
            // An error means that the connection has ended already.
            drop(socket.shutdown(Shutdown::Both));
        }
    }

    /// Adds a connection, and closes the oldest unauthenticated one of its source, or of all, if there are too many.
    /// Returns whether it has closed one.
    fn add(&mut self, id: u64, socket: Arc<Socket>, source: IpAddr, unauthenticated_max: usize) -> bool {
        self.sockets.insert(id, socket);
        self.unauthenticated.push_back((id, source));
        let is_full = self.unauthenticated.len() > unauthenticated_max;
        let oldest = if is_full { self.unauthenticated.front().map(|(id, _)| *id) } else { None };
        // `begin` counts the handshake, and returns the oldest one of its source if that source has too many.
        let Some(evicted) = self.limiter.begin(source, id).or(oldest) else { return false };
        self.end_handshake(evicted);
        self.shut_down(evicted);
        true
    }

    fn end_handshake(&mut self, id: u64) {
        let at = self.unauthenticated.iter().position(|(other, _)| *other == id);
        if let Some((_, source)) = at.and_then(|at| self.unauthenticated.remove(at)) {
            self.limiter.end(source, id);
        }
    }

    /// Makes room for a client's connection among the `max` authenticated ones that leave the reserve free. Returns
    /// whether there is room.
    fn make_room_for_client(&mut self, max: usize, now: Duration) -> bool {
        if self.principals.len() >= max {
            self.close_idle(now, IDLE_TIMEOUT_WHEN_FULL, max.div_ceil(EVICTED_AT_ONCE), None);
        }
        self.principals.len() < max
    }

    /// Counts a connection towards its principal's limit. If that is reached, it closes idle connections of the same
    /// principal, and tries once more.
    fn admit(&mut self, id: u64, principal: &Principal, limit: u32, now: Duration) -> Result<(), CallError> {
        self.end_handshake(id);
        if self.limiter.admit(principal, limit).is_err() {
            self.close_idle(now, IDLE_TIMEOUT_WHEN_FULL, EVICTED_AT_ONCE, Some(principal));
            self.limiter.admit(principal, limit)?;
        }
        self.principals.insert(id, principal.clone());
        Ok(())
    }

    fn remove(&mut self, id: u64) {
        self.sockets.remove(&id);
        self.clients.remove(&id);
        self.end_handshake(id);
        if let Some(principal) = self.principals.remove(&id) {
            self.limiter.release(&principal);
        }
    }
}

/// Whether two connections count towards the same limit: they have the same node id, or they have none and share their
/// role and address.
fn is_same(one: &Principal, other: &Principal) -> bool {
    one.node_id() == other.node_id()
        && (one.node_id().is_some()
            || (one.role, one.credential.address) == (other.role, other.credential.address))
}

fn unauthenticated_max(connections_max: usize) -> usize {
    UNAUTHENTICATED_MAX.min(connections_max / 2)
}

impl Connections {
    /// An empty table for up to `max` connections.
    pub(crate) fn new(max: usize) -> Self {
        let next = AtomicU64::new(0);
        let stopping = AtomicBool::new(false);
        // One source may have half of the unauthenticated connections.
        let limiter = Limiter::new(max, unauthenticated_max(max).div_ceil(2));
        let (sockets, unauthenticated, principals, clients) = Default::default();
        let open = Mutex::new(OpenConnections { sockets, unauthenticated, principals, limiter, clients });
        Self { max, open, next, stopping, threads: Threads::default() }
    }

    /// Serves an accepted connection on a thread of its own, or refuses it if the table is full of busy ones.
    pub(crate) fn begin(self: &Arc<Self>, service: &Arc<Service>, socket: Arc<Socket>, source: IpAddr) {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        service.counters.accepted.add(1);
        let mut open = self.open.lock();
        if open.sockets.len() >= self.max {
            let count = self.max.div_ceil(EVICTED_AT_ONCE);
            open.close_idle(service.clock.monotonic(), IDLE_TIMEOUT_WHEN_FULL, count, None);
        }
        if open.sockets.len() >= self.max {
            drop(open);
            return refuse(&service.rpc_metrics, service.credentials.endpoint.node(), socket, self.max);
        }
        let has_evicted = open.add(id, Arc::clone(&socket), source, unauthenticated_max(self.max));
        drop(open);
        if has_evicted {
            service.rpc_metrics.rejections().denied(PENDING_LIMIT, &source, &"too many pending handshakes");
        }
        let this = Arc::clone(self);
        let service = Arc::clone(service);
        let spawned = self.threads.spawn("connection", move || {
            let admit = |principal: &Principal| this.admit(&service, id, principal);
            serve(&service, socket, id, admit, |principal, outbox| this.track(id, principal.role, outbox));
            this.open.lock().remove(id);
        });
        if let Err(error) = spawned {
            tracing::error!(%error, "failed to start a connection thread; closing the connection");
            self.open.lock().remove(id);
        }
    }

    /// Closes the connections of clients that have been idle for [`IDLE_TIMEOUT`].
    pub(crate) fn expire(&self, now: Duration) {
        self.open.lock().close_idle(now, IDLE_TIMEOUT, usize::MAX, None);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    fn admit(&self, service: &Service, id: u64, principal: &Principal) -> Result<(), CallError> {
        let policy = service.credentials.endpoint.node().policy();
        // With 0, only the limiter's own bound applies: half of the table.
        let limit = policy.map_or(0, |policy| policy.message().principal_connections_max);
        let admitted = self.admit_at(id, principal, limit, service.clock.monotonic());
        admitted.map_err(|error| {
            service.rpc_metrics.rejections().denied(CONNECTION_LIMIT, principal, &error);
            fault(ChunkCause::Busy, error.to_string())
        })
    }

    fn admit_at(&self, id: u64, principal: &Principal, limit: u32, now: Duration) -> Result<(), CallError> {
        let mut open = self.open.lock();
        let max = self.max - self.max / RESERVED;
        if principal.role == Role::Client && !open.make_room_for_client(max, now) {
            let message = format!("the server has {max} connections, its limit for clients");
            return Err(CallError::Unavailable { message });
        }
        open.admit(id, principal, limit, now)
    }

    /// Makes a client's connection expire when it is idle.
    fn track(&self, id: u64, role: Role, outbox: &Arc<Outbox>) {
        if role == Role::Client {
            self.open.lock().clients.insert(id, Arc::clone(outbox));
        }
    }

    /// Stops accepting connections and requests, and waits for requests in flight.
    pub(crate) fn stop(&self, listener: &TcpListener) {
        self.stopping.store(true, Ordering::Release);
        // On Linux, shutting down the listener wakes the thread blocked in accept.
        if let Err(error) = rustix::net::shutdown(listener, rustix::net::Shutdown::Both) {
            tracing::warn!(%error, "failed to shut down the listener");
        }
        for socket in self.open.lock().sockets.values() {
            // An error means that the connection has ended already.
            drop(socket.shutdown(Shutdown::Read));
        }
        self.threads.join();
    }
}

/// Replies to the hello of an excess connection with an error, so that the peer knows the reason.
fn refuse(rpc_metrics: &RpcMetrics, node: &NodeTls, socket: Arc<Socket>, max: usize) {
    let Ok(mut stream) = FrameStream::new(Arc::clone(&socket)) else { return };
    rpc_metrics.rejections().unauthenticated(&stream.reader().peer(), &"too many connections are open");
    let handshake = || socket.handshake_while(REFUSAL_TIMEOUT, REFUSAL_TIMEOUT, &mut || false);
    if socket.accept_tls(&node.server_config()).and_then(|()| handshake()).is_err() {
        return;
    }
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
    use mooseng_protocol::principal::{Credential, PrincipalKey};

    #[test]
    fn idle_connection_expires_but_busy_one_stays() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let connections = Connections::new(8);
        let clock = Arc::new(SystemClock::default());
        let [(idle, _), (_busy, outbox)] = [0, 1].map(|id| {
            let client = Socket::connect(listener.local_addr().unwrap(), Duration::from_secs(20)).unwrap();
            let socket = Arc::new(Socket::accepted(listener.accept().unwrap().0));
            let (_, writer) = FrameStream::new(Arc::clone(&socket)).unwrap().split();
            let outbox = Arc::new(Outbox::new(writer, Arc::default(), Arc::clone(&clock) as _));
            connections.open.lock().sockets.insert(id, socket);
            connections.track(id, Role::Client, &outbox);
            (client, outbox)
        });
        outbox.begin_request(Header::default());
        connections.expire(IDLE_TIMEOUT / 2);
        assert_eq!(connections.open.lock().sockets.len(), 2);
        connections.expire(clock.monotonic() + IDLE_TIMEOUT);
        assert_eq!(Vec::from_iter(connections.open.lock().sockets.keys().copied()), [1]);
        assert_eq!((&idle).read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn busy_clients_leave_room_for_servers_and_administrators() {
        let connections = Connections::new(12);
        let admit = |id: u64, role| {
            let credential = Credential { address: Some([127, 0, 0, id as u8].into()), ..Default::default() };
            let principal = Principal { role, name: String::new(), node: 0, client: None, credential };
            connections.admit_at(id, &principal, 0, Duration::ZERO).is_ok()
        };
        assert_eq!((0..12).filter(|id| admit(*id, Role::Client)).count(), 10);
        assert!(admit(20, Role::Chunkserver) && admit(21, Role::Admin));
    }

    #[test]
    fn excess_connection_gets_busy_error() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = std::thread::spawn(move || {
            let socket = Socket::accepted(listener.accept().unwrap().0);
            let node = NodeTls::open(mooseng_protocol::tls::NodeOptions::default()).unwrap();
            refuse(&RpcMetrics::default(), &node, Arc::new(socket), 1024);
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
