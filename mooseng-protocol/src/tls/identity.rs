//! The identity that a certificate states, and when it is due for renewal. No I/O.

use bytes::Bytes;
use mooseng_types::TimeNs;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

use super::certificate::{Fingerprint, NodeId, fingerprint};
use super::error::{PkiError, invalid};
use super::parsed::{Parsed, parse, unix_s};
use super::policy::Policy;
use super::subject::Subject;

/// A certificate is valid this long before it is issued, for nodes whose clocks are behind.
pub(super) const CLOCK_SKEW_S: i64 = 3600;

/// The content of a node's certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The node's cluster, role and name.
    pub subject: Subject,
    /// The node's id.
    pub node: NodeId,
    /// When the certificate was issued, rounded down to seconds.
    pub issued: TimeNs,
    /// When it expires.
    pub expires: TimeNs,
    /// The issuing CA. For a verified peer, it is the first CA of the policy to which the peer's chain leads.
    pub authority: Fingerprint,
}

impl Identity {
    /// Parses a chain, without verifying it.
    pub fn of(chain: &[Bytes]) -> Result<Self, PkiError> {
        Self::of_der(chain)
    }

    pub(super) fn of_der(chain: &[impl AsRef<[u8]>]) -> Result<Self, PkiError> {
        let leaf = parse(chain.first().ok_or_else(|| invalid("no certificate found"))?.as_ref())?;
        let subject = subject_of(&leaf);
        let subject = subject.ok_or_else(|| invalid("the certificate was not issued to a MooseNG node"))?;
        Ok(Self {
            subject,
            node: NodeId::of_public_key(&leaf.public_key),
            // The issuer has set `not_before` back by `CLOCK_SKEW_S`.
            issued: TimeNs::from_timespec(unix_s(leaf.not_before) + CLOCK_SKEW_S, 0),
            expires: TimeNs::from_timespec(unix_s(leaf.not_after), 0),
            authority: chain.get(1).map(|issuer| fingerprint(issuer.as_ref())).unwrap_or_default(),
        })
    }

    /// The time at which a third of the lifetime has passed.
    #[must_use]
    pub fn renew_at(&self) -> TimeNs {
        self.after_thirds(1)
    }

    /// Whether a third of the lifetime has passed, it is not valid yet, or the policy names another issuing CA.
    #[must_use]
    pub fn renewal_due(&self, policy: Option<&Policy>, now: TimeNs) -> bool {
        now >= self.renew_at()
            || self.is_premature(now)
            || policy.and_then(Policy::issuer).is_some_and(|issuer| issuer != self.authority)
    }

    /// Whether two thirds of the lifetime have passed, which means that renewal is failing.
    #[must_use]
    pub fn is_overdue(&self, now: TimeNs) -> bool {
        now >= self.after_thirds(2)
    }

    /// Whether the certificate has expired.
    #[must_use]
    pub fn is_expired(&self, now: TimeNs) -> bool {
        now >= self.expires
    }

    /// Whether the certificate is not valid yet, as when it was issued while the clock was ahead.
    #[must_use]
    pub fn is_premature(&self, now: TimeNs) -> bool {
        let (now_s, _) = now.timespec();
        let (issued_s, _) = self.issued.timespec();
        now_s < issued_s - CLOCK_SKEW_S
    }

    fn after_thirds(&self, thirds: i64) -> TimeNs {
        let lifetime = self.expires.raw().saturating_sub(self.issued.raw());
        TimeNs::from_raw(self.issued.raw().saturating_add(lifetime / 3 * thirds))
    }
}

/// A node's certificate has its name as the common name, and the rest of its subject in a URI.
fn subject_of(leaf: &Parsed) -> Option<Subject> {
    let name = leaf.common_name()?;
    let SubjectAltName(other_names) = leaf.extension()?;
    other_names.iter().find_map(|other| match other {
        GeneralName::UniformResourceIdentifier(uri) => Subject::from_uri(uri.as_str(), &name),
        _ => None,
    })
}
