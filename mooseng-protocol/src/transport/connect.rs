//! Opens a blocking connection: TCP, TLS and the handshake, with the retries that [`Dial`] chooses.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::dialler::{Dialler, WaitLimit};
use super::{FrameStream, Socket, exchange};
use crate::handshake::{Caller, CallerStep, Dial, untrusted};
use crate::paths::Path;
use crate::pb;
use crate::principal::Role;
use crate::rpc::Rpc;
use crate::status::{CallError, TransportError};
use crate::tls::{self, NodeTls};

impl FrameStream {
    /// Connects to `address` ("host:port") and authenticates both sides, with `timeout` for each step. If the masters have
    /// listed further addresses of that server, it uses the best one that works.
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
        let mut dialler = Dialler::new(address, caller);
        let mut dial = Dial::new(caller)?;
        // The error of the first path whose handshake failed. It is reported in preference to those of later paths.
        let mut first_refusal = None;
        loop {
            let (socket, path) = match dialler.connect(&mut limit) {
                Ok(connected) => connected,
                Err(source) => return Err(first_refusal.unwrap_or_else(|| connect_error(address, source))),
            };
            let opened = Self::open_on(socket, address, &path, caller, &mut dial, &mut limit);
            let error = match opened {
                Ok((mut stream, reply)) => {
                    dialler.paths().track(address, &path, stream.writer().socket());
                    exchange::fetch_first_list(&mut stream, caller, &reply)?;
                    return Ok((stream, reply));
                }
                Err(error) => error,
            };
            // `Ok` means that `dial` has another way to attempt the handshake, which needs a new connection.
            let Err(error) = dial.retry(address, error) else { continue };
            // If the wanted server itself has refused, the path works, and another would bring the same reply. After
            // any other failure, `reject` gives up this path.
            let has_other_path = !is_from_wanted_server(&error) && dialler.reject(&path);
            // A frozen server is silent at all its addresses, and must not cost a timeout at each.
            if !has_other_path || matches!(error, CallError::Transport(TransportError::TimedOut { .. })) {
                return Err(first_refusal.unwrap_or(error));
            }
            first_refusal.get_or_insert(error);
            dial = Dial::new(caller)?;
        }
    }

    /// Runs one attempt on a connected socket, and checks that the path has led to the server with the address `first`.
    pub(super) fn open_on(
        socket: Socket,
        first: &str,
        path: &Path,
        caller: &Caller,
        dial: &mut Dial,
        limit: &mut WaitLimit<'_>,
    ) -> Result<(Self, pb::HelloReply), CallError> {
        let mut stream = Self::new(socket).map_err(|source| connect_error(first, source))?;
        let reply = stream.open(caller, dial, path.socket, limit)?;
        if caller.paths().is_other_server(first, path, &reply.name) {
            let problem = format!("{} is the address of {:?}", path.socket, reply.name);
            return Err(connect_error(first, io::Error::new(io::ErrorKind::AddrInUse, problem)));
        }
        Ok((stream, reply))
    }

    /// Offers the node's policy record (see `tls::record`) to a master that it has failed to connect to, and that may
    /// have been restored from a backup. Returns whether the master wanted it, so that another attempt is worthwhile.
    #[doc(hidden)]
    #[must_use]
    pub fn offer_policy(address: &str, node: &NodeTls, failure: &CallError, timeout: Duration) -> bool {
        let is_refusal = matches!(failure, CallError::Unavailable { .. } | CallError::Denied { .. });
        let Some(policy) = node.policy().filter(|policy| is_refusal && !policy.message().record.is_empty())
        else {
            return false;
        };
        // A restored master may have a CA that was retired since, so this node could not verify it. But the record
        // gives the current CA to any holder of the cluster key, which is harmless only while that key is accepted
        // anyway. Once the key is revoked, the master must therefore pass verification.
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
            let (socket, path) = Dialler::anonymous(address).connect(&mut limit)?;
            socket.start_tls(config, path.socket, tls::ALPN_FRAMES)?;
            socket.handshake_while(timeout, timeout, &mut || true)?;
            Self::new(socket)
        };
        let failed = |source| TransportError::Io { action: "connect to", peer: address.to_owned(), source };
        let mut stream = connect().map_err(failed)?;
        let version = policy.version;
        let digest = tls::record::digest(policy);
        // The first request has only the version and the digest. The record follows unless the master refuses those.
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

    /// Sends a request and waits for its reply in slices, after each of which `keep_waiting` may end the wait.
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

fn connect_error(address: &str, source: io::Error) -> CallError {
    TransportError::Io { action: "connect to", peer: address.to_owned(), source }.into()
}

/// Whether a failed handshake shows that the path leads to a server of this cluster, which is busy or refuses the caller.
pub(super) fn is_from_wanted_server(error: &CallError) -> bool {
    matches!(error, CallError::Unavailable { .. } | CallError::Denied { .. }) && !error.is_untrusted()
}
