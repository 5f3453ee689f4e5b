//! Applies a caller's security policy to the connections that it opens: which transport to try, whether to trust the
//! server, and what to adopt from it.

use std::io;
use std::net::SocketAddr;

use super::{Admitted, AwaitingChallenge, Caller, Channel};
use crate::net::{ALPN_FRAMES, Socket, tls_error};
use crate::pb;
use crate::principal::Role;
use crate::status::{CallError, TransportError};
use crate::tls::{self, NodeTls, Peer, PolicyVersion, Refusal, Rejection, Update};
use crate::token::TokenKey;

const NOT_TRUSTED: &str = "is not trusted";

impl CallError {
    /// Whether the caller has refused the server's certificate, so that it should turn to another server.
    #[doc(hidden)]
    #[must_use]
    pub fn is_untrusted(&self) -> bool {
        matches!(self, Self::Unavailable { message } if message.contains(NOT_TRUSTED))
    }
}

/// One way of opening a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Attempt {
    /// TLS with the node's certificate.
    Certificate,
    /// TLS with the shared key.
    Key,
    /// The shared key without TLS.
    Plaintext,
}

/// The attempts to reach one server. None is repeated.
#[derive(Clone, Debug)]
pub struct Dial {
    caller: Caller,
    attempt: Attempt,
    tried: Vec<Attempt>,
    /// What TLS established in this attempt, once its handshake is done.
    channel: Option<Channel>,
}

impl Dial {
    /// Chooses the first attempt. Fails if the caller has no usable credential.
    pub fn new(caller: &Caller) -> Result<Self, CallError> {
        let mut own = caller.clone();
        // A certificate with an export other than 0 confines the node to that export, whereas the shared key gives
        // access to everything. Such a node must therefore not fall back to the key when its certificate expires.
        if caller.node().and_then(NodeTls::identity).is_some_and(|identity| identity.subject.export != 0) {
            own.key = None;
        }
        let caller = &own;
        let has_certificate = || caller.node().is_some_and(|node| node.valid_identity(tls::now()).is_some());
        if let Some(node) = caller.node()
            && caller.key.is_none()
            && !has_certificate()
        {
            // Another process may have renewed the file.
            drop(node.reload());
        }
        // Plaintext comes first only if TLS is known to be off, and the caller wants no certificate, which needs TLS.
        let is_off = caller.node().is_some_and(|node| node.mode() == Some(pb::TlsMode::Off));
        let attempt = if has_certificate() {
            Attempt::Certificate
        } else if caller.key.is_none() {
            return Err(no_credential(caller.node()));
        } else if is_off && !caller.enrols() && may_use_plaintext(caller) {
            Attempt::Plaintext
        } else {
            Attempt::Key
        };
        Ok(Self { caller: own, attempt, tried: Vec::new(), channel: None })
    }

    /// Starts the current attempt on a new socket.
    pub fn start(&mut self, socket: &Socket, address: SocketAddr) -> io::Result<()> {
        self.start_for(ALPN_FRAMES, socket, address)
    }

    /// The key with which the current attempt authenticates; `None` if it presents the certificate.
    pub(crate) fn key(&self) -> Option<&crate::principal::PrincipalKey> {
        if self.attempt == Attempt::Certificate { None } else { self.caller.key.as_ref() }
    }

    /// Verifies the server after the TLS handshake, for a protocol without a Hello.
    pub(crate) fn verify_server(&self, socket: &Socket) -> Result<(), CallError> {
        let (Some(node), Some(session)) = (self.caller.node(), socket.tls()) else { return Ok(()) };
        let verified = node.verify_server(&session.peer_certificates, self.caller.server, tls::now());
        verified.map(drop).map_err(|refusal| untrusted(socket, &refusal))
    }

    /// As [`Dial::start`], for the application protocol `alpn`.
    pub(crate) fn start_for(&mut self, alpn: &[u8], socket: &Socket, address: SocketAddr) -> io::Result<()> {
        self.channel = None;
        let config = match (self.attempt, self.caller.node()) {
            (Attempt::Plaintext, _) => return Ok(()),
            (attempt, Some(node)) => node.client_config(self.caller.server, attempt == Attempt::Certificate),
            (_, None) => tls::unverified_client_config(),
        };
        socket.start_tls(&config, address, alpn)
    }

