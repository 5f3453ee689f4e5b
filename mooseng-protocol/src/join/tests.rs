//! Tests of the join exchange and the token's text.

use super::*;
use crate::tls::NodeKey;

const CLUSTER_KEY: [u8; 32] = [7; 32];

fn only(role: Role) -> Roles {
    Roles::of([role]).unwrap()
}

fn token_of(cluster_key: &[u8; 32], roles: Roles) -> JoinToken {
    let masters = vec!["10.0.0.1:9421".into(), "moose.example:9421".into()];
    JoinToken::derive(Keyring::derive(cluster_key).of(Role::Admin), 0x1234, roles, masters)
}

fn answer(request: &pb::JoinClusterRequest) -> Result<pb::JoinReply, CallError> {
    let key = TokenKey::new(&CLUSTER_KEY);
    let issuer = Issuer::new(&key, false);
    issuer.seal(&issuer.verify(request)?, pb::JoinGrant { master_id: 2, ..Default::default() })
}

fn join(token: &JoinToken, wanted: Roles) -> Result<pb::JoinGrant, CallError> {
    let applicant = Applicant::new(token, wanted, "host", &[1; 32], &Certification::default())?;
    let reply = answer(applicant.request())?;
    applicant.open(&reply)
}

#[test]
fn each_role_gets_only_its_keys() {
    let client_key = *Keyring::derive(&CLUSTER_KEY).of(Role::Client).bytes();
    for (role, cluster_key) in
        [(Role::Master, &CLUSTER_KEY[..]), (Role::Chunkserver, &CLUSTER_KEY[..]), (Role::Client, &[][..])]
    {
        let grant = join(&token_of(&CLUSTER_KEY, Roles::ALL), only(role)).unwrap();
        assert_eq!((&grant.cluster_key[..], &grant.client_key[..]), (cluster_key, &client_key[..]));
        assert_eq!(grant.master_id, 2);
    }
}

#[test]
fn client_token_never_yields_the_cluster_key() {
    let mut token = token_of(&CLUSTER_KEY, only(Role::Client));
    for role in [Role::Master, Role::Chunkserver] {
        assert!(join(&token, only(role)).unwrap_err().to_string().contains("allows only the roles client"));
    }
    token.roles = Roles::ALL;
    assert!(join(&token, only(Role::Master)).unwrap_err().to_string().contains("did not issue"));
}

#[test]
fn token_of_another_cluster_is_refused() {
    let error = join(&token_of(&[8; 32], Roles::ALL), only(Role::Client)).unwrap_err();
    assert!(error.to_string().contains("did not issue"), "{error}");
}

#[test]
fn no_key_is_on_the_wire() {
    let token = token_of(&CLUSTER_KEY, Roles::ALL);
    let applicant = Applicant::new(&token, Roles::ALL, "host", &[1; 32], &Certification::default()).unwrap();
    let wire = [applicant.request().encode_to_vec(), answer(applicant.request()).unwrap().encode_to_vec()];
    let keys = Keyring::derive(&CLUSTER_KEY);
    for secret in [&CLUSTER_KEY[..], keys.of(Role::Client).bytes(), token.secret(), &[1; 32]] {
        assert!(!wire.concat().windows(secret.len()).any(|bytes| bytes == secret));
    }
}

#[test]
fn any_changed_byte_is_detected() {
    let token = token_of(&CLUSTER_KEY, Roles::ALL);
    let applicant =
        || Applicant::new(&token, only(Role::Client), "host", &[1; 32], &Certification::default()).unwrap();
    let changed = |bytes: &Bytes, at: usize| {
        let mut bytes = bytes.to_vec();
        bytes[at] ^= 1;
        Bytes::from(bytes)
    };
    let request = applicant().request().clone();
    for at in 0..request.offer.len() {
        assert!(
            answer(&pb::JoinClusterRequest { offer: changed(&request.offer, at), ..request.clone() })
                .is_err()
        );
    }
    assert!(answer(&pb::JoinClusterRequest { mac: changed(&request.mac, 0), ..request.clone() }).is_err());
    let signature = changed(&request.signature, 0);
    assert!(answer(&pb::JoinClusterRequest { signature, ..request.clone() }).is_err());
    let first = applicant();
    let reply = answer(first.request()).unwrap();
    assert!(first.open(&pb::JoinReply { sealed: changed(&reply.sealed, 0), ..reply.clone() }).is_err());
    assert!(applicant().open(&reply).is_err(), "a reply fits only its own request");
}

