//! The side that opens a connection.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;

use super::{ACCEPTOR_LABELS, CALLER_LABELS, Channel, Endpoint, Nonce, transcript};
use crate::paths::{Paths, Segments};
use crate::pb;
use crate::principal::{PrincipalKey, Role};
use crate::schema::ServerAddresses;
use crate::status::CallError;
use crate::tls::NodeTls;

/// A node's credentials for outgoing connections.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The Hello to send. Each connection gets a new nonce.
    pub hello: pb::Hello,
    pub(crate) key: Option<PrincipalKey>,
    endpoint: Option<Arc<Endpoint>>,
    /// The role that the server must have.
    pub(crate) server: Role,
    /// The host for the node's certificate, if it asks masters for one.
    pub(super) enrol_as: Option<String>,
    /// The largest TCP segments that its connections use.
    pub(crate) segments: Segments,
    new_nonce: fn() -> Nonce,
}

impl Caller {
    /// Creates a caller that sends `hello` and authenticates with `key`. `new_nonce` must return unpredictable random bytes.
    ///
    /// It uses TLS, but keeps no state: it has no certificate and no policy, and knows servers only by the key.
    #[must_use]
    pub fn new(hello: pb::Hello, key: PrincipalKey, new_nonce: fn() -> Nonce) -> Self {
        Self {
            hello,
            key: Some(key),
            endpoint: None,
            server: Role::Master,
            enrol_as: None,
            segments: Segments::Full,
            new_nonce,
        }
    }

    /// Creates a caller that verifies servers by its endpoint's policy, and prefers its certificate to `key`. It calls
    /// masters, unless [`Caller::to`] says otherwise.
    #[must_use]
    pub fn with_endpoint(
        hello: pb::Hello,
        key: Option<PrincipalKey>,
        endpoint: Arc<Endpoint>,
        new_nonce: fn() -> Nonce,
    ) -> Self {
        Self {
            hello,
            key,
            endpoint: Some(endpoint),
            server: Role::Master,
            enrol_as: None,
            segments: Segments::Full,
            new_nonce,
        }
    }

    /// Sets the role that servers must have.
    #[must_use]
    pub fn to(self, server: Role) -> Self {
        Self { server, ..self }
    }

    /// Makes its connections use small segments, for a program that ends before it could diagnose a path.
    #[doc(hidden)]
    #[must_use]
    pub fn with_small_segments(&self) -> Self {
        Self { segments: Segments::Small, ..self.clone() }
    }

    /// Makes it ask masters for a certificate whenever one is due. `host` is a server's announced host, or empty.
    #[must_use]
    pub fn enrolling(self, host: &str) -> Self {
        if let Some(node) = self.node() {
            node.expect_host(host);
        }
        Self { enrol_as: Some(host.to_owned()), ..self }
    }

    /// Returns its endpoint, if it has one.
    #[must_use]
    pub fn endpoint(&self) -> Option<&Arc<Endpoint>> {
        self.endpoint.as_ref()
    }

    /// Returns its node's view of the network. A caller without an endpoint remembers nothing between connections.
    #[doc(hidden)]
    #[must_use]
    pub fn paths(&self) -> Arc<Paths> {
        self.endpoint.as_ref().map(|endpoint| Arc::clone(endpoint.paths())).unwrap_or_default()
    }

    /// Makes its node a server with these addresses, which it then reports to the masters. `first` identifies the
    /// server, and `storage` is its address on the storage network, or empty.
    #[doc(hidden)]
    pub fn announce(&self, first: String, storage: String, others: Vec<String>) {
        let pb::Hello { role, name, region, .. } = self.hello.clone();
        self.paths().set_own(ServerAddresses {
            role,
            name,
            region,
            first,
            storage,
            others,
            seen_at: String::new(),
        });
    }

    /// Returns a caller that only tests the path to a server of this role: it claims no session, and asks for nothing.
    pub(crate) fn for_probes(&self, server: Role) -> Self {
        let hello = pb::Hello { client_id: Bytes::new(), cell: 0, wants_index: false, ..self.hello.clone() };
        Self { hello, server, enrol_as: None, ..self.clone() }
    }

    pub(super) fn node(&self) -> Option<&NodeTls> {
        self.endpoint.as_ref().map(|endpoint| &**endpoint.node())
    }

    pub(crate) fn enrols(&self) -> bool {
        self.enrol_as.is_some() && self.server == Role::Master
    }

