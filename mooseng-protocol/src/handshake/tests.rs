//! Tests both sides of the handshake, with an intermediary that alters frames.

use std::time::Duration;

use bytes::Bytes;
use mooseng_types::ClusterId;
use mooseng_types::format_version::SUPPORTED;
use proptest::prelude::*;
use prost::Message as _;

use super::{Acceptor, Caller, HANDSHAKE_MAX, HandshakeStep, Nonce};
use crate::pb;
use crate::principal::{Keyring, Role};
use crate::rpc::Rpc as _;
use crate::status::CallError;

const CLUSTER_KEY: [u8; 32] = [7; 32];
const CALLER_NONCE: Nonce = [1; 32];
const ACCEPTOR_NONCE: Nonce = [2; 32];

fn keys() -> Keyring {
    Keyring::derive(&CLUSTER_KEY)
}

fn caller(role: Role, keys: &Keyring) -> Caller {
    let hello = pb::Hello::new(role.into(), "laptop", Some(ClusterId::from_bytes([3; 16])), SUPPORTED);
    Caller::new(pb::Hello { node_id: 9, ..hello }, keys.of(role).clone(), || CALLER_NONCE)
}

fn local() -> pb::HelloReply {
    pb::HelloReply::new("master-1", ClusterId::from_bytes([3; 16]), SUPPORTED)
}

/// The four frames' bodies.
type Bodies = [Vec<u8>; 4];

/// Runs a handshake in which `change` may alter each frame's body, by number. Returns the caller's result and the
/// bodies exchanged.
fn run_handshake(
    caller: &Caller,
    mut change: impl FnMut(usize, &mut Vec<u8>),
) -> (Result<pb::HelloReply, CallError>, Bodies) {
    let mut bodies = Bodies::default();
    let mut pass = |number: usize, body: Vec<u8>| {
        bodies[number] = body;
        change(number, &mut bodies[number]);
        Bytes::from(bodies[number].clone())
    };
    let mut run_handshake = || {
        let bad = |_| CallError::Rejected { message: "malformed".into() };
        let mut acceptor = Acceptor::new(Duration::ZERO, ACCEPTOR_NONCE);
        let awaiting_challenge = caller.begin();
        let hello = pass(0, awaiting_challenge.hello().encode_to_vec());
        let HandshakeStep::Challenge(challenge) = acceptor.receive(&keys(), pb::Hello::KIND, &hello)? else {
            panic!()
        };
        let challenge = pb::Challenge::decode(pass(1, challenge.encode_to_vec())).map_err(bad)?;
        let awaiting_welcome = awaiting_challenge.challenged(&challenge)?;
        let proof = pass(2, awaiting_welcome.proof().encode_to_vec());
        let HandshakeStep::Proven(proven) = acceptor.receive(&keys(), pb::Proof::KIND, &proof)? else {
            panic!()
        };
        assert_eq!(proven.principal().node, 9);
        let welcome = pass(3, proven.welcome(&local()).encode_to_vec());
        awaiting_welcome.welcomed(&pb::Welcome::decode(welcome).map_err(bad)?)
    };
    let outcome = run_handshake();
    (outcome, bodies)
}

#[test]
fn role_key_authenticates_both_sides() {
    for role in Role::ALL {
        assert_eq!(run_handshake(&caller(role, &keys()), |_, _| {}).0.unwrap(), local());
    }
}

#[test]
fn wrong_key_is_rejected_with_remedy() {
    let foreign_keys = Keyring::derive(&[8; 32]);
    for role in Role::ALL {
        let refused = run_handshake(&caller(role, &foreign_keys), |_, _| {}).0.unwrap_err().to_string();
        assert!(refused.contains("key_file") && !refused.contains("master-1"), "{refused}");
        for other in Role::ALL.into_iter().filter(|other| *other != role) {
            let hello = caller(role, &keys()).hello;
            let pretender = Caller::new(hello, keys().of(other).clone(), || CALLER_NONCE);
            assert!(
                run_handshake(&pretender, |_, _| {}).0.is_err(),
                "a {other} key authenticated as a {role}"
            );
        }
    }
    let cluster_key = crate::principal::PrincipalKey::new(&CLUSTER_KEY);
    let confused = Caller::new(caller(Role::Client, &keys()).hello, cluster_key, || CALLER_NONCE);
    assert!(run_handshake(&confused, |_, _| {}).0.is_err(), "a client authenticates with only its role key");
}

