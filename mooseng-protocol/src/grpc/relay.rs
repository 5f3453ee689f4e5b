//! The backend of the gateway: authenticates a call, and sends it as a frame to its own daemon.
//!
//! The frame travels over a connection of the admin role to the address that the caller dialled, so it does not leave
//! the machine. A ticket gives that connection the caller's identity. The daemon thus applies the same permissions,
//! limits, metrics and audit as to the command line, and its handlers know nothing of gRPC. A cancelled call closes that
//! connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use mooseng_types::FormatVersions;
use prost::Message as _;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;

use super::bearer::{self, BearerError};
use super::codec::status_of;
use super::link::{Link, LinkStream};
use super::method::Method;
use super::router::{Backend, Handler};
use crate::frame::{self, FLAG_ERROR, Header};
use crate::handshake::Nonce;
use crate::handshake::ticket::{self, Ticket};
use crate::pb;
use crate::principal::{Keyring, Role};
use crate::rpc::Rpc as _;
use crate::rpc_metrics::RpcMetrics;
use crate::status::CallError;
use crate::tls::{self, NodeTls, Peer, Refusal};
use crate::transport::Socket;

/// The header that holds the decimal number of the cell to which a call refers. Without it, that is cell 0.
pub const CELL_HEADER: &str = "mooseng-cell";

/// The calls executed at once; further ones wait. Each takes a connection of the daemon.
const CALLS_MAX: usize = 32;
/// The size of one socket read.
const READ_SIZE: usize = 16 << 10;

/// What a daemon's gateway serves, and to whom.
#[derive(Debug)]
pub struct Relay {
    service: &'static str,
    keys: Option<Keyring>,
    node: Arc<NodeTls>,
    hello: pb::Hello,
    new_nonce: fn() -> Nonce,
    pub(super) metrics: Arc<RpcMetrics>,
    calls: Arc<Semaphore>,
}

impl Relay {
    /// Creates the relay for `service`, in a daemon that supports these format versions. Without `keys`, it accepts no
    /// tokens. It counts refused calls in `metrics`. `new_nonce` must return unpredictable random bytes.
    #[must_use]
    pub fn new(
        service: &'static str,
        keys: Option<&Keyring>,
        node: Arc<NodeTls>,
        versions: FormatVersions,
        metrics: Arc<RpcMetrics>,
        new_nonce: fn() -> Nonce,
    ) -> Self {
        let hello = pb::Hello::new(pb::Role::Admin, "gRPC", None, versions);
        let calls = Arc::new(Semaphore::new(CALLS_MAX));
        Self { service, keys: keys.cloned(), node, hello, new_nonce, metrics, calls }
    }

    /// Returns the caller. Every call is checked afresh, so that expiry and revocation apply to open connections.
    fn authenticate(
        &self,
        method: Method,
        headers: &http::HeaderMap,
        socket: &Socket,
    ) -> Result<Peer, Status> {
        let denied = |refusal| self.deny(socket, &refusal);
        let chain = socket.tls().map_or(&[][..], |session| &session.peer_certificates);
        let mut certificate = self.node.verify_client(chain, tls::now()).map_err(denied)?;
        let token = headers.get(http::header::AUTHORIZATION).map(http::HeaderValue::as_bytes);
        // The certificate of another role grants nothing, but its holder may have a token, which then decides alone.
        // Without a token the certificate stays, so that `admit` refuses its role.
        let has_other_role =
            certificate.as_ref().is_some_and(|identity| identity.subject.role != Role::Admin);
        if has_other_role && token.is_some() {
            certificate = None;
        }
        if certificate.is_none() {
            self.check_token(token, method).map_err(|error| {
                self.metrics.rejections().unauthenticated(&address_of(socket), &error);
                match error {
                    BearerError::WrongRole(_) | BearerError::WrongMethod(_) => {
                        Status::permission_denied(error.to_string())
                    }
                    _ => Status::unauthenticated(error.to_string()),
                }
            })?;
        }
        let peer = Peer {
            role: Role::Admin,
            certificate,
            address: socket.peer_address().ok().map(|address| address.ip()),
            tls: socket.is_encrypted(),
            encrypted: socket.is_encrypted(),
            region: String::new(),
        };
        self.node.admit(&peer).map_err(denied)?;
        Ok(peer)
    }

    fn check_token(&self, token: Option<&[u8]>, method: Method) -> Result<(), BearerError> {
        bearer::verify(self.keys.as_ref().ok_or(BearerError::NoKey)?, token, method.name, now_unix_s())
    }

    /// Refuses a call without TLS from `peer`, and counts it, if the daemon's policy requires TLS.
    pub fn refuse_plaintext(&self, peer: &str) -> Result<(), CallError> {
        if self.node.mode() != Some(pb::TlsMode::Required) {
            return Ok(());
        }
        let reason = Refusal::Plaintext.label();
        let message =
            "the cluster requires TLS: call the daemon's own port with TLS (grpcurl -cacert ca.crt)";
        self.metrics.rejections().denied(reason, &peer, &message);
        Err(CallError::Denied { reason: reason.into(), message: message.into() })
    }