#[test]
fn token_text_round_trips_and_detects_typing_errors() {
    let token = token_of(&CLUSTER_KEY, only(Role::Chunkserver));
    let text = token.text();
    let wrapped = format!(" {}\r\n{}\n", text[..30].to_uppercase(), &text[30..]);
    assert_eq!(JoinToken::parse(&wrapped).unwrap().text(), text);
    let end = text.find('@').unwrap();
    for at in TOKEN_PREFIX.len()..end {
        let other = if text.as_bytes()[at] == b'1' { "2" } else { "1" };
        let mistyped = format!("{}{other}{}", &text[..at], &text[at + 1..]);
        assert_eq!(JoinToken::parse(&mistyped).unwrap_err(), ParseTokenError::Damaged, "{at}");
    }
    assert!((0..=end + 1).all(|length| JoinToken::parse(&text[..length]).is_err()));
    assert_eq!(JoinToken::parse("é").unwrap_err(), ParseTokenError::Prefix);
    assert_eq!(format!("{token:?}"), "JoinToken(0000000000001234, ..)");
}

#[test]
fn administrator_is_not_a_role_of_a_token() {
    assert_eq!(Roles::of([Role::Admin]), None);
    assert_eq!(Roles::of([]), None);
    assert_eq!(Roles::from_wire(&Roles::ALL.to_wire()), Some(Roles::ALL));
    assert_eq!(Roles::ALL.to_string(), "master,chunkserver,client");
}

fn certification(keys: &[NodeKey; 3]) -> Certification {
    let requests = keys.iter().map(|key| key.request("").unwrap()).collect();
    Certification { requests, roles: Some(Roles::ALL), renews: false }
}

fn new_keys() -> [NodeKey; 3] {
    std::array::from_fn(|_| NodeKey::generate().unwrap())
}

#[test]
fn with_certificates_only_a_new_master_gets_shared_keys() {
    let key = TokenKey::new(&CLUSTER_KEY);
    let issuer = Issuer::new(&key, false);
    for (role, renews, certified, has_keys) in [
        (Role::Master, false, &[Role::Master, Role::Client][..], true),
        (Role::Master, true, &[Role::Master, Role::Client], false),
        (Role::Chunkserver, false, &[Role::Chunkserver, Role::Client], false),
        (Role::Client, false, &[Role::Client], false),
    ] {
        let (token, asked) = (token_of(&CLUSTER_KEY, only(role)), certification(&new_keys()));
        let applicant =
            Applicant::new(&token, only(role), "h", &[1; 32], &Certification { renews, ..asked }).unwrap();
        let application = issuer.verify(applicant.request()).unwrap();
        let roles: Vec<_> = application.certified().map(|(role, _)| role).collect();
        assert_eq!(roles, certified);
        let certificate = |role| pb::JoinCertificate { role: pb::Role::from(role).into(), chain: Vec::new() };
        let certificates = roles.into_iter().map(certificate).collect();
        let grant = pb::JoinGrant { certificates, policy: Some(Default::default()), ..Default::default() };
        let grant = applicant.open(&issuer.seal(&application, grant).unwrap()).unwrap();
        assert_eq!([grant.cluster_key.is_empty(), grant.client_key.is_empty()], [!has_keys; 2]);
        assert_eq!(grant.token_key, if role == Role::Chunkserver { &key.derived()[..] } else { &[] });
    }
}

#[test]
fn request_with_other_keys_is_not_a_retry() {
    let (key, token) = (TokenKey::new(&CLUSTER_KEY), token_of(&CLUSTER_KEY, Roles::ALL));
    let machine = |keys: &[NodeKey; 3]| {
        let applicant = Applicant::new(&token, Roles::ALL, "h", &[1; 32], &certification(keys)).unwrap();
        Issuer::new(&key, false).verify(applicant.request()).map(|application| application.node_key)
    };
    let keys = new_keys();
    assert_eq!(machine(&keys).unwrap(), machine(&keys).unwrap());
    assert_ne!(machine(&keys).unwrap(), machine(&new_keys()).unwrap());
    assert!(machine(&[0, 1, 0].map(|at| keys[at].clone())).is_err(), "two roles share a key");
}

#[test]
fn revoked_admin_key_computes_no_token() {
    let key = TokenKey::new(&CLUSTER_KEY);
    let issuer = Issuer::new(&key, true);
    let verify = |token| {
        issuer.verify(Applicant::new(&token, Roles::ALL, "h", &[1; 32], &Certification::default())?.request())
    };
    assert!(verify(token_of(&CLUSTER_KEY, Roles::ALL)).is_err());
    verify(JoinToken::with_secret(&issuer.secret(5, Roles::ALL), 5, Roles::ALL, Vec::new()).unwrap())
        .unwrap();
}
