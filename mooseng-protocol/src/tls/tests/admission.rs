//! Tests of admission.

use super::*;

fn holder(role: Role) -> Peer {
    let address = "10.1.2.3".parse().ok();
    Peer { role, certificate: None, address, tls: true, encrypted: true, region: String::new() }
}

fn certified(authority: &Authority, subject: &Subject) -> Peer {
    let identity = Identity::of(&issue(authority, &NodeKey::generate().unwrap(), subject, now())).unwrap();
    Peer { certificate: Some(Arc::new(identity)), ..holder(subject.role) }
}

#[test]
fn revoked_key_takes_its_certificates_along_unless_it_is_the_server_key() {
    let authority = authority();
    for role in Role::ALL {
        let key = shared_key_of(role);
        let policy =
            Policy::new(pb::SecurityPolicy { revoked_keys: vec![key.into()], ..policy(1, &[&authority]) });
        let enrolled = certified(&authority, &Subject { enrolled_with: key, ..subject(role) });
        assert_eq!(admit(Some(&policy), &holder(role), false), Err(Refusal::RevokedKey(key)));
        assert_eq!(admit(Some(&policy), &holder(role), true), Ok(()));
        assert_eq!(admit(Some(&policy), &enrolled, false).is_ok(), key == SharedKey::Server);
        assert_eq!(admit(Some(&policy), &certified(&authority, &subject(role)), false), Ok(()));
    }
}

#[test]
fn open_connections_lose_admission() {
    let (old, new) = (authority(), authority());
    let peer = certified(&old, &subject(Role::Client));
    let check = |policy| readmit(Some(&Policy::new(policy)), "", &peer, true);
    let revoked_nodes = vec![peer.certificate.as_ref().unwrap().node.as_bytes().to_vec().into()];
    assert_eq!(check(policy(1, &[&new, &old])), Ok(()));
    assert_eq!(check(policy(1, &[&new])), Err(Refusal::UnknownAuthority));
    assert_eq!(check(pb::SecurityPolicy { revoked_nodes, ..policy(1, &[&old]) }), Err(Refusal::Revoked));
    let refusal = admit(None, &Peer { role: Role::Admin, ..peer }, false);
    assert_eq!(refusal, Err(Refusal::WrongRole { expected: Role::Admin, found: Role::Client }));
}

#[test]
fn export_admits_only_its_networks() {
    let authority = authority();
    let peer = certified(&authority, &Subject { export: 3, ..subject(Role::Client) });
    let check = |export, networks: &[&str], address: &str| {
        let networks = networks.iter().map(ToString::to_string).collect();
        let exports = vec![pb::ExportAccess { export, read_only: false, networks }];
        let policy = Policy::new(pb::SecurityPolicy { exports, ..policy(1, &[&authority]) });
        let peer = Peer { address: address.parse().ok(), ..peer.clone() };
        admit(Some(&policy), &peer, true).map_err(|refusal| refusal.label())
    };
    assert_eq!(check(4, &[], "10.1.2.3"), Err("unknown_export"));
    assert_eq!(check(3, &[], "unknown"), Ok(()));
    for network in ["10.1.0.0/16", "::ffff:10.1.0.0/112"] {
        assert_eq!(parse_network(network).unwrap(), "10.1.0.0/16");
        for inside in ["10.1.2.3", "::ffff:10.1.2.3"] {
            assert_eq!(check(3, &[network], inside), Ok(()));
        }
        for outside in ["10.2.0.1", "::ffff:10.2.0.1", "::1", "unknown"] {
            assert_eq!(check(3, &[network], outside), Err("network"));
        }
    }
    assert_eq!(check(3, &["garbage"], "10.1.2.3"), Err("network"));
}

#[test]
fn plaintext_follows_the_mode_and_the_region() {
    let of = |mode: TlsMode| {
        let plaintext_regions = vec!["east".into()];
        Policy::new(pb::SecurityPolicy { mode: mode.into(), plaintext_regions, ..Default::default() })
    };
    let [off, optional, required] = [TlsMode::Off, TlsMode::Optional, TlsMode::Required].map(of);
    let east = Peer { region: "east".into(), encrypted: false, ..holder(Role::Client) };
    assert!(continues_in_plaintext(Some(&required), "east", &east));
    assert!(continues_in_plaintext(Some(&off), "west", &east));
    assert!(!continues_in_plaintext(Some(&required), "west", &east));
    assert!(!continues_in_plaintext(None, "east", &east));
    assert!(!continues_in_plaintext(Some(&off), "east", &Peer { role: Role::Admin, ..east.clone() }));
    assert_eq!(readmit(Some(&required), "east", &east, false), Ok(()));
    assert_eq!(readmit(Some(&optional), "west", &east, false), Err(Refusal::MustEncrypt));
    let bare = Peer { tls: false, ..east };
    assert_eq!(readmit(Some(&optional), "west", &bare, false), Ok(()));
    assert_eq!(admit(Some(&required), &bare, false), Err(Refusal::Plaintext));
    assert_eq!(Policy::new(pb::SecurityPolicy { mode: 9, ..Default::default() }).mode(), TlsMode::Required);
}
