//! Tests of chain verification, alone and in TLS handshakes.

use rustls::{ClientConnection, Connection, HandshakeKind, ServerConnection};

use super::super::x509::{Draft, Party, Profile};
use super::*;

/// Runs a handshake in memory. An error is what the caller sees.
fn connect(caller: &NodeTls, server: &NodeTls, role: Role) -> Result<[Connection; 2], Refusal> {
    let mut sides: [Connection; 2] = [
        ClientConnection::new(caller.client_config(role, true), "master".try_into().unwrap()).unwrap().into(),
        ServerConnection::new(server.server_config()).unwrap().into(),
    ];
    for from in [0, 1, 0, 1] {
        let mut bytes = Vec::new();
        while sides[from].wants_write() {
            sides[from].write_tls(&mut bytes).unwrap();
        }
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            sides[1 - from].read_tls(&mut rest).unwrap();
            match sides[1 - from].process_new_packets() {
                Err(error) if from == 1 => return Err(Refusal::of_tls(&error).unwrap()),
                Err(_) => break,
                Ok(_) => {}
            }
        }
    }
    assert!(sides.iter().all(|side| !side.is_handshaking()));
    Ok(sides)
}

#[test]
fn nodes_authenticate_each_other_and_resume() {
    let authority = authority();
    let (client, master) = (node(&authority, Role::Client), node(&authority, Role::Master));
    for kind in [HandshakeKind::Full, HandshakeKind::Resumed] {
        let [caller, server] = connect(&client, &master, Role::Master).unwrap();
        assert_eq!((caller.handshake_kind(), caller.alpn_protocol()), (Some(kind), Some(ALPN_FRAMES)));
        assert_eq!(master.verify_client(server.peer_certificates().unwrap(), now()), Ok(client.identity()));
        let verified = client.verify_server(caller.peer_certificates().unwrap(), Role::Master, now());
        assert_eq!(verified, Ok(master.identity()));
    }
    let revoked_nodes = vec![client.key().node().as_bytes().to_vec().into()];
    master.adopt(with_policy(pb::SecurityPolicy { revoked_nodes, ..policy(2, &[&authority]) })).unwrap();
    let refusal = connect(&client, &master, Role::Master).unwrap_err();
    assert_eq!(refusal, Refusal::Rejected(Rejection::Revoked), "a session must not outlive the policy");
}

#[test]
fn unsuitable_certificates_are_refused() {
    let (own, foreign, key) = (authority(), authority(), NodeKey::generate().unwrap());
    let verifier = node(&own, Role::Master);
    let revoked_nodes = vec![key.node().as_bytes().to_vec().into()];
    verifier.adopt(with_policy(pb::SecurityPolicy { revoked_nodes, ..policy(2, &[&own]) })).unwrap();
    let (master, other) = (subject(Role::Master), NodeKey::generate().unwrap());
    let elsewhere = Subject { cluster: ClusterId::from_bytes([2; 16]), ..master.clone() };
    let mut disguised = chain(&foreign, Role::Master);
    disguised[1] = own.certificate().clone();
    for (chain, refusal) in [
        (issue(&own, &other, &master, in_days(-91)), Refusal::Expired),
        (issue(&own, &other, &master, in_days(91)), Refusal::NotYetValid),
        (issue(&foreign, &other, &master, in_days(30)), Refusal::UnknownAuthority),
        (issue(&own, &key, &master, now()), Refusal::Revoked),
        (issue(&own, &key, &master, in_days(-91)), Refusal::Revoked),
        (issue(&own, &other, &elsewhere, now()), Refusal::OtherCluster),
        (chain(&foreign, Role::Master), Refusal::UnknownAuthority),
        (disguised, Refusal::UnknownAuthority),
        (vec![own.certificate().clone()], Refusal::UnknownAuthority),
        (vec![vec![0x30, 0].into()], Refusal::UnknownAuthority),
    ] {
        assert_eq!(verifier.verify_client(&der(&chain), now()), Err(refusal.clone()));
        assert_eq!(verifier.verify_server(&der(&chain), Role::Master, now()), Err(refusal));
    }
    let ahead = issue(&own, &other, &master, in_days(30));
    assert!(verifier.verify_client(&der(&ahead), now()).unwrap().is_some());
    assert!(verifier.verify_server(&der(&ahead), Role::Master, in_days(-59)).unwrap().is_some());
    for behind in [in_days(-61), TimeNs::default()] {
        assert_eq!(verifier.verify_server(&der(&ahead), Role::Master, behind), Err(Refusal::NotYetValid));
    }
    assert!(verifier.verify_server(&[], Role::Master, now()).is_err());
}

