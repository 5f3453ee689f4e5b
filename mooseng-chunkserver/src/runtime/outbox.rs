//! Sends the replies of a connection. An in-memory reply is sent by the thread that produced it, as far as the socket
//! buffer allows; the connection's sender thread does the rest. A stalled receiver therefore blocks no shared thread.
//! RPC metrics are recorded here too, when a request arrives and when its reply has been sent.
//!
//! After `sendfile(2)` the socket still references the file's pages, so a later write would change data in flight. The
//! read permit is therefore held until the receiver has consumed the bytes: it sends its next request, or its machine
//! has acknowledged them and had [`CONSUMED_AFTER`] to copy them. Data that a local receiver has not read by then may
//! still change; it detects that by checksum and retries with server-side verification. An encrypted
//! connection copies the data instead, and releases the permit at once. A slow receiver gets the rest of its reply, and
//! the replies queued behind it, from memory, because a writer that waits for a permit would drop this server's copy.
//!
//! A *read permit* keeps writers away from a copy. Each `FileBytes` holds one until it is dropped.

mod file_payload;
mod reply;

use std::collections::VecDeque;
use std::io::{self, IoSlice, Write as _};
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mooseng_env::{Clock, Condvar};
use mooseng_protocol::frame::{FLAG_ERROR, FLAG_REPLY, Header};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::rpc_metrics::{self, Outcome, RpcMetrics};
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::FrameWriter;
use parking_lot::{Mutex, MutexGuard};

pub(crate) use self::reply::Reply;
use crate::store::{FileBytes, StoreError};
use crate::zero_copy::{COPIED_MAX, SendError};
use mooseng_env::BufferPool;

/// Maximum requests in flight per connection. At the limit the next request is not read.
const IN_FLIGHT_MAX: usize = 256;
/// Maximum reads among them, which bounds the disk buffers that a stalled receiver can hold.
const READS_IN_FLIGHT_MAX: usize = 16;
/// Maximum queued zero-copy replies; beyond it the receiver counts as slow.
const FILES_PENDING_MAX: usize = 4;
/// A receiver whose machine has acknowledged the bytes has read them after this long.
const CONSUMED_AFTER: Duration = Duration::from_millis(20);
/// A receiver that has not consumed its bytes after this long no longer blocks writers, which wait for 2 s.
const CONSUME_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of sent but unconsumed replies.
const UNCONSUMED_MAX: usize = 256;

/// The sending side of a connection.
#[derive(Debug)]
pub(crate) struct Outbox {
    state: Mutex<State>,
    /// Signalled when a request ends or sending stops.
    ended: Condvar,
    /// The sending thread has something to do.
    to_send: Condvar,
    /// The server is closing the connection. Set under the lock of `state`, while no request is in flight.
    retired: AtomicBool,
    writer: Mutex<FrameWriter>,
    encrypted: bool,
    rpc_metrics: Arc<RpcMetrics>,
    clock: Arc<dyn Clock>,
}

/// A request in flight. It must get exactly one reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InFlight {
    header: Header,
    entered: rpc_metrics::InFlight,
}

#[derive(Debug, Default)]
struct State {
    pending: VecDeque<(InFlight, Reply)>,
    /// A thread is sending, and will check `pending` before it stops.
    busy: bool,
    /// A payload has found the socket full, and the queue has not been empty since.
    is_receiver_slow: bool,
    /// A send has failed, so all further replies are dropped.
    broken: bool,
    /// The sender thread ends once `pending` is empty.
    closed: bool,
    in_flight: usize,
    reads_in_flight: usize,
    /// When the last request ended, or the connection began.
    last_active: Duration,
    /// Total payload bytes sent, used as a stream position.
    sent_bytes: u64,
    /// Replies sent with `sendfile` and not known to be consumed.
    unconsumed: VecDeque<Unconsumed>,
}

/// Bytes of a file to which the socket may still refer.
#[derive(Debug)]
struct Unconsumed {
    /// Held only for its read permit.
    _bytes: FileBytes,
    /// The stream position of its end.
    end: u64,
    sent: Instant,
}

