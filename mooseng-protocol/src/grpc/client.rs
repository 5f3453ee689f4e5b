//! Blocking gRPC calls to the administration services, with the results and errors of framed calls.

use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::CellId;
use mooseng_types::format_version::SUPPORTED;
use prost::Message as _;
use tokio::time::timeout;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::bearer;
use super::channel;
use super::codec::{RawCodec, error_in};
use super::method::Method;
use super::relay::{CELL_HEADER, now_unix_s};
use crate::frame::BODY_MAX;
use crate::handshake::{Caller, Dial};
use crate::pb;
use crate::principal::PrincipalKey;
use crate::rpc::Rpc;
use crate::status::{CallError, TransportError};
use crate::transport::{ALPN_GRPC, Dialler, Socket, WaitLimit, tls_error};

/// The lifetime of a call's token, and so the most that the server's clock may be ahead.
const TOKEN_LIFETIME_S: u64 = 300;

/// A caller with an admin certificate or the admin key. Each call has its own connection, which uses TLS under the same
/// rules as a framed one. A caller without a certificate sends a token for the call's method alone.
#[derive(Clone, Debug)]
pub struct Client {
    caller: Caller,
    cell: u32,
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

/// Uses the credentials and the cell of a caller over frames.
impl From<&Caller> for Client {
    fn from(caller: &Caller) -> Self {
        Self { caller: caller.clone(), cell: caller.hello.cell }
    }
}

impl Client {
    /// Creates a client that signs its tokens with `key`, and does not verify servers.
    #[must_use]
    pub fn new(key: PrincipalKey) -> Self {
        let hello = pb::Hello::new(pb::Role::Admin, "gRPC", None, SUPPORTED);
        // The Hello is never sent, so it needs no nonce.
        Self::from(&Caller::new(hello, key, Default::default))
    }

    /// Returns a client whose calls to masters refer to this cell.
    #[must_use]
    pub fn with_cell(self, cell: CellId) -> Self {
        Self { cell: cell.raw().into(), ..self }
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
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let mut dial = Dial::new(&self.caller)?;
        let mut dialler = Dialler::new(address, &self.caller);
        let mut limit =
            WaitLimit { timeout: connect_timeout, slice: connect_timeout, keep_waiting: &mut || true };
        let channel = loop {
            let (socket, path) = dialler.connect(&mut limit).map_err(failed)?;
            match runtime.block_on(open(&mut dial, socket, path.socket, connect_timeout)) {
                Ok(opened) => break opened,
                Err(ClientError::Call(error)) => dial.retry(address, error)?,
                Err(error) => return Err(error),
            }
        };
        let call = self.unary(channel, dial.key(), method, body);
        let reply = runtime.block_on(async { timeout(reply_timeout, call).await });
        let reply = reply.map_err(|_| timed_out(address, reply_timeout))?;
        Ok(reply.map_err(|status| error_of(address, method, &status))?)
    }

    pub(super) async fn unary(
        &self,
        channel: Channel,
        key: Option<&PrincipalKey>,
        method: Method,
        body: Bytes,
    ) -> Result<Bytes, Status> {
        let path = PathAndQuery::try_from(method.path()).map_err(|_| Status::internal("invalid path"))?;
        let mut request = Request::new(body);
        if let Some(key) = key {
            let token = bearer::issue(key, now_unix_s() + TOKEN_LIFETIME_S, Some(method.name));
            let header = format!("Bearer {token}").parse().map_err(|_| Status::internal("invalid token"))?;
            request.metadata_mut().insert("authorization", header);
        }
        if self.cell != 0 {
            request.metadata_mut().insert(CELL_HEADER, self.cell.into());
        }
        let mut grpc = tonic::client::Grpc::new(channel).max_decoding_message_size(BODY_MAX);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc.unary(request, path, RawCodec).await?.into_inner())
    }
}

/// Makes the current attempt of `dial`, up to the point where the server has shown that it serves this connection.
async fn open(
    dial: &mut Dial,
    socket: Socket,
    peer: SocketAddr,
    limit: Duration,
) -> Result<Channel, ClientError> {
    let address = &peer.to_string();
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::TimedOut => timed_out(address, limit),
        _ => io_error("connect to", address, source),
    };
    socket.set_nodelay().and_then(|()| dial.start_for(ALPN_GRPC, &socket, peer)).map_err(failed)?;
    socket.handshake_while(limit, limit, &mut || true).map_err(failed)?;
    dial.verify_server(&socket)?;
    let socket = Arc::new(socket);
    // The server's own error takes precedence, and then a TLS alert. With neither, the peer does not serve gRPC.
    let refused = |status: Option<Status>| {
        // The socket repeats a TLS alert at every read.
        let alert = { &*socket }.read(&mut [0]).err().filter(|error| tls_error(error).is_some());
        status
            .as_ref()
            .and_then(error_in)
            .or(alert.map(failed))
            .map_or(ClientError::NotGrpc, ClientError::Call)
    };
    socket.set_nonblocking(true).map_err(failed)?;
    let channel = channel::over(Arc::clone(&socket)).await.map_err(|_| refused(None))?;
    // The kernel also accepts connections for a frozen process. Like the handshake of frames, this exchange reveals one
    // early, and keeps the request from being executed long after the caller has given up.
    let mut health = HealthClient::new(channel.clone());
    let checked = timeout(limit, health.check(HealthCheckRequest::default())).await;
    checked.map_err(|_| timed_out(address, limit))?.map_err(|status| refused(Some(status)))?;
    Ok(channel)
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
