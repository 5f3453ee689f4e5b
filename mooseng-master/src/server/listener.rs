//! The listening socket.

use std::io;
use std::net::SocketAddr;

use mio::net::TcpListener;
use mio::{Interest, Registry, Token};
use mooseng_protocol::transport::Socket;

/// The connections that may wait to be accepted. The kernel lowers it to `net.core.somaxconn`.
const BACKLOG: i32 = 16_384;

#[derive(Debug)]
pub(super) struct Listener {
    socket: TcpListener,
    /// Whether connections may be waiting. The poll reports them only once.
    has_waiting: bool,
    failed: bool,
}

impl Listener {
    /// Binds the socket and registers it with the poll as `token`.
    pub(super) fn bind(address: SocketAddr, registry: &Registry, token: Token) -> io::Result<Self> {
        let mut socket = TcpListener::bind(address)?;
        rustix::net::listen(&socket, BACKLOG)?;
        registry.register(&mut socket, token, Interest::READABLE)?;
        Ok(Self { socket, has_waiting: false, failed: false })
    }

    pub(super) fn address(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Accepts the next connection as a non-blocking socket. An accept error does not stop the service, and is logged
    /// once.
    pub(super) fn next(&mut self) -> Option<(Socket, SocketAddr)> {
        while self.has_waiting {
            match self.socket.accept() {
                Ok((stream, peer)) => {
                    self.failed = false;
                    return Some((Socket::accepted(stream), peer));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    (self.has_waiting, self.failed) = (false, false);
                }
                // The peer has already disconnected.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if !std::mem::replace(&mut self.failed, true) {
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
