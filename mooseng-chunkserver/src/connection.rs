//! Serves one connection. Its reader receives requests and payloads, forwards them down the chain and queues the work
//! on the disk's threads. The reader blocks on a full queue, never on disk I/O. Request semantics are in `request.rs`.

use std::io::IoSlice;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};

use mooseng_env::{Clock, Threads, nonce};
use mooseng_protocol::door::Door;
use mooseng_protocol::frame::Frame;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Principal, Role};
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::token::TokenKey;
use mooseng_protocol::transport::{FrameReader, FrameStream, NotWelcome, Socket, greet};
use mooseng_types::ChunkCause;

use crate::admin::{Admin, AdminReply};
use crate::client_times::ClientTimes;
use crate::completion::{Completion, fault};
use crate::copy_events::CopyEvents;
use crate::disk_admin::{DiskAdmin, DiskReply};
use crate::engine::Now;
use crate::holdings::Holdings;
use crate::io_pool::IoPool;
use crate::keeper::Keepers;
use crate::lend::Lend;
use crate::outbox::{Asked, Outbox, Reply};
use crate::request::{Change, Read, Request, Tokens, Work};
use crate::store::{Chunk, ReadAnswer, ReadBytes, Store};
use crate::write_chain::WriteChain;
use mooseng_env::BufferPool;

/// State shared by all connections.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) store: Arc<Store>,
    /// The directories of the disks.
    pub(crate) holdings: Holdings,
    /// Events to report to the masters.
    pub(crate) events: Arc<CopyEvents>,
    pub(crate) keepers: Arc<Keepers>,
    /// In the order of the store's disks.
    pub(crate) pools: Vec<IoPool>,
    pub(crate) chain: WriteChain,
    pub(crate) key: TokenKey,
    pub(crate) keys: Keyring,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) greeting: pb::HelloReply,
    /// RPC metrics.
    pub(crate) door: Arc<Door>,
    /// Client request latency.
    pub(crate) clients: Arc<ClientTimes>,
    /// Allowed difference in disk usage, in percentage points, as set by the leader; 0 for unlimited.
    pub(crate) balance_percent: AtomicU64,
}

impl Service {
    /// Returns the thread pool of a chunk's disk.
    pub(crate) fn pool(&self, chunk: &Chunk) -> Option<&IoPool> {
        self.pools.get(self.store.disk_index(chunk))
    }

    /// Reads the monotonic and wall clocks.
    pub(crate) fn now(&self) -> Now {
        let unix_s = u64::try_from(self.clock.wall().raw() / 1_000_000_000).unwrap_or(0);
        Now { mono: self.clock.monotonic(), unix_s }
    }
}

/// Serves a connection until it ends or its socket is shut down, then waits for requests in flight. Calls `known` once
/// the peer has authenticated.
pub(crate) fn serve(service: &Arc<Service>, socket: Arc<Socket>, known: impl FnOnce(Role, &Arc<Outbox>)) {
    let mut stream = match FrameStream::new(socket) {
        Ok(stream) => stream,
        Err(error) => return tracing::debug!(%error, "connection lost before its first frame"),
    };
    let greet = |hello: &pb::Hello| greet(hello, &service.greeting).map(|()| service.greeting.clone());
    let principal = match stream.welcome(&service.keys, nonce(), greet) {
        Ok(principal) => principal,
        Err(NotWelcome::Stranger(error)) => {
            return service.door.refused().stranger(&stream.reader().peer(), &error);
        }
        Err(NotWelcome::Known(error)) => {
            return tracing::warn!(peer = stream.reader().peer(), %error, "connection refused");
        }
    };
    let (mut reader, writer) = stream.split();
    let (door, clock) = (Arc::clone(&service.door), Arc::clone(&service.clock));
    let clients = Arc::clone(&service.clients);
    let outbox = Arc::new(Outbox::new(writer, door, clock, (clients, principal.role)));
    known(principal.role, &outbox);
    let sender = Threads::default();
    let sending = Arc::clone(&outbox);
    if let Err(error) = sender.spawn("send", move || sending.send_until_closed()) {
        return tracing::error!(%error, "no thread for a connection, it is closed");
    }
    let tokens = Tokens::new(service.key.clone());
    let mut connection =
        Connection { service: Arc::clone(service), outbox: Arc::clone(&outbox), principal, tokens };
    match connection.run(&mut reader) {
        Err(TransportError::Closed { .. }) | Ok(()) => {}
        Err(error) => tracing::info!(%error, "connection ended"),
    }
    outbox.wait_until_idle();
    outbox.close();
    sender.join();
}

