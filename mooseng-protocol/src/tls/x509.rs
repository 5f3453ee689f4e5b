//! The content of X.509 certificates (RFC 5280), encoded with `x509-cert`.
//!
//! An issuer's name must stay as it is, because verifiers compare names byte for byte. `rcgen` cannot represent one
//! with a repeated attribute, such as `DC=example, DC=com`.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use rustls::pki_types::DnsName;
use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::asn1::{ContextSpecific, GeneralizedTime, Ia5String, OctetString, UtcTime};
use x509_cert::der::oid::db::{rfc4519, rfc5280};
use x509_cert::der::oid::{AssociatedOid, ObjectIdentifier};
use x509_cert::der::{self, Any, Decode as _, Encode, Tag, TagMode, TagNumber};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{
    AuthorityKeyIdentifier, BasicConstraints, ExtendedKeyUsage, KeyUsage, KeyUsages, SubjectAltName,
    SubjectKeyIdentifier,
};
use x509_cert::name::{Name, RdnSequence, RelativeDistinguishedName};
use x509_cert::serial_number::SerialNumber;
use x509_cert::spki::SubjectPublicKeyInfoOwned;
use x509_cert::time::{Time, Validity};
use x509_cert::{Certificate, Version};
use zeroize::Zeroizing;

use super::certificate::NodeId;
use super::error::PkiError;
use super::key::{NodeKey, random};
use super::parsed::Parsed;
use super::pem;
use super::subject::Subject;
use crate::role::Role;

/// `ub-common-name` of RFC 5280.
const NAME_CHARS_MAX: usize = 64;
/// From 1975 to 4096.
const HTTPS_VALIDITY_S: Range<i64> = 157_766_400..67_090_118_400;

/// The subject or the issuer of a certificate.
pub(super) struct Party {
    name: Name,
    public: SubjectPublicKeyInfoOwned,
    key_id: Option<OctetString>,
}

impl Party {
    pub(super) fn new(unit: &str, name: &str, public: &[u8]) -> Result<Self, PkiError> {
        let name: String = name.chars().filter(|c| !c.is_control()).take(NAME_CHARS_MAX).collect();

        let common = attribute(rfc4519::CN, if name.is_empty() { unit } else { &name })?;
        let attributes = RdnSequence::from(vec![attribute(rfc4519::OU, unit)?, common]);
        Ok(Self {
            name: Name::from_der(&attributes.to_der()?)?,
            public: SubjectPublicKeyInfoOwned::from_der(public)?,
            key_id: Some(OctetString::new(NodeId::of_public_key(public).as_bytes().to_vec())?),
        })
    }

    /// The subject of a certificate.
    pub(super) fn of(certificate: &Parsed) -> Result<Self, PkiError> {
        Ok(Self {
            name: certificate.subject_name()?,
            public: SubjectPublicKeyInfoOwned::from_der(&certificate.public_key)?,
            key_id: certificate.extension().map(|SubjectKeyIdentifier(id)| id),
        })
    }
}

fn attribute(oid: ObjectIdentifier, text: &str) -> der::Result<RelativeDistinguishedName> {
    let value = Any::new(Tag::Utf8String, text.as_bytes())?;
    RelativeDistinguishedName::try_from(vec![AttributeTypeAndValue { oid, value }])
}

/// What a certificate is for.
#[derive(Clone, Copy)]
pub(super) enum Profile<'a> {
    /// A CA. It has no path length limit, so that it can cross-sign its successor.
    Authority,
    /// A server that has not enrolled.
    Unenrolled,
    /// A node, with the host that it announces. Only servers get host names.
    Node(&'a Subject, &'a str),
    /// An HTTPS server with these host names or addresses.
    Https(&'a [String]),
}

