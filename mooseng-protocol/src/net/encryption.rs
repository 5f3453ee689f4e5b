//! The TLS 1.3 state of a [`Socket`](super::Socket).
//!
//! rustls runs the handshake, derives all keys and handles session tickets. Records are then protected here, through
//! rustls's interface for external record layers ([`rustls::kernel`]). Each direction has its own key, buffer and lock,
//! so a reader and a writer never wait for each other, and data is copied once in each direction.

mod buffer;
mod negotiation;
mod receiver;
mod record;
mod sender;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::net::{RecvFlags, SendFlags};
use rustls::AlertDescription;
use rustls::pki_types::CertificateDer;

pub(super) use negotiation::Negotiation;
use negotiation::Progress;
use receiver::Receiver;
use record::KeySchedule;
use sender::Sender;

/// The ALPN protocol of framed connections.
pub const ALPN_FRAMES: &[u8] = b"mooseng";
/// The ALPN protocol of gRPC.
pub const ALPN_GRPC: &[u8] = b"h2";

static BAD_RECORDS: AtomicU64 = AtomicU64::new(0);

/// Counts the connections that this process closed because a TLS record was altered or malformed.
#[must_use]
pub fn bad_tls_records() -> u64 {
    BAD_RECORDS.load(Ordering::Relaxed)
}

/// Returns the TLS failure that caused an error of a socket, if any.
#[must_use]
pub fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// The result of a TLS handshake.
#[derive(Clone)]
pub struct TlsSession {
    /// The peer's chain, its own certificate first; empty if a caller presented none.
    pub peer_certificates: Vec<CertificateDer<'static>>,
    /// The negotiated application protocol; empty if the caller offered none.
    pub alpn: Vec<u8>,
    /// The `tls-exporter` channel binding (RFC 9266), which is the same at both ends and unique to the connection.
    pub channel_binding: [u8; 32],
    /// Whether an earlier session was resumed. The certificates were then verified in that session only.
    pub resumed: bool,
}

impl std::fmt::Debug for TlsSession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsSession").field("resumed", &self.resumed).finish_non_exhaustive()
    }
}

/// TLS on one socket, from the start of the handshake.
pub(super) struct Encryption {
    /// The handshake in progress; `None` once it has ended or failed.
    negotiation: Mutex<Option<Box<Negotiation>>>,
    /// Set when the handshake succeeds. It holds `None` if the caller did not use TLS.
    outcome: OnceLock<Option<Box<Channel>>>,
}

impl std::fmt::Debug for Encryption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Encryption").finish_non_exhaustive()
    }
}

impl Encryption {
    pub(super) fn new(negotiation: Negotiation) -> Self {
        Self { negotiation: Mutex::new(Some(Box::new(negotiation))), outcome: OnceLock::new() }
    }

    /// Advances the handshake without blocking. Returns whether it has ended.
    pub(super) fn handshake(&self, socket: BorrowedFd<'_>) -> io::Result<bool> {
        let mut slot = self.negotiation.lock();
        let Some(negotiation) = slot.take() else {
            // The handshake ended earlier. If it failed, so does `channel`.
            return self.channel().map(|_| true);
        };
        match negotiation.advance(socket)? {
            Progress::Waiting(negotiation) => *slot = Some(negotiation),
            Progress::Done(channel) => drop(self.outcome.set(channel)),
        }
        Ok(slot.is_none())
    }

    pub(super) fn is_handshaking(&self) -> bool {
        self.outcome.get().is_none()
    }

    pub(super) fn handshake_wants_write(&self) -> bool {
        self.is_handshaking()
            && self.negotiation.lock().as_ref().is_some_and(|negotiation| negotiation.wants_write())
    }

    /// Returns the channel, or `None` for a plaintext caller. It fails until the handshake has succeeded, so that no
    /// data is ever sent unencrypted by mistake.
    pub(super) fn channel(&self) -> io::Result<Option<&Channel>> {
        let incomplete = || io::Error::new(io::ErrorKind::NotConnected, "the TLS handshake is not complete");
        self.outcome.get().map(Option::as_deref).ok_or_else(incomplete)
    }
}