impl Outbox {
    /// Creates the sending side of a new connection.
    pub(crate) fn new(writer: FrameWriter, rpc_metrics: Arc<RpcMetrics>, clock: Arc<dyn Clock>) -> Self {
        let state = Mutex::new(State { last_active: clock.monotonic(), ..State::default() });
        let encrypted = writer.socket().is_encrypted();
        let writer = Mutex::new(writer);
        let ended = Condvar::default();
        let to_send = Condvar::default();
        let retired = AtomicBool::new(false);
        Self { state, ended, to_send, retired, writer, encrypted, rpc_metrics, clock }
    }

    /// Registers a request, blocking while too many are in flight. One of the reply methods must end it.
    pub(crate) fn begin_request(&self, header: Header) -> InFlight {
        let request =
            InFlight { header, entered: self.rpc_metrics.enter(header.kind, self.clock.monotonic()) };
        self.release_consumed(true);
        let new_reads = usize::from(is_read(request));
        let full = |state: &mut State| {
            state.in_flight >= IN_FLIGHT_MAX || state.reads_in_flight + new_reads > READS_IN_FLIGHT_MAX
        };
        let mut state = self.lock();
        self.ended.wait_while(&mut state, full);
        state.in_flight += 1;
        state.reads_in_flight += new_reads;
        request
    }

    /// Returns when the connection became idle, or `None` if it is busy.
    pub(crate) fn idle_since(&self) -> Option<Duration> {
        let state = self.lock();
        (state.in_flight == 0 && !state.busy).then_some(state.last_active)
    }

    /// Marks an idle connection as closing. Returns `false` if a request is in flight.
    pub(crate) fn retire(&self) -> bool {
        let state = self.lock();
        let is_idle = state.in_flight == 0 && !state.busy;
        self.retired.fetch_or(is_idle, Ordering::AcqRel);
        is_idle
    }

