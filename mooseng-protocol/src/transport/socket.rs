//! A byte stream to another machine. All network connections in MooseNG use a [`Socket`].
//!
//! Data is unencrypted. This type is the intended place for TLS: [`Socket::connect`], [`Socket::dial`] and
//! [`Socket::accepted`] would take the keys, reads and writes would use plaintext, and [`Socket::send_file`] would be
//! unavailable. Callers that poll for readability would also have to check the socket for buffered plaintext.

use std::io::{self, IoSlice, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendFlags, SocketFlags, SocketType, socket_with, sockopt,
};

use super::route::{self, Route};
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
pub struct Socket(TcpStream);

impl Socket {
    /// Connects within `timeout`. The socket blocks.
    pub fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        if route::proxy().is_some() {
            return Self::connect_while(address, timeout, timeout, &mut || true);
        }
        TcpStream::connect_timeout(&address, timeout).map(Self)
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
            if left.is_zero() || left < timeout && !keep_waiting() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let wait = left.min(slice);
            let limit = Timespec::try_from(wait).map_err(io::Error::other)?;
            match poll(&mut [PollFd::new(&socket.0, PollFlags::OUT)], Some(&limit)) {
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
    pub fn dial_through(proxy: Option<SocketAddr>, mut address: SocketAddr) -> io::Result<Self> {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = socket_with(family, SocketType::STREAM, flags, None)?;
        if let Some((source, destination)) = proxy.and_then(|proxy| Route::encode(proxy, address)) {
            rustix::net::bind(&socket, &source)?;
            address = destination;
        }
        match rustix::net::connect(&socket, &address) {
            Ok(()) | Err(Errno::INPROGRESS) => Ok(Self(socket.into())),
            Err(error) => Err(error.into()),
        }
    }

    /// Wraps an accepted socket, blocking or not.
    pub fn accepted(stream: impl Into<OwnedFd>) -> Self {
        Self(stream.into().into())
    }

    /// Whether a dialled socket is connected yet; an error if the attempt failed.
    pub fn is_connected(&self) -> io::Result<bool> {
        if let Some(error) = self.0.take_error()? {
            return Err(error);
        }
        match self.0.peer_addr() {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The other side's address. Through a proxy, it is the address that was dialled.
    pub fn peer_address(&self) -> io::Result<SocketAddr> {
        let peer = self.0.peer_addr()?;
        if route::proxy().is_some_and(|proxy| proxy.port() == peer.port()) {
            return Ok(Route::decode(self.0.local_addr()?, peer).map_or(peer, Route::target));
        }
        Ok(peer)
    }

    /// This side's address.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    /// Whether reads and writes return at once with `WouldBlock` where they would wait.
    pub fn set_nonblocking(&self, nonblocking: bool) -> io::Result<()> {
        self.0.set_nonblocking(nonblocking)
    }

    /// A read that waits longer fails with `WouldBlock`; `None` waits for ever.
    pub fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.0.set_read_timeout(timeout)
    }

    /// Sets the time after which a blocked write or [`Socket::send_file`] fails with `WouldBlock`; `None` waits
    /// indefinitely.
    pub fn set_write_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.0.set_write_timeout(timeout)
    }

    /// Sends small writes at once (`TCP_NODELAY`).
    pub fn set_nodelay(&self) -> io::Result<()> {
        self.0.set_nodelay(true)
    }

    /// Makes the connection fail within a minute if the peer machine is gone (`tcp(7)`, `SO_KEEPALIVE`). A side that
    /// only waits sends nothing and would otherwise not notice.
    pub fn keep_alive(&self) -> io::Result<()> {
        sockopt::set_tcp_keepidle(&self.0, IDLE)?;
        sockopt::set_tcp_keepintvl(&self.0, INTERVAL)?;
        sockopt::set_tcp_keepcnt(&self.0, UNANSWERED_MAX)?;
        Ok(sockopt::set_socket_keepalive(&self.0, true)?)
    }

    /// Makes the connection fail if sent data stays unacknowledged for `timeout` (`TCP_USER_TIMEOUT`).
    pub fn set_user_timeout(&self, timeout: Duration) -> io::Result<()> {
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        Ok(sockopt::set_tcp_user_timeout(&self.0, timeout_ms)?)
    }

    /// Shuts down one or both directions, waking threads blocked on them.
    pub fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        self.0.shutdown(how)
    }

