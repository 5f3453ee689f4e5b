//! Verification of certificate chains. `webpki` checks paths, signatures and validity. No I/O.

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::{ClusterId, TimeNs};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;

use super::identity::{Fingerprint, Identity, fingerprint, parse};
use super::policy::Policy;
use super::refusal::Refusal;
use super::signatures::provider_for_chains;
use crate::pb::SharedKey;
use crate::role::Role;

/// A node's certificate, its CA with 5 issuers and 4 cross certificates, and some room.
const CHAIN_LENGTH_MAX: usize = 16;
/// How long before its start a certificate is accepted, so that a clock that is behind the issuer's locks no node out.
/// It equals the default lifetime: a clock that is further ahead already takes all certificates for expired.
const NOT_BEFORE_TOLERANCE_S: u64 = 90 * 24 * 3600;

/// A trusted CA.
#[derive(Clone, Debug)]
pub(super) struct Anchor {
    fingerprint: Fingerprint,
    /// Every node is also a TLS client, so this verifies servers too. The role decides who may serve.
    verifier: Arc<dyn ClientCertVerifier>,
}

impl Anchor {
    /// `None` if `der` is not a certificate.
    pub(super) fn new(der: &[u8]) -> Option<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(der.into()).ok()?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider_for_chains())
            .build()
            .ok()?;
        Some(Self { fingerprint: fingerprint(der), verifier })
    }

    pub(super) fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    pub(super) fn verify(&self, chain: &[CertificateDer<'_>], now: TimeNs) -> Result<(), Refusal> {
        let (leaf, rest) =
            chain.split_first().filter(|_| chain.len() <= CHAIN_LENGTH_MAX).ok_or(Refusal::Malformed)?;
        let start = parse(leaf)
            .map(|certificate| TimeNs::from_timespec(certificate.validity().not_before.timestamp(), 0));
        let start = start.ok().filter(|start| start.seconds_since(now) <= NOT_BEFORE_TOLERANCE_S);
        let now = start.map_or(now, |start| start.max(now));
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now.seconds_since(TimeNs::default())));
        let Err(error) = self.verifier.verify_client_cert(leaf, rest, now) else { return Ok(()) };
        // `webpki` reports the most specific failure of any path that it tried, which may be an irrelevant one.
        Err(match Refusal::of_tls(&error) {
            Some(refusal @ (Refusal::Expired | Refusal::NotYetValid)) => refusal,
            _ => Refusal::UnknownAuthority,
        })
    }
}

/// Returns the first anchor to which the chain leads.
fn first_anchor(
    anchors: &[Anchor],
    chain: &[CertificateDer<'_>],
    now: TimeNs,
) -> Result<Fingerprint, Refusal> {
    let mut refusal = Refusal::UnknownAuthority;
    for anchor in anchors {
        match anchor.verify(chain, now) {
            Ok(()) => return Ok(anchor.fingerprint),
            Err(Refusal::UnknownAuthority) => {}
            Err(other) => refusal = other,
        }
    }
    Err(refusal)
}

/// What a node verifies its peers against.
#[derive(Clone, Debug, Default)]
pub(super) struct Trust {
    pub(super) cluster: Option<ClusterId>,
    pub(super) policy: Option<Arc<Policy>>,
    /// The CAs of `ca_file`. A server's chain must also lead to one of them.
    pub(super) pinned: Vec<Anchor>,
    pub(super) has_cluster_key: bool,
    pub(super) accept_revoked_keys: bool,
}

impl Trust {
    /// Verifies a caller. `None`: it has no certificate, or this node has no trust anchors.
    pub(super) fn client(
        &self,
        chain: &[CertificateDer<'_>],
        now: TimeNs,
    ) -> Result<Option<Identity>, Refusal> {
        if chain.is_empty() || self.anchors().is_empty() {
            return Ok(None);
        }
        self.verify(chain, now).map(Some)
    }

    /// Verifies a server. `None`: only a shared key can authenticate it.
    pub(super) fn server(
        &self,
        chain: &[CertificateDer<'_>],
        expected: Role,
        now: TimeNs,
    ) -> Result<Option<Identity>, Refusal> {
        if !self.pinned.is_empty() {
            first_anchor(&self.pinned, chain, now).map_err(|refusal| match refusal {
                Refusal::UnknownAuthority => Refusal::NotPinned,
                other => other,
            })?;
        } else if self.anchors().is_empty() {
            return Ok(None);
        }
        let verified = self.verify(chain, now).and_then(|identity| match identity.subject.role {
            found if found == expected => Ok(Some(identity)),
            found => Err(Refusal::WrongRole { expected, found }),
        });
        match verified {
            Err(refusal) if !refusal.is_revocation() && self.server_key_suffices() => Ok(None),
            other => other,
        }
    }

    /// Whether a server may prove the cluster key in place of a certificate. The client key would not do: every
    /// client has it.
    fn server_key_suffices(&self) -> bool {
        let revoked = self.policy.as_ref().is_some_and(|policy| policy.is_key_revoked(SharedKey::Server));
        self.has_cluster_key && self.pinned.is_empty() && (!revoked || self.accept_revoked_keys)
    }

    fn anchors(&self) -> &[Anchor] {
        self.policy.as_ref().map_or(&[], |policy| policy.anchors())
    }

    /// Without anchors in the policy, the caller must have verified the chain against the pinned ones.
    fn verify(&self, chain: &[CertificateDer<'_>], now: TimeNs) -> Result<Identity, Refusal> {
        let identity = Identity::of_der(chain);
        // First, so that a revoked node does not take another refusal as a reason to enrol again.
        if identity
            .as_ref()
            .is_ok_and(|identity| self.policy.as_ref().is_some_and(|p| p.is_revoked(identity.node)))
        {
            return Err(Refusal::Revoked);
        }
        let anchor =
            (!self.anchors().is_empty()).then(|| first_anchor(self.anchors(), chain, now)).transpose()?;
        let mut identity = identity.map_err(|_| Refusal::Malformed)?;
        identity.authority = anchor.unwrap_or(identity.authority);
        if self.cluster.is_some_and(|cluster| cluster != identity.subject.cluster) {
            return Err(Refusal::OtherCluster);
        }
        Ok(identity)
    }
}
