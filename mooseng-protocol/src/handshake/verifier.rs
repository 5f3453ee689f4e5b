//! Applies a server's security policy to the handshake that it accepts.

use std::sync::Arc;

use bytes::Bytes;

use super::{Acceptor, Admitted, Channel, Endpoint, HandshakeStep, Proven};
use crate::net::Socket;
use crate::pb;
use crate::principal::{Certified, Credential, Keyring, Principal, Protection, Role};
use crate::status::CallError;
use crate::tls::{self, Peer, PolicyVersion, Refusal};

/// What a server authenticates its callers with.
#[derive(Clone, Copy, Debug)]
pub struct Verifier<'a> {
    /// The shared keys; `None` on a server that has only a certificate.
    pub keys: Option<&'a Keyring>,
    /// The server's endpoint.
    pub endpoint: &'a Endpoint,
    /// The server's region.
    pub region: &'a str,
}

impl Verifier<'_> {
    /// Fails if the policy requires TLS and `socket` has none.
    pub fn check_transport(&self, socket: &Socket) -> Result<(), CallError> {
        if socket.tls().is_none() && self.endpoint.node().mode() == Some(pb::TlsMode::Required) {
            return Err(Refusal::Plaintext.into());
        }
        Ok(())
    }

    /// Passes a frame from `socket` to its acceptor.
    pub fn receive(
        &self,
        acceptor: &mut Acceptor,
        socket: &Socket,
        kind: u16,
        body: &Bytes,
    ) -> Result<HandshakeStep, CallError> {
        // This process relays gRPC calls to itself without TLS, so their Hello precedes the check of the transport.
        if socket.tls().is_none()
            && let Some(step) = acceptor.receive_relayed(kind, body)
        {
            return Ok(step);
        }
        self.check_transport(socket)?;
        if acceptor.awaits_hello() {
            let mut channel = Channel::of(socket);
            if let Some(session) = socket.tls() {
                channel.certificate =
                    self.endpoint.node().verify_client(&session.peer_certificates, tls::now())?;
            }
            acceptor.set_channel(channel);
        }
        acceptor.receive_with(self.keys, kind, body)
    }

    /// Admits an authenticated caller, and decides whether its connection continues in plaintext. `predates_tls` says
    /// that the lack of a policy means a cluster below format version 18, rather than a new one.
    pub fn admit(&self, proven: &Proven, predates_tls: bool) -> Result<Admitted, CallError> {
        let node = self.endpoint.node();
        let hello = proven.hello();
        let policy = node.policy();
        let agreed = policy.as_ref().map(|policy| policy.version()).unwrap_or_default();
        let is_behind = hello.policy.is_some_and(|theirs| PolicyVersion::from(theirs) > agreed);
        self.endpoint.policy_seen(hello.policy);
        let mut peer = proven.peer();
        if let Err(refusal) = node.admit(&peer) {
            // A newer policy may admit the caller, so a server that is behind reports an error that is not final.
            if !is_behind {
                return Err(refusal.into());
            }
            let message =
                format!("the server's security policy is older than the caller's, and says: {refusal}");
            return Err(CallError::Unavailable { message });
        }
        let is_plaintext = match &policy {
            Some(policy) => tls::continues_in_plaintext(Some(policy), self.region, &peer),
            None => predates_tls && peer.role != Role::Admin,
        };
        // If this server's policy is behind the caller's, the connection stays encrypted, since the newer one may
        // require it.
        if is_plaintext && !is_behind {
            peer.encrypted = false;
        }
        Ok(Admitted { peer, agreed, is_outgoing: false, policy })
    }
}

impl Admitted {
    /// Completes the reply to an admitted caller.
    pub fn conclude(&self, reply: &mut pb::HelloReply) {
        reply.continue_in_plaintext = self.peer.tls && !self.peer.encrypted;
        reply.policy_version = (self.agreed != PolicyVersion::default()).then(|| self.agreed.into());
    }

    /// Returns the sender of the connection's requests.
    #[must_use]
    pub fn principal(&self, proven: &Proven) -> Principal {
        Principal { credential: Credential::from(&self.peer), ..proven.principal().clone() }
    }
}

impl From<&Peer> for Credential {
    fn from(peer: &Peer) -> Self {
        let certificate = peer.certificate.as_ref().map(|identity| Certified {
            node: *identity.node.as_bytes(),
            name: identity.subject.name.clone(),
            export: identity.subject.export,
            issued_ns: identity.issued.raw(),
            expires_ns: identity.expires.raw(),
            authority: identity.authority,
        });
        let enrolled_with = peer.certificate.as_ref().map(|identity| identity.subject.enrolled_with);
        Self {
            certificate: certificate.map(Arc::new),
            shared_key: enrolled_with.unwrap_or_else(|| tls::shared_key_of(peer.role)),
            protection: match (peer.tls, peer.encrypted) {
                (false, _) => Protection::Plaintext,
                (true, false) => Protection::Authenticated,
                (true, true) => Protection::Encrypted,
            },
            address: peer.address,
        }
    }
}

impl From<Refusal> for CallError {
    fn from(refusal: Refusal) -> Self {
        Self::Denied { reason: refusal.label().into(), message: refusal.to_string() }
    }
}
