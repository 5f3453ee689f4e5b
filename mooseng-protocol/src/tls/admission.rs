//! Admission: whether the policy allows an authenticated peer, and whether its traffic is encrypted. No I/O.
//!
//! Validity in time is checked once, with the chain. A connection outlives the certificate that opened it.

use std::net::IpAddr;
use std::sync::Arc;

use super::identity::Identity;
use super::policy::Policy;
use super::refusal::Refusal;
use super::subject::shared_key_of;
use crate::pb::{SharedKey, TlsMode};
use crate::role::Role;

/// The other end of a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// The role in which it acts.
    pub role: Role,
    /// Its verified certificate; `None` if it proved the role's shared key.
    pub certificate: Option<Arc<Identity>>,
    /// Its address.
    pub address: Option<IpAddr>,
    /// The handshake ran inside TLS.
    pub tls: bool,
    /// The traffic after the handshake is encrypted.
    pub encrypted: bool,
    /// The region that it reports; empty for none.
    pub region: String,
}

/// Decides whether a peer may connect. A node that knows no policy admits every authenticated peer.
pub fn admit(policy: Option<&Policy>, peer: &Peer, accept_revoked_keys: bool) -> Result<(), Refusal> {
    if let Some(found) = peer.certificate.as_ref().map(|identity| identity.subject.role)
        && found != peer.role
    {
        return Err(Refusal::WrongRole { expected: peer.role, found });
    }
    let Some(policy) = policy else { return Ok(()) };
    if !peer.tls && policy.mode() == TlsMode::Required {
        return Err(Refusal::Plaintext);
    }
    let key = match &peer.certificate {
        None => shared_key_of(peer.role),
        Some(identity) => {
            admit_certificate(policy, identity, peer.address)?;
            // Revoking a shared key also refuses the certificates that were enrolled with it. The server key is exempt:
            // servers enrol with it, so its revocation would otherwise stop the cluster.
            match identity.subject.enrolled_with {
                SharedKey::Server => SharedKey::None,
                key => key,
            }
        }
    };
    if policy.is_key_revoked(key) && !accept_revoked_keys {
        return Err(Refusal::RevokedKey(key));
    }
    Ok(())
}

fn admit_certificate(policy: &Policy, identity: &Identity, address: Option<IpAddr>) -> Result<(), Refusal> {
    if policy.is_revoked(identity.node) {
        return Err(Refusal::Revoked);
    }
    if !policy.trusts(&identity.authority) {
        return Err(Refusal::UnknownAuthority);
    }
    // Export 0 means that the certificate is not confined to an export.
    let export = identity.subject.export;
    if export == 0 {
        return Ok(());
    }
    let rule = policy.export(export).ok_or(Refusal::UnknownExport(export))?;
    if !rule.allows(address) {
        return Err(Refusal::Network(address.map(|address| address.to_canonical())));
    }
    Ok(())
}

/// Whether a connection drops TLS after its handshake. An administrator's never does: it carries secrets.
#[must_use]
pub fn continues_in_plaintext(policy: Option<&Policy>, own_region: &str, peer: &Peer) -> bool {
    peer.role != Role::Admin && policy.is_some_and(|policy| policy.is_plaintext(own_region, &peer.region))
}

/// Decides whether an open connection may stay open under a new policy.
///
/// Under `optional`, a connection without a TLS handshake stays: its peer may be unable to use TLS.
pub fn readmit(
    policy: Option<&Policy>,
    own_region: &str,
    peer: &Peer,
    accept_revoked_keys: bool,
) -> Result<(), Refusal> {
    admit(policy, peer, accept_revoked_keys)?;
    let has_dropped_tls = peer.tls && !peer.encrypted;
    if has_dropped_tls && policy.is_some() && !continues_in_plaintext(policy, own_region, peer) {
        return Err(Refusal::MustEncrypt);
    }
    Ok(())
}
