//! What a master hands out in the handshake: certificates, the policy and the token key.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{ClusterId, TimeNs};

use super::Admitted;
use crate::pb;
use crate::principal::Role;
use crate::status::CallError;
use crate::tls::{
    self, Authority, Chain, Identity, NodeTls, PkiError, PolicyVersion, Request, Subject, Update,
};
use crate::token::TokenKey;

/// A master's means of enrolling nodes.
#[derive(Debug)]
pub struct Registrar {
    /// The cluster.
    pub cluster: ClusterId,
    /// The issuing CA of the master's copy of cell 0, if it has one yet.
    pub authority: Option<Authority>,
    /// The lifetime of new certificates.
    pub lifetime: Duration,
    /// The key that signs chunk tokens.
    pub token_key: TokenKey,
}

impl Registrar {
    /// Adds to `reply` what the caller lacks. If it is issued a certificate, that becomes its identity on this connection,
    /// so that a revocation closes it. Fails if the policy would refuse that certificate.
    pub fn serve(
        &self,
        node: &NodeTls,
        admitted: &mut Admitted,
        hello: &pb::Hello,
        reply: &mut pb::HelloReply,
        now: TimeNs,
    ) -> Result<(), CallError> {
        if !admitted.peer.tls {
            return Ok(());
        }
        let Some(policy) = node.policy() else { return Ok(()) };
        // Chunkservers keep the policy's record for masters that are restored from a backup. The policy that a machine
        // gets when it joins lacks the record, so it is sent again even if its version is current.
        let lacks_record = admitted.peer.role == Role::Chunkserver
            && hello.policy_record.is_empty()
            && !policy.message().record.is_empty();
        if lacks_record || hello.policy.is_none_or(|theirs| PolicyVersion::from(theirs) < policy.version()) {
            let mut policy = policy.message().clone();
            if !matches!(admitted.peer.role, Role::Chunkserver | Role::Master) {
                policy.record = Bytes::new();
            }
            reply.policy = Some(policy);
        }
        if admitted.peer.role == Role::Chunkserver {
            reply.token_key = Bytes::copy_from_slice(self.token_key.derived());
        }
        // A master issues its own certificate.
        if admitted.peer.role == Role::Master {
            return Ok(());
        }
        let Some(request) = &hello.certificate_request else { return Ok(()) };
        let Some(authority) = self.trusted_authority(node) else { return Ok(()) };
        let rejected =
            |error: PkiError| CallError::Rejected { message: format!("certificate request: {error}") };
        let is_server = admitted.peer.role == Role::Chunkserver;
        let host = if is_server { request.host.clone() } else { String::new() };
        let request =
            Request::parse(&pb::CertificateRequest { host, ..request.clone() }).map_err(rejected)?;
        // A renewal keeps the subject of the presented certificate. A caller with a shared key gets a new subject.
        let subject = match &admitted.peer.certificate {
            Some(presented) if presented.node == request.node() => presented.subject.clone(),
            Some(_) => {
                let message = "a renewal must be for the key of the presented certificate".into();
                return Err(CallError::Rejected { message });
            }
            None => self.subject(admitted.peer.role, &hello.name, tls::shared_key_of(admitted.peer.role)),
        };
        // A caller that cannot be issued a certificate still has the credential that it came with.
        let Ok((chain, identity)) = self.issue(authority, &request, &subject, now).inspect_err(|error| {
            tracing::debug!(%error, name = ?subject.name, "failed to issue a certificate");
        }) else {
            return Ok(());
        };
        admitted.peer.certificate = Some(Arc::new(identity));
        node.admit(&admitted.peer)?;
        reply.chain = chain;
        Ok(())
    }

    /// Issues the master's own certificate if it has none that will do, and returns whether it did.
    pub fn renew_own(&self, node: &NodeTls, name: &str, host: &str, now: TimeNs) -> Result<bool, PkiError> {
        let Some(authority) = self.trusted_authority(node) else { return Ok(false) };
        node.expect_host(host);
        // A certificate is due if it is missing, old, not valid yet, from a former CA, or for another host.
        let is_due = node.identity().is_none_or(|own| {
            // The first CA of a policy is the one that issues new certificates.
            let is_first =
                |policy: &tls::Policy| policy.message().authorities.first() == Some(authority.certificate());
            let is_superseded = own.authority != tls::fingerprint(authority.certificate())
                && node.policy().is_some_and(|policy| is_first(&policy));
            now >= own.renew_at() || own.is_premature(now) || is_superseded || node.is_misnamed()
        });
        if !is_due || node.policy().is_some_and(|policy| policy.is_revoked(node.key().node())) {
            return Ok(false);
        }
        let request = Request::parse(&node.key().request(host)?)?;
        let subject = self.subject(Role::Master, name, pb::SharedKey::None);
        let (chain, _) = self.issue(authority, &request, &subject, now)?;
        node.adopt(Update { chain, ..Update::default() })
    }

    /// Returns the CA, unless a policy newer than the master's copy of cell 0 has retired it.
    fn trusted_authority(&self, node: &NodeTls) -> Option<&Authority> {
        let policy = node.policy()?;
        self.authority
            .as_ref()
            .filter(|authority| policy.message().authorities.contains(authority.certificate()))
    }

    fn subject(&self, role: Role, name: &str, enrolled_with: pb::SharedKey) -> Subject {
        Subject { cluster: self.cluster, role, name: common_name(name, role), export: 0, enrolled_with }
    }

    fn issue(
        &self,
        authority: &Authority,
        request: &Request,
        subject: &Subject,
        now: TimeNs,
    ) -> Result<(Chain, Identity), PkiError> {
        let chain = authority.issue(request, subject, self.lifetime, now)?;
        let identity = Identity::of(&chain)?;
        Ok((chain, identity))
    }
}

/// The longest common name, in bytes (RFC 5280).
const COMMON_NAME_MAX: usize = 64;

/// Turns a node's name, which is free text, into a valid common name.
fn common_name(name: &str, role: Role) -> String {
    let mut name = name.replace(char::is_control, "_");
    name.truncate(name.floor_char_boundary(COMMON_NAME_MAX));
    if name.is_empty() { role.name().into() } else { name }
}
