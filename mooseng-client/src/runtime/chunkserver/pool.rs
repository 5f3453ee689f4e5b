//! The pool of connections to one chunkserver. Each costs the server two threads, so unused connections expire.

use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use mooseng_protocol::transport::{FrameStream, Socket};

use crate::lock;
use crate::rpc::liveness::Liveness;

/// Maximum idle connections per server, and separately those with a late reply: as many as pieces can be in flight.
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
    pub(crate) fn take_idle(&self) -> Option<FrameStream> {
        let idle = lock(&self.idle).pop();
        let idle = if idle.is_none() && self.has_late_reply() { lock(&self.idle).pop() } else { idle };
        idle.map(|pooled| pooled.stream)
    }

    pub(crate) fn release(&self, stream: FrameStream) {
        keep(&self.idle, stream);
    }

    /// Drops all idle connections; if the server closed one, it has closed the others too.
    pub(crate) fn clear_idle(&self) {
        lock(&self.idle).clear();
    }

    /// Parks a connection whose reply is no longer awaited.
    pub(crate) fn park(&self, stream: FrameStream) {
        keep(&self.late, stream);
    }

    /// Whether data has arrived on a parked connection. Such connections return to the pool with the lowest priority.
    pub(crate) fn has_late_reply(&self) -> bool {
        let mut late = lock(&self.late);
        if late.is_empty() {
            return false;
        }
        let sockets: Vec<_> = late.iter().map(|pooled| pooled.stream.socket()).collect();
        let ready = Socket::readable(&sockets, Duration::ZERO).unwrap_or_default();
        let mut idle = lock(&self.idle);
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
            lock(pool).retain_mut(|pooled| now < *pooled.idle_since.get_or_insert(now) + timeout);
        }
    }
}

fn keep(pool: &Mutex<Vec<Pooled>>, stream: FrameStream) {
    let mut pool = lock(pool);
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
    fn idle_connections_expire_and_used_one_stays() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let connect = || {
            let socket = Socket::connect(listener.local_addr().unwrap(), Duration::from_secs(20));
            FrameStream::new(socket.unwrap()).unwrap()
        };
        let server = ServerConnections::default();
        (0..8).for_each(|_| server.release(connect()));
        server.park(connect());
        let open = || lock(&server.idle).len() + lock(&server.late).len();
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
