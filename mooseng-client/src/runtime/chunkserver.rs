//! Calls chunkservers: connection pools and write chains. Reads are in `chunkserver/read.rs`.
//!
//! Each running request has its own connection, so eight pieces in flight to one server use eight connections and no
//! reply passes through another thread.

pub(crate) mod copy;
mod dial;
mod exchange;
mod gathered;
mod group;
pub(crate) mod pool;
pub(crate) mod read;
pub(crate) mod short_circuit;
mod wait;

use std::collections::HashMap;
use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mooseng_env::{Buffer, BufferPool, Clock};
use mooseng_protocol::handshake::HANDSHAKE_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::{FrameStream, Socket};
use mooseng_types::{ChunkCause, ServerId};
use parking_lot::{Mutex, MutexGuard};

use self::exchange::{Repetition, abandon};
use self::pool::ServerConnections;
use self::short_circuit::LocalCopies;
use self::wait::Wait;
use super::messages::WriteOptions;
use super::metrics::RpcMetrics;
use super::timers::SharedTimers;
use super::wire::Identity;
use super::{messages, wire};
use crate::common::config::ClientConfig;
use crate::pure::chunk::{Fault, Grant, Placement};
use crate::pure::file::{HedgePolicy, RangeRead, ReadReply, ReadRequest, Source, Split, WriteJob};
use crate::pure::rpc::Timers;
use crate::pure::rpc::congestion::{BULK_BYTES, QUEUE_DELAY_MIN};

/// How long a write may make no progress. A silent server of the chain is cut off sooner, by the server before it.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// A sync waits for the slowest disk of the chain.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// If a short-circuit descriptor does not arrive within this time, a normal read is used.
const DESCRIPTOR_TIMEOUT: Duration = Duration::from_millis(50);
/// Servers remembered; more addresses than any cluster has, in case they keep changing.
const SERVERS_MAX: usize = 4096;

/// A request awaiting its reply, or the failure to send it, and its connection.
type Sent<'a> = (Result<wire::Sent<'a>, CallError>, FrameStream);

/// The client of all chunkservers, shared by all threads.
#[derive(Debug)]
pub(crate) struct ChunkClient {
    identity: Identity,
    pub(crate) metrics: Arc<RpcMetrics>,
    servers: Mutex<HashMap<String, Arc<ServerConnections>>>,
    hedging: Mutex<HedgePolicy>,
    timers: SharedTimers,
    clock: Arc<dyn Clock>,
    /// Buffers for read data and for the parity of writes.
    pub(crate) buffers: Arc<BufferPool>,
    /// `None` if short-circuit reads are disabled.
    local: Option<LocalCopies>,
}

impl ChunkClient {
    pub(crate) fn new(
        identity: Identity,
        metrics: Arc<RpcMetrics>,
        clock: Arc<dyn Clock>,
        buffers: Arc<BufferPool>,
        config: &ClientConfig,
    ) -> Self {
        let local = config.local_reads.then(|| LocalCopies::new(Arc::clone(&clock)));
        Self {
            identity,
            metrics,
            servers: Mutex::default(),
            hedging: Mutex::default(),
            timers: SharedTimers::new(Timers::default()),
            clock,
            buffers,
            local,
        }
    }

    /// Adapts to the cluster's round-trip time.
    pub(crate) fn set_timers(&self, timers: Timers) {
        self.timers.set(timers);
        self.hedging().set_timers(timers);
    }

    /// Releases idle memory, connections and short-circuit descriptors.
    pub(crate) fn trim(&self) {
        let now = self.clock.monotonic();
        let servers: Vec<_> = self.servers.lock().values().cloned().collect();
        for server in &servers {
            server.expire(now, self.timers.get().idle_connection());
        }
        self.buffers.trim();
        if let Some(local) = &self.local {
            local.release();
        }
    }