    /// Returns the same caller with another Hello.
    #[must_use]
    pub fn with_hello(&self, hello: pb::Hello) -> Self {
        Self { hello, ..self.clone() }
    }

    /// Starts a handshake on a plaintext connection.
    #[must_use]
    pub fn begin(&self) -> AwaitingChallenge {
        let nonce = Bytes::copy_from_slice(&(self.new_nonce)());
        let hello = pb::Hello { nonce, ..self.hello.clone() };
        AwaitingChallenge { hello, key: self.key.clone(), channel: Channel::default() }
    }

    /// Starts a handshake on `channel`. Fails if neither a certificate nor a key can authenticate the server.
    pub fn begin_on(&self, channel: Channel) -> Result<AwaitingChallenge, CallError> {
        if channel.certificate.is_none() && self.key.is_none() {
            let message = "the server cannot be verified: this node has no CA certificate and no shared key";
            return Err(CallError::Unavailable { message: message.into() });
        }
        let mut begun = self.begin();
        // Inside TLS, a server whose certificate this node could not verify must prove the shared key instead.
        begun.hello.wants_proof = channel.binding.is_some() && channel.certificate.is_none();
        Ok(AwaitingChallenge { channel, ..begun })
    }
}

fn reject(message: &str) -> CallError {
    CallError::Rejected { message: message.into() }
}

fn read_reply(bytes: &Bytes) -> Result<pb::HelloReply, CallError> {
    pb::HelloReply::decode(bytes.clone()).map_err(|_| reject("the peer's welcome is malformed"))
}

const UNPROVEN: &str =
    "the peer has not proved that it belongs to this cluster: correct its address or its key";

/// Handshake state: send the Hello and await a Challenge.
#[derive(Debug)]
pub struct AwaitingChallenge {
    hello: pb::Hello,
    key: Option<PrincipalKey>,
    channel: Channel,
}

/// The result of a Challenge.
#[derive(Debug)]
pub enum CallerStep {
    /// A key must be proved.
    Prove(AwaitingWelcome),
    /// Certificates have authenticated both sides.
    Welcomed(Box<pb::HelloReply>),
}

impl AwaitingChallenge {
    /// Returns the Hello to send.
    #[must_use]
    pub fn hello(&self) -> &pb::Hello {
        &self.hello
    }

    /// Processes the reply to the Hello.
    pub fn receive(self, challenge: &pb::Challenge) -> Result<CallerStep, CallError> {
        // A Challenge with a reply skips the proof of the key. Only a server with a verified certificate may do that.
        match &challenge.reply {
            None => self.challenged(challenge).map(CallerStep::Prove),
            Some(_) if self.channel.certificate.is_none() => Err(reject(UNPROVEN)),
            Some(reply) => Ok(CallerStep::Welcomed(Box::new(read_reply(reply)?))),
        }
    }

    /// Processes a Challenge that asks for a Proof.
    pub fn challenged(self, challenge: &pb::Challenge) -> Result<AwaitingWelcome, CallError> {
        let nonce =
            Nonce::try_from(&challenge.nonce[..]).map_err(|_| reject("the challenge is malformed"))?;
        let message = "the server cannot verify certificates yet, and this node has no shared key";
        let key = self.key.ok_or_else(|| CallError::Unavailable { message: message.into() })?;
        Ok(AwaitingWelcome { hello: self.hello.encode_to_vec(), nonce, key, channel: self.channel })
    }
}

/// Handshake state: send the Proof and await a Welcome.
#[derive(Debug)]
pub struct AwaitingWelcome {
    hello: Vec<u8>,
    nonce: Nonce,
    key: PrincipalKey,
    channel: Channel,
}

impl AwaitingWelcome {
    /// Returns the Proof to send.
    #[must_use]
    pub fn proof(&self) -> pb::Proof {
        let mac = transcript(&self.key, CALLER_LABELS, &self.channel, &self.nonce, &[&self.hello]);
        pb::Proof { mac: Bytes::copy_from_slice(&mac.finish()) }
    }

    /// Verifies the Welcome and returns the peer's reply.
    pub fn welcomed(self, welcome: &pb::Welcome) -> Result<pb::HelloReply, CallError> {
        let mac = transcript(
            &self.key,
            ACCEPTOR_LABELS,
            &self.channel,
            &self.nonce,
            &[&self.hello, &welcome.reply],
        );
        if !mac.matches(&welcome.mac) {
            return Err(reject(UNPROVEN));
        }
        read_reply(&welcome.reply)
    }
}
