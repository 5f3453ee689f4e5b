//! Opens a blocking connection: TCP, TLS and the handshake, with the retries that [`Dial`] chooses.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::{Duration, Instant};

use super::{FrameStream, Socket};
use crate::handshake::{Caller, CallerStep, Dial, untrusted};
use crate::pb;
use crate::principal::Role;
use crate::rpc::Rpc;
use crate::status::{CallError, TransportError};
use crate::tls::{self, NodeTls};

/// How long each step may take.
struct WaitLimit<'a> {
    timeout: Duration,
    slice: Duration,
    keep_waiting: &'a mut dyn FnMut() -> bool,
}

impl FrameStream {
    /// Connects to `address` ("host:port") and authenticates both sides, with `timeout` for each step.
    pub fn connect(
        address: &str,
        caller: &Caller,
        timeout: Duration,
    ) -> Result<(Self, pb::HelloReply), CallError> {
        Self::connect_while(address, caller, timeout, timeout, &mut || true)
    }

    /// As [`FrameStream::connect`], and times out early if `keep_waiting`, which is called after each `slice` without
    /// progress, returns `false`.
    pub fn connect_while(
        address: &str,
        caller: &Caller,
        timeout: Duration,
        slice: Duration,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<(Self, pb::HelloReply), CallError> {
        let mut limit = WaitLimit { timeout, slice, keep_waiting };
        let mut dial = Dial::new(caller)?;
        loop {
            let failed =
                |source| TransportError::Io { action: "connect to", peer: address.to_owned(), source };
            let (socket, resolved) = connect_socket(address, &mut limit).map_err(failed)?;
            let opened = Self::new(socket).map_err(|source| failed(source).into()).and_then(|mut stream| {
                let reply = stream.open(caller, &mut dial, resolved, &mut limit)?;
                Ok((stream, reply))
            });
            match opened {
                Ok(opened) => return Ok(opened),
                Err(error) => dial.retry(address, error)?,
            }
        }
    }

    /// Offers the node's policy record to a master that it has failed to connect to, and that may have been restored
    /// from a backup. Returns whether the master wanted it, so that another attempt is worthwhile.
    #[doc(hidden)]
    #[must_use]
    pub fn offer_policy(address: &str, node: &NodeTls, failure: &CallError, timeout: Duration) -> bool {
        let is_refusal = matches!(failure, CallError::Unavailable { .. } | CallError::Denied { .. });
        let Some(policy) = node.policy().filter(|it| is_refusal && !it.message().record.is_empty()) else {
            return false;
        };
        // The master may have a CA that was retired since. The record gives the current one to a holder of the cluster
        // key, which is harmless only while that key is accepted anyway.
        let config = match policy.is_key_revoked(pb::SharedKey::Server) {
            true => node.client_config(Role::Master, false),
            false => tls::unverified_client_config(),
        };
        Self::send_record(address, &config, policy.message(), timeout).is_ok()
    }

    /// Hands a policy's record to a master. Fails unless the master wants it, which it does until it has applied it.
    #[doc(hidden)]
    pub fn send_record(
        address: &str,
        config: &std::sync::Arc<rustls::ClientConfig>,
        policy: &pb::SecurityPolicy,
        timeout: Duration,
    ) -> Result<(), CallError> {
        let connect = || {
            let mut limit = WaitLimit { timeout, slice: timeout, keep_waiting: &mut || true };
            let (socket, resolved) = connect_socket(address, &mut limit)?;
            socket.start_tls(config, resolved, tls::ALPN_FRAMES)?;
            socket.handshake_while(timeout, timeout, &mut || true)?;
            Self::new(socket)
        };
        let failed = |source| TransportError::Io { action: "connect to", peer: address.to_owned(), source };
        let mut stream = connect().map_err(failed)?;
        let (version, digest) = (policy.version, tls::record::digest(policy));
        let offer = pb::OfferPolicyRequest { version, digest, ..Default::default() };
        stream.call(&offer, &[], timeout)?;
        stream
            .call(&pb::OfferPolicyRequest { record: policy.record.clone(), ..offer }, &[], timeout)
            .map(drop)
    }

    /// Runs one attempt.
    fn open(
        &mut self,
        caller: &Caller,
        dial: &mut Dial,
        address: SocketAddr,
        limit: &mut WaitLimit<'_>,
    ) -> Result<pb::HelloReply, CallError> {
        let started = Instant::now();
        let failed = |source: io::Error| match source.kind() {
            io::ErrorKind::TimedOut => {
                let deadline_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
                TransportError::TimedOut { peer: address.to_string(), deadline_ms }
            }
            _ => TransportError::Io { action: "connect to", peer: address.to_string(), source },
        };
        dial.start(self.socket(), address).map_err(failed)?;
        self.socket().handshake_while(limit.timeout, limit.slice, limit.keep_waiting).map_err(failed)?;
        let asking = dial.hello(self.socket(), caller.hello.epoch)?;
        let challenge = self.call_while(asking.hello(), limit)?;
        let mut reply = match asking.receive(&challenge)? {
            CallerStep::Welcomed(reply) => *reply,
            CallerStep::Prove(proving) => {
                let welcome = self.call_while(&proving.proof(), limit)?;
                proving.welcomed(&welcome)?
            }
        };
        let admitted = dial.finish(self.socket(), &mut reply)?;
        if admitted.peer.tls && !admitted.peer.encrypted {
            let failed =
                |source| TransportError::Io { action: "connect to", peer: address.to_string(), source };
            self.socket().continue_in_plaintext().map_err(failed)?;
        }
        if let Some(endpoint) = caller.endpoint() {
            let socket = self.writer().socket();
            endpoint.track(socket, admitted).map_err(|refusal| untrusted(socket, &refusal))?;
        }
        Ok(reply)
    }

    fn call_while<R: Rpc>(&mut self, request: &R, limit: &mut WaitLimit<'_>) -> Result<R::Reply, CallError> {
        let id = self.send(request, &[], limit.timeout)?;
        let mut left = limit.timeout;
        loop {
            let wait = left.min(limit.slice);
            left -= wait;
            match self.receive_reply::<R>(id, wait) {
                Err(CallError::Transport(TransportError::TimedOut { .. }))
                    if !left.is_zero() && (limit.keep_waiting)() => {}
                reply => return reply,
            }
        }
    }
}

/// Connects to the first of a name's addresses that accepts.
fn connect_socket(address: &str, limit: &mut WaitLimit<'_>) -> io::Result<(Socket, SocketAddr)> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for candidate in address.to_socket_addrs()? {
        match Socket::connect_while(candidate, limit.timeout, limit.slice, limit.keep_waiting) {
            Ok(socket) => return Ok((socket, candidate)),
            Err(error) => last = error,
        }
    }
    Err(last)
}