    /// Reads directly from a copy's file if it is on this machine.
    pub(crate) fn read_locally(&self, source: &Source, wanted: ReadRequest) -> Option<ReadReply> {
        let placement = source.servers.get(wanted.place)?;
        let request_descriptor = |request: &pb::LendCopyRequest| self.request_descriptor(placement, request);
        let result = self.local.as_ref()?.read(source, wanted, &self.buffers, request_descriptor);
        if let Some(ReadReply::Bytes { bytes, .. }) = &result {
            self.metrics.moved().received(bytes.len());
            self.metrics.moved().zero_copy(bytes.len());
        }
        result
    }

    /// Requests a short-circuit descriptor. A timeout is not held against the server, because reads handle slow servers
    /// themselves.
    fn request_descriptor(
        &self,
        placement: &Placement,
        request: &pb::LendCopyRequest,
    ) -> Option<pb::LendCopyReply> {
        let server = self.server(&placement.address);
        let is_far = || server.is_in_other_region.load(Ordering::Relaxed);
        if is_far() {
            return None;
        }
        let mut stream = server
            .take_idle()
            .or_else(|| self.dial_once(placement, DESCRIPTOR_TIMEOUT, &mut || true).ok())?;
        // A new connection may have just revealed the server's region.
        if is_far() {
            server.release(stream);
            return None;
        }
        let result = wire::call(&self.metrics, &mut stream, request, DESCRIPTOR_TIMEOUT, || false);
        match result {
            Err(CallError::Transport(TransportError::TimedOut { .. })) => server.park(stream),
            Err(CallError::Transport(_)) => server.clear_idle(),
            _ => server.release(stream),
        }
        result.ok()
    }

    /// Writes `data` at `offset` of a chunk on every server of the chain, or sends each server its shard.
    pub(crate) fn write(
        &self,
        grant: &Grant,
        offset: u64,
        data: &[u8],
        options: WriteOptions,
    ) -> Result<(), Fault> {
        if let Some(code) = grant.code() {
            let split = Split::with_memory(code, data, |length| self.buffers.take_unbounded(length));
            return self.write_shards(grant, offset, &split, options);
        }
        let request = messages::write_chunk(grant, offset, data, options);
        let timeout = if options.sync { SYNC_TIMEOUT } else { WRITE_TIMEOUT };
        let payload = [IoSlice::new(data)];
        self.chain_call(grant, &request, if data.is_empty() { &[] } else { &payload }, timeout)
    }

    /// Punches a hole on every server of the chain.
    pub(crate) fn punch(&self, job: &WriteJob, options: WriteOptions) -> Result<(), Fault> {
        let timeout = if options.sync { SYNC_TIMEOUT } else { WRITE_TIMEOUT };
        self.chain_call(&job.grant, &messages::sparse::punch_chunk(job, options), &[], timeout)
    }

    /// Writes the shards. A sync finishes a shard, so it is a separate request.
    fn write_shards(
        &self,
        grant: &Grant,
        offset: u64,
        split: &Split<'_, Buffer>,
        options: WriteOptions,
    ) -> Result<(), Fault> {
        let without_sync = WriteOptions { sync: false, ..options };
        let blocks: Vec<_> = grant
            .reachable()
            .map(|(position, placement)| (position, placement, split.shard(position)))
            .collect();
        let requests = blocks.iter().map(|(position, placement, blocks)| {
            let payload = blocks.iter().map(|block| IoSlice::new(block)).collect();
            (*placement, messages::write_part(grant, *position, offset, blocks, without_sync), payload)
        });
        self.call_each(grant, requests.collect(), WRITE_TIMEOUT)?;
        if options.sync { self.sync(grant) } else { Ok(()) }
    }