    /// Verifies the server after the TLS handshake, if there is one, and prepares the Hello, which gets `epoch`.
    pub fn hello(&mut self, socket: &Socket, epoch: u64) -> Result<AwaitingChallenge, CallError> {
        let mut channel = Channel::of(socket);
        let mut hello = pb::Hello { epoch, ..self.caller.hello.clone() };
        if let Some(node) = self.caller.node() {
            hello.policy = node.policy().map(|policy| policy.version().into());
            if let Some(policy) = node.policy()
                && self.caller.server == Role::Master
            {
                hello.policy_record = tls::record::digest(policy.message());
            }
            if let Some(session) = socket.tls() {
                let verified = node.verify_server(&session.peer_certificates, self.caller.server, tls::now());
                channel.certificate = verified.map_err(|refusal| untrusted(socket, &refusal))?;
                let is_due = self.attempt == Attempt::Key || node.renewal_due(tls::now());
                if let Some(host) = &self.caller.enrol_as
                    && is_due
                    && self.caller.enrols()
                {
                    let failed =
                        |error| CallError::Unavailable { message: format!("request a certificate: {error}") };
                    hello.certificate_request = Some(node.key().request(host).map_err(failed)?);
                }
            }
        }
        self.channel = Some(channel.clone());
        self.caller.with_hello(hello).begin_on(channel)
    }

    /// Adopts what the authenticated server has sent, and checks that the policy admits the connection.
    pub fn finish(&self, socket: &Socket, reply: &mut pb::HelloReply) -> Result<Admitted, CallError> {
        let mut certificate = self.channel.as_ref().and_then(|channel| channel.certificate.clone());
        let token_key = std::mem::take(&mut reply.token_key);
        if let (Some(node), Some(session)) = (self.caller.node(), socket.tls())
            && self.may_adopt(node, certificate.is_some(), reply)
        {
            let token_key = <&[u8; 32]>::try_from(&token_key[..]).ok().map(TokenKey::from_derived);
            let update = Update { chain: reply.chain.clone(), policy: reply.policy.take(), token_key };
            let is_new = node.adopt(update).map_err(|error| CallError::Unavailable {
                message: format!("the master's certificate or security policy is unusable: {error}"),
            })?;
            if is_new {
                // The server may be verifiable only now, or no longer.
                let verified = node.verify_server(&session.peer_certificates, Role::Master, tls::now());
                certificate = match (verified, certificate) {
                    (Ok(Some(identity)), _) => Some(identity),
                    (Ok(None), None) => None,
                    (Ok(None), before @ Some(_)) => before,
                    (Err(refusal), _) => return Err(untrusted(socket, &refusal)),
                };
            }
        }
        let peer = Peer {
            role: self.caller.server,
            certificate,
            address: None,
            tls: socket.tls().is_some(),
            encrypted: socket.tls().is_some() && !reply.continue_in_plaintext,
            region: reply.region.clone(),
        };
        let agreed = reply.policy_version.map(PolicyVersion::from).unwrap_or_default();
        let admitted = Admitted {
            peer,
            agreed,
            is_outgoing: true,
            policy: self.caller.node().and_then(NodeTls::policy),
        };
        if let Some(endpoint) = self.caller.endpoint() {
            endpoint.policy_seen(reply.policy_version);
            admitted.check(endpoint.node()).map_err(|refusal| untrusted(socket, &refusal))?;
        }
        Ok(admitted)
    }

    /// Whether the server may change this node's certificate and policy. It must be a master, and have a verified
    /// certificate or have proved the cluster key. A shared client or admin key proves only that the server is one of
    /// its holders, which is enough only for a node that has no trust anchors yet.
    fn may_adopt(&self, node: &NodeTls, is_verified: bool, reply: &pb::HelloReply) -> bool {
        // An administrator needs trust anchors only if it is issued a certificate. Without one it adopts none, because
        // they would make it refuse the master on which it must replace an expired CA.
        if !is_verified && self.caller.hello.role() == pb::Role::Admin && reply.chain.is_empty() {
            return false;
        }
        let has_anchors =
            node.is_pinned() || node.policy().is_some_and(|policy| !policy.message().authorities.is_empty());
        // Only masters and chunkservers authenticate with the cluster key.
        let proved_server_key = matches!(self.caller.hello.role(), pb::Role::Master | pb::Role::Chunkserver);
        self.caller.server == Role::Master && (is_verified || !has_anchors || proved_server_key)
    }

