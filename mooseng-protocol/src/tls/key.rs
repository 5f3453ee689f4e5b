//! Key pairs, and certificate requests (PKCS #10).

use std::fmt;
use std::sync::Arc;

use ring::rand::{SecureRandom as _, SystemRandom};
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use rustls::SignatureScheme;
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::SigningKey;
use x509_cert::der::asn1::{BitString, BitStringRef};
use x509_cert::der::oid::db::{rfc5912, rfc8410};
use x509_cert::der::{AnyRef, Decode as _, Encode};
use x509_cert::request::{CertReq, CertReqInfo, Version};
use x509_cert::spki::{AlgorithmIdentifierOwned, ObjectIdentifier, SubjectPublicKeyInfoOwned};
use zeroize::Zeroizing;

use super::certificate::NodeId;
use super::error::{PkiError, invalid};
use super::pem::Block;
use super::provider::provider;
use crate::pb;

/// Twice the size of a request with an RSA key of 8,192 bits.
const REQUEST_BYTES_MAX: usize = 4096;

/// The schemes that sign certificates.
const SCHEMES: [(SignatureScheme, ObjectIdentifier); 4] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, rfc5912::ECDSA_WITH_SHA_256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, rfc5912::ECDSA_WITH_SHA_384),
    (SignatureScheme::ED25519, rfc8410::ID_ED_25519),
    (SignatureScheme::RSA_PKCS1_SHA256, rfc5912::SHA_256_WITH_RSA_ENCRYPTION),
];

/// The key pair of a node or of a CA. Its encoded private key is zeroed on drop.
#[derive(Clone)]
pub struct NodeKey(Arc<Pair>);

struct Pair {
    private: Zeroizing<Vec<u8>>,
    label: &'static str,
    /// The `SubjectPublicKeyInfo`.
    public: Vec<u8>,
    signer: Arc<dyn SigningKey>,
    scheme: (SignatureScheme, ObjectIdentifier),
}

impl NodeKey {
    /// Generates an ECDSA P-256 key.
    pub fn generate() -> Result<Self, PkiError> {
        let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &SystemRandom::new());
        Self::from_der(document.map_err(|_| no_randomness())?.as_ref())
    }

    /// Reads a private key in PKCS #8, PKCS #1 or SEC 1.
    pub(super) fn from_der(private: &[u8]) -> Result<Self, PkiError> {
        let unsupported = || {
            invalid(
                "the private key is damaged or of an unsupported type; use ECDSA P-256 or P-384, Ed25519, or RSA \
                 with 2048, 3072 or 4096 bits",
            )
        };
        let parsed = PrivateKeyDer::try_from(private).map_err(|_| unsupported())?;
        let label = match parsed {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            _ => "PRIVATE KEY",
        };
        let signer = rustls::crypto::ring::sign::any_supported_type(&parsed).map_err(|_| unsupported())?;
        let public = signer.public_key().ok_or_else(unsupported)?.to_vec();
        let scheme = SCHEMES.into_iter().find(|(scheme, _)| signer.choose_scheme(&[*scheme]).is_some());
        let scheme = scheme.ok_or_else(unsupported)?;
        Ok(Self(Arc::new(Pair { private: Zeroizing::new(private.to_vec()), label, public, signer, scheme })))
    }

    /// Reads the only private key among `blocks`.
    pub(super) fn from_blocks(blocks: &[Block<'_>]) -> Result<Self, PkiError> {
        let mut keys = blocks.iter().filter(|block| block.label.ends_with("PRIVATE KEY"));
        match (keys.next(), keys.next()) {
            (Some(key), None) => Self::from_der(&key.content),
            (None, _) => Err(invalid("no private key found: expected a PEM block `BEGIN PRIVATE KEY`")),
            _ => Err(invalid("more than one private key found")),
        }
    }

    /// The id of the node that has this key.
    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId::of_public_key(&self.0.public)
    }

    /// Requests a certificate for this key. `host` is a server's announced host, and empty for other nodes.
    pub fn request(&self, host: &str) -> Result<pb::CertificateRequest, PkiError> {
        let info = CertReqInfo {
            version: Version::V1,
            subject: Default::default(),
            public_key: SubjectPublicKeyInfoOwned::from_der(&self.0.public)?,
            attributes: Default::default(),
        };
        let csr = CertReq { signature: self.sign(&info)?, algorithm: self.algorithm(), info };
        Ok(pb::CertificateRequest { csr: csr.to_der()?.into(), host: host.to_owned() })
    }

    /// Signs the body of a certificate or a request.
    pub(super) fn sign(&self, body: &impl Encode) -> Result<BitString, PkiError> {
        let (scheme, _) = self.0.scheme;
        let signer = self.0.signer.choose_scheme(&[scheme]);
        let body = body.to_der()?;
        let signature = signer.and_then(|signer| signer.sign(&body).ok()).ok_or_else(no_randomness)?;
        Ok(BitString::from_bytes(&signature)?)
    }

    /// The algorithm of its signatures.
    pub(super) fn algorithm(&self) -> AlgorithmIdentifierOwned {
        let (scheme, oid) = self.0.scheme;
        let parameters = (scheme == SignatureScheme::RSA_PKCS1_SHA256).then(|| AnyRef::NULL.into());
        AlgorithmIdentifierOwned { oid, parameters }
    }

    pub(super) fn public(&self) -> &[u8] {
        &self.0.public
    }

    pub(super) fn private(&self) -> &[u8] {
        &self.0.private
    }

    pub(super) fn pem_label(&self) -> &'static str {
        self.0.label
    }

    pub(super) fn signer(&self) -> Arc<dyn SigningKey> {
        Arc::clone(&self.0.signer)
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey({})", self.node())
    }
}

