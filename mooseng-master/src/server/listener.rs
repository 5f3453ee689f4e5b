//! The listening socket.

use std::io;
use std::net::SocketAddr;

use mio::net::TcpListener;
use mio::{Interest, Registry, Token};
use mooseng_protocol::transport::Socket;

#[derive(Debug)]
pub(super) struct Listener {
    socket: TcpListener,
    failed: bool,
}

impl Listener {
    /// Binds the socket and registers it with the poll as `token`.
    pub(super) fn bind(address: SocketAddr, registry: &Registry, token: Token) -> io::Result<Self> {
        let mut socket = TcpListener::bind(address)?;
        registry.register(&mut socket, token, Interest::READABLE)?;
        Ok(Self { socket, failed: false })
    }

    pub(super) fn address(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Accepts the next connection as a non-blocking socket. An accept error does not stop the service, and is logged
    /// once.
    pub(super) fn next(&mut self) -> Option<(Socket, SocketAddr)> {
        loop {
            match self.socket.accept() {
                Ok((stream, peer)) => {
                    self.failed = false;
                    return Some((Socket::accepted(stream), peer));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.failed = false;
                    return None;
                }
                // The peer has already disconnected.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if !std::mem::replace(&mut self.failed, true) {
                        tracing::warn!(%error, "failed to accept a connection; retrying");
                    }
                    return None;
                }
            }
        }
    }

    /// Whether an accept failed, most likely from too many open files. Connections that the poll has already reported
    /// may then still be waiting.
    pub(super) fn has_failed(&self) -> bool {
        self.failed
    }
}
