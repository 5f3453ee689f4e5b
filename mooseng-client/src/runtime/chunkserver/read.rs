//! Reads copies from chunkservers. Requests are sent without waiting, and the reading thread receives the replies. A
//! single request blocks like any other; the thread polls only after a second one is sent, as
//! [`RangeRead`](crate::pure::file::RangeRead) decides.
//!
//! A read that has its data waits for no other server. A connection with a late reply is kept: its next user skips that
//! reply, and until then the reply's arrival shows that the server is responsive again. On a slow link it is closed
//! instead, which stops the transfer.

use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::{Buffer, waits};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::rpc_metrics::Outcome;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::{FrameStream, Socket};
use mooseng_types::{ChunkCause, ReplicaId, ServerId};

use super::ChunkClient;
use super::pool::ServerConnections;
use crate::common::interrupt::{self, POLL_INTERVAL};
use crate::pure::chunk::Fault;
use crate::pure::file::{ReadReply, ReadRequest, Source};
use crate::runtime::trace::{Link, Trace};
use crate::runtime::{messages, wire};

/// A server that sends nothing for this long has timed out, unless a slow link excuses it.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest read that arrives with the first bytes of its reply.
const SHORT: u64 = 16 << 10;
/// The longest wait for the rest of a frame while another server may answer as well.
const FRAME_REST: Duration = Duration::from_millis(8);
/// A reply that has been arriving for this long, the shortest hedge delay, is reported as a slow transfer.
const SLOW_AFTER: Duration = Duration::from_millis(8);

/// The outstanding requests of one read.
#[derive(Debug)]
pub(crate) struct PendingReads<'a> {
    client: &'a ChunkClient,
    /// A server that sends nothing for this long has failed the request.
    timeout: Duration,
    in_flight: Vec<Pending>,
    /// Some data may be from a later version of the chunk than the one that was located.
    pub(crate) may_be_newer: bool,
}

/// Who compares the data with its checksums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verification {
    ByClient,
    /// The server verifies every block too.
    AlsoByServer,
}

/// Which connection a request uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Connect {
    IdleOrNew,
    Anew,
}

/// A request whose reply is not complete yet.
#[derive(Debug)]
struct Pending {
    wanted: ReadRequest,
    verification: Verification,
    server_id: ServerId,
    server: Arc<ServerConnections>,
    stream: FrameStream,
    /// The connection was idle before: the server may have closed it meanwhile.
    was_idle: bool,
    request: u64,
    trace: Trace,
    reply: Option<pb::ReadChunkReply>,
    payload: Option<Buffer>,
    /// Payload bytes received.
    filled: usize,
    /// Time since data last arrived.
    silent: Duration,
    sent_at: Duration,
    /// When the reply began to arrive, if it did not arrive at once.
    arriving_since: Option<Duration>,
}

type Reply = (pb::ReadChunkReply, Bytes);

