//! The accepting side of the handshake.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;

use super::{ACCEPTOR_LABELS, CALLER_LABELS, Channel, HANDSHAKE_MAX, Nonce, transcript};
use crate::principal::{Keyring, Principal, PrincipalKey};
use crate::rpc::Rpc as _;
use crate::status::CallError;
use crate::tls::{Peer, Refusal};
use crate::{PROTOCOL_VERSION, pb};

/// An unauthenticated connection.
#[derive(Debug)]
pub struct Acceptor {
    since: Duration,
    nonce: Nonce,
    channel: Channel,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    Hello,
    Proof(Box<ReceivedHello>),
    /// The handshake has succeeded or failed.
    Finished,
}

/// The caller's Hello, decoded and raw.
#[derive(Debug)]
struct ReceivedHello {
    hello: pb::Hello,
    bytes: Bytes,
    principal: Principal,
}

/// The result of a handshake frame.
#[derive(Debug)]
pub enum HandshakeStep {
    /// The reply to send; a Proof is expected next.
    Challenge(pb::Challenge),
    /// The caller is authenticated. It must be welcomed, or refused for another reason.
    Proven(Box<Proven>),
}

impl Acceptor {
    /// Starts a handshake. `nonce` must be random and unique to the connection.
    #[must_use]
    pub fn new(now: Duration, nonce: Nonce) -> Self {
        Self { since: now, nonce, channel: Channel::default(), phase: Phase::Hello }
    }

    /// Whether no frame has arrived yet.
    #[must_use]
    pub fn awaits_hello(&self) -> bool {
        matches!(self.phase, Phase::Hello)
    }

    /// Sets what the transport has established. Without this, the connection counts as plaintext.
    pub fn set_channel(&mut self, channel: Channel) {
        self.channel = channel;
    }

    /// Whether the caller has taken too long.
    #[must_use]
    pub fn is_overdue(&self, now: Duration) -> bool {
        now.saturating_sub(self.since) >= HANDSHAKE_MAX
    }

    /// Processes a frame. An error is sent as the reply and ends the connection.
    pub fn receive(&mut self, keys: &Keyring, kind: u16, body: &Bytes) -> Result<HandshakeStep, CallError> {
        self.receive_with(Some(keys), kind, body)
    }

    /// As [`Acceptor::receive`]. Without `keys`, only a certificate authenticates.
    pub fn receive_with(
        &mut self,
        keys: Option<&Keyring>,
        kind: u16,
        body: &Bytes,
    ) -> Result<HandshakeStep, CallError> {
        // Every outcome but a Challenge ends the handshake, so only that outcome sets another phase.
        match (std::mem::replace(&mut self.phase, Phase::Finished), kind) {
            (Phase::Hello, pb::Hello::KIND) => {
                let received = ReceivedHello::read(body)?;
                if let Some(certificate) = &self.channel.certificate {
                    let found = certificate.subject.role;
                    let expected = received.principal.role;
                    if found != expected {
                        return Err(Refusal::WrongRole { expected, found }.into());
                    }
                    // A caller that could not verify this server's certificate asks that both prove the key.
                    if !received.hello.wants_proof {
                        return Ok(self.proven(received, None));
                    }
                }
                if keys.is_none_or(|keys| !keys.accepts(received.principal.role)) {
                    return Err(CallError::Unavailable { message: NO_KEYS.into() });
                }
                self.phase = Phase::Proof(Box::new(received));
                let nonce = Bytes::copy_from_slice(&self.nonce);
                Ok(HandshakeStep::Challenge(pb::Challenge { nonce, reply: None }))
            }
            (Phase::Proof(received), pb::Proof::KIND) => {
                let key = keys.ok_or_else(|| reject(NO_KEYS))?.of(received.principal.role).clone();
                let mac = transcript(&key, CALLER_LABELS, &self.channel, &self.nonce, &[&received.bytes]);
                // A malformed Proof counts as an empty MAC, which never matches.
                let proof = pb::Proof::decode(body.clone()).unwrap_or_default();
                // The comparison takes constant time.
                if !mac.matches(&proof.mac) {
                    return Err(reject(UNPROVEN));
                }
                Ok(self.proven(*received, Some(key)))
            }
            _ => Err(reject("a connection begins with a hello and a proof")),
        }
    }