    /// Sends each server its request, then receives the replies in turn.
    fn call_each<R: Rpc>(
        &self,
        grant: &Grant,
        requests: Vec<(&Placement, R, Vec<IoSlice<'_>>)>,
        timeout: Duration,
    ) -> Result<(), Fault> {
        self.ensure_responsive(grant)?;
        let mut started = Vec::with_capacity(requests.len());
        for (placement, request, payload) in &requests {
            let mut wait = Wait::new(self, placement, timeout);
            // A server without an idle connection gets its request later, in `call`.
            let sent = self.server(&placement.address).take_idle().map(|mut stream| {
                let socket = Arc::clone(stream.writer().socket());
                let keep_waiting = || wait.may_continue(&socket);
                let sent = wire::Sent::send_while(
                    &self.metrics,
                    &mut stream,
                    &placement.address,
                    request,
                    payload,
                    keep_waiting,
                );
                (sent, stream)
            });
            started.push((wait, sent));
        }
        // Receive all replies even after a failure, and return the first fault.
        let mut outcome = Ok(());
        for ((placement, request, payload), (wait, sent)) in requests.iter().zip(started) {
            let done = self.call(grant, request, payload, wait, sent);
            if let Err(fault) = done
                && outcome.is_ok()
            {
                outcome = Err(fault.or_of(placement.server));
            }
        }
        outcome
    }

    /// Makes a chunk durable on every server of the chain, or all its shards.
    pub(crate) fn sync(&self, grant: &Grant) -> Result<(), Fault> {
        if grant.parts.is_some() {
            let requests = grant
                .reachable()
                .map(|(position, placement)| (placement, messages::sync_shard(grant, position), Vec::new()));
            return self.call_each(grant, requests.collect(), SYNC_TIMEOUT);
        }
        self.chain_call(grant, &messages::sync_chunk(grant), &[], SYNC_TIMEOUT)
    }

    /// Truncates or extends a chunk to `length` on every server of the chain, waiting for their disks.
    pub(crate) fn truncate(&self, grant: &Grant, length: u64) -> Result<(), Fault> {
        self.chain_call(grant, &messages::truncate_chunk(grant, length), &[], SYNC_TIMEOUT)
    }

    /// Locks the hedging policy, which tracks server latency.
    pub(crate) fn hedging(&self) -> MutexGuard<'_, HedgePolicy> {
        self.hedging.lock()
    }

    /// Begins a round of a read. Avoided servers that have replied meanwhile become eligible again.
    pub(crate) fn begin(&self, read: &mut RangeRead, source: &Source) {
        let avoided: Vec<_> = {
            let hedging = self.hedging();
            source.servers.iter().filter(|placement| hedging.avoids(placement.server)).collect()
        };
        for placement in avoided {
            if self.server(&placement.address).has_late_reply() {
                self.hedging().responded(placement.server);
            }
        }
        read.begin(source, &mut self.hedging(), self.clock.monotonic());
    }

    pub(crate) fn server(&self, address: &str) -> Arc<ServerConnections> {
        let mut servers = self.servers.lock();
        if let Some(server) = servers.get(address) {
            return Arc::clone(server);
        }
        if servers.len() >= SERVERS_MAX {
            servers.clear();
        }
        Arc::clone(servers.entry(address.to_owned()).or_default())
    }

