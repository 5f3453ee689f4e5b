//! The security policy, the certificate authorities and the nodes' certificates. Only the root cell has them.
//!
//! Certificates and keys are opaque here: the leader creates and validates them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use mooseng_types::TimeNs;

/// The most certificate authorities trusted at a time.
pub const AUTHORITIES_MAX: usize = 4;
/// The most bytes in the certificates and the key of one authority.
pub const AUTHORITY_BYTES_MAX: usize = 48 << 10;
/// The most revoked nodes. Every node stores the list.
pub const REVOKED_NODES_MAX: usize = 1024;
/// The most plaintext regions.
pub const PLAINTEXT_REGIONS_MAX: usize = 64;
/// The most nodes whose certificates are recorded.
pub const NODES_MAX: usize = 16_384;
/// The most nodes in one command.
pub const NODE_BATCH_MAX: usize = 256;
/// The longest name of a node or region, in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// The first 16 bytes of the SHA-256 of a node's public key.
pub type NodeId = [u8; 16];

/// Whether connections use TLS.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TlsMode {
    /// Traffic is plaintext.
    #[default]
    Off,
    /// Nodes use TLS, and still accept plaintext.
    Optional,
    /// Plaintext is refused.
    Required,
}

/// A key that derives from the cluster key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SharedKey {
    /// The clients' key.
    Client,
    /// The administrators' key.
    Admin,
    /// The keys of masters and chunkservers.
    Server,
}

/// The role that a certificate grants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeRole {
    /// A mount or a library client.
    Client,
    /// A master.
    Master,
    /// A chunkserver.
    Chunkserver,
    /// An administrator.
    Admin,
}

/// A certificate authority.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Authority {
    /// Its certificate, in DER.
    pub certificate: Bytes,
    /// Its private key, issuers and cross-certificates, sealed under the cluster key; empty once another authority
    /// issues.
    pub sealed_key: Bytes,
    /// The number of the first policy that trusted it.
    pub since: u64,
}

/// The security policy.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Security {
    /// Rises with every change to what nodes must know, including exports and some settings.
    pub number: u64,
    /// Whether connections use TLS.
    pub mode: TlsMode,
    /// The regions within which traffic is plaintext. The empty name stands for the nodes without a region.
    pub plaintext_regions: BTreeSet<String>,
    /// The shared keys that are no longer accepted.
    pub revoked_keys: BTreeSet<SharedKey>,
    /// The revoked nodes, each with the number of the first policy that refused it.
    pub revoked_nodes: BTreeMap<NodeId, u64>,
    /// The trusted authorities, newest first. The first one issues certificates.
    pub authorities: Vec<Authority>,
}

/// The newest known certificate of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeCertificate {
    /// The node.
    pub node: NodeId,
    /// The name in the certificate.
    pub name: String,
    /// The role that it grants.
    pub role: NodeRole,
    /// The export to which it confines a client; 0 if none.
    pub export: u32,
    /// The shared key with which the node obtained it, if any.
    pub enrolled_with: Option<SharedKey>,
    /// When it was issued.
    pub issued: TimeNs,
    /// When it expires.
    pub expires: TimeNs,
    /// The SHA-256 of its issuer's certificate.
    pub authority: [u8; 32],
}

impl TlsMode {
    /// Returns the name in commands and messages.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Optional => "optional",
            Self::Required => "required",
        }
    }
}

impl SharedKey {
    /// All keys.
    pub const ALL: [Self; 3] = [Self::Client, Self::Admin, Self::Server];

    /// Returns the name in commands and messages.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Admin => "admin",
            Self::Server => "server",
        }
    }
}

impl Authority {
    /// Returns the size of its certificates and key in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.certificate.len() + self.sealed_key.len()
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("since", &self.since).finish_non_exhaustive()
    }
}

impl Security {
    /// Identifies the issuing authority by its [`Authority::since`]; 0 if there is none.
    #[must_use]
    pub fn issuer(&self) -> u64 {
        self.authorities.first().map_or(0, |authority| authority.since)
    }

    /// Whether the node can obtain a certificate without presenting one. A master issues its own.
    #[must_use]
    pub fn can_enrol(&self, node: &NodeCertificate) -> bool {
        node.role == NodeRole::Master
            || node.enrolled_with.is_some_and(|key| !self.revoked_keys.contains(&key))
    }
}

impl NodeCertificate {
    /// Whether it replaces this record of the same node.
    #[must_use]
    pub fn supersedes(&self, known: &Self) -> bool {
        (self.issued, self.expires) > (known.issued, known.expires)
    }
}