#[test]
fn client_cannot_serve_and_foreign_peers_fail_the_handshake() {
    let (own, foreign) = (authority(), authority());
    let (client, master) = (node(&own, Role::Client), node(&own, Role::Master));
    for found in [Role::Client, Role::Chunkserver] {
        let refusal = connect(&client, &node(&own, found), Role::Master).unwrap_err();
        assert_eq!(refusal, Refusal::WrongRole { expected: Role::Master, found });
    }
    let outsider = node(&foreign, Role::Client);
    assert_eq!(connect(&outsider, &master, Role::Master).unwrap_err(), Refusal::UnknownAuthority);
    outsider.adopt(with_policy(policy(2, &[&own]))).unwrap();
    let refusal = connect(&outsider, &master, Role::Master).unwrap_err();
    assert_eq!(refusal, Refusal::Rejected(Rejection::UnknownAuthority));
}

#[test]
fn node_certificate_cannot_issue() {
    let (authority, key) = (authority(), NodeKey::generate().unwrap());
    let own = issue(&authority, &key, &subject(Role::Client), now());
    let draft = Draft {
        subject: &Party::new("admin", "node", NodeKey::generate().unwrap().public()).unwrap(),
        issuer: &Party::of(&parsed::parse(&own[0]).unwrap()).unwrap(),
        not_before_s: 0,
        not_after_s: in_days(1).timespec().0,
        profile: Profile::Node(&subject(Role::Admin), ""),
    };
    let chain = [vec![draft.sign(&key).unwrap()], own].concat();
    assert_eq!(
        node(&authority, Role::Master).verify_client(&der(&chain), now()),
        Err(Refusal::UnknownAuthority)
    );
}

#[test]
fn only_the_cluster_key_excuses_a_server_without_a_certificate() {
    let (authority, fresh) = (authority(), NodeTls::in_memory());
    let refusal = connect(&node(&authority, Role::Client), &fresh, Role::Master).unwrap_err();
    assert_eq!(refusal, Refusal::UnknownAuthority);
    let holder =
        enrolled(&authority, Role::Master, NodeOptions { has_cluster_key: true, ..Default::default() });
    for caller in [&holder, &NodeTls::in_memory()] {
        let [own, server] = connect(caller, &fresh, Role::Master).unwrap();
        assert_eq!(caller.verify_server(own.peer_certificates().unwrap(), Role::Master, now()), Ok(None));
        assert_eq!(fresh.verify_client(server.peer_certificates().unwrap_or_default(), now()), Ok(None));
    }
    let revoked_keys = vec![SharedKey::Server.into()];
    holder.adopt(with_policy(pb::SecurityPolicy { revoked_keys, ..policy(2, &[&authority]) })).unwrap();
    assert_eq!(connect(&holder, &fresh, Role::Master).unwrap_err(), Refusal::UnknownAuthority);
}

#[test]
fn offline_node_survives_rotations_until_its_authority_is_retired() {
    let first = authority();
    let offline = node(&first, Role::Client);
    let mut current = first.clone();
    for _ in 0..4 {
        let next = current.cross_sign(authority(), now()).unwrap();
        current = Authority::unseal(&next.seal(&[7; 32]).unwrap(), &[7; 32]).unwrap();
        let master = node(&current, Role::Master);
        master.adopt(with_policy(policy(2, &[&current, &first]))).unwrap();
        connect(&offline, &master, Role::Master).unwrap();
        let authority = |chain| master.verify_client(&der(&chain), now()).unwrap().unwrap().authority;
        assert_eq!(authority(offline.chain()), fingerprint(first.certificate()));
        assert_eq!(authority(master.chain()), fingerprint(current.certificate()));
    }
    let refusal = connect(&offline, &node(&current, Role::Master), Role::Master).unwrap_err();
    assert_eq!(refusal, Refusal::Rejected(Rejection::UnknownAuthority));
}
