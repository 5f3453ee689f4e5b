//! A connection to a master that one thread uses for both calls and pushes.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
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
/// A mount does not abandon a handshake with a slow master; a chunkserver does, at each step.
const CLIENT_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// All synthetic nodes share one source address, from which earlier releases accept only 256 handshakes at a time.
const HANDSHAKES_MAX: usize = 200;

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn unavailable(message: impl ToString) -> CallError {
    CallError::Unavailable { message: message.to_string() }
}

/// Returns the credentials of a new node, which has only the shared key of its role.
pub(crate) fn new_caller(keys: &Keyring, role: Role, name: &str) -> Caller {
    let hello = pb::Hello::new(role.into(), name, None, SUPPORTED);
    Caller::with_endpoint(hello, Some(keys.of(role).clone()), Endpoint::new(NodeTls::in_memory()), nonce)
}

/// The address of a master, with the handshakes in progress.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) address: String,
    handshakes: Mutex<usize>,
    ended: Condvar,
}

impl Target {
    pub(crate) fn new(address: String) -> Self {
        Self { address, handshakes: Mutex::new(0), ended: Condvar::new() }
    }

    pub(crate) fn connect(&self, caller: &Caller) -> Result<Link, CallError> {
        let admitted = self.ended.wait_while(lock(&self.handshakes), |count| *count >= HANDSHAKES_MAX);
        *admitted.unwrap_or_else(PoisonError::into_inner) += 1;
        let is_client = caller.hello.role() == pb::Role::Client;
        let timeout = if is_client { CLIENT_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
        let connected = FrameStream::connect(&self.address, caller, timeout);
        *lock(&self.handshakes) -= 1;
        self.ended.notify_one();
        Ok(Link { stream: connected?.0, pushes: Vec::new() })
    }
}

/// An authenticated connection. It is unusable after a transport error.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) stream: FrameStream,
    /// What the master has pushed since the owner last took this list, which it does after every call.
    pub(crate) pushes: Vec<Frame>,
}

impl Link {
    pub(crate) fn call<R: Rpc>(&mut self, request: &R) -> Result<R::Reply, CallError> {
        self.stream.send(request, &[], Duration::ZERO)?;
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
