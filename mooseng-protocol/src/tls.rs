//! Certificates, the cluster CA and the TLS state of a node. See docs/design/tls.md and docs/formats/certificate.md.
//!
//! - [`NodeKey`], [`Request`]: a node's key pair, and its request for a certificate.
//! - [`Authority`]: the CA, which issues certificates; [`Identity`]: what a certificate states.
//! - [`Policy`], [`admit`], [`Refusal`]: which peers a node admits. No I/O.
//! - [`IdentityFile`]: the file in which a node stores its key, its certificate and the policy.
//! - [`NodeTls`]: the current state of one node, and the `rustls` configurations that follow from it.

mod admission;
mod anchor;
mod authority;
mod certificate;
mod config;
mod error;
mod file;
mod identity;
mod import;
mod key;
mod node;
mod parsed;
mod pem;
mod policy;
mod provider;
#[doc(hidden)]
pub mod record;
mod refusal;
mod remedy;
mod signatures;
mod subject;
#[cfg(test)]
mod tests;
mod trust;
mod x509;

use std::time::{SystemTime, UNIX_EPOCH};

use mooseng_types::TimeNs;

pub use self::admission::{Peer, admit, continues_in_plaintext, readmit};
pub use self::authority::{Authority, AuthorityInfo};
pub use self::certificate::{Chain, Fingerprint, NodeId, fingerprint};
pub use self::config::unverified_client_config;
pub use self::error::PkiError;
pub use self::file::{IdentityFile, read_authorities, read_pem, write_authorities};
pub use self::identity::Identity;
pub use self::key::{NodeKey, Request};
pub use self::node::{NodeOptions, NodeTls, Update};
pub use self::pem::certificates_pem;
pub use self::policy::{ExportRule, Policy, PolicyVersion, parse_network};
pub use self::refusal::{Refusal, Rejection};
#[doc(hidden)]
pub use self::remedy::{REPLACE, expiry_remedy};
pub use self::subject::{Subject, shared_key_of};
#[doc(hidden)]
pub use self::x509::{HttpsIdentity, self_signed_for_https};
pub use crate::net::{ALPN_FRAMES, ALPN_GRPC};

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::server_name;

/// The wall-clock time, against which certificates are checked.
#[must_use]
pub fn now() -> TimeNs {
    let passed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    TimeNs::from_raw(i64::try_from(passed.as_nanos()).unwrap_or(i64::MAX))
}
