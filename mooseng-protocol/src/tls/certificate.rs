//! Certificates in DER, and the digests that identify them and their nodes.

use std::fmt;

use bytes::Bytes;
use mooseng_types::ClusterId;

use crate::sha256;

/// Certificates in DER: a node's, its issuer's, and then those that lead to other trust anchors.
pub type Chain = Vec<Bytes>;

/// The SHA-256 of a certificate.
pub type Fingerprint = [u8; 32];

/// The fingerprint of a certificate in DER.
#[must_use]
pub fn fingerprint(der: &[u8]) -> Fingerprint {
    sha256::digest(der)
}

/// The first 16 bytes of the SHA-256 of a node's public key. Renewal keeps it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId([u8; 16]);

impl NodeId {
    /// The id with these bytes.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// The id with these bytes; `None` unless there are 16.
    #[must_use]
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// Reads 32 hexadecimal digits; `None` for anything else.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        ClusterId::parse(text).map(|id| Self(id.bytes()))
    }

    /// Returns the raw bytes.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    pub(crate) fn of_public_key(public: &[u8]) -> Self {
        let digest = fingerprint(public);
        Self(std::array::from_fn(|at| digest[at]))
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
