//! Serves a connection until its peer is authenticated: the handshake, a request to join, or the offer of a policy. In
//! an *offer*, a chunkserver sends its record of the security policy to masters that may have lost it in a restore
//! (`docs/design/restore.md`).

use std::sync::Arc;

use mio::Token;
use mooseng_protocol::frame::Frame;
use mooseng_protocol::handshake::{CONNECTION_LIMIT, HandshakeStep, Proven};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{self, Refusal};
use prost::Message as _;

use super::{Server, conn_of};
use crate::core::Now;
use crate::service::reply_frame;

impl Server {
    /// Handles a frame from an unauthenticated peer.
    pub(super) fn authenticate(&mut self, now: Now, token: Token, frame: &Frame) {
        if frame.header.kind == pb::OfferPolicyRequest::KIND {
            return self.receive_offer(now, token, frame);
        }
        let Some(connection) = self.connections.get(token) else { return };
        let verifier = self.security.verifier();
        // A connection gets one join request. A further one is treated as a frame of the handshake.
        let step = if frame.header.kind == pb::JoinClusterRequest::KIND && connection.begin_join() {
            match verifier.check_transport(connection.socket()) {
                Ok(()) => return self.core.join(now, conn_of(token), frame.header, frame.body.clone()),
                Err(error) => Err(error),
            }
        } else {
            connection.receive_handshake(&verifier, frame)
        };
        let result = step.and_then(|step| match step {
            HandshakeStep::Challenge(challenge) => Ok(challenge.encode_to_vec()),
            HandshakeStep::Proven(proven) => self.welcome(token, &proven),
        });
        self.send(token, &reply_frame(frame.header, result.as_deref()));
        let Some(connection) = self.connections.get(token) else { return };
        match result {
            Ok(_) => connection.reply_queued(),
            Err(error) => {
                if let CallError::Denied { reason, message } = &error {
                    connection.deny(self.metrics.rejections(), reason, message);
                }
                connection.close_when_sent();
            }
        }
    }

    /// Handles the offer of a policy that a restore may have lost. The connection ends with the second frame.
    fn receive_offer(&mut self, now: Now, token: Token, frame: &Frame) {
        let offer = pb::OfferPolicyRequest::decode(frame.body.clone()).unwrap_or_default();
        let result = self.core.policy_offered(now, &offer);
        self.send(token, &reply_frame(frame.header, result.as_ref().map(|()| &[][..])));
        let Some(connection) = self.connections.get(token) else { return };
        let is_first = connection.begin_offer();
        if !is_first || result.is_err() {
            connection.close_when_sent();
        }
    }

    /// Admits an authenticated peer. Returns the body of the handshake's last frame.
    fn welcome(&mut self, token: Token, proven: &Proven) -> Result<Vec<u8>, CallError> {
        let hello = proven.hello();
        let conn = conn_of(token);
        let node = Arc::clone(self.security.node());
        self.core.admit_after_restore(self.clock.monotonic(), hello)?;
        // A policy that has just been reinstated must apply to this caller.
        self.security.load(&mut self.core);
        // This is false in a new master that has yet to join its group, since it does not know whether the cluster has
        // a policy.
        let predates_tls = self.core.predates_security();
        let mut admitted = self.security.verifier().admit(proven, predates_tls)?;
        let mut granted = pb::HelloReply::default();
        self.security.registrar.serve(&node, &mut admitted, hello, &mut granted, tls::now())?;
        let principal = Arc::new(admitted.principal(proven));
        let max = node.policy().map_or(0, |policy| policy.message().principal_connections_max);
        let now = self.clock.monotonic();
        if let Some(idle) = self.connections.evict_for(principal.role, now) {
            self.close(idle);
        }
        let peer = (Arc::clone(&principal), admitted.clone());
        let counted = self.connections.welcome(token, peer, hello.cell, max, now);
        if let (Err(error), Some(connection)) = (&counted, self.connections.get(token)) {
            connection.deny(self.metrics.rejections(), CONNECTION_LIMIT, error);
        }
        counted?;
        let reply = self.core.welcome(conn, hello);
        if let Some(address) = principal.credential.address {
            self.core.located(conn, address);
        }
        let reply = reply
            .inspect_err(|error| tracing::warn!(%error, peer = %principal, "a connection was rejected"))?;
        self.core.admitted(conn, &principal);
        // A chain in the reply means that this handshake has issued the certificate.
        if let Some(issued) = &admitted.peer.certificate
            && !granted.chain.is_empty()
        {
            self.core.certificate_seen(issued);
        }
        let pb::HelloReply { chain, policy, token_key, .. } = granted;
        let mut reply = pb::HelloReply { chain, policy, token_key, ..reply };
        admitted.conclude(&mut reply);
        Ok(match proven.skip_proof(&reply) {
            Some(challenge) => challenge.encode_to_vec(),
            None => proven.welcome(&reply).encode_to_vec(),
        })
    }

    /// Counts a connection that TLS has ended because of a certificate.
    pub(super) fn count_tls_failure(&mut self, token: Token) {
        let Some(connection) = self.connections.get(token) else { return };
        if let Some(refusal) = connection.take_error().as_ref().and_then(Refusal::of_io) {
            connection.deny(self.metrics.rejections(), refusal.label(), &refusal);
        }
    }
}
