//! A [`Socket`] on the async runtime of the gateway.
//!
//! The *gateway* is the gRPC server that shares a daemon's port with the framed protocol.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd as _, AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tonic::transport::server::Connected;

use crate::transport::Socket;

/// A connection, shared by its stream, its calls and the gateway's table.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) socket: Arc<Socket>,
    /// Whether a call on it was authenticated.
    authenticated: AtomicBool,
}

impl Link {
    pub(super) fn new(socket: Arc<Socket>) -> Arc<Self> {
        Arc::new(Self { socket, authenticated: AtomicBool::new(false) })
    }

    pub(super) fn mark_authenticated(&self) {
        self.authenticated.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_authenticated(&self) -> bool {
        self.authenticated.load(Ordering::Relaxed)
    }
}

impl AsRawFd for Link {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_fd().as_raw_fd()
    }
}

/// The bytes of a link, beginning with those that were read before it was known to carry HTTP/2.
#[derive(Debug)]
pub(super) struct LinkStream {
    link: AsyncFd<Arc<Link>>,
    received: Bytes,
}

impl LinkStream {
    /// Registers a link with the current runtime.
    #[expect(unsafe_code, reason = "tokio registers raw descriptors")]
    pub(super) fn new(link: Arc<Link>, received: Bytes) -> io::Result<Self> {
        link.socket.set_nonblocking(true)?;
        // SAFETY: The link owns its socket, whose descriptor stays open and unchanged for as long as the link exists.
        let link = unsafe { AsyncFd::register(link) }?;
        Ok(Self { link, received })
    }

    /// Connects to an address of this machine.
    pub(super) async fn connect(address: SocketAddr) -> io::Result<Self> {
        let socket = Socket::dial_through(None, address)?;
        socket.set_nodelay()?;
        let stream = Self::new(Link::new(Arc::new(socket)), Bytes::new())?;
        let connected = |link: &Arc<Link>| match link.socket.is_connected()? {
            true => Ok(()),
            false => Err(io::ErrorKind::WouldBlock.into()),
        };
        stream.link.async_io(Interest::WRITABLE, connected).await?;
        Ok(stream)
    }

    pub(super) async fn send(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let sent = self.link.async_io(Interest::WRITABLE, |link| (&*link.socket).write(bytes)).await?;
            bytes = &bytes[sent..];
        }
        Ok(())
    }

    /// Reads from the socket. Returns 0 at its end.
    pub(super) async fn receive(&self, into: &mut [u8]) -> io::Result<usize> {
        self.link.async_io(Interest::READABLE, |link| (&*link.socket).read(into)).await
    }
}

impl Connected for LinkStream {
    type ConnectInfo = Arc<Link>;

    fn connect_info(&self) -> Arc<Link> {
        Arc::clone(self.link.get_ref())
    }
}

impl AsyncRead for LinkStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.received.is_empty() {
            let length = self.received.len().min(into.remaining());
            into.put_slice(&self.received[..length]);
            self.received.advance(length);
            return Poll::Ready(Ok(()));
        }
        loop {
            let mut socket = &*self.link.get_ref().socket;
            // The kernel does not report data that TLS read before the link was registered.
            let read = if socket.has_buffered() {
                socket.read(into.initialize_unfilled())
            } else {
                let mut ready = ready!(self.link.poll_read_ready(context))?;
                // `try_io` fails if the read would block. The next turn then waits for the socket again.
                let Ok(read) = ready.try_io(|_| socket.read(into.initialize_unfilled())) else { continue };
                read
            };
            if !read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
                return Poll::Ready(read.map(|length| into.advance(length)));
            }
        }
    }
}

impl AsyncWrite for LinkStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            let mut ready = ready!(self.link.poll_write_ready(context))?;
            if let Ok(written) = ready.try_io(|link| (&*link.get_ref().socket).write(bytes)) {
                return Poll::Ready(written);
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.link.get_ref().socket.shutdown(Shutdown::Write))
    }
}