    fn chain_call<R: Rpc>(
        &self,
        grant: &Grant,
        request: &R,
        payload: &[IoSlice<'_>],
        timeout: Duration,
    ) -> Result<(), Fault> {
        let Some(first) = grant.servers.first() else {
            return Err(Fault { server: None, cause: ChunkCause::NoCopy });
        };
        self.ensure_responsive(grant)?;
        self.call(grant, request, payload, Wait::new(self, first, timeout), None)
    }

    /// Calls the first server of a chain, or a shard's server. The request may already have been `sent`.
    fn call<R: Rpc>(
        &self,
        grant: &Grant,
        request: &R,
        payload: &[IoSlice<'_>],
        mut wait: Wait<'_>,
        sent: Option<Sent<'_>>,
    ) -> Result<(), Fault> {
        let first = wait.at;
        let early_reply = sent.and_then(|sent| self.receive_reply::<R>(sent, &mut wait));
        let result = match early_reply {
            Some(result) => result,
            None => self.exchange_with_first(grant, request, payload, &mut wait),
        };

        let now = self.clock.monotonic();
        match result {
            // A server replies only after the next one has, so the whole chain has executed the request.
            Ok(_) => {
                self.server(&first.address).liveness.lock().responded(now);
                self.note_transfer(first.server, payload.iter().map(|slice| slice.len()).sum(), wait.begun);
                Ok(())
            }
            Err(error) => Err(self.record_chain_failure(grant, R::NAME, &error, &wait, now)),
        }
    }

    /// Sends a request to the server that `wait` is for, and waits for the reply.
    fn exchange_with_first<R: Rpc>(
        &self,
        grant: &Grant,
        request: &R,
        payload: &[IoSlice<'_>],
        wait: &mut Wait<'_>,
    ) -> Result<R::Reply, CallError> {
        let first = wait.at;
        let is_forwarded = grant.parts.is_none() && grant.servers.len() > 1;
        let repetition = if is_forwarded { Repetition::Forbidden } else { Repetition::Allowed };
        self.with_stream(first, repetition, |stream| {
            wait.restart();
            let socket = Arc::clone(stream.writer().socket());
            let slice = self.timers.get().probe_after();
            let keep_waiting = || wait.may_continue(&socket);
            wire::call_while(&self.metrics, stream, &first.address, request, payload, slice, keep_waiting)
                .map_err(|error| self.with_total_wait(error, wait))
        })
    }

    /// Works out which server is at fault, and records that for later chains.
    fn record_chain_failure(
        &self,
        grant: &Grant,
        kind: &'static str,
        error: &CallError,
        wait: &Wait<'_>,
        now: Duration,
    ) -> Fault {
        let first = wait.at;
        let mut fault = Fault::of(error);
        if wait.has_timed_out {
            tracing::warn!(kind, server = first.address, "a request timed out");
        } else if matches!(error, CallError::Transport(_)) {
            if fault.cause == ChunkCause::Silent && self.has_starved(first) {
                // As after any lost connection, the request is repeated with the same servers.
                fault.cause = ChunkCause::Unreachable;
            } else {
                self.server(&first.address).liveness.lock().path_failed(now);
            }
        }

        if fault.cause == ChunkCause::Silent {
            // After the full timeout, any server of the chain may be the cause.
            if !wait.has_timed_out {
                fault = fault.or_of(first.server);
            }
            // Without this record, every other chunk on that server would wait out its own timeout.
            if let Some(silent) =
                grant.servers.iter().find(|placement| Some(placement.server) == fault.server)
            {
                self.server(&silent.address).liveness.lock().found_silent(now);
            }
        }

        // Every snapshot voids the writers' tokens, so an expired one is routine and gets no warning.
        if fault.cause != ChunkCause::TokenExpired {
            let chunk = &grant.chunk;
            tracing::warn!(chunk = %chunk.chunk, version = %chunk.version, %fault, %error, "a write chain failed");
        }
        fault
    }

    /// Whether a connection has timed out only because this client's other ones fill its link. The kernel gives up on
    /// one that finds no room in the interface's queue for about 8 s.
    fn has_starved(&self, placement: &Placement) -> bool {
        let allowance = self.link_allowance();
        if allowance.is_zero() {
            return false;
        }
        let timeout = self.timers.get().probe();
        let recently = self.clock.monotonic().saturating_sub(timeout);
        let has_responded = self.server(&placement.address).liveness.lock().has_responded_since(recently);
        has_responded || self.answers_probe(placement, timeout + allowance.min(HANDSHAKE_MAX))
    }

    /// Receives the reply to a sent request. Returns `None` if the connection was closed, as an idle one may be.
    fn receive_reply<R: Rpc>(
        &self,
        sent: Sent<'_>,
        wait: &mut Wait<'_>,
    ) -> Option<Result<R::Reply, CallError>> {
        let (request, mut stream) = sent;
        let placement = wait.at;
        let socket = Arc::clone(stream.writer().socket());
        let slice = self.timers.get().probe_after();
        let result = request
            .and_then(|request| request.receive::<R>(&mut stream, slice, || wait.may_continue(&socket), drop))
            .map_err(|error| self.with_total_wait(error, wait));
        let server = self.server(&placement.address);
        match result {
            Err(CallError::Transport(TransportError::Closed { .. } | TransportError::Io { .. })) => {
                server.clear_idle();
                None
            }
            Err(error @ CallError::Transport(_)) => {
                abandon(stream);
                Some(Err(self.lost(placement, error)))
            }
            Err(refusal) => {
                self.release_refused(&server, stream);
                Some(Err(refusal))
            }
            Ok(reply) => {
                server.release(stream);
                Some(Ok(reply))
            }
        }
    }

    /// Sets a timeout error's duration to the total wait instead of the last interval.
    fn with_total_wait(&self, mut error: CallError, wait: &Wait<'_>) -> CallError {
        if let CallError::Transport(TransportError::TimedOut { deadline_ms, .. }) = &mut error {
            let waited = self.clock.monotonic().saturating_sub(wait.begun);
            *deadline_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
        }
        error
    }

    /// Records a complete transfer, which may show that the link is fast.
    fn note_transfer(&self, server: ServerId, bytes: usize, begun: Duration) {
        if bytes >= BULK_BYTES {
            let now = self.clock.monotonic();
            self.hedging().congestion.completed(server, bytes, now.saturating_sub(begun), now);
        }
    }

    /// Records the round trip of a connection whose exchange has just ended, if that was late.
    fn note_round_trip(&self, server: ServerId, socket: &Socket, begun: Duration) {
        let now = self.clock.monotonic();
        let expected = self.timers.get().rtt_max();
        if now.saturating_sub(begun) >= expected + QUEUE_DELAY_MIN {
            let delay = socket.traffic().round_trip.saturating_sub(expected);
            self.hedging().congestion.delayed(server, delay, now);
        }
    }

    /// Returns how much longer than usual a request may wait, because this client's link is slow.
    pub(crate) fn link_allowance(&self) -> Duration {
        let now = self.clock.monotonic();
        self.hedging().congestion.link_allowance(now)
    }

    /// Moves the servers that this client cannot reach to the end of a new chain, where they keep their copies.
    pub(crate) fn order_chain(&self, grant: &mut Grant) {
        if grant.parts.is_none() {
            let now = self.clock.monotonic();
            grant.servers.sort_by_cached_key(|placement| {
                self.server(&placement.address).liveness.lock().is_unreachable(now)
            });
        }
    }

    fn ensure_responsive(&self, grant: &Grant) -> Result<(), Fault> {
        let silent = self.still_silent(grant);
        match silent {
            Some(silent) => Err(Fault { server: Some(silent), cause: ChunkCause::Silent }),
            None => Ok(()),
        }
    }

    /// Returns a server of the chain that was recently found silent and still is. A sole server is waited for instead.
    fn still_silent(&self, grant: &Grant) -> Option<ServerId> {
        if grant.servers.len() < 2 {
            return None;
        }
        let now = self.clock.monotonic();
        for placement in &grant.servers {
            let server = self.server(&placement.address);
            if !server.liveness.lock().was_recently_silent(now) {
                continue;
            }
            let timeout = self.timers.get().brief_connect() + self.link_allowance().min(HANDSHAKE_MAX);
            if !self.answers_probe(placement, timeout) {
                server.liveness.lock().still_silent(self.clock.monotonic());
                return Some(placement.server);
            }
            server.liveness.lock().responded(self.clock.monotonic());
        }
        None
    }
}