    /// Ends the handshake if this is the Hello with which this process's gateway relays a gRPC call: its nonce is a
    /// ticket (see `ticket`). Returns `None` for any other frame, which the ordinary handshake must process.
    pub(super) fn receive_relayed(&mut self, kind: u16, body: &Bytes) -> Option<HandshakeStep> {
        if !self.awaits_hello() || kind != pb::Hello::KIND {
            return None;
        }
        let received = ReceivedHello::read(body).ok()?;
        let relayed = Some(super::ticket::redeem(&received.hello.nonce)?);
        self.phase = Phase::Finished;
        let nonce = self.nonce;
        let channel = Channel::default();
        Some(HandshakeStep::Proven(Box::new(Proven { received, nonce, channel, key: None, relayed })))
    }

    fn proven(&self, received: ReceivedHello, key: Option<PrincipalKey>) -> HandshakeStep {
        HandshakeStep::Proven(Box::new(Proven {
            relayed: None,
            received,
            nonce: self.nonce,
            channel: self.channel.clone(),
            key,
        }))
    }
}

const NO_KEYS: &str =
    "this server has no shared keys: call it with a certificate, which a master issues to a key's holder";

/// The only information given to a caller with a wrong proof.
const UNPROVEN: &str = "you have not proved that you belong to this cluster: give masters and chunkservers its key (key_file), \
    mounts its client key (client_key_file) and the command line its admin key (--key-file), or correct the addresses";

fn reject(message: &str) -> CallError {
    CallError::Rejected { message: message.into() }
}

impl ReceivedHello {
    fn read(body: &Bytes) -> Result<Self, CallError> {
        let hello = pb::Hello::decode(body.clone()).map_err(|_| reject("the hello is malformed"))?;
        if hello.protocol_version != PROTOCOL_VERSION {
            let message = format!(
                "the caller uses protocol version {}, but this node uses version {PROTOCOL_VERSION}: run the same release everywhere",
                hello.protocol_version
            );
            return Err(CallError::Rejected { message });
        }
        let principal = match Principal::of(&hello) {
            Some(principal) if hello.nonce.len() == size_of::<Nonce>() => principal,
            _ => return Err(reject("the hello names no role, or has no nonce")),
        };
        Ok(Self { hello, bytes: body.clone(), principal })
    }
}

/// A caller that has proved its role.
#[derive(Debug)]
pub struct Proven {
    received: ReceivedHello,
    nonce: Nonce,
    channel: Channel,
    /// The key that it proved; `None` if its certificate sufficed.
    key: Option<PrincipalKey>,
    /// The gRPC caller for which the connection acts.
    relayed: Option<Peer>,
}

impl Proven {
    /// Returns the caller's Hello.
    #[must_use]
    pub fn hello(&self) -> &pb::Hello {
        &self.received.hello
    }

    /// Returns the caller's role and what it says of itself. [`super::Admitted::principal`] adds its credential.
    #[must_use]
    pub fn principal(&self) -> &Principal {
        &self.received.principal
    }

    /// Returns the caller as the security policy sees it.
    #[must_use]
    pub fn peer(&self) -> Peer {
        if let Some(caller) = &self.relayed {
            return caller.clone();
        }
        Peer {
            role: self.received.principal.role,
            certificate: self.channel.certificate.clone(),
            address: self.channel.address,
            tls: self.channel.binding.is_some(),
            encrypted: self.channel.binding.is_some(),
            region: self.received.hello.region.clone(),
        }
    }

    /// Builds the Welcome, which carries `reply` and proves that this side also has the key, if the caller proved one.
    #[must_use]
    pub fn welcome(&self, reply: &pb::HelloReply) -> pb::Welcome {
        let reply: Bytes = reply.encode_to_vec().into();
        let messages = [&self.received.bytes[..], &reply];
        let mac = |key| transcript(key, ACCEPTOR_LABELS, &self.channel, &self.nonce, &messages).finish();
        let mac = self.key.as_ref().map(|key| Bytes::copy_from_slice(&mac(key))).unwrap_or_default();
        pb::Welcome { reply, mac }
    }

    /// Builds the reply to the Hello that takes the place of the Welcome, if the caller's certificate sufficed.
    #[must_use]
    pub fn skip_proof(&self, reply: &pb::HelloReply) -> Option<pb::Challenge> {
        self.key
            .is_none()
            .then(|| pb::Challenge { nonce: Bytes::new(), reply: Some(reply.encode_to_vec().into()) })
    }
}
