//! Principals and role keys. A principal is a sender's role and identity, established when the connection opens
//! ([`crate::handshake`]).
//!
//! ```text
//! cluster's key ──HMAC("MooseNG principals 1", key)──► secret ──HMAC(secret, "master" ‖ 1)──────► a master's key
//!                                                             ├─HMAC(secret, "chunkserver" ‖ 1)─► …
//!                                                             ├─HMAC(secret, "admin" ‖ 1)───────► …
//!                                                             └─HMAC(secret, "client" ‖ 1)──────► …
//! ```
//!
//! This is HKDF (RFC 5869) with HMAC-SHA-256, one block per role. A role key reveals neither another role's key nor the
//! cluster key, which alone signs tokens.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use zeroize::Zeroizing;

use crate::pb;
pub use crate::role::Role;
use crate::rpc;
use crate::sha256::Hmac;
use crate::status::CallError;

const SALT: &[u8; 20] = b"MooseNG principals 1";

/// The sender of requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Principal {
    /// The authenticated role.
    pub role: Role,
    /// The self-reported name.
    pub name: String,
    /// Self-reported: a master's id, a listening client's session, the id of a write chain's link, or 0.
    pub node: u64,
    /// The client id that owns its sessions; all zero if none was sent. `None` marks a sender inside this process,
    /// which acts for all clients; no handshake yields it.
    pub client: Option<[u8; 16]>,
    /// How it authenticated.
    pub credential: Credential,
}

/// What the handshake verified about a peer. The default is that of a sender inside this process.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Credential {
    /// The certificate that it presented; `None` if it proved a shared key.
    pub certificate: Option<Arc<Certified>>,
    /// The shared key that it proved, or with which its certificate was enrolled.
    pub shared_key: pb::SharedKey,
    /// How the connection is protected.
    pub protection: Protection,
    /// The peer's address.
    pub address: Option<IpAddr>,
}

/// The contents of a verified certificate.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Certified {
    /// The node id.
    pub node: [u8; 16],
    /// The subject's common name.
    pub name: String,
    /// The export to which it is confined; 0 for none.
    pub export: u32,
    /// The start of its validity, in nanoseconds since the Unix epoch.
    pub issued_ns: i64,
    /// The end of its validity.
    pub expires_ns: i64,
    /// The SHA-256 fingerprint of the trusted CA certificate that it chains to.
    pub authority: [u8; 32],
}

/// How a connection is protected.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum Protection {
    /// There was no TLS handshake.
    #[default]
    Plaintext,
    /// TLS authenticated both sides, and the connection continued in plaintext.
    Authenticated,
    /// All traffic is encrypted.
    Encrypted,
}

/// The verified identity, for the audit log and for error messages.
impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.credential.certificate {
            Some(certificate) => {
                write!(f, "{} {} (node ", self.role, certificate.name.escape_debug())?;
                f.write_str(&hex_simd::encode_to_string(certificate.node, hex_simd::AsciiCase::Lower))?;
                if certificate.export != 0 {
                    write!(f, ", export {}", certificate.export)?;
                }
                f.write_str(")")?;
            }
            None => {
                write!(f, "{} {}", self.role, self.name.escape_debug())?;
                if self.credential.shared_key != pb::SharedKey::None {
                    f.write_str(" (shared key)")?;
                }
            }
        }
        match self.credential.address {
            Some(address) => write!(f, " at {address}"),
            None => Ok(()),
        }
    }
}

impl Principal {
    /// A sender inside this process. It acts for all clients and is not confined.
    #[must_use]
    pub fn internal(role: Role, name: &str) -> Self {
        Self { role, name: name.to_owned(), node: 0, client: None, credential: Credential::default() }
    }

    /// The export to which it is confined, if any.
    #[must_use]
    pub fn export(&self) -> Option<u32> {
        self.credential.certificate.as_ref().map(|certificate| certificate.export).filter(|id| *id != 0)
    }

    /// The node id of its certificate, if it has one.
    #[must_use]
    pub fn node_id(&self) -> Option<[u8; 16]> {
        self.credential.certificate.as_ref().map(|certificate| certificate.node)
    }

    /// Whether its connection is encrypted.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.credential.protection == Protection::Encrypted
    }

    /// The sender of this Hello; `None` if it names no role.
    #[must_use]
    pub fn of(hello: &pb::Hello) -> Option<Self> {
        let role = Role::from_wire(hello.role())?;
        let client = Some(hello.client_id[..].try_into().unwrap_or_default());
        Some(Self { node: hello.node_id, client, ..Self::internal(role, &hello.name) })
    }

    /// Whether it may use a session of this client.
    #[must_use]
    pub fn may_act_for(&self, client: [u8; 16]) -> bool {
        self.client.is_none_or(|own| own == client)
    }

    /// Checks that its role may send this request.
    pub fn may_send(&self, kind: u16) -> Result<(), CallError> {
        if self.role == Role::Admin && self.export().is_some() && !rpc::PROVISIONING.contains(&kind) {
            let message = format!(
                "the administrator of an export may not send {}: use a certificate without an export",
                rpc::name(kind)
            );
            Err(CallError::Rejected { message })
        } else if rpc::senders(kind).contains(&self.role) {
            Ok(())
        } else {
            Err(CallError::Forbidden { role: self.role, kind })
        }
    }
}

/// A role's key, zeroed on drop.
#[derive(Clone)]
pub struct PrincipalKey(Zeroizing<[u8; 32]>);

impl PrincipalKey {
    /// The key with these bytes.
    #[must_use]
    pub fn new(secret: &[u8; 32]) -> Self {
        Self(Zeroizing::new(*secret))
    }

