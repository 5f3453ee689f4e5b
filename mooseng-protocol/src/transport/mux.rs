//! A multiplexed connection: requests are pipelined, replies arrive in any order, and the peer may push.

use std::collections::HashMap;
use std::io::{ErrorKind, IoSlice};
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::stream::decode_reply;
use super::{FrameReader, FrameStream, FrameWriter, Socket, Traffic};
use crate::frame::{FLAG_ONE_WAY, FLAG_REPLY, Frame, Header};
use crate::handshake::Caller;
use crate::pb;
use crate::rpc::Rpc;
use crate::status::{CallError, TransportError};

/// Maximum requests in flight per connection; further ones fail as unavailable.
pub const CALLS_MAX: usize = 4096;

/// The most renewals of one timeout. The limit ends a stuck request even on a connection that keeps moving data.
const RENEWALS_MAX: u32 = 30;

/// A reply and its payload.
type WithPayload<T> = Result<(T, Vec<u8>), CallError>;

/// Receives a reply and its payload.
type Done = Box<dyn FnOnce(Result<(Frame, Vec<u8>), CallError>) + Send>;

/// The id of a request that was sent, and the receiver of its reply.
type Call = (u64, Receiver<WithPayload<Frame>>);

/// A connection shared by many callers. Dropping it closes the connection, answers every waiting call with an error,
/// and waits for the reader thread (unless dropped by that thread itself).
pub struct Mux {
    writer: Mutex<FrameWriter>,
    /// Allows closing while a sender is blocked.
    socket: Arc<Socket>,
    waiting: Arc<Mutex<Waiting>>,
    next_request: AtomicU64,
    reader: Option<JoinHandle<()>>,
    peer: Arc<str>,
}

#[derive(Default)]
struct Waiting {
    calls: HashMap<u64, Done>,
    closed: bool,
}

impl std::fmt::Debug for Mux {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mux").field("peer", &self.peer).finish_non_exhaustive()
    }
}

impl Mux {
    /// Connects to `address` as [`FrameStream::connect`] does, and starts the reader thread. `on_push` is called
    /// there with the kind and body of every frame that is not a reply, and once with kind 0 when the connection ends;
    /// it must not wait for an answer on this connection.
    pub fn connect(
        address: &str,
        caller: &Caller,
        timeout: Duration,
        on_push: impl FnMut(u16, Bytes) + Send + 'static,
    ) -> Result<(Arc<Self>, pb::HelloReply), CallError> {
        let (stream, reply) = FrameStream::connect(address, caller, timeout)?;
        let (mut reader, writer) = stream.split();
        reader.set_timeout(None)?;
        let socket = Arc::clone(writer.socket());
        let peer: Arc<str> = reader.peer().into();
        let waiting = Arc::new(Mutex::new(Waiting::default()));
        let for_thread = Arc::clone(&waiting);
        let thread = std::thread::Builder::new()
            .name("mux".into())
            .spawn(move || read_until_closed(reader, &for_thread, on_push))
            .map_err(|source| TransportError::Io {
                action: "start a reader for",
                peer: address.to_owned(),
                source,
            })?;
        let mux = Self {
            writer: Mutex::new(writer),
            socket,
            waiting,
            next_request: AtomicU64::new(1),
            reader: Some(thread),
            peer,
        };
        Ok((Arc::new(mux), reply))
    }