    /// Waits up to `timeout` until the socket is writable or has failed. The kernel reports a socket as writable when a
    /// third of its buffer is free.
    pub fn wait_writable(&self, timeout: Duration) -> io::Result<bool> {
        let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
        match poll(&mut [PollFd::new(&self.0, PollFlags::OUT)], Some(&timeout)) {
            Ok(ready) => Ok(ready > 0),
            Err(Errno::INTR) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the indexes of the sockets that are readable or closed, waiting up to `timeout` for the first.
    pub fn readable(sockets: &[&Self], timeout: Duration) -> io::Result<Vec<usize>> {
        let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
        let mut polled: Vec<_> = sockets.iter().map(|socket| PollFd::new(&socket.0, PollFlags::IN)).collect();
        match poll(&mut polled, Some(&timeout)) {
            Ok(_) => {}
            Err(Errno::INTR) => return Ok(Vec::new()),
            Err(error) => return Err(error.into()),
        }
        let ready = polled.iter().enumerate().filter(|(_, polled)| !polled.revents().is_empty());
        Ok(ready.map(|(place, _)| place).collect())
    }

    /// Returns the bytes that the peer has not acknowledged; 0 if the kernel does not report them.
    #[must_use]
    pub fn unsent_bytes(&self) -> u64 {
        unsent_bytes(self.0.as_fd())
    }

    /// Sends as much of `slices` as the socket takes without waiting (`sendmsg(2)`). Returns how many bytes that were, perhaps none.
    pub fn send_at_once(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        match rustix::net::sendmsg(&self.0, slices, &mut SendAncillaryBuffer::default(), flags) {
            Err(Errno::AGAIN | Errno::INTR) => Ok(0),
            sent => Ok(sent?),
        }
    }

    /// Sends up to `length` bytes of `file` at `offset` directly from the page cache (`sendfile(2)`). Returns the bytes
    /// sent, or 0 at end of file. The socket references the file's pages until they are acknowledged.
    ///
    /// `None` means that this file or socket does not support it and nothing was sent; the caller must read and write
    /// the bytes itself.
    pub fn send_file(&self, file: BorrowedFd<'_>, offset: u64, length: usize) -> io::Result<Option<usize>> {
        let mut at = offset;
        match rustix::fs::sendfile(&self.0, file, Some(&mut at), length) {
            Ok(sent) => Ok(Some(sent)),
            // For these errors, `sendfile(2)` recommends falling back to read and write.
            Err(Errno::INVAL | Errno::NOSYS) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

impl Read for &Socket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        (&self.0).read(into)
    }
}

impl Write for &Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&self.0).write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        (&self.0).write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Allows polling many sockets at once.
impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::net::TcpListener;
    use std::sync::Arc;
    use std::sync::mpsc::sync_channel;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    fn pair() -> (Socket, Socket) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let calling = Socket::connect(listener.local_addr().unwrap(), LIMIT).unwrap();
        (calling, Socket::accepted(listener.accept().unwrap().0))
    }

    /// Sends until the buffers of the non-reading peer are full. Returns the bytes sent.
    fn fill(socket: &Socket) -> usize {
        socket.set_nonblocking(true).unwrap();
        let sent = std::iter::from_fn(|| { socket }.write(&[0; 65_536]).ok()).sum();
        socket.set_nonblocking(false).unwrap();
        sent
    }