    /// Whether the connection is closing, so that a new request must be refused.
    pub(crate) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Acquire)
    }

    /// Waits until every request has had its reply.
    pub(crate) fn wait_until_idle(&self) {
        let busy = |state: &mut State| state.in_flight > 0 || state.busy;
        self.ended.wait_while(&mut self.lock(), busy);
    }

    /// Sends the reply to `request`: immediately as far as the socket buffer allows, otherwise on the sender thread.
    pub(crate) fn reply(&self, request: InFlight, reply: Reply) {
        self.enqueue(self.lock(), request, reply);
    }

    fn enqueue(&self, mut state: MutexGuard<'_, State>, request: InFlight, reply: Reply) {
        if state.broken {
            self.end_request(state, request, Outcome::Lost);
            return;
        }
        state.pending.push_back((request, reply));
        if state.busy {
            return;
        }
        if !self.front_is_nonblocking(&state) {
            drop(state);
            self.to_send.notify_one();
            return;
        }
        state.busy = true;
        drop(state);
        self.send_pending(true);
    }

    /// Tells the peer that `request` is progressing, if that is possible without waiting. Otherwise nothing is sent,
    /// and nothing needs to be: the peer is receiving replies, or has yet to read the earlier reports.
    pub(crate) fn report_progress(&self, request: InFlight) {
        let state = self.lock();
        if state.busy || state.broken || !state.pending.is_empty() {
            return;
        }
        let mut writer = self.lock_writer();
        if writer.socket().wait_writable(Duration::ZERO).unwrap_or(false) {
            // An error is ignored, because sending the reply will find the broken connection too.
            drop(writer.send_progress_report(request.header));
        }
    }

    /// Sends an error in place of a reply.
    pub(crate) fn refuse(&self, request: InFlight, error: &CallError) {
        self.reply(request, Reply::Error(error.to_reply()));
    }

    /// Sends file data as the reply payload, zero-copy. For a slow receiver the data is read into memory instead, so
    /// that writers of the file need not wait. If that read fails, the error is returned and no reply is sent.
    pub(crate) fn reply_with_file(
        &self,
        request: InFlight,
        reply: pb::ReadChunkReply,
        bytes: FileBytes,
        buffers: &Arc<BufferPool>,
    ) -> Result<(), StoreError> {
        let is_file = |(_, reply): &&(InFlight, Reply)| matches!(reply, Reply::File(..));
        let state = self.lock();
        let is_slow =
            state.is_receiver_slow || state.pending.iter().filter(is_file).count() >= FILES_PENDING_MAX;
        // A short encrypted reply is cheapest as one write from this thread.
        let is_short_copy = self.encrypted && bytes.length <= COPIED_MAX;
        if !is_slow && !is_short_copy {
            self.enqueue(state, request, Reply::File(reply, bytes));
            return Ok(());
        }
        drop(state);
        let mut buffer = buffers.take(bytes.length);
        if let Err(source) = bytes.file.read_exact_at(&mut buffer, bytes.offset) {
            return Err(bytes.failed(source));
        }
        let length = buffer.len();
        drop(bytes);
        self.reply(request, Reply::Read(reply, Some((buffer, 0, length))));
        Ok(())
    }

    /// Runs the sender thread, which does all sends that may block. Returns after [`Outbox::close`].
    pub(crate) fn send_until_closed(&self) {
        loop {
            // This thread waits while another is sending, or while the queue is empty and the outbox open.
            let idle = |state: &mut State| state.busy || state.pending.is_empty() && !state.closed;
            let mut state = self.lock();
            if state.unconsumed.is_empty() {
                self.to_send.wait_while(&mut state, idle);
            } else {
                self.to_send.wait_while_for(&mut state, idle, CONSUMED_AFTER);
            }
            if state.pending.is_empty() && state.closed && !state.busy {
                return;
            }
            // The timed wait has ended without work to do.
            if state.busy || state.pending.is_empty() {
                drop(state);
                self.release_consumed(false);
                continue;
            }
            state.busy = true;
            drop(state);
            self.send_pending(false);
        }
    }

    /// Releases the permits of consumed replies. `new_request` means that the receiver has just sent a request.
    fn release_consumed(&self, new_request: bool) {
        let mut state = self.lock();
        if state.unconsumed.is_empty() {
            return;
        }
        // A receiver that sends a request with none outstanding has consumed all replies.
        let releases_all = state.broken || new_request && state.in_flight == 0;
        // While another thread is sending, `u64::MAX` counts nothing as acknowledged, and a later call checks again.
        let unsent = match self.writer.try_lock() {
            Some(writer) if !releases_all => writer.socket().unsent_bytes(),
            _ => u64::MAX,
        };
        let acknowledged = state.sent_bytes.saturating_sub(unsent);
        let mut consumed = Vec::new();
        while let Some(first) = state.unconsumed.front() {
            let age = first.sent.elapsed();
            let is_consumed = first.end <= acknowledged && age >= CONSUMED_AFTER;
            let is_over_limit = age >= CONSUME_TIMEOUT || state.unconsumed.len() > UNCONSUMED_MAX;
            let releasable = releases_all || is_consumed || is_over_limit;
            if !releasable {
                break;
            }
            consumed.extend(state.unconsumed.pop_front());
        }
        drop(state);
        // Releasing a permit takes its chunk's lock, so it happens without that of the state.
        drop(consumed);
    }

    /// Lets the sending thread end once its queue is empty.
    pub(crate) fn close(&self) {
        self.lock().closed = true;
        self.to_send.notify_one();
    }

    /// Whether the first reply can be started without blocking.
    fn front_is_nonblocking(&self, state: &State) -> bool {
        match state.pending.front() {
            None
            | Some((
                _,
                Reply::File(..) | Reply::Copied(..) | Reply::Remainder(..) | Reply::Echo(_) | Reply::Group(_),
            )) => false,
            // `send` only begins a payload in memory, and returns what does not fit into the socket as a remainder.
            Some((_, Reply::Read(_, Some(_)))) => true,
            Some(_) => self.lock_writer().socket().wait_writable(Duration::ZERO).unwrap_or(false),
        }
    }

    /// Sends pending replies; with `nonblocking`, stops at the first that may block.
    fn send_pending(&self, nonblocking: bool) {
        loop {
            let mut state = self.lock();
            if state.pending.is_empty() || nonblocking && !self.front_is_nonblocking(&state) {
                state.busy = false;
                if state.pending.is_empty() {
                    state.is_receiver_slow = false;
                }
                let has_work = state.closed || !state.pending.is_empty();
                drop(state);
                self.ended.notify_all();
                if has_work {
                    self.to_send.notify_one();
                }
                return;
            }
            let Some((request, mut reply)) = state.pending.pop_front() else { continue };
            drop(state);
            if !nonblocking && self.may_stall(&reply) {
                reply = reply.into_memory();
                self.release_all_permits();
            }
            let outcome = reply.outcome();
            match self.send(request.header, reply) {
                Ok(Some(remainder)) => self.lock().pending.push_front((request, remainder)),
                sent => self.sent(request, outcome, sent.map(drop)),
            }
        }
    }

    /// Whether sending a reply may block with no bound but the connection's timeout.
    fn may_stall(&self, reply: &Reply) -> bool {
        if matches!(reply, Reply::Remainder(..) | Reply::Group(_)) {
            return true;
        }
        // Even a header waits for room.
        let socket = Arc::clone(self.lock_writer().socket());
        !socket.wait_writable(file_payload::SLOW_AFTER).unwrap_or(false)
    }

    /// Sends a reply. Returns its unsent remainder, which must be sent next.
    fn send(&self, request: Header, reply: Reply) -> Result<Option<Reply>, TransportError> {
        let header = reply_header(request, 0);
        let sent = match reply {
            Reply::Write => self.lock_writer().send(header, &pb::WriteChunkReply {}, &[]),
            Reply::Packed => self.lock_writer().send(header, &pb::WritePackedReply {}, &[]),
            Reply::Sync => self.lock_writer().send(header, &pb::SyncChunkReply {}, &[]),
            Reply::Truncate => self.lock_writer().send(header, &pb::TruncateChunkReply {}, &[]),
            Reply::Done => self.lock_writer().send(header, &pb::Empty {}, &[]),
            Reply::Measured(reply) => self.lock_writer().send(header, &reply, &[]),
            Reply::Quarantine(reply) => self.lock_writer().send(header, &reply, &[]),
            Reply::Group(reply) => self.lock_writer().send(header, &reply, &[]),
            Reply::Echo(reply) => self.lock_writer().send(header, &reply, &[]),
            Reply::Paths(reply) => self.lock_writer().send(header, &reply, &[]),
            Reply::Copy(reply) => self.lock_writer().send(header, &reply, &[]),
            Reply::Backups(reply) => self.lock_writer().send(header, &reply, &[]),
            Reply::BackupData(reply) => self.lock_writer().send(header, &reply, &[]),
            Reply::Restart(reply) => self.lock_writer().send(header, &reply, &[]),
            Reply::Disks(reply) => self.lock_writer().send(header, &reply, &[]),
            Reply::ShortCircuit(reply) => self.lock_writer().send(header, &reply, &[]),
            Reply::Read(reply, None) => self.lock_writer().send(header, &reply, &[]),
            Reply::Read(reply, Some((buffer, from, length))) => {
                let sent = self.lock_writer().begin(header, &reply, &buffer[from..from + length])?;
                self.rpc_metrics.byte_counters().sent(length);
                return Ok(sent.map(|sent| Reply::Remainder(buffer, from + sent..from + length)));
            }
            Reply::Remainder(buffer, remainder) => self.lock_writer().finish(&buffer[remainder]),
            Reply::File(reply, bytes) => self.send_file(header, &reply, bytes),
            Reply::Copied(reply, payload) => {
                self.rpc_metrics.byte_counters().sent(payload.len());
                self.lock_writer().send(header, &reply, &[IoSlice::new(&payload)])
            }
            Reply::Error(error) => self.lock_writer().send(reply_header(request, FLAG_ERROR), &error, &[]),
        };
        sent.map(|()| None)
    }

    fn send_file(
        &self,
        header: Header,
        reply: &pb::ReadChunkReply,
        bytes: FileBytes,
    ) -> Result<(), TransportError> {
        let mut writer = self.lock_writer();
        let length = bytes.length;
        writer.send_before_payload(header, reply, length)?;
        let sent = file_payload::send_briefly(writer.socket(), &bytes);
        let socket = Arc::clone(writer.socket());
        let peer = writer.peer().to_owned();
        drop(writer);
        // A partial payload cannot be retracted, so a failure closes the connection and the client retries.
        let source = match sent {
            Ok(rest) if !rest.is_empty() => {
                drop(bytes);
                self.release_all_permits();
                self.rpc_metrics.byte_counters().sent(length);
                match (&*socket).write_all(&rest) {
                    Ok(()) => return Ok(()),
                    Err(source) => source,
                }
            }
            Ok(_) if self.encrypted => {
                self.rpc_metrics.byte_counters().sent(length);
                return Ok(());
            }
            Ok(_) => {
                self.rpc_metrics.byte_counters().sent(length);
                self.rpc_metrics.byte_counters().zero_copy(length);
                let mut state = self.lock();
                state.sent_bytes += length as u64;
                let end = state.sent_bytes;
                state.unconsumed.push_back(Unconsumed { _bytes: bytes, end, sent: Instant::now() });
                return Ok(());
            }
            Err(SendError::Socket(source)) => source,
            Err(SendError::File(source)) => io::Error::other(bytes.failed(source)),
        };
        Err(TransportError::Io { action: "send to", peer, source })
    }

    /// Lets writers pass a slow receiver, for which the sending thread is about to wait.
    fn release_all_permits(&self) {
        let mut state = self.lock();
        state.is_receiver_slow = true;
        let unconsumed = std::mem::take(&mut state.unconsumed);
        let queued = std::mem::take(&mut state.pending);
        drop(state);
        // Releasing a permit takes its chunk's lock, so it happens without that of the state.
        drop(unconsumed);
        for (request, reply) in queued.into_iter().rev() {
            let reply = reply.into_memory();
            self.lock().pending.push_front((request, reply));
        }
    }

    /// Ends a request whose reply has been sent. The first failure also drops the queued replies and shuts the socket.
    fn sent(&self, request: InFlight, outcome: Outcome, sent: Result<(), TransportError>) {
        let outcome = if sent.is_ok() { outcome } else { Outcome::Lost };
        let mut state = self.lock();
        if let Err(error) = sent
            && !state.broken
        {
            state.broken = true;
            tracing::debug!(%error, "connection lost while replying");
            for (dropped, _) in std::mem::take(&mut state.pending) {
                state.end(dropped);
                self.record_end(dropped, Outcome::Lost);
            }
            let writer = self.lock_writer();
            drop(writer.socket().shutdown(Shutdown::Both));
        }
        self.end_request(state, request, outcome);
    }

    fn end_request(&self, mut state: MutexGuard<'_, State>, request: InFlight, outcome: Outcome) {
        // Update the time before another thread can see the connection as idle.
        state.last_active = self.record_end(request, outcome);
        state.end(request);
        drop(state);
        self.ended.notify_all();
    }

    /// Records the end of a request and returns the current time.
    fn record_end(&self, request: InFlight, outcome: Outcome) -> Duration {
        let now = self.clock.monotonic();
        self.rpc_metrics.leave(request.entered, outcome, now);
        now
    }

    fn lock_writer(&self) -> MutexGuard<'_, FrameWriter> {
        self.writer.lock()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn end(&mut self, request: InFlight) {
        debug_assert!(self.in_flight > 0, "a request gets exactly one reply");
        self.in_flight = self.in_flight.saturating_sub(1);
        self.reads_in_flight = self.reads_in_flight.saturating_sub(usize::from(is_read(request)));
    }
}

fn is_read(request: InFlight) -> bool {
    matches!(request.header.kind, pb::ReadChunkRequest::KIND | pb::ReadChunksRequest::KIND)
}

fn reply_header(request: Header, flags: u16) -> Header {
    Header { flags: FLAG_REPLY | flags, deadline_ms: 0, ..request }
}

#[cfg(test)]
mod tests;