    fn deny(&self, socket: &Socket, refusal: &Refusal) -> Status {
        self.metrics.rejections().denied(refusal.label(), &address_of(socket), refusal);
        match refusal {
            Refusal::WrongRole { .. } => Status::permission_denied(refusal.to_string()),
            _ => status_of(&refusal.clone().into()),
        }
    }
}

fn address_of(socket: &Socket) -> String {
    socket.peer_address().map(|peer| peer.to_string()).unwrap_or_default()
}

fn link_of(request: &http::Request<Body>) -> Result<&Link, Status> {
    let link = request.extensions().get::<Arc<Link>>();
    link.map(Arc::as_ref).ok_or_else(|| Status::internal("the call has no connection"))
}

impl Backend for Relay {
    fn services(&self) -> Vec<&'static str> {
        vec![self.service]
    }

    fn check_transport(&self, request: &http::Request<Body>) -> Result<(), Status> {
        let socket = &link_of(request)?.socket;
        if socket.is_encrypted() {
            return Ok(());
        }
        self.refuse_plaintext(&address_of(socket)).map_err(|error| status_of(&error))
    }

    fn admit(&self, method: Method, request: &http::Request<Body>) -> Result<Handler, Status> {
        // A request that both kinds of daemon serve is accepted under either service's name.
        if !Method::administrative().any(|own| own.service == self.service && own.kind == method.kind) {
            let message =
                format!("this address serves {}, which has no method {}", self.service, method.name);
            return Err(Status::unimplemented(message));
        }
        let link = link_of(request)?;
        let caller = self.authenticate(method, request.headers(), &link.socket)?;
        link.mark_authenticated();
        let daemon = link.socket.local_address().map_err(|error| Status::unavailable(error.to_string()))?;
        let hello = pb::Hello { cell: cell_of(request.headers())?.into(), ..self.hello.clone() };
        let calls = Arc::clone(&self.calls);
        let new_nonce = self.new_nonce;
        Ok(Box::new(move |body| {
            Box::pin(async move {
                let _permit = calls.acquire().await.map_err(unavailable)?;
                let ticket = Ticket::issue(new_nonce(), caller);
                Connection::open(daemon, hello, ticket).await?.exchange(method.kind, &body).await
            })
        }))
    }
}

/// Returns the cell that a call names.
pub(super) fn cell_of(headers: &http::HeaderMap) -> Result<u16, Status> {
    let mut values = headers.get_all(CELL_HEADER).iter();
    let Some(value) = values.next() else { return Ok(0) };
    let cell = value.to_str().ok().and_then(|text| text.parse().ok());
    match cell {
        Some(cell) if values.next().is_none() => Ok(cell),
        _ => Err(Status::invalid_argument(format!(
            "{CELL_HEADER} must be the number of one cell: see mooseng cell list"
        ))),
    }
}

/// The wall clock, by which tokens expire.
pub(super) fn now_unix_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// A framed connection to the daemon, for one call.
struct Connection {
    stream: LinkStream,
    input: BytesMut,
    next_request: u64,
}

impl Connection {
    async fn open(daemon: SocketAddr, hello: pb::Hello, ticket: Ticket) -> Result<Self, CallError> {
        let stream = LinkStream::connect(daemon).await.map_err(unavailable)?;
        let mut connection = Self { stream, input: BytesMut::new(), next_request: 1 };
        let hello = pb::Hello { nonce: Bytes::copy_from_slice(&ticket.0), ..hello };
        connection.exchange(pb::Hello::KIND, &hello.encode_to_vec()).await?;
        // This process's daemon has redeemed the ticket if it received the Hello. A ticket that is still there means
        // that address translation has led the connection to another process.
        match ticket::redeem(&ticket.0) {
            None => Ok(connection),
            Some(_) => Err(unavailable("another process answers there")),
        }
    }

    /// Sends a request and returns the body of its reply. A daemon sends nothing else to the admin role.
    async fn exchange(&mut self, kind: u16, body: &[u8]) -> Result<Bytes, CallError> {
        let header = Header { kind, request: self.next_request, ..Header::default() };
        self.next_request += 1;
        self.stream.send(&frame::encode(header, body, 0).map_err(unavailable)?).await.map_err(unavailable)?;
        let mut scratch = vec![0; READ_SIZE];
        let reply = loop {
            if let Some(frame) = frame::decode(&mut self.input).map_err(unavailable)? {
                break frame;
            }
            match self.stream.receive(&mut scratch).await.map_err(unavailable)? {
                0 => return Err(unavailable(io::Error::from(io::ErrorKind::UnexpectedEof))),
                length => self.input.extend_from_slice(&scratch[..length]),
            }
        };
        if reply.header.flags & FLAG_ERROR != 0 {
            return Err(CallError::from_reply(pb::ErrorReply::decode(reply.body).map_err(unavailable)?));
        }
        Ok(reply.body)
    }
}

fn unavailable(error: impl std::fmt::Display) -> CallError {
    CallError::Unavailable {
        message: format!("the server is stopping, or cannot connect to its own address: {error}"),
    }
}