impl Profile<'_> {
    fn extensions(self) -> der::Result<Vec<Extension>> {
        // Clients trust this certificate itself, and some of them refuse an issuer whose key usage lacks `keyCertSign`.
        if let Self::Https(hosts) = self {
            let names = hosts.iter().map(|host| https_name(host)).collect::<der::Result<_>>()?;
            return Ok(vec![extension(false, &SubjectAltName(names))?]);
        }
        let ca = matches!(self, Self::Authority);
        let usage =
            if ca { KeyUsages::KeyCertSign | KeyUsages::CRLSign } else { KeyUsages::DigitalSignature.into() };
        let mut extensions = vec![
            extension(true, &BasicConstraints { ca, path_len_constraint: None })?,
            extension(true, &KeyUsage(usage))?,
        ];
        if let Self::Node(subject, host) = self {
            let mut names = vec![GeneralName::UniformResourceIdentifier(Ia5String::new(&subject.uri())?)];
            let mut purposes = vec![rfc5280::ID_KP_CLIENT_AUTH];
            if matches!(subject.role, Role::Master | Role::Chunkserver) {
                names.extend(host_names(host)?);
                purposes.push(rfc5280::ID_KP_SERVER_AUTH);
            }
            extensions.push(extension(false, &ExtendedKeyUsage(purposes))?);
            extensions.push(extension(false, &SubjectAltName(names))?);
        }
        Ok(extensions)
    }
}

/// A certificate before it is signed.
pub(super) struct Draft<'a> {
    pub(super) subject: &'a Party,
    pub(super) issuer: &'a Party,
    pub(super) not_before_s: i64,
    pub(super) not_after_s: i64,
    pub(super) profile: Profile<'a>,
}

impl Draft<'_> {
    pub(super) fn sign(self, key: &NodeKey) -> Result<Bytes, PkiError> {
        let mut serial = random::<16>()?;
        // With its first two bits set to `01`, the number is positive and has no leading zero in DER.
        serial[0] = serial[0] & 0x3f | 0x40;
        let mut extensions = self.profile.extensions()?;
        if let Some(id) = self.subject.key_id.clone() {
            extensions.push(extension(false, &SubjectKeyIdentifier(id))?);
        }
        if let key_identifier @ Some(_) = self.issuer.key_id.clone() {
            let id = AuthorityKeyIdentifier {
                key_identifier,
                authority_cert_issuer: None,
                authority_cert_serial_number: None,
            };
            extensions.push(extension(false, &id)?);
        }
        let serial: SerialNumber = SerialNumber::new(&serial)?;
        let validity: Validity = Validity::new(time(self.not_before_s)?, time(self.not_after_s)?);
        // `TBSCertificate` of section 4.1. The builder of `x509-cert` cannot sign with a key of rustls.
        let body = vec![
            tagged(0, Version::V3)?,
            Any::encode_from(&serial)?,
            Any::encode_from(&key.algorithm())?,
            Any::encode_from(&self.issuer.name)?,
            Any::encode_from(&validity)?,
            Any::encode_from(&self.subject.name)?,
            Any::encode_from(&self.subject.public)?,
            tagged(3, extensions)?,
        ];
        let signature = key.sign(&body)?;
        let certificate = vec![
            Any::encode_from(&body)?,
            Any::encode_from(&key.algorithm())?,
            Any::encode_from(&signature)?,
        ];
        Ok(certificate.to_der()?.into())
    }
}

/// A self-signed certificate and its private key, both in PEM.
#[non_exhaustive]
#[expect(missing_debug_implementations, reason = "it holds a private key")]
pub struct HttpsIdentity {
    /// The certificate.
    pub certificate_pem: String,
    /// The private key.
    pub key_pem: Zeroizing<String>,
}