impl Pending {
    /// Receives available data, waiting at most `wait` per step. Returns `None` if the reply is incomplete. With
    /// `is_only_request` it continues for up to `wait` while data arrives; otherwise only while data is buffered in
    /// user space, which polling would not report.
    fn receive(
        &mut self,
        wait: Duration,
        is_only_request: bool,
        client: &ChunkClient,
    ) -> Result<Option<Reply>, CallError> {
        self.stream.reader().set_timeout(Some(wait))?;
        let mut until = None;
        loop {
            match self.receive_step(client) {
                Ok(()) => self.silent = Duration::ZERO,
                Err(CallError::Transport(TransportError::TimedOut { .. })) => {
                    self.silent += wait;
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
            let is_complete = self.payload.as_ref().is_some_and(|payload| self.filled == payload.len());
            if is_complete && let (Some(reply), Some(payload)) = (self.reply.take(), self.payload.take()) {
                return Ok(Some((reply, Bytes::from_owner(payload))));
            }
            if self.stream.reader().has_buffered() {
                continue;
            }
            let now = client.clock.monotonic();
            let lasted = now.saturating_sub(*self.arriving_since.get_or_insert(now));
            if lasted >= SLOW_AFTER {
                client.hedging().moving(self.server_id, lasted, now);
            }
            if !is_only_request {
                return Ok(None);
            }
            let deadline = *until.get_or_insert(now + wait);
            if now >= deadline {
                return Ok(None);
            }
        }
    }

    fn receive_step(&mut self, client: &ChunkClient) -> Result<(), CallError> {
        if let Some(payload) = &mut self.payload {
            let rest = payload.get_mut(self.filled..).unwrap_or_default();
            self.filled += self.stream.reader().read_some_payload(rest)?;
        } else {
            self.reply = Some(wire::receive_reply::<pb::ReadChunkRequest>(&mut self.stream, self.request)?);
            self.payload = Some(client.buffers.take_unbounded(self.stream.reader().payload_left()));
        }
        Ok(())
    }
}

impl<'a> PendingReads<'a> {
    /// Creates a read without requests.
    pub(crate) fn new(client: &'a ChunkClient, timeout: Duration) -> Self {
        Self { client, timeout, in_flight: Vec::new(), may_be_newer: false }
    }

    /// Requests up to 1 MiB of a chunk from one of the source's servers. Returns a result only for a short-circuit read
    /// or a failure to send.
    pub(crate) fn request(&mut self, source: &Source, wanted: ReadRequest) -> Option<ReadReply> {
        let local = self.client.read_locally(source, wanted);
        if local.is_some() {
            self.may_be_newer = true;
            return local;
        }
        self.send(source, wanted, Verification::ByClient, Connect::IdleOrNew).err().map(ReadReply::Fault)
    }

    /// Waits for a reply, at most `wait` and [`POLL_INTERVAL`], and returns it with the server's position in the
    /// source. Data is verified block by block; on a mismatch the server is asked to verify its copy. Returns `None` if
    /// no reply is complete yet, or if a request was sent again.
    pub(crate) fn wait_for_reply(
        &mut self,
        source: &Source,
        wait: Option<Duration>,
    ) -> Option<(usize, ReadReply)> {
        let wait = wait.map_or(POLL_INTERVAL, |wait| wait.min(POLL_INTERVAL));
        let (index, result) = self.receive_any(wait).or_else(|| self.find_timed_out())?;
        let mut pending = self.in_flight.swap_remove(index);
        self.client.metrics.leave(pending.trace, Link::of(&mut pending.stream), Outcome::of(&result));
        let wanted = pending.wanted;
        let placement = source.servers.get(wanted.place)?;

        // `Ok` means that the request was sent again, and `Err` is the fault that ends it.
        let resent = match result {
            // The server may have closed the connection while it was idle, which says nothing about its copy.
            Err(CallError::Transport(TransportError::Closed { .. } | TransportError::Io { .. }))
                if pending.was_idle =>
            {
                pending.server.clear_idle();
                self.send(source, wanted, pending.verification, Connect::Anew)
            }
            Err(error) => {
                tracing::debug!(chunk = %source.chunk.chunk, server = %placement.server, %error, "read");
                if !matches!(error, CallError::Transport(_)) {
                    pending.server.release(pending.stream);
                }
                Err(Fault::of(&error).cause)
            }
            // An earlier release returns a shard of any newer layout.
            Ok((reply, _)) if !source.accepts(reply.version) => {
                pending.server.release(pending.stream);
                Err(ChunkCause::Stale)
            }
            Ok((reply, payload)) => {
                self.client.note_round_trip(placement.server, pending.stream.socket(), pending.sent_at);
                pending.server.release(pending.stream);
                self.may_be_newer |= reply.version != source.chunk.version.raw();
                self.client.metrics.moved().received(payload.len());
                self.client.note_transfer(placement.server, payload.len(), pending.sent_at);

                let verified = verify(source, wanted, &reply, payload);
                match &verified {
                    ReadReply::Bytes { damaged, .. }
                        if !damaged.is_empty() && pending.verification == Verification::ByClient =>
                    {
                        tracing::warn!(
                            chunk = %source.chunk.chunk, server = %placement.server, blocks = ?damaged,
                            "checksum mismatch; retrying with server-side verification"
                        );
                        // Retry with server-side verification. That reply is final, and the server reports any damage
                        // itself.
                        self.send(source, wanted, Verification::AlsoByServer, Connect::IdleOrNew)
                    }
                    _ => return Some((wanted.place, verified)),
                }
            }
        };
        match resent {
            Ok(()) => None,
            Err(cause) => Some((wanted.place, ReadReply::Fault(cause))),
        }
    }

    /// Returns the index in `in_flight` of a request whose server has been silent for too long, with its error.
    fn find_timed_out(&mut self) -> Option<(usize, Result<Reply, CallError>)> {
        for pending in &mut self.in_flight {
            self.client.metrics.waiting(&mut pending.trace, Link::of(&mut pending.stream));
        }
        let index = self.in_flight.iter().position(|pending| self.has_timed_out(pending))?;
        let peer = self.in_flight.get_mut(index)?.stream.reader().peer().to_owned();
        // Read-ahead gives up sooner, which is no fault.
        if self.timeout >= READ_TIMEOUT {
            tracing::warn!(kind = pb::ReadChunkRequest::NAME, server = peer, "a request timed out");
        }
        let deadline_ms = u64::try_from(self.timeout.as_millis()).unwrap_or(u64::MAX);
        Some((index, Err(TransportError::TimedOut { peer, deadline_ms }.into())))
    }

    fn has_timed_out(&self, pending: &Pending) -> bool {
        let now = self.client.clock.monotonic();
        pending.silent >= self.timeout + self.client.hedging().congestion.allowance(pending.server_id, now)
    }

    /// Returns the first complete reply and its index in `in_flight`.
    fn receive_any(&mut self, wait: Duration) -> Option<(usize, Result<Reply, CallError>)> {
        if let [one] = &mut self.in_flight[..] {
            match one.wanted.length {
                0..=SHORT => waits::begin_reading(one.stream.socket().as_fd()),
                _ => waits::begin(),
            }
            return one.receive(wait, true, self.client).transpose().map(|result| (0, result));
        }
        waits::begin();
        let sockets: Vec<_> = self.in_flight.iter().map(|pending| pending.stream.socket()).collect();
        let ready = Socket::readable(&sockets, wait).unwrap_or_default();
        if ready.is_empty() {
            for pending in &mut self.in_flight {
                pending.silent += wait;
            }
        }
        // Read from each in turn, so that a slow sender does not delay the others.
        ready.into_iter().find_map(|at| {
            let pending = self.in_flight.get_mut(at)?;
            let result = pending.receive(FRAME_REST, false, self.client).transpose()?;
            Some((at, result))
        })
    }

    /// Sends a request without waiting for the reply.
    fn send(
        &mut self,
        source: &Source,
        wanted: ReadRequest,
        verification: Verification,
        connect: Connect,
    ) -> Result<(), ChunkCause> {
        let placement = source.servers.get(wanted.place).ok_or(ChunkCause::NoCopy)?;
        let request = messages::read_chunk(source, wanted, verification == Verification::AlsoByServer);
        let server = self.client.server(&placement.address);
        let sent_on = |mut stream: FrameStream| {
            let id = stream.send(&request, &[], Duration::ZERO)?;
            Ok::<_, CallError>((stream, id))
        };

        let idle = if connect == Connect::IdleOrNew { server.take_idle() } else { None };
        let on_idle = idle.and_then(|stream| sent_on(stream).ok());
        let was_idle = on_idle.is_some();
        let link = Link::to(&placement.address);
        let mut trace = self.client.metrics.enter::<pb::ReadChunkRequest>(link);
        let sent = match on_idle {
            Some(sent) => Ok(sent),
            None => {
                let timers = self.client.timers.get();
                let timeout = if wanted.others { timers.brief_connect() } else { timers.connect() };
                let keep_waiting = &mut || interrupt::check().is_ok();
                self.client.dial_while(placement, timeout, keep_waiting).and_then(sent_on)
            }
        };

        let (mut stream, request) = match sent {
            Ok(sent) => sent,
            Err(error) => {
                self.client.metrics.leave(trace, link, Outcome::of_error(&error));
                // Log once per outage, not for each retry.
                if !self.client.hedging().avoids(placement.server) {
                    tracing::warn!(address = placement.address, %error, "failed to send a read to a chunkserver; trying other copies");
                }
                return Err(Fault::of(&error).cause);
            }
        };
        trace.sent(request, Link::of(&mut stream));
        self.in_flight.push(Pending {
            wanted,
            verification,
            server_id: placement.server,
            server,
            stream,
            was_idle,
            request,
            trace,
            reply: None,
            payload: None,
            filled: 0,
            silent: Duration::ZERO,
            sent_at: self.client.clock.monotonic(),
            arriving_since: None,
        });
        Ok(())
    }
}

/// Compares a payload with its checksums. The payload is not used before this.
fn verify(source: &Source, wanted: ReadRequest, reply: &pb::ReadChunkReply, payload: Bytes) -> ReadReply {
    let chunk = source.chunk.chunk;
    let replica = ReplicaId::new(chunk, wanted.index).unwrap_or(ReplicaId::full_copy(chunk));
    let payload = (u64::from(reply.offset), payload);
    let range = (wanted.offset, wanted.length);
    ReadReply::verified(replica, payload, &reply.checksums, u64::from(reply.copy_length), range)
}

impl Drop for PendingReads<'_> {
    fn drop(&mut self) {
        for mut pending in self.in_flight.drain(..) {
            self.client.metrics.leave(pending.trace, Link::of(&mut pending.stream), Outcome::Lost);
            // On a fast link the connection is kept for its late reply. That check reads the clock, which the embedding
            // program supplies and which may have caused a panic, so it is skipped while unwinding.
            if !std::thread::panicking() && self.client.link_allowance() < POLL_INTERVAL {
                pending.server.park(pending.stream);
            }
        }
    }
}
