//! The side that opens a connection.

use bytes::Bytes;
use hmac::Mac as _;
use prost::Message as _;

use super::{ACCEPTOR_LABEL, CALLER_LABEL, Nonce, transcript};
use crate::pb;
use crate::principal::{PrincipalKey, finish};
use crate::status::CallError;

/// A node's credentials for outgoing connections.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The Hello to send. Each connection gets a new nonce.
    pub hello: pb::Hello,
    pub(crate) key: PrincipalKey,
    new_nonce: fn() -> Nonce,
}

impl Caller {
    /// Creates a caller that sends `hello` and authenticates with `key`. `new_nonce` must return unpredictable random bytes.
    #[must_use]
    pub fn new(hello: pb::Hello, key: PrincipalKey, new_nonce: fn() -> Nonce) -> Self {
        Self { hello, key, new_nonce }
    }

    /// Returns the same caller with another Hello.
    #[must_use]
    pub fn with_hello(&self, hello: pb::Hello) -> Self {
        Self { hello, ..self.clone() }
    }

    /// Starts a handshake.
    #[must_use]
    pub fn begin(&self) -> AwaitingChallenge {
        let nonce = Bytes::copy_from_slice(&(self.new_nonce)());
        AwaitingChallenge { hello: pb::Hello { nonce, ..self.hello.clone() }, key: self.key.clone() }
    }
}

/// Handshake state: send the Hello and await a Challenge.
#[derive(Debug)]
pub struct AwaitingChallenge {
    hello: pb::Hello,
    key: PrincipalKey,
}

impl AwaitingChallenge {
    /// Returns the Hello to send.
    #[must_use]
    pub fn hello(&self) -> &pb::Hello {
        &self.hello
    }

    /// Processes the Challenge.
    pub fn challenged(self, challenge: &pb::Challenge) -> Result<AwaitingWelcome, CallError> {
        let Ok(nonce) = Nonce::try_from(&challenge.nonce[..]) else {
            return Err(CallError::Rejected { message: "the challenge is malformed".into() });
        };
        Ok(AwaitingWelcome { hello: self.hello.encode_to_vec(), nonce, key: self.key })
    }
}

/// Handshake state: send the Proof and await a Welcome.
#[derive(Debug)]
pub struct AwaitingWelcome {
    hello: Vec<u8>,
    nonce: Nonce,
    key: PrincipalKey,
}

impl AwaitingWelcome {
    /// Returns the Proof to send.
    #[must_use]
    pub fn proof(&self) -> pb::Proof {
        let mac = transcript(&self.key, CALLER_LABEL, &self.nonce, &[&self.hello]);
        pb::Proof { mac: Bytes::copy_from_slice(&finish(mac)) }
    }

    /// Verifies the Welcome and returns the peer's reply.
    pub fn welcomed(self, welcome: &pb::Welcome) -> Result<pb::HelloReply, CallError> {
        let reject = |message: &str| CallError::Rejected { message: message.into() };
        let mac = transcript(&self.key, ACCEPTOR_LABEL, &self.nonce, &[&self.hello, &welcome.reply]);
        mac.verify_slice(&welcome.mac).map_err(|_| {
            reject("the peer has not proved that it belongs to this cluster: correct its address or its key")
        })?;
        pb::HelloReply::decode(welcome.reply.clone()).map_err(|_| reject("the peer's welcome is malformed"))
    }
}
