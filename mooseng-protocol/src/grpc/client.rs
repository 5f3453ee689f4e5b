//! Blocking gRPC calls to the administration services, with the results and errors of framed calls.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tokio::time::timeout;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::bearer;
use super::codec::{Raw, error_in};
use super::method::Method;
use super::relay::now_unix_s;
use crate::frame::BODY_MAX;
use crate::handshake::Caller;
use crate::principal::PrincipalKey;
use crate::rpc::Rpc;
use crate::status::{CallError, TransportError};

/// The lifetime of a call's token, and so the most that the server's clock may be ahead.
const TOKEN_LIFETIME_S: u64 = 300;

/// A caller with the admin key. Each call has its own connection, and a token for its method alone.
#[derive(Clone, Debug)]
pub struct Client {
    key: PrincipalKey,
}

/// A failed gRPC call.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The peer accepted the connection and then closed it, or sent something else than gRPC. The request was not sent.
    #[error("the peer does not serve gRPC")]
    NotGrpc,
    /// The error that the call would have had over frames.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// Uses the key of a caller over frames.
impl From<&Caller> for Client {
    fn from(caller: &Caller) -> Self {
        Self::new(caller.key.clone())
    }
}

impl Client {
    /// Creates a client that signs its tokens with `key`.
    #[must_use]
    pub fn new(key: PrincipalKey) -> Self {
        Self { key }
    }

    /// Sends `request` to `address` ("host:port"). It must not be called from an async task.
    pub fn call<R: Rpc>(
        &self,
        address: &str,
        request: &R,
        connect_timeout: Duration,
        reply_timeout: Duration,
    ) -> Result<R::Reply, ClientError> {
        let method = Method::administrative().find(|method| method.kind == R::KIND);
        let method = method.ok_or_else(|| rejected(format!("{} has no gRPC method", R::NAME)))?;
        let body = request.encode_to_vec().into();
        let reply = self.exchange(address, method, body, connect_timeout, reply_timeout)?;
        let what = || format!("body in a reply to {}", R::NAME);
        let unexpected =
            |_| CallError::from(TransportError::Unexpected { peer: address.into(), what: what() });
        Ok(R::Reply::decode(reply).map_err(unexpected)?)
    }

    fn exchange(
        &self,
        address: &str,
        method: Method,
        body: Bytes,
        connect_timeout: Duration,
        reply_timeout: Duration,
    ) -> Result<Bytes, ClientError> {
        let failed = |source| io_error("connect to", address, source);
        let candidates = address.to_socket_addrs().map_err(failed)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        runtime.block_on(async {
            let channel = connect(candidates, connect_timeout).await.map_err(failed)?;
            // The kernel also accepts connections for a frozen process. Like the handshake of frames, this exchange
            // reveals one early, and keeps the request from being executed long after the caller has given up.
            let mut health = HealthClient::new(channel.clone());
            let checked = timeout(connect_timeout, health.check(HealthCheckRequest::default())).await;
            checked.map_err(|_| timed_out(address, connect_timeout))?.map_err(|_| ClientError::NotGrpc)?;
            let reply = timeout(reply_timeout, self.unary(channel, method, body)).await;
            let reply = reply.map_err(|_| timed_out(address, reply_timeout))?;
            Ok(reply.map_err(|status| error_of(address, method, &status))?)
        })
    }

    async fn unary(&self, channel: Channel, method: Method, body: Bytes) -> Result<Bytes, Status> {
        let token = bearer::issue(&self.key, now_unix_s() + TOKEN_LIFETIME_S, Some(method.name));
        let header = format!("Bearer {token}").parse().map_err(|_| Status::internal("invalid token"))?;
        let path = PathAndQuery::try_from(method.path()).map_err(|_| Status::internal("invalid path"))?;
        let mut request = Request::new(body);
        request.metadata_mut().insert("authorization", header);
        let mut grpc = tonic::client::Grpc::new(channel).max_decoding_message_size(BODY_MAX);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc.unary(request, path, Raw).await?.into_inner())
    }
}

/// Connects to the first address that accepts.
async fn connect(candidates: impl Iterator<Item = SocketAddr>, limit: Duration) -> io::Result<Channel> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for candidate in candidates {
        let endpoint = Endpoint::from_shared(format!("http://{candidate}")).map_err(io::Error::other)?;
        last = match timeout(limit, endpoint.connect()).await {
            Ok(Ok(channel)) => return Ok(channel),
            Ok(Err(error)) => root_cause(&error),
            Err(_) => io::ErrorKind::TimedOut.into(),
        };
    }
    Err(last)
}

/// The innermost error, without the layers of the HTTP library.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> io::Error {
    let root = std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error);
    let code = root.downcast_ref::<io::Error>().and_then(io::Error::raw_os_error);
    code.map_or_else(|| io::Error::other(root.to_string()), io::Error::from_raw_os_error)
}

fn error_of(address: &str, method: Method, status: &Status) -> CallError {
    error_in(status).unwrap_or_else(|| match status.code() {
        Code::Unimplemented if status.message().is_empty() => {
            rejected(format!("{address} does not know the method {}: upgrade it", method.name))
        }
        Code::Unimplemented | Code::Unauthenticated | Code::PermissionDenied | Code::OutOfRange => {
            rejected(format!("{address}: {}", status.message()))
        }
        _ => io_error("receive from", address, io::Error::other(status.message().to_owned())),
    })
}

fn rejected(message: String) -> CallError {
    CallError::Rejected { message }
}

fn io_error(action: &'static str, address: &str, source: io::Error) -> CallError {
    TransportError::Io { action, peer: address.to_owned(), source }.into()
}

fn timed_out(address: &str, limit: Duration) -> CallError {
    let deadline_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
    TransportError::TimedOut { peer: address.to_owned(), deadline_ms }.into()
}
