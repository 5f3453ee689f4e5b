//! A byte stream to another machine. All network connections in MooseNG use a [`Socket`].
//!
//! A socket is unencrypted until [`Socket::start_tls`] or [`Socket::accept_tls`]. After the handshake, reads and writes
//! take plaintext and behave as before, with two differences:
//!
//! - Received data may wait in the socket's own buffer, where the kernel does not see it. [`Socket::readable`] knows
//!   that; code that polls the descriptor must ask [`Socket::is_drained`].
//! - After a short or failed write, the next write must continue with all the bytes that were not written.

use std::io::{self, IoSlice, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendFlags, SocketFlags, SocketType, socket_with, sockopt,
};
use rustls::{AlertDescription, ClientConfig, ServerConfig};

use super::encryption::{Channel, Encryption, Negotiation, TlsSession};
use super::route::{self, Route};
use super::segments::use_small_segments;
use super::traffic::{Traffic, traffic};
use super::unsent::unsent_bytes;

/// Idle time before the first keep-alive probe.
const IDLE: Duration = Duration::from_secs(30);
/// Interval between probes.
const INTERVAL: Duration = Duration::from_secs(10);
/// Unanswered probes after which the connection fails.
const UNANSWERED_MAX: u32 = 3;

/// A connected or connecting stream. Two threads may read and write at once through shared references. Dropping it
/// closes it.
#[derive(Debug)]
pub struct Socket {
    tcp: TcpStream,
    encryption: OnceLock<Encryption>,
    is_superseded: AtomicBool,
}

