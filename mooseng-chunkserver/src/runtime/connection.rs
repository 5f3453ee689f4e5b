//! Serves one connection. Its reader receives requests and payloads, forwards them down the chain and queues the work
//! on the disk's threads. The reader blocks on a full queue, a server-side copy and a change of a disk's state, never on
//! other disk I/O. Request semantics are in `service/request.rs`.

mod copy;
mod group;
mod payload;
mod service;

use std::cell::Cell;
use std::io::IoSlice;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::{Threads, nonce};
use mooseng_protocol::frame::Frame;
use mooseng_protocol::grpc::is_http2;
use mooseng_protocol::handshake::Verifier;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::{AcceptError, FrameReader, FrameStream, Socket, echo, greet, serve_check};
use mooseng_protocol::{pb, schema};
use mooseng_types::{ChunkCause, FsError};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

pub(crate) use self::service::Service;
use crate::runtime::audit;
use crate::runtime::backups::BackupService;
use crate::runtime::credentials::Credentials;
use crate::runtime::link_order::{LinkOrder, is_chain_link};
use crate::runtime::outbox::{InFlight, Outbox, Reply};
use crate::runtime::pending_reply::{PendingReply, check_responsive};
use crate::runtime::trace::{Awaited, Trace};
use crate::runtime::write_chain::Routing;
use crate::scheduler::{Owner, Ticket};
use crate::service::admin::{self, Admin, AdminReply};
use crate::service::change::Change;
use crate::service::completion::fault;
use crate::service::disk_admin::{DiskAdmin, DiskReply};
use crate::service::request::{Read, Request, Tokens, Work};
use crate::service::short_circuit::ShortCircuitRequest;
use crate::service::tokens::Presenter;
use crate::store::{ReadBytes, ReadResult};
use mooseng_env::BufferPool;

/// After a read has waited this long for its disk, a system call checks that its client still waits.
const LONG_QUEUED: Duration = Duration::from_secs(1);

/// Serves a connection until it ends or its socket is shut down, then waits for requests in flight. Its `number` rises
/// with each accepted connection. `admit` may refuse an authenticated peer, and `on_welcomed` follows if it does not.
pub(crate) fn serve(
    service: &Arc<Service>,
    socket: Arc<Socket>,
    number: u64,
    admit: impl FnOnce(&Principal) -> Result<(), CallError>,
    on_welcomed: impl FnOnce(&Principal, &Arc<Outbox>),
) {
    let mut stream = match FrameStream::new(Arc::clone(&socket)) {
        Ok(stream) => stream,
        Err(error) => return tracing::debug!(%error, "connection lost before its first frame"),
    };
    let mut routing = Routing::Single;
    let greet = |hello: &pb::Hello, principal: &Principal| {
        routing = Routing::of(hello);
        greet(hello, &service.greeting).and_then(|()| admit(principal)).map(|()| service.greeting.clone())
    };
    let Credentials { keys, restore_keys, endpoint, token_key } = &service.credentials;
    let verifier =
        Verifier { keys: keys.as_ref().or(Some(restore_keys)), endpoint, region: &service.greeting.region };
    let principal = match stream.accept(&verifier, nonce(), greet) {
        Ok(principal) => principal,
        Err(AcceptError::Stranger(_)) if is_http2(stream.reader().buffered()) => {
            return service.gateway.adopt(socket, stream.reader().buffered());
        }
        Err(error) => return service.rpc_metrics.rejections().refused(&stream.reader().peer(), &error),
    };
    let order = service.incoming_links.join(&principal, number);
    let (mut reader, writer) = stream.split();
    let rpc_metrics = Arc::clone(&service.rpc_metrics);
    let clock = Arc::clone(&service.clock);
    let outbox = Arc::new(Outbox::new(writer, rpc_metrics, clock));
    on_welcomed(&principal, &outbox);
    let sender = Threads::default();
    let sending = Arc::clone(&outbox);
    if let Err(error) = sender.spawn("send", move || sending.send_until_closed()) {
        return tracing::error!(%error, "failed to start a connection thread; closing the connection");
    }
    let presenter = if is_chain_link(&principal) { Presenter::ChainLink } else { Presenter::Writer };
    let tokens = Tokens::of(presenter, token_key.clone());
    let is_local = is_local(&socket);
    let trace =
        Trace::new(reader.peer().to_owned(), Arc::clone(&service.clock), Arc::clone(&service.slow_warnings));
    let mut connection = Connection {
        service: Arc::clone(service),
        outbox: Arc::clone(&outbox),
        principal,
        is_local,
        tokens,
        trace,
        socket,
        accepted: Cell::new(0),
        order,
        routing,
    };
    match connection.run(&mut reader) {
        Err(TransportError::Closed { .. }) | Ok(()) => {}
        Err(error) => tracing::info!(%error, "connection ended"),
    }
    outbox.wait_until_idle();
    outbox.close();
    sender.join();
}