    #[test]
    fn dial_reports_connection_or_error() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let dialled = Socket::dial(address).unwrap();
        assert!(dialled.wait_writable(LIMIT).unwrap());
        assert!(dialled.is_connected().unwrap());
        assert_eq!(dialled.peer_address().unwrap(), address);
        drop((listener, dialled));
        let refused = Socket::dial(address).and_then(|socket| {
            assert!(socket.wait_writable(LIMIT)?);
            socket.is_connected()
        });
        assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn shutdown_unblocks_reader() {
        for how in [Shutdown::Read, Shutdown::Both] {
            let (socket, _peer) = pair();
            let socket = Arc::new(socket);
            socket.set_read_timeout(Some(LIMIT)).unwrap();
            let (begins, started) = sync_channel(0);
            let reader = Arc::clone(&socket);
            let thread = std::thread::spawn(move || {
                begins.send(()).unwrap();
                { &*reader }.read(&mut [0]).unwrap()
            });
            started.recv().unwrap();
            socket.shutdown(how).unwrap();
            assert_eq!(thread.join().unwrap(), 0, "{how:?}");
        }
    }

    #[test]
    fn vectored_send_uses_one_write() {
        let (sender, receiver) = pair();
        let slices = [b"one".as_slice(), b"and", b"another"].map(IoSlice::new);
        assert_eq!({ &sender }.write_vectored(&slices).unwrap(), 13);
        let mut got = [0; 13];
        { &receiver }.read_exact(&mut got).unwrap();
        assert_eq!(&got, b"oneandanother");
    }

    #[test]
    fn send_file_sends_range_and_reports_unsupported_file() {
        let (sender, receiver) = pair();
        let flags = rustix::fs::MemfdFlags::CLOEXEC;
        let mut file = File::from(rustix::fs::memfd_create("content", flags).unwrap());
        let bytes: Vec<u8> = (0..100_000u32).map(|i| (i % 251) as u8).collect();
        file.write_all(&bytes).unwrap();
        assert_eq!(sender.send_file(file.as_fd(), 70_001, 20_000).unwrap(), Some(20_000));
        assert_eq!(sender.send_file(file.as_fd(), 99_999, 20_000).unwrap(), Some(1), "the file ends");
        assert_eq!(sender.send_file(file.as_fd(), 100_000, 1).unwrap(), Some(0));
        let directory = File::open("/").unwrap();
        assert_eq!(sender.send_file(directory.as_fd(), 0, 1).unwrap(), None);
        drop(sender);
        let mut got = Vec::new();
        { &receiver }.read_to_end(&mut got).unwrap();
        assert!(got == [&bytes[70_001..90_001], &bytes[99_999..]].concat());
    }

    #[test]
    fn write_to_full_socket_times_out() {
        let (sender, receiver) = pair();
        sender.set_write_timeout(Some(Duration::from_millis(5))).unwrap();
        let sent = fill(&sender);
        assert!(!sender.wait_writable(Duration::ZERO).unwrap());
        assert_eq!({ &sender }.write(&[0; 65_536]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        { &receiver }.read_exact(&mut vec![0; sent]).unwrap();
        assert!(sender.wait_writable(LIMIT).unwrap());
    }

    #[test]
    fn poll_reports_readable_and_closed_sockets() {
        let ((first, to_first), (second, to_second), (third, _to_third)) = (pair(), pair(), pair());
        let sockets = [&first, &second, &third];
        assert!(Socket::readable(&sockets, Duration::ZERO).unwrap().is_empty());
        { &to_second }.write_all(b"x").unwrap();
        assert_eq!(Socket::readable(&sockets, LIMIT).unwrap(), [1]);
        { &second }.read_exact(&mut [0]).unwrap();
        drop(to_first);
        assert_eq!(Socket::readable(&sockets, LIMIT).unwrap(), [0]);
        drop(to_second);
    }

    #[test]
    fn unsent_bytes_are_counted_until_received() {
        let (sender, receiver) = pair();
        let sent = fill(&sender);
        assert!(sender.unsent_bytes() > 0);
        { &receiver }.read_exact(&mut vec![0; sent]).unwrap();
        for _ in 0..1000 {
            if sender.unsent_bytes() == 0 {
                return;
            }
            std::thread::yield_now();
        }
        // The last acknowledgement may be late.
        assert!(sender.unsent_bytes() < sent as u64);
    }
}
