//! The import of an operator's issuing CA.

use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{ClusterId, TimeNs};
use x509_cert::ext::pkix::KeyUsage;

use super::authority::{Authority, CERTIFICATE_BYTES_MAX};
use super::error::{PkiError, invalid};
use super::key::{NodeKey, Request};
use super::parsed::{parse, unix_s};
use super::pem;
use super::subject::Subject;
use crate::pb::SharedKey;
use crate::role::Role;

/// The CA and its issuers. `webpki` follows at most 6 intermediates.
const CERTIFICATES_MAX: usize = 6;

impl Authority {
    /// Reads a CA and checks that nodes would accept its certificates. `certificate_pem` holds the CA's certificate,
    /// and optionally its issuers.
    pub fn import(certificate_pem: &str, key_pem: &str, now: TimeNs) -> Result<Self, PkiError> {
        let mut certificates = pem::certificates(&pem::blocks(certificate_pem)?);
        if certificates.is_empty() {
            return Err(invalid(
                "no CA certificate found: expected a PEM block `BEGIN CERTIFICATE`; convert DER with `openssl x509 \
                 -inform der`",
            ));
        }
        let bytes: usize = certificates.iter().map(Bytes::len).sum();
        if certificates.len() > CERTIFICATES_MAX || bytes > CERTIFICATE_BYTES_MAX {
            return Err(invalid(format!(
                "the CA's chain has more than {CERTIFICATES_MAX} certificates or {CERTIFICATE_BYTES_MAX} bytes; \
                 give only the CA and its issuers"
            )));
        }
        let key = NodeKey::from_blocks(&pem::blocks(key_pem)?)?;
        let parsed = certificates.iter().map(|der| parse(der)).collect::<Result<Vec<_>, _>>()?;
        let own = parsed.iter().position(|certificate| certificate.public_key == key.public());
        let own = own.ok_or_else(|| invalid("the private key does not belong to the CA certificate"))?;
        let certificate = certificates.remove(own);
        check(&certificate, now)?;
        let authority = Self::new(key, certificate, certificates);
        authority.test(now)?;
        Ok(authority)
    }

    /// Issues a certificate and verifies it.
    fn test(&self, now: TimeNs) -> Result<(), PkiError> {
        let request = Request::parse(&NodeKey::generate()?.request("")?)?;
        let subject = Subject {
            cluster: ClusterId::from_bytes([0; 16]),
            role: Role::Master,
            name: String::new(),
            export: 0,
            enrolled_with: SharedKey::None,
        };
        if self.verifies(&self.issue(&request, &subject, Duration::from_secs(60), now)?, now) {
            return Ok(());
        }
        Err(invalid(
            "certificates from this CA do not verify; use a CA without name constraints on URIs or directory names",
        ))
    }
}

/// Fails unless the certificate is that of a CA that may sign certificates at `now`.
fn check(der: &[u8], now: TimeNs) -> Result<(), PkiError> {
    let certificate = parse(der)?;

    let now_s = now.timespec().0;
    let problem = if !certificate.is_ca() {
        "is not a CA: it lacks basicConstraints CA:TRUE; give the certificate of an issuing CA".to_owned()
    } else if certificate.extension().is_some_and(|usage: KeyUsage| !usage.key_cert_sign()) {
        "may not sign certificates: its keyUsage lacks keyCertSign".to_owned()
    } else if now_s >= unix_s(certificate.not_after) {
        format!("expired on {}; renew it first", certificate.not_after)
    } else if now_s < unix_s(certificate.not_before) {
        format!("is not valid before {}; check the clocks", certificate.not_before)
    } else {
        return Ok(());
    };
    Err(invalid(format!("the certificate {:?} {problem}", certificate.subject_text())))
}
