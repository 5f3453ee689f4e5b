//! The cluster's certificate authority (CA): it issues certificates, cross-signs its successor, and is stored sealed.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{ClusterId, TimeNs};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use x509_cert::der::oid::db::rfc5280;
use zeroize::Zeroizing;

use super::anchor::Anchor;
use super::certificate::{Chain, Fingerprint, fingerprint};
use super::error::{PkiError, invalid};
use super::identity::CLOCK_SKEW_S;
use super::key::{NodeKey, Request, random};
use super::parsed::{parse, unix_s};
use super::subject::Subject;
use super::x509::{Draft, Party, Profile};
use crate::role::Role;
use crate::sha256::Hmac;

/// The lifetime of a generated CA: 30 years. It is replaced by rotation, not by expiry.
const LIFETIME_S: i64 = 30 * 365 * 86_400;
/// A node that missed up to this many rotations still verifies servers. `webpki` follows at most 6 intermediates.
const CROSS_CERTIFICATES_MAX: usize = 4;
/// Limits a CA's certificate with its issuers, and also its cross certificates. Every handshake carries them.
pub(super) const CERTIFICATE_BYTES_MAX: usize = 12 << 10;
const SEAL_FORMAT: u8 = 1;
const SEAL_LABEL: &[u8] = b"MooseNG CA seal 1";

/// A CA with its private key.
#[derive(Clone)]
pub struct Authority {
    key: NodeKey,
    certificate: Bytes,
    /// The certificates above an imported CA; empty for a generated one.
    issuers: Vec<Bytes>,
    /// The cross certificates, newest first. In each, an earlier CA of the cluster certifies its successor.
    cross: Vec<Bytes>,
}

/// The public facts of a CA.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuthorityInfo {
    /// The distinguished name.
    pub subject: String,
    /// The SHA-256 of the certificate.
    pub fingerprint: Fingerprint,
    /// The end of its validity.
    pub expires: TimeNs,
}

impl AuthorityInfo {
    /// Parses a certificate in DER.
    pub fn of(der: &[u8]) -> Result<Self, PkiError> {
        let certificate = parse(der)?;
        Ok(Self {
            subject: certificate.subject_text().replace(char::is_control, "?"),
            fingerprint: fingerprint(der),
            expires: TimeNs::from_timespec(unix_s(certificate.not_after), 0),
        })
    }
}

impl Authority {
    /// Generates a self-signed CA.
    pub fn generate(cluster: ClusterId, now: TimeNs) -> Result<Self, PkiError> {
        let key = NodeKey::generate()?;
        // Verifiers find an issuer by name, so each CA of a cluster has its own.
        let name = format!("MooseNG CA {}", &key.node().to_string()[..8]);
        let party = Party::new(&cluster.to_string(), &name, key.public())?;
        let now_s = now.timespec().0;
        let draft = Draft {
            subject: &party,
            issuer: &party,
            not_before_s: now_s - CLOCK_SKEW_S,
            not_after_s: now_s + LIFETIME_S,
            profile: Profile::Authority,
        };
        Ok(Self::new(key.clone(), draft.sign(&key)?, Vec::new()))
    }

    pub(super) fn new(key: NodeKey, certificate: Bytes, issuers: Vec<Bytes>) -> Self {
        Self { key, certificate, issuers, cross: Vec::new() }
    }

    /// The CA's certificate in DER.
    #[must_use]
    pub fn certificate(&self) -> &Bytes {
        &self.certificate
    }

    /// Certifies `new`, so that nodes that trust only this CA accept the chains of `new`.
    pub fn cross_sign(&self, mut new: Self, now: TimeNs) -> Result<Self, PkiError> {
        let own = parse(&self.certificate)?;
        let successor = parse(&new.certificate)?;
        let draft = Draft {
            subject: &Party::of(&successor)?,
            issuer: &Party::of(&own)?,
            not_before_s: now.timespec().0 - CLOCK_SKEW_S,
            not_after_s: unix_s(successor.not_after),
            profile: Profile::Authority,
        };
        // The successor carries its own cross certificate, and as many earlier ones as both limits allow.
        let mut bytes = 0;
        let all = std::iter::once(draft.sign(&self.key)?).chain(self.cross.iter().cloned());
        let fitting = all.take(CROSS_CERTIFICATES_MAX).take_while(|certificate| {
            bytes += certificate.len();
            bytes <= CERTIFICATE_BYTES_MAX
        });
        new.cross = fitting.collect();
        Ok(new)
    }