/// Whether either side has shut the connection down, even if input is left.
fn is_hung_up(socket: &Socket) -> bool {
    poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default()))
        .is_ok_and(|ready| ready > 0)
}

fn is_local(socket: &Socket) -> bool {
    let Ok(peer) = socket.peer_address() else { return false };
    let Ok(own) = socket.local_address() else { return false };
    peer.ip() == own.ip() || peer.ip().to_canonical().is_loopback()
}

/// Asks the process to restart if it is the instance that the request names.
fn restart(service: &Service, from: &Principal, frame: &Frame) -> Result<pb::RestartReply, CallError> {
    let request: pb::RestartRequest = admin::decode(&frame.body)?;
    let embedded = || CallError::Rejected { message: "this chunkserver is part of another program".into() };
    if mooseng_env::restart::request(0).is_some_and(|status| status.instance == request.instance) {
        service.audit.record(Some(audit::action(&service.greeting.name, from, "a restart was requested")));
        service.audit.await_delivery();
    }
    let status = mooseng_env::restart::request(request.instance).ok_or_else(embedded)?;
    let version = env!("CARGO_PKG_VERSION").into();
    Ok(pb::RestartReply { instance: status.instance, refusal: status.refusal, version })
}

struct Connection {
    service: Arc<Service>,
    outbox: Arc<Outbox>,
    principal: Principal,
    /// Whether the peer is on this machine.
    is_local: bool,
    tokens: Tokens,
    trace: Trace,
    socket: Arc<Socket>,
    /// How many connections the server had accepted when this one was last seen to be open.
    accepted: Cell<u64>,
    order: LinkOrder,
    routing: Routing,
}

impl Connection {
    fn run(&mut self, reader: &mut FrameReader) -> Result<(), TransportError> {
        loop {
            let frame = reader.receive()?;
            let _span = self.trace.begin(frame.header).entered();
            let request = self.outbox.begin_request(frame.header);
            if self.outbox.is_retired() {
                // The client repeats the request on a new connection. A write that ran here too could overtake a later one.
                self.outbox.refuse(request, &fault(ChunkCause::Busy, "the idle connection was closed"));
                return Ok(());
            }
            match self.handle(request, &frame, reader) {
                Ok(Ok(())) => {}
                Ok(Err(error)) => self.outbox.refuse(request, &error),
                Err(error) => {
                    // The payload was cut short. The reply is unlikely to arrive, but it completes the request locally.
                    self.outbox.refuse(request, &stopping());
                    return Err(error);
                }
            }
        }
    }

    /// Handles one request. The outer error fails the connection, the inner one only the request.
    fn handle(
        &mut self,
        in_flight: InFlight,
        frame: &Frame,
        reader: &mut FrameReader,
    ) -> Result<Result<(), CallError>, TransportError> {
        let handled = self.route(in_flight, frame, reader);
        if let Ok(Err(error @ CallError::Chunk { cause: mooseng_types::ChunkCause::TokenInvalid, .. })) =
            &handled
        {
            self.service.rpc_metrics.rejections().forbidden(&self.principal.to_string(), error);
        }
        handled
    }

    /// Checks that the peer may send this kind of request.
    fn authorize(&self, kind: u16) -> Result<(), CallError> {
        let rejections = self.service.rpc_metrics.rejections();
        if let Err(error) = self.principal.may_send(kind) {
            rejections.forbidden(&self.principal.name, &error);
            return Err(error);
        }
        // Every chunkserver can derive the key with which a restore connects.
        let is_restore =
            self.service.credentials.keys.is_none() && self.principal.credential.certificate.is_none();
        if is_restore && !matches!(kind, pb::ListBackupsRequest::KIND | pb::ReadBackupRequest::KIND) {
            let error = CallError::Forbidden { role: self.principal.role, kind };
            rejections.forbidden(&self.principal.name, &error);
            return Err(error);
        }
        // Every other kind counts as a change, so that a new one is refused until it is listed here.
        let is_read = matches!(
            kind,
            pb::ReadChunkRequest::KIND
                | pb::ReadChunksRequest::KIND
                | pb::LendCopyRequest::KIND
                | pb::EchoRequest::KIND
        );
        if !is_read && !self.service.credentials.may_change(&self.principal) {
            let error = FsError::ReadOnly.into();
            rejections.forbidden(&self.principal.to_string(), &error);
            return Err(error);
        }
        Ok(())
    }