struct Connection {
    service: Arc<Service>,
    outbox: Arc<Outbox>,
    principal: Principal,
    tokens: Tokens,
}

impl Connection {
    fn run(&mut self, reader: &mut FrameReader) -> Result<(), TransportError> {
        loop {
            let frame = reader.receive()?;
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
        asked: Asked,
        frame: &Frame,
        reader: &mut FrameReader,
    ) -> Result<Result<(), CallError>, TransportError> {
        if let Err(error) = self.principal.may_send(frame.header.kind) {
            self.service.door.refused().forbidden(&self.principal.name, &error);
            return Ok(Err(error));
        }
        if let Some(admin) = Admin::decode(frame.header.kind, &frame.body) {
            return Ok(admin.and_then(|admin| self.administer(asked, admin)));
        }
        if let Some(admin) = DiskAdmin::decode(frame.header.kind, &frame.body) {
            return Ok(admin.and_then(|admin| self.administer_disk(asked, admin)));
        }
        let now = self.service.now().unix_s;
        let (store, tokens) = (&self.service.store, &mut self.tokens);
        if let Some(lend) = Lend::admit(frame.header.kind, &frame.body, store, tokens, now) {
            return Ok(lend.and_then(|lend| self.lend(asked, lend)));
        }
        let admitted = Request::decode(frame.header.kind, &frame.body).and_then(|mut request| {
            let work = request.admit(store, tokens, now, frame.payload_length)?;
            let next = request.take_next()?;
            Ok((request, work, next))
        });
        let (request, change, next) = match admitted {
            Ok((_, Work::Read(read), _)) => return Ok(self.read(asked, read)),
            Ok((request, Work::Change(change), next)) => (request, change, next),
            Err(error) => return Ok(Err(error)),
        };
        let Some(pool) = self.service.pool(&change.chunk) else { return Ok(Err(stopping())) };
        let payload = if matches!(request, Request::Write(_) | Request::Deliver(_)) {
            let mut buffer = pool.write_buffers.take(frame.payload_length);
            reader.read_payload(&mut buffer)?;
            self.service.door.moved().received(buffer.len());
            Some(Arc::new(buffer))
        } else {
            None
        };
        let completion = Answering::new(Arc::clone(&self.outbox), asked, &request, next.is_some());
        let (service, here) = (Arc::clone(&self.service), Arc::clone(&completion));
        let (id, bytes) = (change.chunk.id(), payload.clone());
        let job = move || here.done_here(perform(&service, &change, bytes.as_deref()));
        // Queue the local write first so that it overlaps with forwarding.
        if pool.submit(Some(id), job).is_err() {
            return Ok(Err(stopping()));
        }
        if let Some(next) = next {
            let parts = payload.as_deref().map(|bytes| [IoSlice::new(bytes)]);
            let parts = parts.as_ref().map_or(&[][..], |parts| parts);
            self.service.chain.forward(&next, &request, parts, move |done| completion.done_behind(done));
        }
        Ok(Ok(()))
    }

    fn administer(&self, request: Asked, admin: Admin) -> Result<(), CallError> {
        let (service, outbox) = (Arc::clone(&self.service), Arc::clone(&self.outbox));
        let disk = admin.disk(&service.store)?;
        let job = move || match admin.perform(&service.store, &service.keepers, service.now()) {
            Ok(AdminReply::Done) => outbox.reply(request, Reply::Done),
            Ok(AdminReply::List(list)) => outbox.reply(request, Reply::Quarantine(list)),
            Err(error) => outbox.refuse(request, &error),
        };
        self.do_on(disk, job)
    }

    fn administer_disk(&self, request: Asked, admin: DiskAdmin) -> Result<(), CallError> {
        let (service, outbox) = (Arc::clone(&self.service), Arc::clone(&self.outbox));
        let disk = admin.disk(&service.store)?;
        let job = move || match admin.perform(&service.store, &service.keepers, &service.holdings) {
            Ok(DiskReply::Done) => outbox.reply(request, Reply::Done),
            Ok(DiskReply::List(list)) => outbox.reply(request, Reply::Disks(list)),
            Err(error) => outbox.refuse(request, &error),
        };
        self.do_on(disk, job)
    }

    /// Runs an admin job on a disk's threads, or inline if it accesses no disk.
    fn do_on(&self, disk: Option<usize>, job: impl FnOnce() + Send + 'static) -> Result<(), CallError> {
        match disk {
            None => job(),
            Some(disk) => {
                let pool = self.service.pools.get(disk).ok_or_else(stopping)?;
                pool.submit(None, job).map_err(|_| stopping())?;
            }
        }
        Ok(())
    }

    fn lend(&self, request: Asked, lend: Lend) -> Result<(), CallError> {
        let (service, outbox) = (Arc::clone(&self.service), Arc::clone(&self.outbox));
        let pool = self.service.pool(&lend.chunk).ok_or_else(stopping)?;
        let job = move || match lend.perform(service.clock.monotonic()) {
            Ok(reply) => outbox.reply(request, Reply::Lent(reply)),
            Err(error) => outbox.refuse(request, &error),
        };
        pool.submit(None, job).map_err(|_| stopping())
    }

    fn read(&self, request: Asked, read: Read) -> Result<(), CallError> {
        let (service, outbox) = (Arc::clone(&self.service), Arc::clone(&self.outbox));
        let pool = self.service.pool(&read.chunk).ok_or_else(stopping)?;
        let buffers = Arc::clone(&pool.read_buffers);
        let job = move || {
            let done = read
                .perform(&service.store, service.clock.monotonic(), &buffers)
                .and_then(|answer| reply_to_read(&outbox, request, answer, &buffers));
            if let Err(error) = done {
                outbox.refuse(request, &error);
            }
        };
        pool.submit(None, job).map_err(|_| stopping())
    }
}

fn perform(
    service: &Service,
    change: &Change,
    payload: Option<&mooseng_env::Buffer>,
) -> Result<(), CallError> {
    let payload = payload.map_or(&[][..], |buffer| buffer);
    change.perform(&service.store, service.clock.monotonic(), payload)
}

fn reply_to_read(
    outbox: &Outbox,
    request: Asked,
    answer: ReadAnswer,
    buffers: &Arc<BufferPool>,
) -> Result<(), CallError> {
    let small = |n: u64| u32::try_from(n).unwrap_or(u32::MAX);
    let reply = pb::ReadChunkReply {
        version: answer.version.raw(),
        copy_length: small(answer.copy_length),
        offset: small(answer.offset),
        checksums: answer.checksums,
    };
    let payload = match answer.bytes {
        ReadBytes::Nothing => None,
        ReadBytes::Memory { buffer, from, length } => Some((buffer, from, length)),
        ReadBytes::File(bytes) => return Ok(outbox.reply_with_file(request, reply, bytes, buffers)?),
    };
    outbox.reply(request, Reply::Read(reply, payload));
    Ok(())
}

/// Sends the reply to a modification once it has completed locally and downstream.
struct Answering {
    outbox: Arc<Outbox>,
    request: Asked,
    state: Mutex<(Completion, Option<Reply>)>,
}

impl Answering {
    fn new(outbox: Arc<Outbox>, asked: Asked, request: &Request, forwarded: bool) -> Arc<Self> {
        let reply = match request {
            Request::Write(_) | Request::Read(_) => Reply::Write,
            Request::Sync(_) => Reply::Sync,
            Request::Truncate(_) => Reply::Truncate,
            Request::Deliver(_) => Reply::Done,
        };
        let state = Mutex::new((Completion::new(forwarded), Some(reply)));
        Arc::new(Self { outbox, request: asked, state })
    }

    fn done_here(&self, result: Result<(), CallError>) {
        self.part_done(|completion| completion.here(result));
    }

    fn done_behind(&self, result: Result<(), CallError>) {
        self.part_done(|completion| completion.behind(result));
    }

    fn part_done(&self, note: impl FnOnce(&mut Completion) -> Option<Result<(), CallError>>) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let outcome = note(&mut state.0);
        let reply = if outcome.is_some() { state.1.take() } else { None };
        drop(state);
        match (outcome, reply) {
            (Some(Ok(())), Some(reply)) => self.outbox.reply(self.request, reply),
            (Some(Err(error)), Some(_)) => self.outbox.refuse(self.request, &error),
            _ => {}
        }
    }
}

fn stopping() -> CallError {
    fault(ChunkCause::Stopping, "the server is stopping")
}
