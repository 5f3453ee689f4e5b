//! The policy record, which chunkservers keep for masters that are restored from a backup (`docs/design/restore.md`).
//!
//! It is encrypted under the cluster key. A revoked server may have that key, so the CA also signs the record, by
//! issuing a master certificate whose name is the record's hash. Cross-certificates then link a later CA to the backup's.

use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{ClusterId, TimeNs};
use prost::Message as _;

use super::anchor::Anchor;
use super::authority::{Authority, decrypt, encrypt};
use super::certificate::fingerprint;
use super::error::{PkiError, invalid};
use super::identity::Identity;
use super::key::{NodeKey, Request};
use super::subject::Subject;
use crate::pb;
use crate::role::Role;

/// The longest offer of a record: rows that fit in a log entry, and a chain.
pub const OFFER_MAX: usize = 320 << 10;
const LABEL: &[u8] = b"MooseNG policy record 1";

/// Returns the subject of the certificate that signs these rows. Its name is their hash.
fn subject(cluster: ClusterId, rows: &[u8]) -> Subject {
    let name = hex_simd::encode_to_string(fingerprint(rows), hex_simd::AsciiCase::Lower);
    Subject { cluster, role: Role::Master, name, export: 0, enrolled_with: pb::SharedKey::None }
}

/// Signs and encrypts the rows of a policy.
pub fn seal(
    rows: Bytes,
    cluster: ClusterId,
    cluster_key: &[u8; 32],
    issuer: Option<&Authority>,
    now: TimeNs,
) -> Result<Bytes, PkiError> {
    let sign = |issuer: &Authority| {
        // The private key is discarded, so the certificate authenticates no one.
        let request = Request::parse(&NodeKey::generate()?.request("")?)?;
        issuer.issue(&request, &subject(cluster, &rows), Duration::MAX, now)
    };
    let chain = issuer.map(sign).transpose()?.unwrap_or_default();
    encrypt(LABEL, cluster_key, pb::PolicyRecord { rows, chain }.encode_to_vec().into()).map(Bytes::from)
}

/// Returns the rows of a record that one of the `trusted` CAs, or a successor, has signed. A cluster without a CA
/// relies on its key alone.
pub fn open(
    sealed: &[u8],
    cluster: ClusterId,
    cluster_key: &[u8; 32],
    trusted: &[Bytes],
    now: TimeNs,
) -> Result<Bytes, PkiError> {
    let record =
        decrypt(LABEL, cluster_key, sealed).and_then(|plain| pb::PolicyRecord::decode(&plain[..]).ok());
    let record = record.ok_or_else(|| invalid("it is damaged, or was made under another cluster key"))?;
    let chain: Vec<_> = record.chain.iter().map(|der| der[..].into()).collect();
    let is_signed = Identity::of(&record.chain)
        .is_ok_and(|identity| identity.subject == subject(cluster, &record.rows))
        && trusted.iter().filter_map(|der| Anchor::new(der)).any(|anchor| anchor.verify(&chain, now).is_ok());
    if is_signed || trusted.is_empty() {
        Ok(record.rows)
    } else {
        Err(invalid("no trusted CA has signed it"))
    }
}

/// Returns the digest by which a node names the record in its policy; empty if there is none.
pub(crate) fn digest(policy: &pb::SecurityPolicy) -> Bytes {
    if policy.record.is_empty() { Bytes::new() } else { Bytes::copy_from_slice(&fingerprint(&policy.record)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_needs_the_cluster_key_and_a_trusted_ca() {
        let cluster = ClusterId::from_bytes([1; 16]);
        let key = [2; 32];
        let now = crate::tls::now();
        let [old, new, foreign] = [(); 3].map(|()| Authority::generate(cluster, now).unwrap());
        let new = old.cross_sign(new, now).unwrap();
        let sealed = |key, issuer| seal("rows".into(), cluster, key, issuer, now).unwrap();
        let opened = |sealed: &[u8]| open(sealed, cluster, &key, &[old.certificate().clone()], now).ok();
        for issuer in [&old, &new] {
            assert_eq!(opened(&sealed(&key, Some(issuer))).unwrap(), "rows");
        }
        for (key, issuer) in [(&key, Some(&foreign)), (&key, None), (&[3; 32], Some(&old))] {
            assert_eq!(opened(&sealed(key, issuer)), None);
        }

        // A chunkserver with the cluster key can enrol under any name, and can reuse a signature.
        let request = Request::parse(&NodeKey::generate().unwrap().request("").unwrap()).unwrap();
        for subject in
            [Subject { role: Role::Chunkserver, ..subject(cluster, b"forged") }, subject(cluster, b"rows")]
        {
            let chain = old.issue(&request, &subject, Duration::MAX, now).unwrap();
            let record = pb::PolicyRecord { rows: "forged".into(), chain }.encode_to_vec();
            assert_eq!(opened(&encrypt(LABEL, &key, record.into()).unwrap()), None);
        }
    }
}