/// A certificate request whose signature is valid.
#[derive(Clone, Debug)]
pub struct Request {
    pub(super) public: Vec<u8>,
    pub(super) host: String,
}

impl Request {
    /// Checks that the holder of the key signed the request. All of it but the public key is ignored.
    pub fn parse(request: &pb::CertificateRequest) -> Result<Self, PkiError> {
        if request.csr.len() > REQUEST_BYTES_MAX {
            return Err(invalid(format!("the certificate request is larger than {REQUEST_BYTES_MAX} bytes")));
        }
        let csr = SignedRequest::decode(&request.csr)
            .ok_or_else(|| invalid("the certificate request is not PKCS #10 in DER"))?;
        if !csr.has_valid_signature() {
            return Err(invalid("the certificate request has an invalid signature"));
        }
        Ok(Self { public: csr.public_key.to_der()?, host: request.host.clone() })
    }

    /// The id of the requesting node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId::of_public_key(&self.public)
    }
}

/// The parts of a `CertificationRequest` (RFC 2986) that its signature depends on.
struct SignedRequest<'a> {
    body: AnyRef<'a>,
    public_key: AnyRef<'a>,
    algorithm: AnyRef<'a>,
    signature: BitStringRef<'a>,
}

impl<'a> SignedRequest<'a> {
    fn decode(der: &'a [u8]) -> Option<Self> {
        let [body, algorithm, signature] = Vec::<AnyRef<'a>>::from_der(der).ok()?[..] else { return None };
        let [_version, _subject, public_key, ..] = body.decode_as::<Vec<AnyRef<'a>>>().ok()?[..] else {
            return None;
        };
        Some(Self { body, public_key, algorithm, signature: signature.decode_as().ok()? })
    }

    fn has_valid_signature(&self) -> bool {
        let Ok(fields) = self.public_key.decode_as::<Vec<AnyRef<'a>>>() else { return false };
        let [key_algorithm, key] = fields[..] else { return false };
        let Ok(key) = key.decode_as::<BitStringRef<'a>>() else { return false };
        let Ok(body) = self.body.to_der() else { return false };
        provider().signature_verification_algorithms.all.iter().any(|verifier| {
            *verifier.signature_alg_id() == *self.algorithm.value()
                && *verifier.public_key_alg_id() == *key_algorithm.value()
                && verifier.verify_signature(key.raw_bytes(), &body, self.signature.raw_bytes()).is_ok()
        })
    }
}

pub(super) fn random<const N: usize>() -> Result<[u8; N], PkiError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| no_randomness())?;
    Ok(bytes)
}

fn no_randomness() -> PkiError {
    invalid("the operating system provides no random numbers; check that getrandom(2) is permitted")
}
