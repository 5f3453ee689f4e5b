//! Accepts a blocking connection: TLS, if the caller begins it, and the handshake.

use std::io;
use std::time::{Duration, Instant};

use super::FrameStream;
use crate::frame::{BODY_MAX, FLAG_ERROR, FLAG_REPLY, Header};
use crate::handshake::{
    Acceptor, Endpoint, HANDSHAKE_MAX, HandshakeStep, Nonce, OPENING_MAX, Proven, Verifier,
};
use crate::pb;
use crate::principal::{Keyring, Principal};
use crate::status::{CallError, TransportError};
use crate::tls::{NodeTls, Refusal};

/// A failed handshake on the accepting side.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    /// The peer did not authenticate.
    #[error(transparent)]
    Stranger(CallError),
    /// The peer authenticated, but is denied, is incompatible or has disconnected.
    #[error(transparent)]
    Known(CallError),
}

impl FrameStream {
    /// As [`FrameStream::accept`], for a server that has no certificate and no security policy.
    pub fn welcome(
        &mut self,
        keys: &Keyring,
        nonce: Nonce,
        greet: impl FnOnce(&pb::Hello) -> Result<pb::HelloReply, CallError>,
    ) -> Result<Principal, AcceptError> {
        let verifier =
            Verifier { keys: Some(keys), endpoint: &Endpoint::new(NodeTls::in_memory()), region: "" };
        self.accept(&verifier, nonce, |hello, _| greet(hello))
    }

    /// Runs the accepting side of the handshake, for at most [`HANDSHAKE_MAX`], and replies with the result of `greet`.
    /// An error is reported to the peer and leaves the connection unusable.
    pub fn accept(
        &mut self,
        verifier: &Verifier<'_>,
        nonce: Nonce,
        greet: impl FnOnce(&pb::Hello, &Principal) -> Result<pb::HelloReply, CallError>,
    ) -> Result<Principal, AcceptError> {
        let (proven, header) = self.authenticate(verifier, nonce).map_err(AcceptError::Stranger)?;
        let admit = || {
            // Here the lack of a policy means a cluster from before TLS, rather than a new one.
            let predates_tls = true;
            let admitted = verifier.admit(&proven, predates_tls)?;
            let principal = admitted.principal(&proven);
            let mut reply = greet(proven.hello(), &principal)?;
            admitted.conclude(&mut reply);
            Ok((admitted, principal, reply))
        };
        let (admitted, principal, reply) =
            admit().map_err(|error| AcceptError::Known(self.refuse(header, error)))?;
        let finish = || -> Result<(), CallError> {
            verifier.endpoint.track(self.writer().socket(), admitted)?;
            match proven.skip_proof(&reply) {
                Some(challenge) => self.writer().send(header, &challenge, &[])?,
                None => self.writer().send(header, &proven.welcome(&reply), &[])?,
            }
            if reply.continue_in_plaintext {
                self.socket().continue_in_plaintext().map_err(|source| self.failed(source))?;
            }
            self.reader().limit_body(BODY_MAX);
            Ok(self.reader().set_timeout(None)?)
        };
        finish().map_err(AcceptError::Known)?;
        Ok(principal)
    }

    /// Returns the authenticated caller, and the header of the reply that it awaits.
    fn authenticate(
        &mut self,
        verifier: &Verifier<'_>,
        nonce: Nonce,
    ) -> Result<(Box<Proven>, Header), CallError> {
        let started = Instant::now();
        let socket = self.socket();
        socket
            .accept_tls(&verifier.endpoint.node().server_config())
            .and_then(|()| socket.handshake_while(HANDSHAKE_MAX, HANDSHAKE_MAX, &mut || true))
            .map_err(|source| self.failed(source))?;
        let mut acceptor = Acceptor::new(Duration::ZERO, nonce);
        self.reader().limit_body(OPENING_MAX);
        loop {
            let frame = self.reader().receive_within(HANDSHAKE_MAX.saturating_sub(started.elapsed()))?;
            let reply = Header { flags: FLAG_REPLY, deadline_ms: 0, ..frame.header };
            match verifier.receive(&mut acceptor, self.socket(), frame.header.kind, &frame.body) {
                Ok(HandshakeStep::Challenge(challenge)) => self.writer().send(reply, &challenge, &[])?,
                Ok(HandshakeStep::Proven(proven)) => return Ok((proven, reply)),
                Err(error) => return Err(self.refuse(reply, error)),
            }
        }
    }

    fn failed(&mut self, source: io::Error) -> CallError {
        match Refusal::of_io(&source) {
            Some(refusal) => refusal.into(),
            None => {
                TransportError::Io { action: "receive from", peer: self.reader().peer().to_owned(), source }
                    .into()
            }
        }
    }

    /// Sends `error` to the peer as the reply, and returns it.
    fn refuse(&mut self, reply: Header, error: CallError) -> CallError {
        let header = Header { flags: reply.flags | FLAG_ERROR, ..reply };
        // The peer may have disconnected, which is harmless.
        drop(self.writer().send(header, &error.to_reply(), &[]));
        error
    }
}
