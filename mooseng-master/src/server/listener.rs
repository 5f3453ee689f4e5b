//! The listening socket.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use mio::net::TcpListener;
use mio::{Interest, Registry, Token};
use mooseng_protocol::transport::Socket;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// The connections that may wait to be accepted. The kernel lowers it to `net.core.somaxconn`.
const BACKLOG: i32 = 16_384;
/// Once connections have waited this long, those that their peers have given up are closed without a handshake. The
/// handshakes would delay the next peers until they give up too.
const SHED_AFTER: Duration = Duration::from_millis(500);
/// The connections that one call closes in this way.
const SHED_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct Listener {
    socket: TcpListener,
    /// Whether connections may be waiting. The poll reports them only once.
    has_waiting: bool,
    /// Since when the queue has not been empty.
    waiting_since: Option<Duration>,
    /// Whether the last attempt to accept failed. `retry` then tries again without waiting for the poll.
    failed: bool,
}

impl Listener {
    /// Binds the socket and registers it with the poll as `token`.
    pub(super) fn bind(address: SocketAddr, registry: &Registry, token: Token) -> io::Result<Self> {
        let socket = mooseng_env::listener::bind(address)?;
        socket.set_nonblocking(true)?;
        let mut socket = TcpListener::from_std(socket);
        rustix::net::listen(&socket, BACKLOG)?;
        registry.register(&mut socket, token, Interest::READABLE)?;
        Ok(Self { socket, has_waiting: false, waiting_since: None, failed: false })
    }

    pub(super) fn address(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Accepts a connection. After a long wait, abandoned ones ahead of it are accepted and closed.
    pub(super) fn accept(&mut self, now: Duration) -> Option<(Socket, SocketAddr)> {
        let sheds = self.waiting_since.is_some_and(|since| now >= since + SHED_AFTER);
        let mut queued = std::iter::from_fn(|| self.next()).take(SHED_MAX);
        // Each connection that the search passes over is dropped, which closes it.
        let accepted = queued.find(|(socket, _)| !(sheds && is_abandoned(socket)));
        self.waiting_since = self.has_waiting.then(|| self.waiting_since.unwrap_or(now));
        accepted
    }

    /// Returns since when connections have been waiting without a break.
    pub(super) fn waiting_since(&self) -> Option<Duration> {
        self.waiting_since
    }

    /// Accepts the next connection as a non-blocking socket. An accept error does not stop the service, and is logged
    /// once.
    fn next(&mut self) -> Option<(Socket, SocketAddr)> {
        while self.has_waiting {
            match self.socket.accept() {
                Ok((stream, peer)) => {
                    self.failed = false;
                    return Some((Socket::accepted(stream), peer));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.has_waiting = false;
                    self.failed = false;
                }
                // The peer has already disconnected.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if !self.failed {
                        self.failed = true;
                        tracing::warn!(%error, "failed to accept a connection; retrying");
                    }
                    self.has_waiting = false;
                }
            }
        }
        None
    }

    /// Notes that the poll has reported connections.
    pub(super) fn wake(&mut self) {
        self.has_waiting = true;
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.has_waiting
    }

    /// Accepts again after a failure, most likely from too many open files.
    pub(super) fn retry(&mut self) {
        self.has_waiting |= self.failed;
    }
}

/// Whether the peer has closed the connection, even if its first bytes are still unread.
fn is_abandoned(socket: &Socket) -> bool {
    poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default()))
        .is_ok_and(|ready| ready > 0)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn long_queue_is_rid_of_abandoned_connections() {
        let poll = mio::Poll::new().unwrap();
        let mut listener = Listener::bind(([127, 0, 0, 1], 0).into(), poll.registry(), Token(0)).unwrap();
        let mut peers = [0; 8].map(|_| TcpStream::connect(listener.address().unwrap()).unwrap());
        for peer in &mut peers {
            peer.write_all(b"hello").unwrap();
        }
        for abandoned in [0, 1, 2, 4, 5, 7] {
            peers[abandoned].shutdown(std::net::Shutdown::Write).unwrap();
        }
        listener.wake();
        let index = |(_, address)| peers.iter().position(|peer| peer.local_addr().unwrap() == address);
        let mut accept = |now| (listener.accept(now).and_then(index), listener.waiting_since());
        assert_eq!(accept(Duration::ZERO), (Some(0), Some(Duration::ZERO)));
        assert_eq!(accept(SHED_AFTER), (Some(3), Some(Duration::ZERO)));
        assert_eq!(accept(SHED_AFTER), (Some(6), Some(Duration::ZERO)));
        assert_eq!(accept(SHED_AFTER), (None, None));
    }
}
