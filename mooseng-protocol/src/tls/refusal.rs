//! The reasons for refusing a peer, and their TLS alerts.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use rustls::{AlertDescription, CertificateError};

use super::REPLACE;
use super::subject::key_name;
use crate::pb::SharedKey;
use crate::role::Role;

/// Why a node refuses a peer. The messages suit the logs of both sides.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    /// The connection has no TLS handshake, and the mode is `required`.
    #[error("the cluster requires TLS, and the connection is plaintext; upgrade the connecting node")]
    Plaintext,
    /// An open plaintext connection must be encrypted under the current policy.
    #[error("the security policy now encrypts this connection; connect again")]
    MustEncrypt,
    /// An open connection without a certificate may be that of a node that has just been revoked.
    #[error("a node was revoked, and this connection has no certificate; connect again")]
    Unidentified,
    /// The certificate has expired.
    #[error("the certificate has expired; check the clocks, or {REPLACE}")]
    Expired,
    /// The certificate is not valid yet.
    #[error("the certificate is not valid yet; check the clocks of both machines")]
    NotYetValid,
    /// The chain leads to no trusted CA.
    #[error(
        "the certificate is from an unknown or retired CA; check the address of the cluster, or {REPLACE}"
    )]
    UnknownAuthority,
    /// The chain does not lead to a CA of the node's `ca_file`.
    #[error("the server's certificate is not from a CA in the CA file; check the address and the CA file")]
    NotPinned,
    /// The certificate is malformed, or not one of a node.
    #[error("the certificate is not a valid MooseNG node certificate; {REPLACE}")]
    Malformed,
    /// The certificate names another cluster.
    #[error("the certificate belongs to another cluster; check the address and the certificate file")]
    OtherCluster,
    /// The certificate names another role.
    #[error(
        "the certificate has the role {found}, but the role {expected} is needed; check the address and the certificate file"
    )]
    WrongRole {
        /// The role that the connection needs.
        expected: Role,
        /// The role in the certificate.
        found: Role,
    },
    /// The node is revoked.
    #[error("the certificate is revoked; an administrator can {REPLACE}")]
    Revoked,
    /// The shared key that the peer proved, or enrolled with, is revoked.
    #[error("the shared {} key is revoked; {}", key_name(*.0), key_remedy(*.0))]
    RevokedKey(SharedKey),
    /// The certificate names an export that the policy lacks.
    #[error("the certificate's export (id {0}) does not exist; ask an administrator for a new certificate")]
    UnknownExport(u32),
    /// The export does not allow the source address.
    #[error("the export does not allow connections from {}; see its networks in `mooseng export list`", shown(*.0))]
    Network(Option<IpAddr>),
    /// The peer refused this node's certificate with a TLS alert.
    #[error("the peer refused this node's certificate: {0}")]
    Rejected(Rejection),
}

/// What a TLS alert says about this node's certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Rejection {
    /// `certificate_expired`.
    #[error("it has expired or is not valid yet; check the clocks, or {REPLACE}")]
    Expired,
    /// `certificate_revoked`.
    #[error("it is revoked; an administrator can {REPLACE}")]
    Revoked,
    /// `unknown_ca`.
    #[error("it is from an unknown or retired CA; check the address of the cluster, or {REPLACE}")]
    UnknownAuthority,
    /// Another alert about a certificate.
    #[error("it is invalid, or for another cluster or role; check the address and the certificate file")]
    Unsuitable,
}

/// Returns the advice for the holder of a revoked key. The usual advice does not help an administrator: `mooseng join`
/// issues no certificate for that role, and `mooseng cert issue` needs a valid admin credential.
fn key_remedy(key: SharedKey) -> &'static str {
    match key {
        SharedKey::Admin => {
            "pass an administrator's certificate with --cert-file, or see security.md in the manual"
        }
        SharedKey::None | SharedKey::Client | SharedKey::Server => REPLACE,
    }
}

impl Refusal {
    /// All values of [`Self::label`].
    pub const LABELS: [&'static str; 12] = [
        "plaintext",
        "expired",
        "not_yet_valid",
        "unknown_ca",
        "bad_certificate",
        "other_cluster",
        "wrong_role",
        "revoked",
        "revoked_key",
        "unknown_export",
        "network",
        "rejected_by_peer",
    ];

    /// The label of its counter.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self {
            Self::Plaintext | Self::MustEncrypt => "plaintext",
            Self::Expired => "expired",
            Self::NotYetValid => "not_yet_valid",
            Self::UnknownAuthority | Self::NotPinned => "unknown_ca",
            Self::Malformed => "bad_certificate",
            Self::OtherCluster => "other_cluster",
            Self::WrongRole { .. } => "wrong_role",
            Self::Revoked | Self::Unidentified => "revoked",
            Self::RevokedKey(_) => "revoked_key",
            Self::UnknownExport(_) => "unknown_export",
            Self::Network(_) => "network",
            Self::Rejected(_) => "rejected_by_peer",
        }
    }

    /// Whether a node is revoked, in which case it must not fall back to a shared key.
    #[must_use]
    pub fn is_revocation(&self) -> bool {
        matches!(self, Self::Revoked | Self::Rejected(Rejection::Revoked))
    }

    /// The refusal behind a TLS error: this node's own, or the peer's alert.
    #[must_use]
    pub fn of_tls(error: &rustls::Error) -> Option<Self> {
        match error {
            rustls::Error::InvalidCertificate(error) => Some(Self::of_certificate(error)),
            rustls::Error::AlertReceived(alert) => Some(Self::Rejected(match alert {
                AlertDescription::CertificateExpired => Rejection::Expired,
                AlertDescription::CertificateRevoked => Rejection::Revoked,
                AlertDescription::UnknownCA => Rejection::UnknownAuthority,
                AlertDescription::BadCertificate
                | AlertDescription::CertificateUnknown
                | AlertDescription::UnsupportedCertificate => Rejection::Unsuitable,
                _ => return None,
            })),
            _ => None,
        }
    }

    /// The refusal behind an I/O error that wraps a TLS error or a refusal.
    #[must_use]
    pub fn of_io(error: &io::Error) -> Option<Self> {
        let inner = error.get_ref()?;
        inner.downcast_ref::<Self>().cloned().or_else(|| Self::of_tls(inner.downcast_ref()?))
    }

    fn of_certificate(error: &CertificateError) -> Self {
        match error {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => Self::Expired,
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => Self::NotYetValid,
            CertificateError::Revoked => Self::Revoked,
            CertificateError::UnknownIssuer => Self::UnknownAuthority,
            CertificateError::Other(other) => {
                other.0.downcast_ref::<Self>().cloned().unwrap_or(Self::Malformed)
            }
            _ => Self::Malformed,
        }
    }

    /// The error whose alert describes the refusal best. [`Self::of_tls`] reverses it.
    pub(super) fn into_tls(self) -> rustls::Error {
        rustls::Error::InvalidCertificate(match self {
            Self::Expired => CertificateError::Expired,
            Self::NotYetValid => CertificateError::NotValidYet,
            Self::Revoked => CertificateError::Revoked,
            Self::UnknownAuthority => CertificateError::UnknownIssuer,
            other => CertificateError::Other(rustls::OtherError(Arc::new(other))),
        })
    }
}

fn shown(address: Option<IpAddr>) -> String {
    match address {
        Some(address) => address.to_string(),
        None => "an unknown address".to_owned(),
    }
}