#[test]
fn acceptor_without_key_is_detected() {
    let (caller, foreign_keys) = (caller(Role::Client, &keys()), Keyring::derive(&[8; 32]));
    let awaiting_challenge = caller.begin();
    // The impostor accepts any proof and builds its own Welcome.
    let awaiting_welcome =
        awaiting_challenge.challenged(&pb::Challenge { nonce: vec![5; 32].into(), reply: None }).unwrap();
    let imposter = Caller::new(caller.hello.clone(), foreign_keys.of(Role::Client).clone(), || CALLER_NONCE);
    let mut acceptor = Acceptor::new(Duration::ZERO, [5; 32]);
    let remote = imposter.begin();
    acceptor.receive(&foreign_keys, pb::Hello::KIND, &remote.hello().encode_to_vec().into()).unwrap();
    let remote = remote.challenged(&pb::Challenge { nonce: vec![5; 32].into(), reply: None }).unwrap();
    let proof = remote.proof().encode_to_vec().into();
    let HandshakeStep::Proven(proven) = acceptor.receive(&foreign_keys, pb::Proof::KIND, &proof).unwrap()
    else {
        panic!()
    };
    let refused = awaiting_welcome.welcomed(&proven.welcome(&local())).unwrap_err().to_string();
    assert!(refused.contains("has not proved"), "{refused}");
    let nothing =
        caller.begin().challenged(&pb::Challenge { nonce: vec![5; 32].into(), reply: None }).unwrap();
    assert!(nothing.welcomed(&pb::Welcome::default()).is_err());
}

#[test]
fn proof_cannot_be_replayed_or_reflected() {
    let client = caller(Role::Client, &keys());
    let (_, [hello, _, proof, welcome]) = run_handshake(&client, |_, _| {});
    let replayed = |nonce: Nonce, proof: Vec<u8>| {
        let mut acceptor = Acceptor::new(Duration::ZERO, nonce);
        acceptor.receive(&keys(), pb::Hello::KIND, &hello.clone().into()).unwrap();
        acceptor.receive(&keys(), pb::Proof::KIND, &proof.into())
    };
    assert!(replayed(ACCEPTOR_NONCE, proof.clone()).is_ok());
    assert!(replayed([4; 32], proof).is_err());
    let reflected = pb::Proof { mac: pb::Welcome::decode(&welcome[..]).unwrap().mac };
    assert!(replayed(ACCEPTOR_NONCE, reflected.encode_to_vec()).is_err());
    // An old Welcome is invalid for a new caller nonce.
    let other = Caller::new(client.hello.clone(), keys().of(Role::Client).clone(), || [6; 32]);
    let awaiting_welcome = other
        .begin()
        .challenged(&pb::Challenge { nonce: ACCEPTOR_NONCE.to_vec().into(), reply: None })
        .unwrap();
    assert!(awaiting_welcome.welcomed(&pb::Welcome::decode(&welcome[..]).unwrap()).is_err());
}

#[test]
fn frames_must_arrive_once_and_in_order() {
    let hello: Bytes = caller(Role::Client, &keys()).begin().hello().encode_to_vec().into();
    let receive = |kinds: &[u16]| {
        let mut acceptor = Acceptor::new(Duration::ZERO, ACCEPTOR_NONCE);
        kinds.iter().map(|kind| acceptor.receive(&keys(), *kind, &hello)).collect::<Vec<_>>()
    };
    assert!(receive(&[pb::Proof::KIND])[0].is_err());
    assert!(receive(&[pb::GetAttrRequest::KIND])[0].is_err());
    assert!(receive(&[pb::Hello::KIND, pb::Hello::KIND])[1].is_err());
    assert!(receive(&[pb::Hello::KIND, pb::GetAttrRequest::KIND])[1].is_err());
    // A refusal is final.
    assert!(receive(&[pb::Proof::KIND, pb::Hello::KIND])[1].is_err());
}

#[test]
fn incomplete_hello_is_rejected_immediately() {
    let good = caller(Role::Client, &keys()).begin().hello().clone();
    let refused = |hello: pb::Hello| {
        let mut acceptor = Acceptor::new(Duration::ZERO, ACCEPTOR_NONCE);
        acceptor.receive(&keys(), pb::Hello::KIND, &hello.encode_to_vec().into()).unwrap_err().to_string()
    };
    assert!(refused(pb::Hello { role: 0, ..good.clone() }).contains("no role"));
    assert!(refused(pb::Hello { role: 77, ..good.clone() }).contains("no role"));
    assert!(refused(pb::Hello { nonce: vec![1; 31].into(), ..good.clone() }).contains("no nonce"));
    assert!(refused(pb::Hello { protocol_version: 1, ..good }).contains("the same release everywhere"));
}