    /// Moves on to the next attempt after a failure. If none can succeed, returns the error to report.
    pub fn retry(&mut self, peer: &str, error: CallError) -> Result<(), CallError> {
        let error = explain(peer, error);
        let is_denied = |refusal: Refusal| matches!(&error, CallError::Denied { reason, .. } if reason == refusal.label());
        let next = match (self.attempt, &error) {
            // The caller fell back to plaintext because its TLS handshake was cut off. A server that refuses plaintext
            // does speak TLS, so it has merely dropped that handshake.
            (Attempt::Plaintext, _)
                if is_denied(Refusal::Plaintext) && self.tried.contains(&Attempt::Key) =>
            {
                let message = format!("{peer} requires TLS but closed the handshake; it may be overloaded");
                return Err(CallError::Unavailable { message });
            }
            (Attempt::Plaintext, _) if is_denied(Refusal::Plaintext) => Some(Attempt::Key),
            // Only an outdated certificate is replaced. In particular, a revoked node never enrols again by itself.
            (Attempt::Certificate, _)
                if is_denied(Refusal::Expired) || is_denied(Refusal::UnknownAuthority) =>
            {
                self.caller.key.as_ref().map(|_| Attempt::Key)
            }
            // Without a channel, the TLS handshake itself has failed, perhaps because the server's release has no TLS.
            (Attempt::Key, CallError::Transport(error)) if self.channel.is_none() && speaks_no_tls(error) => {
                may_use_plaintext(&self.caller).then_some(Attempt::Plaintext)
            }
            _ => None,
        };
        self.tried.push(self.attempt);
        let Some(untried) = next.filter(|next| !self.tried.contains(next)) else { return Err(error) };
        self.attempt = untried;
        Ok(())
    }
}

/// Whether the server may be of a release without TLS, as far as the caller knows.
fn may_use_plaintext(caller: &Caller) -> bool {
    caller
        .node()
        .is_none_or(|node| !node.is_pinned() && node.mode().is_none_or(|mode| mode == pb::TlsMode::Off))
}

/// Whether the server ended the TLS handshake as a release without TLS does.
fn speaks_no_tls(error: &TransportError) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    match error {
        TransportError::Closed { .. } => true,
        TransportError::Io { source, .. } => match tls_error(source) {
            Some(error) => matches!(error, rustls::Error::InvalidMessage(_)),
            None => matches!(source.kind(), BrokenPipe | ConnectionReset | UnexpectedEof),
        },
        _ => false,
    }
}

/// Replaces a TLS error by its meaning.
fn explain(peer: &str, error: CallError) -> CallError {
    let CallError::Transport(TransportError::Io { source, .. }) = &error else { return error };
    match Refusal::of_io(source) {
        Some(Refusal::Rejected(rejection)) => {
            let reason = match rejection {
                Rejection::Expired => Refusal::Expired,
                Rejection::Revoked => Refusal::Revoked,
                Rejection::UnknownAuthority => Refusal::UnknownAuthority,
                Rejection::Unsuitable => Refusal::Malformed,
            };
            let message = format!("{peer} refused this node's certificate: {rejection}");
            CallError::Denied { reason: reason.label().into(), message }
        }
        Some(refusal) => CallError::Unavailable { message: format!("{peer} {NOT_TRUSTED}: {refusal}") },
        None => error,
    }
}

/// Reports a refused server certificate as `Unavailable`, which is not final: another server may be trusted, and so may
/// this one once it has renewed its certificate.
pub(crate) fn untrusted(socket: &Socket, refusal: &Refusal) -> CallError {
    let peer = match socket.peer_address() {
        Ok(address) => address.to_string(),
        Err(_) => "the server".into(),
    };
    CallError::Unavailable { message: format!("{peer} {NOT_TRUSTED}: {refusal}") }
}

fn no_credential(node: Option<&NodeTls>) -> CallError {
    let problem = match node.and_then(NodeTls::identity) {
        Some(_) => "this node's certificate has expired, and it has no shared key",
        None => "this node has neither a certificate nor a shared key",
    };
    let message = format!("{problem}; {}", crate::tls::REPLACE);
    CallError::Denied { reason: Refusal::Expired.label().into(), message }
}