    fn route(
        &mut self,
        in_flight: InFlight,
        frame: &Frame,
        reader: &mut FrameReader,
    ) -> Result<Result<(), CallError>, TransportError> {
        if let Err(error) = self.authorize(frame.header.kind) {
            return Ok(Err(error));
        }
        if frame.header.kind == pb::EchoRequest::KIND {
            let reply =
                admin::decode(&frame.body).and_then(|request| echo(request, self.service.clock.wall().raw()));
            return Ok(reply.map(|reply| self.outbox.reply(in_flight, Reply::Echo(reply))));
        }
        if frame.header.kind == schema::CheckPathsRequest::KIND {
            let caller = &self.service.peer_probes.caller;
            let reply = admin::decode(&frame.body).and_then(|request| serve_check(caller, &request));
            return Ok(reply.map(|reply| self.outbox.reply(in_flight, Reply::Paths(reply))));
        }
        if frame.header.kind == pb::RestartRequest::KIND {
            return Ok(restart(&self.service, &self.principal, frame)
                .map(|reply| self.outbox.reply(in_flight, Reply::Restart(reply))));
        }
        if BackupService::takes(frame.header.kind) {
            let Service { backups, store, counters, clock, .. } = &*self.service;
            let reply = backups.serve(store, counters, &**clock, &self.principal, frame);
            return Ok(reply.map(|reply| self.outbox.reply(in_flight, reply)));
        }
        if frame.header.kind == pb::CopyRangeRequest::KIND {
            return Ok(self.copy(in_flight, frame));
        }
        if frame.header.kind == pb::ReadChunksRequest::KIND {
            return Ok(self.read_group(in_flight, frame));
        }
        if let Some(admin) = Admin::decode(frame.header.kind, &frame.body) {
            return Ok(admin.and_then(|admin| self.administer(in_flight, admin)));
        }
        if let Some(admin) = DiskAdmin::decode(frame.header.kind, &frame.body) {
            return Ok(admin.and_then(|admin| self.administer_disk(in_flight, &admin)));
        }
        let now = self.service.now().unix_s;
        let store = &self.service.store;
        let tokens = &mut self.tokens;
        if let Some(short_circuit) =
            ShortCircuitRequest::admit(frame.header.kind, &frame.body, store, tokens, now)
        {
            return Ok(short_circuit.and_then(|service| self.open_short_circuit(in_flight, service)));
        }
        let admitted = Request::decode(frame.header.kind, &frame.body).and_then(|mut request| {
            let work = request.admit(store, tokens, now, frame.payload_length)?;
            let next = request.take_next()?;
            Ok((request, work, next))
        });
        let (request, change, next) = match admitted {
            Ok((_, Work::Read(read), _)) => return Ok(self.read(in_flight, read)),
            Ok((request, Work::Change(change), next)) => (request, change, next),
            Err(error) => return Ok(Err(error)),
        };
        self.change(in_flight, reader, &request, change, next)
    }