#[test]
fn handshake_times_out() {
    let acceptor = Acceptor::new(Duration::from_secs(5), ACCEPTOR_NONCE);
    assert!(!acceptor.is_overdue(Duration::from_secs(5)));
    assert!(!acceptor.is_overdue(Duration::from_secs(5) + HANDSHAKE_MAX - Duration::from_nanos(1)));
    assert!(acceptor.is_overdue(Duration::from_secs(5) + HANDSHAKE_MAX));
}

#[test]
fn handshake_matches_golden_bytes() {
    let hello = pb::Hello {
        role: pb::Role::Client.into(),
        name: "m".into(),
        protocol_version: 2,
        ..Default::default()
    };
    let caller = Caller::new(hello, keys().of(Role::Client).clone(), || CALLER_NONCE);
    let awaiting_challenge = caller.begin();
    let expected = [&[0x10, 2, 0x18, 1, 0x22, 1, b'm', 0x4a, 32][..], &CALLER_NONCE].concat();
    assert_eq!(awaiting_challenge.hello().encode_to_vec(), expected);
    let mut acceptor = Acceptor::new(Duration::ZERO, ACCEPTOR_NONCE);
    acceptor.receive(&keys(), pb::Hello::KIND, &expected.into()).unwrap();
    let awaiting_welcome = awaiting_challenge
        .challenged(&pb::Challenge { nonce: ACCEPTOR_NONCE.to_vec().into(), reply: None })
        .unwrap();
    let proof = awaiting_welcome.proof();
    assert_eq!(hex(&proof.mac), "fba335b03bd4e3d0d31ed3cf5b73a8775ef40aed3f4a8cb5ea29cdcddc44af3e");
    let Ok(HandshakeStep::Proven(proven)) =
        acceptor.receive(&keys(), pb::Proof::KIND, &proof.encode_to_vec().into())
    else {
        panic!("refused");
    };
    let welcome = proven.welcome(&pb::HelloReply { name: "s".into(), ..Default::default() });
    assert_eq!(welcome.reply, &[0x1a, 1, b's'][..]);
    assert_eq!(hex(&welcome.mac), "24676aebab1bd52cdde19c8e1b1bbd06bbc4a427d5d7c1d665921cc34c064a22");
}

fn hex(bytes: &[u8]) -> String {
    hex_simd::encode_to_string(bytes, hex_simd::AsciiCase::Lower)
}

proptest! {
    #[test]
    fn flipped_bit_fails_handshake(
        role in 0usize..4, frame in 0usize..4, at: prop::sample::Index, bit in 0u8..8,
    ) {
        let caller = caller(Role::ALL[role], &keys());
        let (outcome, _) = run_handshake(&caller, |number, body| {
            if number == frame {
                let at = at.index(body.len());
                body[at] ^= 1 << bit;
            }
        });
        prop_assert!(outcome.is_err(), "frame {frame} of a {}", Role::ALL[role]);
    }

    #[test]
    fn proof_is_bound_to_its_hello(swapped in 0usize..4, name in "[a-z]{0,8}", node: u64) {
        let caller = caller(Role::Client, &keys());
        let (outcome, _) = run_handshake(&caller, |number, body| {
            if number == 0 {
                let hello = pb::Hello::decode(&body[..]).unwrap();
                let role = pb::Role::from(Role::ALL[swapped]).into();
                *body = pb::Hello { role, name: name.clone(), node_id: node, ..hello }.encode_to_vec();
            }
        });
        prop_assert!(outcome.is_err());
    }

    #[test]
    fn garbage_is_rejected(kind: u16, body in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut acceptor = Acceptor::new(Duration::ZERO, ACCEPTOR_NONCE);
        let body = Bytes::from(body);
        let first = acceptor.receive(&keys(), kind, &body);
        prop_assert!(!matches!(first, Ok(HandshakeStep::Proven(_))));
        prop_assert!(acceptor.receive(&keys(), kind, &body).is_err());
    }
}
