//! The pool of connections to one chunkserver. Each costs the server two threads, so unused connections expire.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use mooseng_protocol::transport::{FrameStream, Socket};
use parking_lot::Mutex;

use crate::pure::rpc::liveness::Liveness;
use crate::runtime::wire;

/// Maximum idle connections per server, and separately those with a late reply. A busy one is idle only for a moment.
const IDLE_MAX: usize = 64;

/// The unused connections to one server.
#[derive(Debug, Default)]
pub(crate) struct ServerConnections {
    /// The last one is taken first, so a light load leaves the others to expire.
    idle: Mutex<Vec<Pooled>>,
    /// Connections with an outstanding reply that no caller awaits.
    late: Mutex<Vec<Pooled>>,
    pub(crate) liveness: Mutex<Liveness>,
    /// Whether the server has named another region than this client's.
    pub(crate) is_in_other_region: AtomicBool,
}

#[derive(Debug)]
struct Pooled {
    stream: FrameStream,
    /// When [`ServerConnections::expire`] first saw it. The hot path reads no clock.
    idle_since: Option<Duration>,
}

impl ServerConnections {
    /// Takes the connection that was used last. Connections whose path a probe has found broken are dropped, and so are
    /// those that the server has closed. The latter is checked only once `expire` has seen a connection idle.
    pub(crate) fn take_idle(&self) -> Option<FrameStream> {
        let pop = || self.idle.lock().pop();
        let is_open = |pooled: &Pooled| pooled.idle_since.is_none() || !wire::is_closed(&pooled.stream);
        // If no connection is idle, `has_late_reply` moves the parked ones that have got their reply into the pool.
        let mut idle = std::iter::from_fn(|| pop().or_else(|| self.has_late_reply().then(pop)?));
        idle.find(|pooled| !pooled.stream.socket().is_superseded() && is_open(pooled))
            .map(|pooled| pooled.stream)
    }

    /// Like [`Self::take_idle`], but checks every connection for a close. It is for a request that cannot be repeated.
    pub(crate) fn take_open(&self) -> Option<FrameStream> {
        std::iter::from_fn(|| self.take_idle()).find(|stream| !wire::is_closed(stream))
    }

    pub(crate) fn release(&self, stream: FrameStream) {
        keep(&self.idle, stream);
    }

    /// Drops all idle connections; if the server closed one, it has closed the others too.
    pub(crate) fn clear_idle(&self) {
        self.idle.lock().clear();
    }

    /// Parks a connection whose reply is no longer awaited.
    pub(crate) fn park(&self, stream: FrameStream) {
        keep(&self.late, stream);
    }

    /// Whether data has arrived on a parked connection. Such connections return to the pool with the lowest priority.
    pub(crate) fn has_late_reply(&self) -> bool {
        let mut late = self.late.lock();
        if late.is_empty() {
            return false;
        }
        let sockets: Vec<_> = late.iter().map(|pooled| pooled.stream.socket()).collect();
        let ready = Socket::readable(&sockets, Duration::ZERO).unwrap_or_default();
        let mut idle = self.idle.lock();
        // Going backwards keeps `swap_remove` from moving a connection that has yet to be visited.
        for at in ready.iter().rev() {
            let pooled = late.swap_remove(*at);
            if idle.len() < IDLE_MAX {
                idle.insert(0, pooled);
            }
        }
        !ready.is_empty()
    }

    /// Closes the connections that have been unused for `timeout`. To be called periodically.
    pub(crate) fn expire(&self, now: Duration, timeout: Duration) {
        for pool in [&self.idle, &self.late] {
            // A connection's idle time starts at the first call that sees it.
            pool.lock().retain_mut(|pooled| now < *pooled.idle_since.get_or_insert(now) + timeout);
        }
    }
}

fn keep(pool: &Mutex<Vec<Pooled>>, stream: FrameStream) {
    let mut pool = pool.lock();
    if pool.len() < IDLE_MAX {
        pool.push(Pooled { stream, idle_since: None });
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

    #[test]
    fn connection_that_the_server_has_closed_is_skipped() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = ServerConnections::default();
        let mut accepted = Vec::new();
        for _ in 0..3 {
            let socket = Socket::connect(listener.local_addr().unwrap(), Duration::from_secs(20));
            server.release(FrameStream::new(socket.unwrap()).unwrap());
            accepted.push(listener.accept().unwrap().0);
        }
        server.expire(Duration::ZERO, IDLE_TIMEOUT);
        std::io::Write::write_all(&mut accepted[0], b"a late reply").unwrap();
        accepted.truncate(1);
        for pooled in server.idle.lock().iter() {
            Socket::readable(&[pooled.stream.socket()], Duration::from_secs(20)).unwrap();
        }
        assert_eq!(std::iter::from_fn(|| server.take_idle()).count(), 1);
    }

    #[test]
    fn idle_connections_expire_and_used_one_stays() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let connect = || {
            let socket = Socket::connect(listener.local_addr().unwrap(), Duration::from_secs(20));
            FrameStream::new(socket.unwrap()).unwrap()
        };
        let server = ServerConnections::default();
        for _ in 0..8 {
            server.release(connect());
        }
        server.park(connect());
        let open = || server.idle.lock().len() + server.late.lock().len();
        for second in 0..=IDLE_TIMEOUT.as_secs() {
            assert_eq!(open(), 9);
            server.release(server.take_idle().unwrap());
            server.expire(Duration::from_secs(second), IDLE_TIMEOUT);
        }
        assert_eq!(open(), 1);
        server.expire(2 * IDLE_TIMEOUT, IDLE_TIMEOUT);
        assert_eq!(open(), 0);
    }
}
