//! The backend of the gateway: checks a call's token, and sends the call as a frame to its own daemon.
//!
//! The frame travels over a connection of the admin role to the address that the caller dialled. The daemon thus applies
//! the same permissions, limits and metrics as to the command line, and its handlers know nothing of gRPC. A cancelled
//! call closes that connection.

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
use super::link::{Link, LinkStream};
use super::method::Method;
use super::router::{Backend, Handler};
use crate::frame::{self, FLAG_ERROR, Header};
use crate::handshake::{Caller, Nonce};
use crate::pb;
use crate::principal::{Keyring, Role};
use crate::rpc::Rpc;
use crate::rpc_metrics::RpcMetrics;
use crate::status::CallError;

/// The calls executed at once; further ones wait. Each takes a connection of the daemon.
const CALLS_MAX: usize = 32;
/// The size of one socket read.
const READ_SIZE: usize = 16 << 10;

/// What a daemon's gateway serves, and to whom.
#[derive(Debug)]
pub struct Relay {
    service: &'static str,
    keys: Keyring,
    caller: Caller,
    pub(super) metrics: Arc<RpcMetrics>,
    calls: Arc<Semaphore>,
}

impl Relay {
    /// Creates the relay for `service`, in a daemon that supports these format versions. It counts refused tokens in
    /// `metrics`. `new_nonce` must return unpredictable random bytes.
    #[must_use]
    pub fn new(
        service: &'static str,
        keys: &Keyring,
        versions: FormatVersions,
        metrics: Arc<RpcMetrics>,
        new_nonce: fn() -> Nonce,
    ) -> Self {
        let hello = pb::Hello::new(pb::Role::Admin, "gRPC", None, versions);
        let caller = Caller::new(hello, keys.of(Role::Admin).clone(), new_nonce);
        Self { service, keys: keys.clone(), caller, metrics, calls: Arc::new(Semaphore::new(CALLS_MAX)) }
    }

    fn authenticate(&self, method: Method, headers: &http::HeaderMap, link: &Link) -> Result<(), Status> {
        let header = headers.get(http::header::AUTHORIZATION).map(http::HeaderValue::as_bytes);
        let Err(error) = bearer::verify(&self.keys, header, method.name, now_unix_s()) else {
            link.mark_authenticated();
            return Ok(());
        };
        let peer = link.socket.peer_address().map(|peer| peer.to_string()).unwrap_or_default();
        self.metrics.rejections().unauthenticated(&peer, &error);
        Err(match error {
            BearerError::WrongRole(_) | BearerError::WrongMethod(_) => {
                Status::permission_denied(error.to_string())
            }
            _ => Status::unauthenticated(error.to_string()),
        })
    }
}

impl Backend for Relay {
    fn services(&self) -> Vec<&'static str> {
        vec![self.service]
    }

    fn admit(&self, method: Method, request: &http::Request<Body>) -> Result<Handler, Status> {
        // A request that both kinds of daemon serve is accepted under either service's name.
        if !Method::administrative().any(|own| own.service == self.service && own.kind == method.kind) {
            let message =
                format!("this address serves {}, which has no method {}", self.service, method.name);
            return Err(Status::unimplemented(message));
        }
        let link = request.extensions().get::<Arc<Link>>();
        let link = link.ok_or_else(|| Status::internal("the call has no connection"))?;
        self.authenticate(method, request.headers(), link)?;
        let daemon = link.socket.local_address().map_err(|error| Status::unavailable(error.to_string()))?;
        let (caller, calls) = (self.caller.clone(), Arc::clone(&self.calls));
        Ok(Box::new(move |body| {
            Box::pin(async move {
                let _permit = calls.acquire().await.map_err(unavailable)?;
                Connection::open(daemon, &caller).await?.exchange(method.kind, &body).await
            })
        }))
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
    async fn open(daemon: SocketAddr, caller: &Caller) -> Result<Self, CallError> {
        let stream = LinkStream::connect(daemon).await.map_err(unavailable)?;
        let mut connection = Self { stream, input: BytesMut::new(), next_request: 1 };
        let awaiting = caller.begin();
        let challenge = connection.call(awaiting.hello()).await?;
        let awaiting = awaiting.challenged(&challenge)?;
        let welcome = connection.call(&awaiting.proof()).await?;
        awaiting.welcomed(&welcome)?;
        Ok(connection)
    }

    async fn call<R: Rpc>(&mut self, request: &R) -> Result<R::Reply, CallError> {
        let reply = self.exchange(R::KIND, &request.encode_to_vec()).await?;
        R::Reply::decode(reply).map_err(unavailable)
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