    /// Receives the payload of a change, queues the change for its disk, and forwards it to the `next` server.
    fn change(
        &self,
        in_flight: InFlight,
        reader: &mut FrameReader,
        request: &Request,
        change: Change,
        next: Option<pb::ServerAddress>,
    ) -> Result<Result<(), CallError>, TransportError> {
        let store = &self.service.store;
        let (disk, ticket) = change.queue(store);
        let Some(pool) = self.service.pools.get(disk) else { return Ok(Err(stopping())) };
        if let Err(error) = check_responsive(&store.disks()[disk]) {
            return Ok(Err(error));
        }
        let payload = if request.has_payload() {
            let downstream = request.downstream_count() + usize::from(next.is_some());
            let buffers = pool.write_buffers(downstream, reader.payload_left());
            let buffer = payload::receive(reader, buffers)?;
            self.service.rpc_metrics.byte_counters().received(buffer.len());
            Some(Arc::new(buffer))
        } else {
            None
        };
        // The turn lasts until the change is queued and forwarded, so that its repetition cannot pass it.
        let turn = self.order.admit();
        if turn.is_none() || self.is_replaced() {
            return Err(TransportError::Closed { peer: reader.peer().to_owned() });
        }
        let completion = PendingReply::new(Arc::clone(&self.outbox), in_flight, request, next.is_some());
        let service = Arc::clone(&self.service);
        let number = self.service.replies[disk].add(&completion);
        let bytes = payload.clone();
        let wait = self.trace.wait();
        let queued = change.announce();
        let job = move || {
            let awaited = Awaited::Disk(service.store.disks()[disk].root());
            let done = wait.run(awaited, || execute(&service, &change, bytes.as_deref()));
            drop(queued);
            service.replies[disk].finish(number, done);
        };
        // Queue the local write first so that it overlaps with forwarding.
        if pool.submit(ticket, job).is_err() {
            self.service.replies[disk].finish(number, Err(stopping()));
            completion.finish_downstream(Ok(()));
            return Ok(Ok(()));
        }
        if let Some(next) = next {
            let slices = payload.as_deref().map(|bytes| [IoSlice::new(bytes)]);
            let slices = slices.as_ref().map_or(&[][..], |slices| slices);
            let wait = self.trace.wait();
            let awaited = Awaited::NextServer(next.server);
            let reporting = Arc::clone(&completion);
            let report = Arc::new(move || reporting.report_progress());
            self.service.chain.forward(&next, self.routing, request, slices, report, move |done| {
                wait.end(awaited);
                completion.finish_downstream(done);
            });
        }
        Ok(Ok(()))
    }

    /// Whether this connection is closed and its sender may have opened another. Requests that were still buffered are
    /// repeated there, so running them here too could undo a later write.
    fn is_replaced(&self) -> bool {
        let accepted = self.service.counters.accepted.get();
        self.accepted.replace(accepted) != accepted && is_hung_up(&self.socket)
    }

    fn copy(&mut self, in_flight: InFlight, frame: &Frame) -> Result<(), CallError> {
        let request = admin::decode(&frame.body)?;
        let wait = self.trace.wait();
        let report = || self.outbox.report_progress(in_flight);
        let reply = wait.run(Awaited::Copy, || {
            copy::serve(&self.service, &mut self.tokens, self.routing, request, &report)
        })?;
        self.outbox.reply(in_flight, Reply::Copy(reply));
        Ok(())
    }

    fn administer(&self, in_flight: InFlight, admin: Admin) -> Result<(), CallError> {
        let service = Arc::clone(&self.service);
        let outbox = Arc::clone(&self.outbox);
        let disk = admin.disk(&service.store)?;
        let action =
            admin.describe().map(|what| audit::action(&service.greeting.name, &self.principal, &what));
        let job = move || match admin.execute(&service.store, &service.scrubbers, service.now()) {
            Ok(AdminReply::Done) => {
                service.audit.record(action);
                outbox.reply(in_flight, Reply::Done);
            }
            Ok(AdminReply::Measured(total)) => outbox.reply(in_flight, Reply::Measured(total)),
            Ok(AdminReply::List(list)) => outbox.reply(in_flight, Reply::Quarantine(list)),
            Err(error) => outbox.refuse(in_flight, &error),
        };
        self.run_on_disk(disk, Owner::Server, job)
    }

    /// Runs on this thread, because a removal waits for the jobs on the disk's threads.
    fn administer_disk(&self, in_flight: InFlight, admin: &DiskAdmin) -> Result<(), CallError> {
        let service = &self.service;
        let reply = match admin.execute(service.disk_changes())? {
            DiskReply::Done => Reply::Done,
            DiskReply::List(mut list) => {
                list.rpc_metrics = Some((&service.rpc_metrics.snapshot()).into());
                list.repair = Some(service.counters.repair());
                Reply::Disks(list)
            }
        };
        let action = |what: String| audit::action(&service.greeting.name, &self.principal, &what);
        service.audit.record(admin.describe().map(action));
        self.outbox.reply(in_flight, reply);
        Ok(())
    }