impl Socket {
    /// Connects within `timeout`. The socket blocks.
    pub fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        if route::proxy().is_some() {
            return Self::connect_while(address, timeout, timeout, &mut || true);
        }
        TcpStream::connect_timeout(&address, timeout).map(Self::plaintext)
    }

    /// As [`Socket::connect`], and gives up early if `keep_waiting`, which is called after each `slice`, returns `false`.
    pub fn connect_while(
        address: SocketAddr,
        timeout: Duration,
        slice: Duration,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> io::Result<Self> {
        let socket = Self::dial(address)?;
        let mut left = timeout;
        while !socket.is_connected()? {
            let has_waited = left < timeout;
            if left.is_zero() || (has_waited && !keep_waiting()) {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let wait = left.min(slice);
            let limit = Timespec::try_from(wait).map_err(io::Error::other)?;
            match poll(&mut [PollFd::new(&socket.tcp, PollFlags::OUT)], Some(&limit)) {
                Ok(_) => left -= wait,
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        socket.set_nonblocking(false)?;
        Ok(socket)
    }

    /// Starts a non-blocking connect. Once the socket is writable, [`Socket::is_connected`] returns the result.
    pub fn dial(address: SocketAddr) -> io::Result<Self> {
        Self::dial_through(route::proxy(), address)
    }

    /// As [`Socket::dial`], with `proxy` in place of the address in [`PROXY_VARIABLE`](super::PROXY_VARIABLE).
    pub fn dial_through(proxy: Option<SocketAddr>, address: SocketAddr) -> io::Result<Self> {
        Self::dial_prepared(proxy, address, |_| Ok(()))
    }

    /// As [`Socket::dial`], for a path that drops large packets.
    pub(crate) fn dial_with_small_segments(address: SocketAddr) -> io::Result<Self> {
        Self::dial_prepared(route::proxy(), address, use_small_segments)
    }

    fn dial_prepared(
        proxy: Option<SocketAddr>,
        mut address: SocketAddr,
        prepare: fn(BorrowedFd<'_>) -> io::Result<()>,
    ) -> io::Result<Self> {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = socket_with(family, SocketType::STREAM, flags, None)?;
        prepare(socket.as_fd())?;
        if let Some((source, destination)) = proxy.and_then(|proxy| Route::encode(proxy, address)) {
            rustix::net::bind(&socket, &source)?;
            address = destination;
        }
        match rustix::net::connect(&socket, &address) {
            Ok(()) | Err(Errno::INPROGRESS) => Ok(Self::plaintext(socket.into())),
            Err(error) => Err(error.into()),
        }
    }

    /// Wraps an accepted socket, blocking or not.
    pub fn accepted(stream: impl Into<OwnedFd>) -> Self {
        Self::plaintext(stream.into().into())
    }

    fn plaintext(tcp: TcpStream) -> Self {
        Self { tcp, encryption: OnceLock::new(), is_superseded: AtomicBool::new(false) }
    }

    /// Starts TLS as the caller and offers the application protocol `alpn`; a handshake must follow. The server name is
    /// derived from `peer`, so that sessions resume per address. The verifier of `config` must ignore it.
    pub fn start_tls(&self, config: &Arc<ClientConfig>, peer: SocketAddr, alpn: &[u8]) -> io::Result<()> {
        self.negotiate(Negotiation::caller(config, peer, alpn)?)
    }

    /// Starts TLS as the acceptor; a handshake must follow. If the caller's first byte does not begin TLS, the handshake
    /// succeeds without reading anything and the socket stays unencrypted.
    pub fn accept_tls(&self, config: &Arc<ServerConfig>) -> io::Result<()> {
        self.negotiate(Negotiation::acceptor(Arc::clone(config)))
    }

    fn negotiate(&self, negotiation: Negotiation) -> io::Result<()> {
        let twice = |_| io::Error::new(io::ErrorKind::InvalidInput, "TLS has already been started");
        self.encryption.set(Encryption::new(negotiation)).map_err(twice)
    }

    /// Advances the TLS handshake without blocking. Returns whether the socket is ready for reads and writes. If not,
    /// call it again when the socket is readable, or writable if [`Socket::handshake_wants_write`].
    ///
    /// A server checks the caller's certificate after the caller's handshake has ended, so the caller learns of a refusal
    /// from its first read.
    pub fn handshake(&self) -> io::Result<bool> {
        self.encryption.get().map_or(Ok(true), |encryption| encryption.handshake(self.as_fd()))
    }

    /// Completes the TLS handshake within `timeout`. It times out early if `keep_waiting`, which is called after each
    /// `slice` without progress, returns `false`.
    pub fn handshake_while(
        &self,
        timeout: Duration,
        slice: Duration,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> io::Result<()> {
        let started = Instant::now();
        while !self.handshake()? {
            let left = timeout.saturating_sub(started.elapsed());
            let event = if self.handshake_wants_write() { PollFlags::OUT } else { PollFlags::IN };
            let gives_up = if left.is_zero() {
                true
            } else {
                let is_ready = self.wait_for(event, left.min(slice))?;
                // If at most one slice was left, the time is up anyway, and `keep_waiting` is not asked.
                !is_ready && left > slice && !keep_waiting()
            };
            if gives_up {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out"));
            }
        }
        Ok(())
    }

    /// Whether TLS was started and its handshake has not succeeded.
    #[must_use]
    pub fn is_handshaking(&self) -> bool {
        self.encryption.get().is_some_and(Encryption::is_handshaking)
    }

    /// Whether the TLS handshake has something to send.
    #[must_use]
    pub fn handshake_wants_write(&self) -> bool {
        self.encryption.get().is_some_and(Encryption::handshake_wants_write)
    }

    /// The result of the TLS handshake, also after [`Socket::continue_in_plaintext`].
    #[must_use]
    pub fn tls(&self) -> Option<&TlsSession> {
        self.established().map(|channel| &channel.session)
    }

    /// Whether data is encrypted.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.established().is_some_and(Channel::is_encrypted)
    }

    /// Ends encryption in both directions. Each side calls it when it has written and read the last encrypted bytes, and
    /// while no other thread uses the socket. Plaintext that has already arrived is kept; it must begin with a frame.
    pub fn continue_in_plaintext(&self) -> io::Result<()> {
        self.encrypted()?.map_or(Ok(()), Channel::continue_in_plaintext)
    }

    /// Whether a read returns at once although the kernel may not report the socket as readable.
    #[must_use]
    pub fn has_buffered(&self) -> bool {
        self.established().is_some_and(Channel::has_buffered)
    }

    /// After a read that returned fewer bytes than it asked for: whether it took everything that had arrived. If not,
    /// an edge-triggered poll does not report the rest.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.established().is_none_or(Channel::is_drained)
    }

    fn channel(&self) -> io::Result<Option<&Channel>> {
        self.encryption.get().map_or(Ok(None), Encryption::channel)
    }

    pub(super) fn established(&self) -> Option<&Channel> {
        self.channel().ok().flatten()
    }

    /// The channel that writes must use, if any.
    fn encrypted(&self) -> io::Result<Option<&Channel>> {
        Ok(self.channel()?.filter(|channel| channel.is_encrypted()))
    }

    /// Whether a dialled socket is connected yet; an error if the attempt failed.
    pub fn is_connected(&self) -> io::Result<bool> {
        if let Some(error) = self.tcp.take_error()? {
            return Err(error);
        }
        match self.tcp.peer_addr() {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The other side's address. Through a proxy, it is the address that was dialled.
    pub fn peer_address(&self) -> io::Result<SocketAddr> {
        let peer = unmapped(self.tcp.peer_addr()?);
        if route::proxy().is_some_and(|proxy| proxy.port() == peer.port()) {
            return Ok(Route::decode(self.tcp.local_addr()?, peer).map_or(peer, Route::target));
        }
        Ok(peer)
    }

    /// Whether the path to the peer is broken or a better one works, so that the owner should reconnect once nothing is in flight.
    #[doc(hidden)]
    #[must_use]
    pub fn is_superseded(&self) -> bool {
        self.is_superseded.load(Ordering::Relaxed)
    }

    pub(crate) fn supersede(&self) {
        self.is_superseded.store(true, Ordering::Relaxed);
    }

    /// This side's address.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr().map(unmapped)
    }

    /// Whether reads and writes return at once with `WouldBlock` where they would wait.
    pub fn set_nonblocking(&self, nonblocking: bool) -> io::Result<()> {
        self.tcp.set_nonblocking(nonblocking)
    }

    /// A read that waits longer fails with `WouldBlock`; `None` waits for ever.
    pub fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.tcp.set_read_timeout(timeout)
    }

    /// Sets the time after which a blocked write or [`Socket::send_file`] fails with `WouldBlock`; `None` waits
    /// indefinitely.
    pub fn set_write_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.tcp.set_write_timeout(timeout)
    }

    /// Sends small writes at once (`TCP_NODELAY`).
    pub fn set_nodelay(&self) -> io::Result<()> {
        self.tcp.set_nodelay(true)
    }

    /// Makes the connection fail within a minute if the peer machine is gone (`tcp(7)`, `SO_KEEPALIVE`). A side that
    /// only waits sends nothing and would otherwise not notice.
    pub fn keep_alive(&self) -> io::Result<()> {
        sockopt::set_tcp_keepidle(&self.tcp, IDLE)?;
        sockopt::set_tcp_keepintvl(&self.tcp, INTERVAL)?;
        sockopt::set_tcp_keepcnt(&self.tcp, UNANSWERED_MAX)?;
        Ok(sockopt::set_socket_keepalive(&self.tcp, true)?)
    }

    /// Makes the kernel drop undelivered data when the socket closes or the process dies (`SO_LINGER` of 0).
    #[doc(hidden)]
    pub fn discard_on_close(&self) -> io::Result<()> {
        Ok(sockopt::set_socket_linger(&self.tcp, Some(Duration::ZERO))?)
    }

    /// Makes the connection fail if sent data stays unacknowledged for `timeout` (`TCP_USER_TIMEOUT`).
    pub fn set_user_timeout(&self, timeout: Duration) -> io::Result<()> {
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        Ok(sockopt::set_tcp_user_timeout(&self.tcp, timeout_ms)?)
    }

    /// Shuts down one or both directions, waking threads blocked on them.
    pub fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        if how == Shutdown::Write
            && let Ok(Some(channel)) = self.encrypted()
        {
            channel.send_alert(self.as_fd(), AlertDescription::CloseNotify);
        }
        self.tcp.shutdown(how)
    }

    /// Waits up to `timeout` until the socket is writable or has failed. The kernel reports a socket as writable when a
    /// third of its buffer is free.
    pub fn wait_writable(&self, timeout: Duration) -> io::Result<bool> {
        self.wait_for(PollFlags::OUT, timeout)
    }

    fn wait_for(&self, event: PollFlags, timeout: Duration) -> io::Result<bool> {
        let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
        match poll(&mut [PollFd::new(&self.tcp, event)], Some(&timeout)) {
            Ok(ready) => Ok(ready > 0),
            Err(Errno::INTR) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the indexes of the sockets that are readable or closed, waiting up to `timeout` for the first. An
    /// incomplete TLS record does not make a socket readable.
    pub fn readable(sockets: &[&Self], timeout: Duration) -> io::Result<Vec<usize>> {
        let started = Instant::now();
        let mut left =
            if sockets.iter().any(|socket| socket.has_buffered()) { Duration::ZERO } else { timeout };
        let mut polled: Vec<_> =
            sockets.iter().map(|socket| PollFd::new(&socket.tcp, PollFlags::IN)).collect();
        loop {
            let reported = match poll(&mut polled, Some(&Timespec::try_from(left).map_err(io::Error::other)?))
            {
                Ok(reported) => reported,
                Err(Errno::INTR) => 0,
                Err(error) => return Err(error.into()),
            };
            // `poll_input` moves what the kernel has received into the TLS buffer, to see whether a record is complete.
            let is_ready = |place: &usize| {
                let socket = sockets[*place];
                let is_reported = reported > 0 && !polled[*place].revents().is_empty();
                socket.has_buffered() || (is_reported && socket.poll_input())
            };
            let ready: Vec<_> = (0..sockets.len()).filter(is_ready).collect();
            // The wait goes on only if the kernel has reported sockets that had nothing but incomplete records.
            if !ready.is_empty() || reported == 0 || left.is_zero() {
                return Ok(ready);
            }
            left = timeout.saturating_sub(started.elapsed());
        }
    }

    /// Whether a read returns at once, given that the kernel reports the socket as readable.
    fn poll_input(&self) -> bool {
        self.encrypted().ok().flatten().is_none_or(|channel| channel.poll_input(self.as_fd()))
    }

    /// Returns the bytes that the peer has not acknowledged; 0 if the kernel does not report them.
    #[must_use]
    pub fn unsent_bytes(&self) -> u64 {
        unsent_bytes(self.tcp.as_fd())
    }

    /// Returns what the connection has moved so far.
    #[doc(hidden)]
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        traffic(self.tcp.as_fd())
    }

    /// Waits up to `timeout` for room in the send buffer. Returns how many bytes a write then takes without blocking.
    #[doc(hidden)]
    pub fn wait_for_room(&self, timeout: Duration) -> io::Result<usize> {
        if !self.wait_writable(timeout)? {
            return Ok(0);
        }
        // A writable socket has a third of its buffer free, but the kernel's bookkeeping takes some of that.
        Ok(sockopt::socket_send_buffer_size(&self.tcp)? / 4)
    }

    /// Sends as much of `slices` as the socket takes without waiting (`sendmsg(2)`). Returns how many bytes that were, perhaps none.
    pub fn send_at_once(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        let sent = match self.encrypted()? {
            Some(channel) => channel.write(self.as_fd(), slices, flags),
            None => rustix::net::sendmsg(&self.tcp, slices, &mut SendAncillaryBuffer::default(), flags)
                .map_err(Into::into),
        };
        match sent {
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                Ok(0)
            }
            sent => sent,
        }
    }

    /// Sends up to `length` bytes of `file` at `offset` directly from the page cache (`sendfile(2)`). Returns the bytes
    /// sent, or 0 at end of file. The socket references the file's pages until they are acknowledged.
    ///
    /// `None` means that the file does not support it or the socket is encrypted, and nothing was sent; the caller must
    /// read and write the bytes itself.
    pub fn send_file(&self, file: BorrowedFd<'_>, offset: u64, length: usize) -> io::Result<Option<usize>> {
        if self.encrypted()?.is_some() {
            return Ok(None);
        }
        let mut at = offset;
        match rustix::fs::sendfile(&self.tcp, file, Some(&mut at), length) {
            Ok(sent) => Ok(Some(sent)),
            // For these errors, `sendfile(2)` recommends falling back to read and write.
            Err(Errno::INVAL | Errno::NOSYS) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

impl Read for &Socket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self.channel()? {
            Some(channel) if channel.is_encrypted() || channel.has_buffered() => {
                channel.read(self.as_fd(), into)
            }
            Some(channel) => {
                channel.note_bare_read();
                (&self.tcp).read(into)
            }
            None => (&self.tcp).read(into),
        }
    }
}

impl Write for &Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.encrypted()? {
            Some(channel) => channel.write(self.as_fd(), &[IoSlice::new(bytes)], SendFlags::empty()),
            None => (&self.tcp).write(bytes),
        }
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self.encrypted()? {
            Some(channel) => channel.write(self.as_fd(), slices, SendFlags::empty()),
            None => (&self.tcp).write_vectored(slices),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Allows polling many sockets at once.
impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.tcp.as_fd()
    }
}

/// A socket that listens on `[::]` shows an IPv4 address as `::ffff:10.0.0.1`.
fn unmapped(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

#[cfg(test)]
mod tests;
