//! The accepting side of the handshake.

use std::time::Duration;

use bytes::Bytes;
use hmac::Mac as _;
use prost::Message as _;

use super::{ACCEPTOR_LABEL, CALLER_LABEL, HANDSHAKE_MAX, Nonce, transcript};
use crate::principal::{Keyring, Principal, PrincipalKey, finish};
use crate::rpc::Rpc as _;
use crate::status::CallError;
use crate::{PROTOCOL_VERSION, pb};

/// An unauthenticated connection.
#[derive(Debug)]
pub struct Acceptor {
    since: Duration,
    nonce: Nonce,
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
        Self { since: now, nonce, phase: Phase::Hello }
    }

    /// Whether the caller has taken too long.
    #[must_use]
    pub fn is_overdue(&self, now: Duration) -> bool {
        now.saturating_sub(self.since) >= HANDSHAKE_MAX
    }

    /// Processes a frame. An error is sent as the reply and ends the connection.
    pub fn receive(&mut self, keys: &Keyring, kind: u16, body: &Bytes) -> Result<HandshakeStep, CallError> {
        match (std::mem::replace(&mut self.phase, Phase::Finished), kind) {
            (Phase::Hello, pb::Hello::KIND) => {
                self.phase = Phase::Proof(Box::new(ReceivedHello::read(body)?));
                Ok(HandshakeStep::Challenge(pb::Challenge { nonce: Bytes::copy_from_slice(&self.nonce) }))
            }
            (Phase::Proof(received), pb::Proof::KIND) => {
                let key = keys.of(received.principal.role).clone();
                let mac = transcript(&key, CALLER_LABEL, &self.nonce, &[&received.bytes]);
                let proof = pb::Proof::decode(body.clone()).unwrap_or_default();
                // The comparison takes constant time.
                mac.verify_slice(&proof.mac).map_err(|_| reject(UNPROVEN))?;
                Ok(HandshakeStep::Proven(Box::new(Proven { received: *received, nonce: self.nonce, key })))
            }
            _ => Err(reject("a connection begins with a hello and a proof")),
        }
    }
}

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
        let principal = Principal::of(&hello).filter(|_| hello.nonce.len() == size_of::<Nonce>());
        let principal = principal.ok_or_else(|| reject("the hello names no role, or has no nonce"))?;
        Ok(Self { hello, bytes: body.clone(), principal })
    }
}

/// A caller that has proved its role.
#[derive(Debug)]
pub struct Proven {
    received: ReceivedHello,
    nonce: Nonce,
    key: PrincipalKey,
}

impl Proven {
    /// Returns the caller's Hello.
    #[must_use]
    pub fn hello(&self) -> &pb::Hello {
        &self.received.hello
    }

    /// Returns the caller's identity.
    #[must_use]
    pub fn principal(&self) -> &Principal {
        &self.received.principal
    }

    /// Builds the Welcome, which carries `reply` and proves that this side also has the key.
    #[must_use]
    pub fn welcome(&self, reply: &pb::HelloReply) -> pb::Welcome {
        let reply: Bytes = reply.encode_to_vec().into();
        let mac = transcript(&self.key, ACCEPTOR_LABEL, &self.nonce, &[&self.received.bytes, &reply]);
        pb::Welcome { reply, mac: Bytes::copy_from_slice(&finish(mac)) }
    }
}
