//! Serves one connection. Its reader receives requests and payloads, forwards them down the chain and queues the work
//! on the disk's threads. The reader blocks on a full queue, a server-side copy and a change of a disk's state, never on
//! other disk I/O. Request semantics are in `service/request.rs`.
//!
//! [`Connection::route`] hands each request to a child module: `change` for writes and syncs, `read` for reads.

mod administration;
mod change;
mod copy;
mod group;
mod payload;
mod read;
mod service;

use std::cell::Cell;
use std::sync::Arc;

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
use crate::runtime::trace::{Awaited, Trace};
use crate::runtime::write_chain::Routing;
use crate::scheduler::{Owner, Ticket};
use crate::service::admin::{self, Admin};
use crate::service::completion::fault;
use crate::service::disk_admin::DiskAdmin;
use crate::service::request::{Request, Tokens, Work};
use crate::service::short_circuit::ShortCircuitRequest;
use crate::service::tokens::Presenter;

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
    // No process has the instance 0, so this call only reads the status. The event must reach the leader before the
    // real request below ends the process.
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

/// Why a request has failed before it was queued.
enum Failure {
    /// The sender gets this error, and the connection continues.
    Request(CallError),
    /// The connection ends.
    Connection(TransportError),
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self::Request(error)
    }
}

impl From<TransportError> for Failure {
    fn from(error: TransportError) -> Self {
        Self::Connection(error)
    }
}

impl Connection {
    /// Receives requests until the connection ends.
    fn run(&mut self, reader: &mut FrameReader) -> Result<(), TransportError> {
        loop {
            let frame = reader.receive()?;
            let _span = self.trace.begin(frame.header).entered();
            let in_flight = self.outbox.begin_request(frame.header);
            if self.outbox.is_retired() {
                // The server has chosen this connection for closing while it was idle. The client repeats the request
                // on a new one, and a write that ran here too could overtake a later one.
                self.outbox.refuse(in_flight, &fault(ChunkCause::Busy, "the idle connection was closed"));
                return Ok(());
            }

            match self.route(in_flight, &frame, reader) {
                Ok(()) => {}
                Err(Failure::Request(error)) => {
                    if matches!(error, CallError::Chunk { cause: ChunkCause::TokenInvalid, .. }) {
                        self.service.rpc_metrics.rejections().forbidden(&self.principal.to_string(), &error);
                    }
                    self.outbox.refuse(in_flight, &error);
                }
                Err(Failure::Connection(error)) => {
                    // The payload was cut short. The reply is unlikely to arrive, but it completes the request locally.
                    self.outbox.refuse(in_flight, &stopping());
                    return Err(error);
                }
            }
        }
    }

    /// Checks that the peer may send this kind of request.
    fn authorize(&self, kind: u16) -> Result<(), CallError> {
        let rejections = self.service.rpc_metrics.rejections();
        if let Err(error) = self.principal.may_send(kind) {
            rejections.forbidden(&self.principal.name, &error);
            return Err(error);
        }
        // A server without shared keys accepts a peer without a certificate only by the key of a restore. Every
        // chunkserver can derive that key, so it allows nothing but listing and reading backups.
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

    /// Starts a request. After `Ok`, its handler sends the reply, usually later and from another thread.
    fn route(&mut self, in_flight: InFlight, frame: &Frame, reader: &mut FrameReader) -> Result<(), Failure> {
        let kind = frame.header.kind;
        self.authorize(kind)?;

        if let Some(reply) = self.answer_at_once(frame)? {
            self.outbox.reply(in_flight, reply);
        } else if kind == pb::CopyRangeRequest::KIND {
            self.copy(in_flight, frame)?;
        } else if kind == pb::ReadChunksRequest::KIND {
            self.read_group(in_flight, frame)?;
        } else if let Some(admin) = Admin::decode(kind, &frame.body) {
            self.administer(in_flight, admin?)?;
        } else if let Some(admin) = DiskAdmin::decode(kind, &frame.body) {
            self.administer_disk(in_flight, &admin?)?;
        } else {
            self.route_data_request(in_flight, frame, reader)?;
        }
        Ok(())
    }

    /// Serves a request that needs no disk's threads. Returns `None` for any other.
    fn answer_at_once(&self, frame: &Frame) -> Result<Option<Reply>, CallError> {
        let Service { backups, clock, counters, peer_probes, store, .. } = &*self.service;
        let reply = match frame.header.kind {
            pb::EchoRequest::KIND => Reply::Echo(echo(admin::decode(&frame.body)?, clock.wall().raw())?),
            schema::CheckPathsRequest::KIND => {
                Reply::Paths(serve_check(&peer_probes.caller, &admin::decode(&frame.body)?)?)
            }
            pb::RestartRequest::KIND => Reply::Restart(restart(&self.service, &self.principal, frame)?),
            kind if BackupService::takes(kind) => {
                backups.serve(store, counters, &**clock, &self.principal, frame)?
            }
            _ => return Ok(None),
        };
        Ok(Some(reply))
    }

    /// Checks the token of a read or a change, and starts it.
    fn route_data_request(
        &mut self,
        in_flight: InFlight,
        frame: &Frame,
        reader: &mut FrameReader,
    ) -> Result<(), Failure> {
        let kind = frame.header.kind;
        let now_unix_s = self.service.now().unix_s;
        let store = &self.service.store;
        if let Some(admitted) =
            ShortCircuitRequest::admit(kind, &frame.body, store, &mut self.tokens, now_unix_s)
        {
            return Ok(self.open_short_circuit(in_flight, admitted?)?);
        }

        let mut request = Request::decode(kind, &frame.body)?;
        let work = request.admit(store, &mut self.tokens, now_unix_s, frame.payload_length)?;
        // From here on, `request` is the one that the next server gets.
        let next_server = request.take_next()?;
        match work {
            Work::Read(read) => Ok(self.read(in_flight, read)?),
            Work::Change(change) => self.change(in_flight, reader, &request, change, next_server),
        }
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
}

pub(crate) fn stopping() -> CallError {
    fault(ChunkCause::Stopping, "the server is stopping")
}
