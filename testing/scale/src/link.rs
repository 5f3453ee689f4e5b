//! A connection to a master that one thread uses for both calls and pushes.

use std::time::Duration;

use mooseng_env::nonce;
use mooseng_protocol::frame::{FLAG_ERROR, FLAG_REPLY, Frame};
use mooseng_protocol::handshake::{Caller, Endpoint};
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::NodeTls;
use mooseng_protocol::transport::{FrameStream, Socket};
use mooseng_types::format_version::SUPPORTED;
use prost::Message as _;

pub(crate) const MASTERS: usize = 3;
/// The timeouts for each step of a handshake are those of the real nodes. A mount adds up to half as much at random.
const CLIENT_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn unavailable(message: impl ToString) -> CallError {
    CallError::Unavailable { message: message.to_string() }
}

/// Returns the credentials of a new node, which has only the shared key of its role.
pub(crate) fn new_caller(keys: &Keyring, role: Role, name: &str) -> Caller {
    let hello = pb::Hello::new(role.into(), name, None, SUPPORTED);
    Caller::with_endpoint(hello, Some(keys.of(role).clone()), Endpoint::new(NodeTls::in_memory()), nonce)
}

/// Returns a random time of up to `longest`.
pub(crate) fn jitter(longest: Duration) -> Duration {
    longest * u32::from(nonce()[0]) / 255
}

/// An authenticated connection. It is unusable after a transport error.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) stream: FrameStream,
    /// What the master has pushed since the owner last took this list, which it does after every call.
    pub(crate) pushes: Vec<Frame>,
}

impl Link {
    pub(crate) fn connect(address: &str, caller: &Caller) -> Result<Self, CallError> {
        let timeout = match caller.hello.role() {
            pb::Role::Client => CLIENT_CONNECT_TIMEOUT + jitter(CLIENT_CONNECT_TIMEOUT / 2),
            _ => CONNECT_TIMEOUT,
        };
        Ok(Self { stream: FrameStream::connect(address, caller, timeout)?.0, pushes: Vec::new() })
    }

    pub(crate) fn call<R: Rpc>(&mut self, request: &R) -> Result<R::Reply, CallError> {
        self.stream.send(request, &[], Duration::ZERO)?;
        self.reply::<R>()
    }

    /// Waits for the reply to the request that was sent last.
    pub(crate) fn reply<R: Rpc>(&mut self) -> Result<R::Reply, CallError> {
        let frame = loop {
            if let Some(reply) = self.receive()? {
                break reply;
            }
        };
        if frame.header.flags & FLAG_ERROR != 0 {
            return Err(CallError::from_reply(pb::ErrorReply::decode(frame.body).map_err(unavailable)?));
        }
        R::Reply::decode(frame.body).map_err(unavailable)
    }

    /// Receives one frame, and returns it if it is a reply.
    fn receive(&mut self) -> Result<Option<Frame>, CallError> {
        self.stream.reader().set_timeout(Some(CALL_TIMEOUT))?;
        let frame = self.stream.reader().receive()?;
        if frame.header.flags & FLAG_REPLY != 0 {
            return Ok(Some(frame));
        }
        self.pushes.push(frame);
        Ok(None)
    }

    /// Waits up to `timeout` for pushes, and receives those that have arrived.
    pub(crate) fn await_pushes(&mut self, timeout: Duration) -> Result<(), CallError> {
        let mut is_ready = self.stream.reader().has_buffered()
            || !Socket::readable(&[self.stream.socket()], timeout).map_err(unavailable)?.is_empty();
        while is_ready {
            self.receive()?;
            is_ready = self.stream.reader().has_buffered();
        }
        Ok(())
    }
}

/// Decodes a push, if it is of the kind `R`.
pub(crate) fn pushed<R: Rpc>(frame: &Frame) -> Option<R> {
    (frame.header.kind == R::KIND).then(|| R::decode(frame.body.clone()).ok()).flatten()
}
