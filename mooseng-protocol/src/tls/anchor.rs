//! A trust anchor: a CA against which chains are verified. `webpki` checks paths, signatures and validity. No I/O.

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::TimeNs;
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;

use super::certificate::{Fingerprint, fingerprint};
use super::parsed::{parse, unix_s};
use super::refusal::Refusal;
use super::signatures::provider_for_chains;

/// A node's certificate, its CA with 5 issuers and 4 cross certificates, and some room.
const CHAIN_LENGTH_MAX: usize = 16;
/// How long before its start a certificate is accepted, so that a clock that is behind the issuer's locks no node out.
/// It equals the default lifetime of a certificate: a clock that is wrong by more in the other direction already takes
/// all certificates for expired.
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
        if chain.len() > CHAIN_LENGTH_MAX {
            return Err(Refusal::Malformed);
        }
        let (leaf, rest) = chain.split_first().ok_or(Refusal::Malformed)?;
        // A certificate whose start is in the future, but within the tolerance, is verified as of its start.
        let start = parse(leaf).map(|certificate| TimeNs::from_timespec(unix_s(certificate.not_before), 0));
        let start = start.ok().filter(|start| start.seconds_since(now) <= NOT_BEFORE_TOLERANCE_S);
        let as_of = start.map_or(now, |start| start.max(now));
        let as_of = UnixTime::since_unix_epoch(Duration::from_secs(as_of.seconds_since(TimeNs::default())));
        let Err(error) = self.verifier.verify_client_cert(leaf, rest, as_of) else { return Ok(()) };
        // `webpki` reports the most specific failure of any path that it tried, which may be an irrelevant one. Only a
        // failure of the validity period is therefore passed on.
        Err(match Refusal::of_tls(&error) {
            Some(refusal @ (Refusal::Expired | Refusal::NotYetValid)) => refusal,
            _ => Refusal::UnknownAuthority,
        })
    }
}

/// Returns the first anchor to which the chain leads.
pub(super) fn first_anchor(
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
