//! Runs server-side copies, each on the thread of the connection that asked for it: a client sends one request per
//! connection. Reads and writes of this server's own copies go directly to its disks' threads.
//!
//! A *server-side copy* reads a range from other chunks and writes it as a client would, for `copy_file_range`.

use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use mooseng_env::Buffer;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::FrameStream;
use mooseng_protocol::{convert, pb};
use mooseng_types::ChunkCause;

use super::{Service, stopping};
use crate::runtime::copier::PEERS_MAX;
use crate::runtime::write_chain::Routing;
use crate::service::completion::{error_chain, fault};
use crate::service::copy::{RangeCopy, Sources, Take, Write};
use crate::service::request::{Request, Tokens, Work};
use crate::store::ReadBytes;

/// The interval at which a copy looks for free memory.
const MEMORY_POLL: Duration = Duration::from_millis(5);
/// No read starts later than this after the request. With [`WRITE_TIMEOUT`], it stays below the client's 20 s.
const READ_WINDOW: Duration = Duration::from_secs(4);
/// A source that is silent for this long has failed. The next one, or the client, takes over.
const SOURCE_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long the writes may make no progress. It is above the timeouts of a chain.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the progress of the writes is checked.
const PROGRESS_POLL: Duration = Duration::from_millis(500);

/// Serves a request. Blocks until all writes have ended, and calls `report` while they cross a slow link.
pub(super) fn serve(
    service: &Arc<Service>,
    tokens: &mut Tokens,
    routing: Routing,
    request: pb::CopyRangeRequest,
    report: &dyn Fn(),
) -> Result<pb::CopyRangeReply, CallError> {
    let copy = RangeCopy::admit(request, tokens, service.now().unix_s)?;
    let until = service.clock.monotonic() + READ_WINDOW;
    let mut transfer = Transfer {
        service,
        tokens,
        routing,
        local: copy.server,
        until,
        report,
        has_progressed: Arc::default(),
    };
    let read = transfer.reserve(copy.length).and_then(|mut data| {
        copy.read(&mut transfer, &mut data)?;
        Ok(Arc::new(data))
    });
    let data = match read {
        Ok(data) => data,
        // Unlike an error, this reply assures the client that nothing was written.
        Err(error) => return Ok(pb::CopyRangeReply { copied: false, reason: error_chain(&error) }),
    };
    let writes = copy.writes(&data, |length| service.copier.memory.take_unbounded(length))?;
    transfer.write_all(writes, &data)?;
    service.counters.copied_bytes.add(data.len() as u64);
    Ok(pb::CopyRangeReply { copied: true, reason: String::new() })
}

/// One copy in progress.
struct Transfer<'a> {
    service: &'a Arc<Service>,
    tokens: &'a mut Tokens,
    routing: Routing,
    /// The number of this server.
    local: u32,
    /// The end of [`READ_WINDOW`].
    until: Duration,
    /// Reports to the client that the copy is progressing.
    report: &'a dyn Fn(),
    /// Set when the chain of a write reports progress over a slow link, and cleared by `next_result`.
    has_progressed: Arc<AtomicBool>,
}

type Done = SyncSender<Result<(), CallError>>;

fn late(what: &str) -> CallError {
    fault(ChunkCause::Busy, format!("timed out waiting for {what}"))
}