    /// Sends `request`; `done` is called exactly once: with the reply on the reader thread, or with an error on
    /// whichever thread finds the connection broken (this one included). It must not block.
    pub fn start<R: Rpc>(
        &self,
        request: &R,
        payload: &[IoSlice<'_>],
        done: impl FnOnce(Result<R::Reply, CallError>) + Send + 'static,
    ) {
        let peer = Arc::clone(&self.peer);
        self.start_raw(
            request,
            payload,
            Box::new(move |frame| done(frame.and_then(|(f, _)| decode_reply::<R>(&f, &peer)))),
        );
    }

    /// Sends `request` and waits for its reply, at most `timeout` unless a slow link is still carrying requests then. On
    /// a time-out it is not known whether the request was done; the connection stays usable.
    pub fn call<R: Rpc>(
        &self,
        request: &R,
        payload: &[IoSlice<'_>],
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        let is_sending = |before: &Traffic, after: &Traffic| {
            after.acknowledged_bytes > before.acknowledged_bytes && after.is_backlogged()
        };
        let (frame, _payload) = self.wait(self.begin(request, payload), timeout, is_sending)?;
        decode_reply::<R>(&frame, &self.peer)
    }

    /// Like [`Self::call`], for a request whose reply has a payload. Payloads queue on a slow link, so the timeout is
    /// renewed while data arrives.
    pub fn call_for_payload<R: Rpc>(
        &self,
        request: &R,
        timeout: Duration,
    ) -> Result<(R::Reply, Vec<u8>), CallError> {
        self.wait_for_payload::<R>(self.begin(request, &[]), timeout)
    }

    /// Like [`Self::call_for_payload`], but sends all requests before it waits. After one has timed out, it does not
    /// wait for the later ones.
    #[doc(hidden)]
    pub fn call_all_for_payload<R: Rpc>(
        &self,
        requests: &[R],
        mut timeout: Duration,
    ) -> Vec<WithPayload<R::Reply>> {
        let calls: Vec<_> = requests.iter().map(|request| self.begin(request, &[])).collect();
        let wait = |call| {
            let result = self.wait_for_payload::<R>(call, timeout);
            if matches!(result, Err(CallError::Transport(_))) {
                timeout = Duration::ZERO;
            }
            result
        };
        calls.into_iter().map(wait).collect()
    }

    fn wait_for_payload<R: Rpc>(
        &self,
        call: Call,
        timeout: Duration,
    ) -> Result<(R::Reply, Vec<u8>), CallError> {
        let is_receiving = |before: &Traffic, after: &Traffic| after.received_bytes > before.received_bytes;
        let (frame, payload) = self.wait(call, timeout, is_receiving)?;
        Ok((decode_reply::<R>(&frame, &self.peer)?, payload))
    }

    fn begin<R: Rpc>(&self, request: &R, payload: &[IoSlice<'_>]) -> Call {
        let (sender, receiver) = sync_channel(1);
        let done: Done = Box::new(move |frame| {
            // The receiver is gone when the caller has stopped waiting.
            drop(sender.try_send(frame));
        });
        (self.start_raw(request, payload, done), receiver)
    }

    /// Waits for a reply. The timeout is renewed if `has_progressed`, given the counters at its start and at its end.
    fn wait(
        &self,
        (id, receiver): Call,
        timeout: Duration,
        has_progressed: impl Fn(&Traffic, &Traffic) -> bool,
    ) -> Result<(Frame, Vec<u8>), CallError> {
        let mut received = Err(RecvTimeoutError::Timeout);
        for _ in 0..=RENEWALS_MAX {
            let before = self.traffic();
            received = receiver.recv_timeout(timeout);
            if received.is_ok() || !has_progressed(&before, &self.traffic()) {
                break;
            }
        }
        match received {
            Ok(reply) => reply,
            Err(_) => {
                self.waiting.lock().calls.remove(&id);
                let deadline_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
                Err(TransportError::TimedOut { peer: self.peer.to_string(), deadline_ms }.into())
            }
        }
    }

    /// Sends `request` without expecting a reply.
    pub fn send_one_way<R: Rpc>(&self, request: &R) -> Result<(), TransportError> {
        let header = Header { kind: R::KIND, flags: FLAG_ONE_WAY, ..Header::default() };
        let sent = self.writer.lock().send(header, request, &[]);
        if sent.is_err() {
            self.close();
        }
        sent
    }

    /// Whether the connection has ended.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.waiting.lock().closed
    }

    /// See [`Socket::is_superseded`].
    #[doc(hidden)]
    #[must_use]
    pub fn is_superseded(&self) -> bool {
        self.socket.is_superseded()
    }

    /// Returns what the connection has moved so far.
    #[doc(hidden)]
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.socket.traffic()
    }

    /// The other side's address.
    #[must_use]
    pub fn peer(&self) -> &str {
        &self.peer
    }

    /// Ends the connection: every waiting call gets an error.
    pub fn close(&self) {
        // An error means that the socket is already closed.
        drop(self.socket.shutdown(Shutdown::Both));
        fail_all(&self.waiting, || TransportError::Closed { peer: self.peer.to_string() });
    }

    /// Makes the connection end if the peer's kernel leaves sent data unacknowledged for `timeout`.
    #[doc(hidden)]
    pub fn set_user_timeout(&self, timeout: Duration) -> std::io::Result<()> {
        self.socket.set_user_timeout(timeout)
    }

    /// See [`Socket::discard_on_close`].
    #[doc(hidden)]
    pub fn discard_on_close(&self) -> std::io::Result<()> {
        self.socket.discard_on_close()
    }

    /// Registers `done`, sends the request, and returns its id. A failure, too, is reported through `done`.
    fn start_raw<R: Rpc>(&self, request: &R, payload: &[IoSlice<'_>], done: Done) -> u64 {
        let id = self.next_request.fetch_add(1, Ordering::Relaxed);
        {
            let mut waiting = self.waiting.lock();
            if waiting.closed || waiting.calls.len() >= CALLS_MAX {
                let closed = waiting.closed;
                drop(waiting);
                done(Err(if closed {
                    TransportError::Closed { peer: self.peer.to_string() }.into()
                } else {
                    CallError::Unavailable { message: format!("{CALLS_MAX} requests wait for {}", self.peer) }
                }));
                return id;
            }
            waiting.calls.insert(id, done);
        }
        let header = Header { kind: R::KIND, flags: 0, request: id, deadline_ms: 0 };
        let sent = self.writer.lock().send(header, request, payload);
        if let Err(error) = sent {
            // `WouldBlock` means that the write has timed out. The earlier requests are still in the socket, and may
            // arrive. Callers could take them for undelivered if they failed as `Closed`, so they fail as `TimedOut`.
            if matches!(&error, TransportError::Io { source, .. } if source.kind() == ErrorKind::WouldBlock) {
                fail_all(&self.waiting, || TransportError::TimedOut {
                    peer: self.peer.to_string(),
                    deadline_ms: 0,
                });
            }
            self.close();
        }
        id
    }
}

impl Drop for Mux {
    fn drop(&mut self) {
        self.close();
        if let Some(reader) = self.reader.take()
            && reader.thread().id() != std::thread::current().id()
            && reader.join().is_err()
        {
            tracing::error!(peer = &*self.peer, "a connection's reader panicked");
        }
    }
}

fn read_until_closed(mut reader: FrameReader, waiting: &Mutex<Waiting>, mut on_push: impl FnMut(u16, Bytes)) {
    let error = loop {
        let frame = match reader.receive() {
            Ok(frame) => frame,
            Err(error) => break error,
        };
        if frame.header.flags & FLAG_REPLY == 0 {
            on_push(frame.header.kind, frame.body);
            continue;
        }
        let mut payload = vec![0; reader.payload_left()];
        if let Err(error) = reader.read_payload(&mut payload) {
            break error;
        }
        // The block releases the lock before `done` runs. A call that has timed out has no entry any more.
        if let Some(done) = { waiting.lock().calls.remove(&frame.header.request) } {
            done(Ok((frame, payload)));
        }
    };
    tracing::debug!(peer = reader.peer(), %error, "connection ended");
    fail_all(waiting, || TransportError::Closed { peer: reader.peer().to_owned() });
    on_push(0, Bytes::new());
}

/// Marks the connection as closed, and fails every waiting call.
fn fail_all(waiting: &Mutex<Waiting>, error: impl Fn() -> TransportError) {
    let calls = {
        let mut waiting = waiting.lock();
        waiting.closed = true;
        std::mem::take(&mut waiting.calls)
    };
    for done in calls.into_values() {
        done(Err(error().into()));
    }
}