/// Makes a certificate for an HTTPS server with these host names or addresses. Nothing renews it, so it does not expire.
pub fn self_signed_for_https(common_name: &str, hosts: &[String]) -> Result<HttpsIdentity, PkiError> {
    let key = NodeKey::generate()?;
    let attributes = RdnSequence::from(vec![attribute(rfc4519::CN, common_name)?]);
    let party = Party {
        name: Name::from_der(&attributes.to_der()?)?,
        public: SubjectPublicKeyInfoOwned::from_der(key.public())?,
        key_id: None,
    };
    let draft = Draft {
        subject: &party,
        issuer: &party,
        not_before_s: HTTPS_VALIDITY_S.start,
        not_after_s: HTTPS_VALIDITY_S.end,
        profile: Profile::Https(hosts),
    };
    let certificate_pem = pem::certificates_pem(&[draft.sign(&key)?]);
    let mut key_pem = Zeroizing::new(String::new());
    pem::append(&mut key_pem, key.pem_label(), key.private());
    Ok(HttpsIdentity { certificate_pem, key_pem })
}

fn https_name(host: &str) -> der::Result<GeneralName> {
    match host.parse::<IpAddr>() {
        Ok(IpAddr::V4(address)) => OctetString::new(address.octets().to_vec()).map(GeneralName::IpAddress),
        Ok(IpAddr::V6(address)) => OctetString::new(address.octets().to_vec()).map(GeneralName::IpAddress),
        Err(_) => Ia5String::new(host).map(GeneralName::DnsName),
    }
}

/// Encodes a field with an explicit, context-specific tag.
fn tagged<T: der::EncodeValue + der::Tagged>(number: u32, value: T) -> der::Result<Any> {
    Any::encode_from(&ContextSpecific { tag_number: TagNumber(number), tag_mode: TagMode::Explicit, value })
}

/// RFC 5280 requires `UTCTime` until 2049. A time before 1970 becomes 1970.
fn time(unix_s: i64) -> der::Result<Time> {
    let at = Duration::from_secs(unix_s.max(0).unsigned_abs());
    let general = |_| GeneralizedTime::from_unix_duration(at).map(Time::GeneralTime);
    UtcTime::from_unix_duration(at).map(Time::UtcTime).or_else(general)
}

/// Whether a certificate has the names that one for the announced host would get.
pub(super) fn names_host(certificate: &[u8], announced: &str) -> der::Result<bool> {
    let names = Certificate::from_der(certificate)?.tbs_certificate().get_extension::<SubjectAltName>()?;
    let names = names.map(|(_, names)| names.0).unwrap_or_default();
    Ok(host_names(announced)?.iter().all(|name| names.contains(name)))
}

/// Returns the alternative names for `HOST` or `HOST:PORT`; none if the text is neither.
fn host_names(announced: &str) -> der::Result<Vec<GeneralName>> {
    let host = match announced.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None if announced.parse::<IpAddr>().is_ok() => announced,
        None => announced.split(':').next().unwrap_or_default(),
    };
    let dns = |name: &str| Ia5String::new(name).map(GeneralName::DnsName);
    let address = |address: IpAddr| match address.to_canonical() {
        IpAddr::V4(address) => OctetString::new(address.octets().to_vec()).map(GeneralName::IpAddress),
        IpAddr::V6(address) => OctetString::new(address.octets().to_vec()).map(GeneralName::IpAddress),
    };
    // `own` is the name for the host itself, if it can have one. A `local` host also gets `localhost` and 127.0.0.1.
    let (own, local) = match host.parse::<IpAddr>() {
        Ok(ip) => ((!ip.is_unspecified()).then(|| address(ip)), ip.is_loopback() || ip.is_unspecified()),
        Err(_) => {
            (DnsName::try_from(host).is_ok().then(|| dns(host.trim_end_matches('.'))), host == "localhost")
        }
    };
    let mut names = Vec::new();
    if local {
        names = vec![dns("localhost")?, address(Ipv4Addr::LOCALHOST.into())?];
    }
    let own = own.transpose()?.filter(|own| !names.contains(own));
    names.extend(own);
    Ok(names)
}

fn extension<T: AssociatedOid + Encode>(critical: bool, content: &T) -> der::Result<Extension> {
    Ok(Extension { extn_id: T::OID, critical, extn_value: OctetString::new(content.to_der()?)? })
}