    /// Runs a job on a disk's threads, or inline if it accesses no disk.
    fn run_on_disk(
        &self,
        disk: Option<usize>,
        owner: Owner,
        job: impl FnOnce() + Send + 'static,
    ) -> Result<(), CallError> {
        match disk {
            None => job(),
            Some(disk) => {
                let pool = self.service.pools.get(disk).ok_or_else(stopping)?;
                let disk = Arc::clone(&self.service.store.disks()[disk]);
                let wait = self.trace.wait();
                pool.submit(Ticket::transfer(owner), move || wait.run(Awaited::Disk(disk.root()), job))
                    .map_err(|_| stopping())?;
            }
        }
        Ok(())
    }

    fn open_short_circuit(
        &self,
        in_flight: InFlight,
        short_circuit: ShortCircuitRequest,
    ) -> Result<(), CallError> {
        // A socket of that name on this machine would belong to another process.
        if !self.is_local {
            self.outbox.reply(in_flight, Reply::ShortCircuit(pb::LendCopyReply::default()));
            return Ok(());
        }
        let service = Arc::clone(&self.service);
        let outbox = Arc::clone(&self.outbox);
        check_responsive(short_circuit.chunk.disk())?;
        let disk = self.service.store.disk_index(&short_circuit.chunk);
        let owner = short_circuit.owner;
        let job = move || match short_circuit.execute(service.clock.monotonic()) {
            Ok(reply) => outbox.reply(in_flight, Reply::ShortCircuit(reply)),
            Err(error) => outbox.refuse(in_flight, &error),
        };
        self.run_on_disk(Some(disk), owner, job)
    }

    fn read(&self, in_flight: InFlight, read: Read) -> Result<(), CallError> {
        let service = Arc::clone(&self.service);
        let outbox = Arc::clone(&self.outbox);
        check_responsive(read.chunk.disk())?;
        let pool = self.service.pool(&read.chunk).ok_or_else(stopping)?;
        let buffers = Arc::clone(&pool.read_buffers);
        let wait = self.trace.wait();
        let ticket = read.ticket();
        let socket = Arc::clone(&self.socket);
        let queued_at = service.clock.monotonic();
        let job = move || {
            let now = service.clock.monotonic();
            // A client repeats a read that has timed out. An overloaded disk would soon serve only reads that have no reader.
            if now >= queued_at + LONG_QUEUED && is_hung_up(&socket) {
                let message = "the client has hung up while its read waited for the disk".into();
                return outbox.refuse(in_flight, &CallError::Unavailable { message });
            }
            let execute = || read.execute(&service.store, now, &buffers);
            let done = wait
                .run(Awaited::Disk(read.chunk.disk().root()), execute)
                .and_then(|result| reply_to_read(&outbox, in_flight, result, &buffers));
            if let Err(error) = done {
                outbox.refuse(in_flight, &error);
            }
        };
        pool.submit(ticket, job).map_err(|_| stopping())
    }
}

fn execute(
    service: &Service,
    change: &Change,
    payload: Option<&mooseng_env::Buffer>,
) -> Result<(), CallError> {
    let payload = payload.map_or(&[][..], |buffer| buffer);
    change.execute(&service.store, service.clock.monotonic(), payload)
}

fn split_result(result: ReadResult) -> (pb::ReadChunkReply, ReadBytes) {
    let small = |n: u64| u32::try_from(n).unwrap_or(u32::MAX);
    let reply = pb::ReadChunkReply {
        version: result.version.raw(),
        copy_length: small(result.copy_length),
        offset: small(result.offset),
        checksums: result.checksums,
    };
    (reply, result.bytes)
}

fn reply_to_read(
    outbox: &Outbox,
    in_flight: InFlight,
    result: ReadResult,
    buffers: &Arc<BufferPool>,
) -> Result<(), CallError> {
    let (reply, bytes) = split_result(result);
    let payload = match bytes {
        ReadBytes::Nothing => None,
        ReadBytes::Memory { buffer, from, length } => Some((buffer, from, length)),
        ReadBytes::File(bytes) => return Ok(outbox.reply_with_file(in_flight, reply, bytes, buffers)?),
    };
    outbox.reply(in_flight, Reply::Read(reply, payload));
    Ok(())
}

pub(crate) fn stopping() -> CallError {
    fault(ChunkCause::Stopping, "the server is stopping")
}