impl Transfer<'_> {
    fn is_late(&self) -> bool {
        self.service.clock.monotonic() >= self.until
    }

    fn reserve(&self, length: usize) -> Result<Buffer, CallError> {
        while !self.is_late() {
            match self.service.copier.memory.try_take(length) {
                Some(buffer) => return Ok(buffer),
                None => self.service.clock.sleep(MEMORY_POLL),
            }
        }
        Err(late("other copies"))
    }

    fn admit(&mut self, request: &Request, payload_length: usize) -> Result<Work, CallError> {
        request.admit(&self.service.store, self.tokens, self.service.now().unix_s, payload_length)
    }

    fn read_local(&mut self, request: &pb::ReadChunkRequest, take: Take<'_>) -> Result<(), CallError> {
        let Work::Read(read) = self.admit(&Request::Read(request.clone()), 0)? else {
            unreachable!("a read request is admitted as a read")
        };
        let pool = self.service.pool(&read.chunk).ok_or_else(stopping)?;
        let service = Arc::clone(self.service);
        let buffers = Arc::clone(&pool.read_buffers);
        let ticket = read.ticket();
        let (done, result) = sync_channel(1);
        let job = move || drop(done.send(read.execute(&service.store, service.clock.monotonic(), &buffers)));
        pool.submit(ticket, job).map_err(|_| stopping())?;
        let result = result.recv_timeout(READ_WINDOW).map_err(|_| late("the disk"))??;
        let reply = pb::ReadChunkReply {
            version: result.version.raw(),
            copy_length: result.copy_length as u32,
            offset: result.offset as u32,
            checksums: result.checksums,
        };
        match &result.bytes {
            ReadBytes::Memory { buffer, from, length } => take(&reply, &buffer[*from..][..*length]),
            // A verified read returns no file range.
            ReadBytes::Nothing | ReadBytes::File(_) => take(&reply, &[]),
        }
    }

    fn read_remote(
        &self,
        address: &str,
        request: &pb::ReadChunkRequest,
        take: Take<'_>,
    ) -> Result<(), CallError> {
        let Service { copier, clock, round_trip, rpc_metrics, .. } = &**self.service;
        let timeout = SOURCE_TIMEOUT + round_trip.get();
        let exchange = |mut stream: FrameStream| -> Result<_, CallError> {
            let reply = stream.call(request, &[], timeout)?;
            let mut payload = copier.memory.take_unbounded(stream.reader().payload_left());
            stream.reader().read_payload(&mut payload)?;
            Ok((stream, reply, payload))
        };
        let idle = {
            let idle = &mut copier.peers().idle;
            idle.retain(|(_, _, stream)| !stream.socket().is_superseded());
            idle.iter().rposition(|(other, ..)| other == address).map(|position| {
                let (_, _, stream) = idle.swap_remove(position);
                stream
            })
        };
        let (stream, reply, payload) = match idle.map(exchange) {
            // There is no unused connection, or the other server has closed it meanwhile.
            None
            | Some(Err(CallError::Transport(TransportError::Closed { .. } | TransportError::Io { .. }))) => {
                exchange(FrameStream::connect(address, &copier.caller, timeout)?.0)?
            }
            Some(result) => result?,
        };
        rpc_metrics.byte_counters().received(payload.len());
        let mut peers = copier.peers();
        if peers.idle.len() < PEERS_MAX {
            peers.idle.push((address.to_owned(), clock.monotonic(), stream));
        }
        drop(peers);
        take(&reply, &payload)
    }

    /// Starts all writes and waits for them. Returns the first error.
    fn write_all(&mut self, writes: Vec<Write>, data: &Arc<Buffer>) -> Result<(), CallError> {
        let mut until = self.service.clock.monotonic() + WRITE_TIMEOUT;
        // A write has up to two results: this server's, and that of the rest of its chain.
        let (done, results) = sync_channel(2 * writes.len());
        let mut outcome = Ok(());
        let mut results_due = 0;
        // After an error no further write starts, but those that have started are still awaited.
        for write in writes {
            if outcome.is_ok() {
                match self.start(write, data, &done) {
                    Ok(count) => results_due += count,
                    Err(error) => outcome = Err(error),
                }
            }
        }
        for _ in 0..results_due {
            let result = self.next_result(&results, &mut until);
            if outcome.is_ok() {
                outcome = result;
            }
        }
        outcome
    }

    /// Waits for the result of a write. Progress moves the deadline `until`.
    fn next_result(
        &self,
        results: &Receiver<Result<(), CallError>>,
        until: &mut Duration,
    ) -> Result<(), CallError> {
        loop {
            if let Ok(result) = results.recv_timeout(PROGRESS_POLL) {
                return result;
            }
            let now = self.service.clock.monotonic();
            if self.has_progressed.swap(false, Ordering::AcqRel) {
                *until = now + WRITE_TIMEOUT;
                (self.report)();
            } else if now >= *until {
                return Err(late("a write"));
            }
        }
    }

    /// Starts a write, and returns the number of results that it will send.
    fn start(&mut self, write: Write, data: &Arc<Buffer>, done: &Done) -> Result<usize, CallError> {
        // The server that receives a forwarded write relies on this one to refuse a voided token. The token is
        // therefore checked even if this server stores nothing.
        let now_unix_s = self.service.now().unix_s;
        let replica = convert::replica(write.request.chunk, write.request.part)?;
        let token = self.tokens.check(&write.request.token, replica, now_unix_s)?;
        self.tokens.check_voiding(&self.service.store, &token, now_unix_s)?;
        let payload = write.shard.map_or_else(|| Arc::clone(data), Arc::new);
        let is_local = write.server.server == self.local;
        let mut request = Request::Write(write.request);
        let next = if is_local { request.take_next()? } else { Some(write.server) };
        if is_local {
            let Work::Change(change) = self.admit(&request, payload.len())? else {
                unreachable!("a write request is admitted as a change")
            };
            let (disk, ticket) = change.disk_and_ticket(&self.service.store);
            let pool = self.service.pools.get(disk).ok_or_else(stopping)?;
            let service = Arc::clone(self.service);
            let bytes = Arc::clone(&payload);
            let done = done.clone();
            let queued = change.announce();
            let job = move || {
                let result = change.execute(&service.store, service.clock.monotonic(), &bytes);
                drop(queued);
                drop(done.send(result));
            };
            pool.submit(ticket, job).map_err(|_| stopping())?;
        }
        if let Some(next) = &next {
            let done = done.clone();
            let finish = move |result| drop(done.send(result));
            let has_progressed = Arc::clone(&self.has_progressed);
            let report = Arc::new(move || has_progressed.store(true, Ordering::Release));
            self.service.chain.forward(
                next,
                self.routing,
                &request,
                &[IoSlice::new(&payload)],
                report,
                finish,
            );
        }
        Ok(usize::from(is_local) + usize::from(next.is_some()))
    }
}

impl Sources for Transfer<'_> {
    fn read(
        &mut self,
        server: &pb::ServerAddress,
        request: &pb::ReadChunkRequest,
        take: Take<'_>,
    ) -> Result<(), CallError> {
        if self.is_late() {
            return Err(late("the source"));
        }
        if server.server == self.local {
            return self.read_local(request, take);
        }
        let result = self.read_remote(&server.address, request, take);
        if matches!(result, Err(CallError::Transport(_))) {
            let failed = &mut self.service.copier.peers().failed;
            failed.retain(|(address, _)| *address != server.address);
            if failed.len() < PEERS_MAX {
                failed.push((server.address.clone(), self.service.clock.monotonic()));
            }
        }
        result
    }

    /// This server is asked first, and those that have recently failed last.
    fn rank(&self, server: &pb::ServerAddress) -> u8 {
        let has_failed =
            self.service.copier.peers().failed.iter().any(|(address, _)| *address == server.address);
        if server.server == self.local { 0 } else { 1 + u8::from(has_failed) }
    }
}