    /// Returns the key's bytes, for writing a node's key file.
    #[must_use]
    pub fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    pub(crate) fn mac(&self) -> Hmac {
        Hmac::new(&self.0[..])
    }
}

impl fmt::Debug for PrincipalKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrincipalKey(..)")
    }
}

/// The keys of all roles, available to a node with the cluster key.
#[derive(Clone, Debug)]
pub struct Keyring {
    client: PrincipalKey,
    master: PrincipalKey,
    chunkserver: PrincipalKey,
    admin: PrincipalKey,
    /// The only role that a server with these keys accepts, if it does not accept all.
    only: Option<Role>,
}

impl Keyring {
    /// Derives the role keys from the cluster key.
    #[must_use]
    pub fn derive(cluster: &[u8; 32]) -> Self {
        let secret = Zeroizing::new(Hmac::new(SALT).chain_update(cluster).finish());
        let key = |role: Role| {
            let mac = Hmac::new(&secret[..]).chain_update(role.name()).chain_update([1]);
            PrincipalKey(Zeroizing::new(mac.finish()))
        };
        Self {
            client: key(Role::Client),
            master: key(Role::Master),
            chunkserver: key(Role::Chunkserver),
            admin: key(Role::Admin),
            only: None,
        }
    }

    /// Derives the keys with which a restore reaches a chunkserver that has only the token key. The restore has no
    /// certificate, because the CA is in the backup.
    #[doc(hidden)]
    #[must_use]
    pub fn for_restore(token_key: &[u8; 32]) -> Self {
        Self { only: Some(Role::Master), ..Self::derive(token_key) }
    }

    /// Whether a caller may prove this role with its key.
    pub(crate) fn accepts(&self, role: Role) -> bool {
        self.only.is_none_or(|only| only == role)
    }

    /// The key of a role.
    #[must_use]
    pub fn of(&self, role: Role) -> &PrincipalKey {
        match role {
            Role::Client => &self.client,
            Role::Master => &self.master,
            Role::Chunkserver => &self.chunkserver,
            Role::Admin => &self.admin,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::Rpc as _;

    #[test]
    fn role_keys_match_golden_values() {
        let keys = Keyring::derive(&[7; 32]);
        let start = |role| u32::from_be_bytes(keys.of(role).bytes()[..4].try_into().unwrap());
        assert_eq!(Role::ALL.map(start), [0x0a8b3a99, 0x96d66eda, 0x257c90b3, 0xfed23b4c]);
    }

    #[test]
    fn keys_differ_by_role_and_cluster() {
        let mut found = vec![[7; 32], [8; 32]];
        for cluster in [[7; 32], [8; 32]] {
            found.extend(Role::ALL.map(|role| *Keyring::derive(&cluster).of(role).bytes()));
        }
        let count = found.len();
        found.sort_unstable();
        found.dedup();
        assert_eq!(found.len(), count);
    }

    #[test]
    fn debug_output_hides_key() {
        assert_eq!(format!("{:?}", PrincipalKey::new(&[7; 32])), "PrincipalKey(..)");
        assert!(!format!("{:?}", Keyring::derive(&[7; 32])).contains(|c: char| c.is_ascii_digit()));
    }

    #[test]
    fn client_without_id_is_not_a_wildcard() {
        let of = |id: &[u8]| {
            let client_id = bytes::Bytes::copy_from_slice(id);
            Principal::of(&pb::Hello { role: 1, client_id, ..Default::default() }).unwrap()
        };
        assert!(of(&[5; 16]).may_act_for([5; 16]) && !of(&[5; 16]).may_act_for([6; 16]));
        for malformed in [&[][..], &[5; 15], &[5; 17]] {
            assert!(!of(malformed).may_act_for([5; 16]) && of(malformed).may_act_for([0; 16]));
        }
    }

    #[test]
    fn administrator_of_an_export_may_only_provision() {
        let mut from = Principal::internal(Role::Admin, "x");
        from.credential.certificate = Some(Arc::new(Certified { export: 1, ..Certified::default() }));
        let allowed = rpc::KINDS.iter().filter(|kind| from.may_send(**kind).is_ok());
        assert_eq!(
            allowed.map(|kind| rpc::name(*kind).trim_end_matches("Request")).collect::<Vec<_>>().join(" "),
            "ExchangePaths ClusterStatus GetUsage SetQuota GetQuotas TreeJob CreateSnapshot RemoveSnapshot ListSnapshots \
             ListCells FindDirectory"
        );
    }

    #[test]
    fn forbidden_request_error_names_role_and_kind() {
        let of = |role| Principal::internal(role, "x");
        let may =
            |kind| Role::ALL.into_iter().filter(|role| of(*role).may_send(kind).is_ok()).collect::<Vec<_>>();
        assert_eq!(may(pb::RaftFrame::KIND), [Role::Master]);
        assert_eq!(may(pb::SnapshotRows::KIND), [Role::Master]);
        assert_eq!(may(pb::HeartbeatRequest::KIND), [Role::Chunkserver]);
        assert_eq!(may(pb::CreateRequest::KIND), [Role::Client]);
        assert_eq!(may(pb::RemoveMasterRequest::KIND), [Role::Admin]);
        assert_eq!(may(pb::ClusterStatusRequest::KIND), [Role::Client, Role::Admin]);
        assert_eq!(may(pb::WriteChunkRequest::KIND), [Role::Client, Role::Chunkserver]);
        assert_eq!(may(pb::Hello::KIND), []);
        assert_eq!(may(0xffff), []);
        let refused = of(Role::Client).may_send(pb::RemoveMasterRequest::KIND).unwrap_err();
        assert_eq!(refused.to_string(), "a client must not send RemoveMasterRequest (0x504)");
    }
}
