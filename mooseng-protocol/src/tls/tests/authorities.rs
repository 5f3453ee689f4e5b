//! Tests of sealing, and of importing CAs that another library has created.

use rcgen::{
    BasicConstraints, CertificateParams, GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose, NameConstraints,
    date_time_ymd,
};

use super::*;

/// Returns the certificate and the key in PEM.
fn operators(key: &KeyPair, edit: impl FnOnce(&mut CertificateParams)) -> (String, String) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    edit(&mut params);
    (params.self_signed(key).unwrap().pem(), key.serialize_pem())
}

fn assert_works(imported: &Authority) {
    let verify =
        |anchor, chain: Chain| node(anchor, Role::Client).verify_server(&der(&chain), Role::Master, now());
    let (before, after) = (authority(), imported.cross_sign(authority(), now()).unwrap());
    assert!(verify(imported, chain(imported, Role::Master)).unwrap().is_some());
    assert!(verify(imported, chain(&after, Role::Master)).unwrap().is_some());
    let successor = before.cross_sign(imported.clone(), now()).unwrap();
    let successor = Authority::unseal(&successor.seal(&[1; 32]).unwrap(), &[1; 32]).unwrap();
    assert!(verify(&before, chain(&successor, Role::Master)).unwrap().is_some());
}

#[test]
fn ecdsa_and_ed25519_authorities_import_from_windows_text() {
    for algorithm in [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519] {
        let (certificate, key) = operators(&KeyPair::generate_for(algorithm).unwrap(), |_| {});
        let windows = |text: String| format!("\u{feff}{}", text.replace('\n', "\r\n"));
        assert_works(&Authority::import(&windows(certificate), &windows(key), now()).unwrap());
    }
}

/// OpenSSL created the file: a key in PKCS #1, a root, and an intermediate whose name repeats an attribute.
#[test]
fn rsa_intermediate_imports_in_any_order() {
    let text = include_str!("rsa_intermediate.pem");
    let imported = Authority::import(text, text, now()).unwrap();
    assert!(AuthorityInfo::of(imported.certificate()).unwrap().subject.starts_with("DC=com, DC=example"));
    assert_eq!(chain(&imported, Role::Master).len(), 3);
    assert_works(&imported);
}

#[test]
fn authority_with_fields_that_x509_cert_refuses_imports() {
    let (certificate, key) = operators(&KeyPair::generate().unwrap(), |params| {
        params.not_before = date_time_ymd(1960, 1, 1);
        params.serial_number = Some(vec![0x7f; 32].into());
        // CA:TRUE with a path length of 300.
        let constraints = vec![0x30, 7, 1, 1, 0xff, 2, 2, 1, 0x2c];
        params.is_ca = IsCa::NoCa;
        params.custom_extensions = vec![
            rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 19], constraints),
            rcgen::CustomExtension::from_oid_content(&[2, 25, u64::MAX], vec![5, 0]),
        ];
    });
    let imported = Authority::import(&certificate, &key, now()).unwrap();
    assert!(<x509_cert::Certificate as x509_cert::der::Decode>::from_der(imported.certificate()).is_err());
    assert_eq!(AuthorityInfo::of(imported.certificate()).unwrap().subject, "CN=rcgen self signed cert");
    assert_works(&imported);
}

#[test]
fn requests_of_another_library_need_a_valid_signature() {
    for algorithm in [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519] {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let mut csr = CertificateParams::default().serialize_request(&key).unwrap().der().to_vec();
        let parse = |csr: &[u8]| {
            Request::parse(&crate::pb::CertificateRequest { csr: csr.to_vec().into(), host: String::new() })
        };
        assert_eq!(
            parse(&csr).unwrap().node(),
            NodeId::of_public_key(&rcgen::PublicKeyData::subject_public_key_info(&key))
        );
        *csr.last_mut().unwrap() ^= 1;
        assert!(parse(&csr).unwrap_err().to_string().contains("invalid signature"));
    }
}

#[test]
fn https_certificate_verifies_for_its_hosts() {
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, UnixTime};

    let identity = self_signed_for_https("s3:9443", &["*.s3.example".into(), "fd00::1".into()]).unwrap();
    let certificate = CertificateDer::from_pem_slice(identity.certificate_pem.as_bytes()).unwrap();
    assert!(KeyPair::from_pem(&identity.key_pem).is_ok());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate.clone()).unwrap();
    let verifier =
        rustls::client::WebPkiServerVerifier::builder_with_provider(roots.into(), provider::provider())
            .build()
            .unwrap();
    let accepts = |host: &str| {
        verifier
            .verify_server_cert(&certificate, &[], &host.try_into().unwrap(), &[], UnixTime::now())
            .is_ok()
    };
    assert_eq!(["bucket.s3.example", "fd00::1", "other.example"].map(accepts), [true, true, false]);
}

#[test]
fn unusable_authorities_are_explained() {
    let pair = KeyPair::generate().unwrap();
    let (good, key) = operators(&pair, |_| {});
    let edited = |edit: fn(&mut CertificateParams)| operators(&pair, edit).0;
    for (certificate, key, problem) in [
        (edited(|it| it.is_ca = IsCa::NoCa), key.clone(), "is not a CA"),
        (edited(|it| it.key_usages = vec![KeyUsagePurpose::CrlSign]), key.clone(), "keyCertSign"),
        (edited(|it| it.not_after = date_time_ymd(2001, 1, 1)), key.clone(), "expired on"),
        (edited(|it| it.not_before = date_time_ymd(2200, 1, 1)), key.clone(), "not valid before"),
        (good.clone(), KeyPair::generate().unwrap().serialize_pem(), "does not belong"),
        (good.clone(), key.replace("PRIVATE", "ENCRYPTED PRIVATE"), "is encrypted"),
        (good.clone(), key.replacen('\n', "\nProc-Type: 4,ENCRYPTED\n", 1), "is encrypted"),
        (good.clone(), good.clone(), "no private key"),
        (key.clone(), key.clone(), "no CA certificate"),
        (good[..200].to_owned(), key.clone(), "truncated"),
        (good.repeat(7), key, "more than 6"),
    ] {
        let error = Authority::import(&certificate, &key, now()).unwrap_err().to_string();
        assert!(error.contains(problem), "{error}");
    }
}

#[test]
fn certificates_stay_within_the_limits_of_their_authority() {
    let end = in_days(10);
    let (certificate, key) = operators(&KeyPair::generate().unwrap(), |it| {
        it.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(end.timespec().0 as u64);
        let permitted_subtrees = vec![GeneralSubtree::DnsName("other.example".into())];
        it.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    });
    let authority = Authority::import(&certificate, &key, now()).unwrap();
    let chain = chain(&authority, Role::Master);
    assert_eq!(
        node(&authority, Role::Client).verify_client(&der(&chain), now()).unwrap().unwrap().expires,
        end
    );
    let request = Request::parse(&NodeKey::generate().unwrap().request("").unwrap()).unwrap();
    assert!(authority.issue(&request, &subject(Role::Client), LIFETIME, end).is_err());
}

#[test]
fn sealed_authority_needs_its_cluster_key() {
    let sealed = authority().seal(&[1; 32]).unwrap();
    assert!(Authority::unseal(&sealed, &[2; 32]).unwrap_err().to_string().contains("another cluster key"));
    assert!((0..sealed.len()).all(|length| Authority::unseal(&sealed[..length], &[1; 32]).is_err()));
}