/// An established TLS connection.
pub(super) struct Channel {
    pub(super) session: TlsSession,
    keys: KeySchedule,
    sender: Mutex<Sender>,
    receiver: Mutex<Receiver>,
    /// Both sides have agreed to use the bare socket.
    in_plaintext: AtomicBool,
    /// The next read can return at once, without needing data from the kernel.
    buffered: AtomicBool,
    /// The last read emptied the kernel's receive queue.
    drained: AtomicBool,
}

impl Channel {
    fn new(session: TlsSession, keys: KeySchedule, sender: Sender, mut receiver: Receiver) -> Self {
        Self {
            buffered: AtomicBool::new(receiver.prepare(&keys)),
            session,
            keys,
            sender: Mutex::new(sender),
            receiver: Mutex::new(receiver),
            in_plaintext: AtomicBool::new(false),
            drained: AtomicBool::new(false),
        }
    }

    pub(super) fn is_encrypted(&self) -> bool {
        !self.in_plaintext.load(Ordering::Acquire)
    }

    pub(super) fn has_buffered(&self) -> bool {
        self.buffered.load(Ordering::Acquire)
    }

    pub(super) fn is_drained(&self) -> bool {
        !self.has_buffered() && self.drained.load(Ordering::Relaxed)
    }

    /// Notes a read that bypasses the channel. If it is short, it has drained the socket.
    pub(super) fn note_bare_read(&self) {
        self.drained.store(true, Ordering::Relaxed);
    }

    pub(super) fn continue_in_plaintext(&self) -> io::Result<()> {
        if !self.sender.lock().is_flushed() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "an encrypted write is incomplete"));
        }
        let mut receiver = self.receiver.lock();
        receiver.continue_in_plaintext();
        self.buffered.store(receiver.prepare(&self.keys), Ordering::Release);
        self.in_plaintext.store(true, Ordering::Release);
        Ok(())
    }

    pub(super) fn read(&self, socket: BorrowedFd<'_>, into: &mut [u8]) -> io::Result<usize> {
        let mut receiver = self.receiver.lock();
        let read = receiver.read(socket, &self.keys, into);
        self.buffered.store(receiver.prepare(&self.keys), Ordering::Release);
        self.drained.store(receiver.is_drained(), Ordering::Relaxed);
        let alert = if read.is_err() { receiver.take_alert() } else { None };
        drop(receiver);
        if let Some(alert) = alert {
            count_bad_record(socket, alert);
            self.send_alert(socket, alert);
            // An error means that the connection has already ended.
            _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Both);
        }
        read
    }

    /// Takes what the kernel has received, without blocking. Returns whether a read would now return at once.
    pub(super) fn poll_input(&self, socket: BorrowedFd<'_>) -> bool {
        // The caller has found the socket readable. If another thread holds the receiver, that is the best answer.
        let Some(mut receiver) = self.receiver.try_lock() else { return true };
        let ready = receiver.poll(socket, &self.keys);
        self.buffered.store(ready, Ordering::Release);
        ready
    }

    pub(super) fn write(
        &self,
        socket: BorrowedFd<'_>,
        slices: &[IoSlice<'_>],
        flags: SendFlags,
    ) -> io::Result<usize> {
        self.sender.lock().write(socket, &self.keys, slices, flags)
    }

    /// Sends the last record of this direction, if that is possible without waiting.
    pub(super) fn send_alert(&self, socket: BorrowedFd<'_>, alert: AlertDescription) {
        if let Some(mut sender) = self.sender.try_lock() {
            sender.close(socket, alert);
        }
    }
}

/// Counts an altered record. It logs only each time that the count doubles, which bounds the size of the log.
fn count_bad_record(socket: BorrowedFd<'_>, alert: AlertDescription) {
    let count = BAD_RECORDS.fetch_add(1, Ordering::Relaxed) + 1;
    if count.is_power_of_two() {
        let peer = rustix::net::getpeername(socket).ok().flatten();
        tracing::warn!(?peer, ?alert, count, "received an altered TLS record; closing the connection");
    }
}

fn failure(error: rustls::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

fn receive(socket: BorrowedFd<'_>, into: &mut [u8], flags: RecvFlags) -> io::Result<usize> {
    Ok(rustix::net::recv(socket, into, flags)?.0)
}

fn send(socket: BorrowedFd<'_>, bytes: &[u8], flags: SendFlags) -> io::Result<usize> {
    Ok(rustix::net::send(socket, bytes, flags | SendFlags::NOSIGNAL)?)
}

/// Whether a call that failed with `error` may be repeated later.
fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}