    /// Issues a certificate. It expires after `lifetime`, or with the CA if that is earlier.
    pub fn issue(
        &self,
        request: &Request,
        subject: &Subject,
        lifetime: Duration,
        now: TimeNs,
    ) -> Result<Chain, PkiError> {
        if subject.export != 0 && !matches!(subject.role, Role::Client | Role::Admin) {
            return Err(invalid("only a client's or an administrator's certificate can name an export"));
        }
        let own = parse(&self.certificate)?;
        let now_s = now.timespec().0;
        let end_s = unix_s(own.not_after);
        if now_s >= end_s {
            let end = own.not_after;
            return Err(invalid(format!(
                "the CA expired on {end}; replace it with `mooseng cert ca rotate`"
            )));
        }
        let node = Party::new(subject.role.name(), &subject.name, &request.public)?;
        let issuer = Party::of(&own)?;
        let chain = |host| -> Result<Chain, PkiError> {
            let draft = Draft {
                subject: &node,
                issuer: &issuer,
                not_before_s: now_s - CLOCK_SKEW_S,
                not_after_s: now_s.saturating_add_unsigned(lifetime.as_secs().max(1)).min(end_s),
                profile: Profile::Node(subject, host),
            };
            let mut chain = vec![draft.sign(&self.key)?, self.certificate.clone()];
            chain.extend(self.issuers.iter().chain(&self.cross).cloned());
            Ok(chain)
        };
        let with_host = chain(&request.host)?;
        // Nodes check no host names, so a host that the CA's name constraints exclude is left out.
        let constrained = own.has_extension(rfc5280::ID_CE_NAME_CONSTRAINTS);
        if constrained && !self.verifies(&with_host, now) { chain("") } else { Ok(with_host) }
    }

    /// Whether a node that trusts this CA accepts `chain`.
    pub(super) fn verifies(&self, chain: &[Bytes], now: TimeNs) -> bool {
        let chain: Vec<_> = chain.iter().map(|der| der[..].into()).collect();
        Anchor::new(&self.certificate).is_some_and(|anchor| anchor.verify(&chain, now).is_ok())
    }

    /// Encrypts the CA under a key that derives from the cluster key. The result is smaller than 32 KiB.
    pub fn seal(&self, cluster_key: &[u8; 32]) -> Result<Vec<u8>, PkiError> {
        // The plaintext is one byte with the number of issuers, and then items, each behind its u32 length: the private
        // key, the certificate, the issuers and the cross certificates.
        let mut items = vec![self.key.private(), &self.certificate[..]];
        items.extend(self.issuers.iter().chain(&self.cross).map(|der| &der[..]));
        let size: usize = items.iter().map(|item| 4 + item.len()).sum();
        let mut body = Zeroizing::new(Vec::with_capacity(1 + size + AES_256_GCM.tag_len()));
        body.push(self.issuers.len() as u8);
        for item in items {
            body.extend((item.len() as u32).to_le_bytes());
            body.extend(item);
        }
        encrypt(SEAL_LABEL, cluster_key, body)
    }

    /// Reverses [`Self::seal`].
    pub fn unseal(sealed: &[u8], cluster_key: &[u8; 32]) -> Result<Self, PkiError> {
        let failed = || {
            invalid(
                "cannot decrypt the CA's key: it was stored under another cluster key; restore that key, or replace \
                 the CA with `mooseng cert ca rotate`",
            )
        };
        let plain = decrypt(SEAL_LABEL, cluster_key, sealed).ok_or_else(failed)?;
        let (issuer_count, mut rest) = plain.split_first().ok_or_else(failed)?;
        let mut items = std::iter::from_fn(|| {
            let (length, after) = rest.split_first_chunk::<4>()?;
            let (item, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            rest = after;
            Some(item)
        });
        let key = NodeKey::from_der(items.next().ok_or_else(failed)?)?;
        let mut certificates = items.map(Bytes::copy_from_slice);
        let certificate = certificates.next().ok_or_else(failed)?;
        let issuers = certificates.by_ref().take(usize::from(*issuer_count)).collect();
        Ok(Self { key, certificate, issuers, cross: certificates.collect() })
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authority({})", self.key.node())
    }
}

/// Encrypts `body` under the key that `label` derives from the cluster key.
pub(super) fn encrypt(
    label: &[u8],
    cluster_key: &[u8; 32],
    mut body: Zeroizing<Vec<u8>>,
) -> Result<Vec<u8>, PkiError> {
    let nonce = random::<NONCE_LEN>()?;
    sealing_key(label, cluster_key)?
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from([SEAL_FORMAT]), &mut *body)
        .map_err(|_| invalid("cannot encrypt the CA's key"))?;
    Ok([&[SEAL_FORMAT][..], &nonce, &body].concat())
}

/// Reverses [`encrypt`].
pub(super) fn decrypt(label: &[u8], cluster_key: &[u8; 32], sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let (nonce, body) = sealed.strip_prefix(&[SEAL_FORMAT])?.split_first_chunk::<NONCE_LEN>()?;
    let key = sealing_key(label, cluster_key).ok()?;
    let mut body = Zeroizing::new(body.to_vec());
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let length = key.open_in_place(nonce, Aad::from([SEAL_FORMAT]), &mut body).ok()?.len();
    body.truncate(length);
    Some(body)
}

/// HKDF with a salt of its own, so that neither a role key nor a chunk token reveals it.
fn sealing_key(label: &[u8], cluster_key: &[u8; 32]) -> Result<LessSafeKey, PkiError> {
    let secret = Zeroizing::new(Hmac::new(label).chain_update(cluster_key).finish());
    let key = Zeroizing::new(Hmac::new(&secret[..]).chain_update([1]).finish());
    UnboundKey::new(&AES_256_GCM, &key[..])
        .map(LessSafeKey::new)
        .map_err(|_| invalid("AES-256 is unavailable"))
}
