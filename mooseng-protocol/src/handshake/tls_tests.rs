//! Tests the handshake inside TLS, on sockets, against small servers.

use std::io::Read as _;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{ClusterId, TimeNs};
use prost::Message as _;

use super::{Acceptor, Caller, Channel, Endpoint, HandshakeStep, Registrar, Verifier};
use crate::frame::{FLAG_REPLY, Header};
use crate::pb::{self, SharedKey, TlsMode};
use crate::principal::{Keyring, Principal, Protection, Role};
use crate::rpc::Rpc as _;
use crate::status::CallError;
use crate::tls::{self, Authority, NodeTls, Request, Subject, Update};
use crate::token::TokenKey;
use crate::transport::{FrameStream, Socket};

const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);
const LIMIT: Duration = Duration::from_secs(10);
const DAY: Duration = Duration::from_secs(86_400);

fn keys() -> Keyring {
    Keyring::derive(&[7; 32])
}

fn authority() -> Authority {
    Authority::generate(CLUSTER, tls::now()).unwrap()
}

fn policy(authority: &Authority, number: u64, mode: TlsMode) -> pb::SecurityPolicy {
    pb::SecurityPolicy {
        version: Some(pb::PolicyVersion { epoch: 0, number }),
        mode: mode.into(),
        authorities: vec![authority.certificate().clone()],
        exports: vec![pb::ExportAccess { export: 1, ..Default::default() }],
        ..Default::default()
    }
}

fn adopt(endpoint: &Endpoint, policy: pb::SecurityPolicy) {
    assert!(endpoint.node().adopt(Update { policy: Some(policy), ..Update::default() }).unwrap());
}

/// Returns a node with a certificate and the first policy.
fn certified(authority: &Authority, role: Role, export: u32, mode: TlsMode) -> Arc<Endpoint> {
    let node = NodeTls::in_memory();
    let request = Request::parse(&node.key().request("").unwrap()).unwrap();
    let subject =
        Subject { cluster: CLUSTER, role, name: "n".into(), export, enrolled_with: SharedKey::None };
    let chain = authority.issue(&request, &subject, DAY, tls::now()).unwrap();
    node.adopt(Update { chain, policy: Some(policy(authority, 1, mode)), token_key: None }).unwrap();
    Endpoint::new(node)
}

fn registrar(authority: Authority) -> Registrar {
    Registrar {
        cluster: CLUSTER,
        authority: Some(authority),
        lifetime: DAY,
        token_key: TokenKey::new(&[7; 32]),
    }
}

fn in_days(days: i64) -> TimeNs {
    TimeNs::from_timespec(tls::now().timespec().0 + days * 86_400, 0)
}

fn hello(role: Role) -> pb::Hello {
    pb::Hello::new(role.into(), "caller", Some(CLUSTER), SUPPORTED)
}

fn caller(role: Role, endpoint: &Arc<Endpoint>, has_key: bool) -> Caller {
    let key = has_key.then(|| keys().of(role).clone());
    Caller::with_endpoint(hello(role), key, Arc::clone(endpoint), || [1; 32])
}

/// Connects to a server that passes each connection to `serve`. Returns the caller's result and those of `serve`.
fn call<T: Send>(
    caller: &Caller,
    serve: impl Fn(FrameStream) -> T + Sync,
) -> (Result<FrameStream, CallError>, Vec<T>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::scope(|scope| {
        let calling = scope.spawn(|| FrameStream::connect(&address, caller, LIMIT).map(|(stream, _)| stream));
        let mut served = Vec::new();
        while !calling.is_finished() {
            match listener.accept() {
                Ok((socket, _)) => served.push(serve(FrameStream::new(Socket::accepted(socket)).unwrap())),
                Err(_) => thread::park_timeout(Duration::from_millis(1)),
            }
        }
        (calling.join().unwrap(), served)
    })
}

/// Returns a server that replies with `reply`. It keeps the connections that it admits.
fn server(
    endpoint: &Endpoint,
    reply: pb::HelloReply,
) -> impl Fn(FrameStream) -> Option<(Principal, FrameStream)> + Sync {
    move |mut stream| {
        let verifier = Verifier { keys: Some(&keys()), endpoint, region: "" };
        Some((stream.accept(&verifier, [2; 32], |_, _| Ok(reply.clone())).ok()?, stream))
    }
}

/// Serves as a release without TLS does. Returns whether the caller authenticated.
fn old_server(mut stream: FrameStream, reply: &pb::HelloReply) -> bool {
    let mut acceptor = Acceptor::new(Duration::ZERO, [2; 32]);
    while let Ok(frame) = stream.reader().receive_within(LIMIT) {
        let header = Header { flags: FLAG_REPLY, ..frame.header };
        match acceptor.receive(&keys(), header.kind, &frame.body).unwrap() {
            HandshakeStep::Challenge(challenge) => stream.writer().send(header, &challenge, &[]).unwrap(),
            HandshakeStep::Proven(proven) => {
                return stream.writer().send(header, &proven.welcome(reply), &[]).is_ok();
            }
        }
    }
    false
}

fn reason(result: Result<FrameStream, CallError>) -> String {
    match result {
        Err(CallError::Denied { reason, .. }) => reason,
        other => panic!("{other:?}"),
    }
}

fn is_closed(stream: &FrameStream) -> bool {
    stream.socket().set_read_timeout(Some(LIMIT)).unwrap();
    match { stream.socket() }.read(&mut [0]) {
        Ok(n) => n == 0,
        Err(error) => error.kind() != std::io::ErrorKind::WouldBlock,
    }
}

#[test]
fn key_proof_is_bound_to_its_tls_connection() {
    let channel = |binding| Channel { binding, ..Channel::default() };
    let is_proven = |callers, acceptors| {
        let caller = Caller::new(hello(Role::Client), keys().of(Role::Client).clone(), || [1; 32]);
        let asking = caller.begin_on(channel(callers)).unwrap();
        let mut acceptor = Acceptor::new(Duration::ZERO, [2; 32]);
        acceptor.set_channel(channel(acceptors));
        let step = acceptor.receive(&keys(), pb::Hello::KIND, &asking.hello().encode_to_vec().into());
        let Ok(HandshakeStep::Challenge(challenge)) = step else { panic!("{step:?}") };
        let proof = asking.challenged(&challenge).unwrap().proof();
        acceptor.receive(&keys(), pb::Proof::KIND, &proof.encode_to_vec().into()).is_ok()
    };
    let one = Some([4; 32]);
    let other = Some([5; 32]);
    assert!(is_proven(one, one));
    assert!(!is_proven(one, other) && !is_proven(None, one) && !is_proven(one, None));
}

#[test]
fn unverified_server_cannot_skip_the_proof() {
    let caller = Caller::new(hello(Role::Client), keys().of(Role::Client).clone(), || [1; 32]);
    let asking = caller.begin_on(Channel { binding: Some([4; 32]), ..Channel::default() }).unwrap();
    assert!(asking.receive(&pb::Challenge { nonce: Bytes::new(), reply: Some(Bytes::new()) }).is_err());
}

#[test]
fn certificate_authenticates_only_its_role() {
    let ca = authority();
    let [master, client] = [(Role::Master, 0), (Role::Client, 1)]
        .map(|identity| certified(&ca, identity.0, identity.1, TlsMode::Required));
    let serve = server(&master, pb::HelloReply::default());
    let (stream, served) = call(&caller(Role::Client, &client, false), &serve);
    let principal = &served[0].as_ref().unwrap().0;
    assert!(stream.unwrap().socket().is_encrypted() && principal.is_encrypted());
    assert_eq!(
        (principal.export(), principal.node_id()),
        (Some(1), Some(*client.node().key().node().as_bytes()))
    );
    assert_eq!(reason(call(&caller(Role::Admin, &client, false), &serve).0), "wrong_role");
    let error = call(&caller(Role::Client, &client, false).to(Role::Chunkserver), &serve).0.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("not trusted"), "{error}");
}

#[test]
fn only_an_outdated_certificate_falls_back_to_the_key() {
    let old = authority();
    let new = authority();
    let master = certified(&new, Role::Master, 0, TlsMode::Required);
    let serve = server(&master, pb::HelloReply::default());
    let outdated = |export| {
        let client = certified(&old, Role::Client, export, TlsMode::Required);
        adopt(&client, policy(&new, 2, TlsMode::Required));
        call(&caller(Role::Client, &client, true), &serve)
    };
    let (stream, served) = outdated(0);
    assert!(stream.is_ok() && served[0].is_none());
    assert_eq!(served[1].as_ref().unwrap().0.credential.shared_key, SharedKey::Client);
    assert_eq!(reason(outdated(1).0), "unknown_ca", "a confined node does not use the key");
    let client = certified(&new, Role::Client, 0, TlsMode::Required);
    let revoked_nodes = vec![Bytes::copy_from_slice(client.node().key().node().as_bytes())];
    adopt(&master, pb::SecurityPolicy { revoked_nodes, ..policy(&new, 2, TlsMode::Required) });
    assert_eq!(reason(call(&caller(Role::Client, &client, true), &serve).0), "revoked");
}

#[test]
fn policy_is_adopted_only_from_a_master_inside_tls() {
    let ca = authority();
    let offer = pb::HelloReply { policy: Some(policy(&ca, 9, TlsMode::Off)), ..Default::default() };
    let number = |endpoint: &Endpoint| endpoint.node().policy_version().number;
    let client = certified(&ca, Role::Client, 0, TlsMode::Required);
    let holder_of_key = Endpoint::new(NodeTls::in_memory());
    assert!(call(&caller(Role::Client, &client, true), server(&holder_of_key, offer.clone())).0.is_err());
    let chunkserver = certified(&ca, Role::Chunkserver, 0, TlsMode::Required);
    let to_chunkserver = caller(Role::Client, &client, true).to(Role::Chunkserver);
    call(&to_chunkserver, server(&chunkserver, offer.clone())).0.unwrap();
    assert_eq!(number(&client), 1);
    let new = Endpoint::new(NodeTls::in_memory());
    call(&caller(Role::Client, &new, true), |stream| old_server(stream, &offer)).0.unwrap();
    assert!(new.node().policy().is_none());
    let master = certified(&ca, Role::Master, 0, TlsMode::Required);
    for endpoint in [client, new] {
        call(&caller(Role::Client, &endpoint, true), server(&master, offer.clone())).0.unwrap();
        assert_eq!(number(&endpoint), 9);
    }
}

#[test]
fn plaintext_is_tried_only_while_the_mode_may_be_off() {
    let ca = authority();
    let attempts = |mode: Option<TlsMode>| {
        let endpoint = Endpoint::new(NodeTls::in_memory());
        if let Some(mode) = mode {
            adopt(&endpoint, policy(&ca, 1, mode));
        }
        call(&caller(Role::Client, &endpoint, true), |stream| old_server(stream, &pb::HelloReply::default()))
            .1
    };
    assert_eq!(attempts(None), [false, true]);
    assert_eq!(attempts(Some(TlsMode::Off)), [true]);
    assert_eq!([TlsMode::Optional, TlsMode::Required].map(|mode| attempts(Some(mode))), [[false], [false]]);
}

#[test]
fn dropped_handshake_is_no_reason_to_give_up() {
    let master = certified(&authority(), Role::Master, 0, TlsMode::Required);
    let serve = server(&master, pb::HelloReply::default());
    let is_first = AtomicBool::new(true);
    let overloaded = |stream| if is_first.swap(false, Ordering::Relaxed) { None } else { serve(stream) };
    let (result, served) =
        call(&caller(Role::Client, &Endpoint::new(NodeTls::in_memory()), true), overloaded);
    assert!(matches!(result, Err(CallError::Unavailable { .. })) && served.len() == 2, "{result:?}");
}

#[test]
fn refused_plaintext_is_retried_with_tls() {
    let ca = authority();
    let master = certified(&ca, Role::Master, 0, TlsMode::Off);
    let client = Endpoint::new(NodeTls::in_memory());
    adopt(&master, policy(&ca, 2, TlsMode::Required));
    adopt(&client, policy(&ca, 1, TlsMode::Off));
    let (stream, served) =
        call(&caller(Role::Client, &client, true), server(&master, pb::HelloReply::default()));
    assert!(stream.unwrap().socket().is_encrypted() && served.len() == 2);
    assert!(client.wait(Duration::ZERO), "the newer policy wakes the agent");
}

#[test]
fn either_side_closes_plaintext_that_must_be_encrypted() {
    let ca = authority();
    for side in 0..2 {
        let nodes = [Role::Master, Role::Client].map(|role| certified(&ca, role, 0, TlsMode::Off));
        let connect =
            || call(&caller(Role::Client, &nodes[1], false), server(&nodes[0], pb::HelloReply::default()));
        let (stream, served) = connect();
        assert_eq!(served[0].as_ref().unwrap().0.credential.protection, Protection::Authenticated);
        adopt(&nodes[side], policy(&ca, 2, TlsMode::Optional));
        assert!(is_closed(&stream.unwrap()));
        assert!(connect().0.unwrap().socket().is_encrypted(), "one side's newer policy is enough");
    }
}

#[test]
fn admin_key_reaches_a_master_whose_certificate_has_expired() {
    let ca = authority();
    let master = Endpoint::new(NodeTls::in_memory());
    let policy = Some(policy(&ca, 1, TlsMode::Required));
    master.node().adopt(Update { policy: policy.clone(), ..Update::default() }).unwrap();
    assert!(registrar(ca).renew_own(master.node(), "m", "", in_days(-2)).unwrap());
    let admin = Endpoint::new(NodeTls::in_memory());
    let offer = pb::HelloReply { policy, ..Default::default() };
    // A command may be redirected to the leader.
    for _ in 0..2 {
        let stream = call(&caller(Role::Admin, &admin, true), server(&master, offer.clone())).0.unwrap();
        assert!(stream.socket().is_encrypted());
    }
}

#[test]
fn master_replaces_a_certificate_from_a_clock_that_was_ahead() {
    for (days, is_tolerated) in [(89, true), (365, false)] {
        let ca = authority();
        let master = Endpoint::new(NodeTls::in_memory());
        adopt(&master, policy(&ca, 1, TlsMode::Required));
        let client = certified(&ca, Role::Client, 0, TlsMode::Required);
        let registrar = registrar(ca);
        let connects = || {
            call(&caller(Role::Client, &client, false), server(&master, pb::HelloReply::default())).0.is_ok()
        };
        assert!(registrar.renew_own(master.node(), "m", "", in_days(days)).unwrap());
        assert!(connects() == is_tolerated && master.node().renewal_due(tls::now()));
        assert!(registrar.renew_own(master.node(), "m", "", tls::now()).unwrap());
        assert!(connects() && !master.node().renewal_due(tls::now()));
    }
}

#[test]
fn key_admits_a_node_whose_certificate_is_far_ahead() {
    let ca = authority();
    let node = NodeTls::in_memory();
    let request = Request::parse(&node.key().request("").unwrap()).unwrap();
    let subject = Subject {
        cluster: CLUSTER,
        role: Role::Client,
        name: "n".into(),
        export: 0,
        enrolled_with: SharedKey::None,
    };
    let chain = ca.issue(&request, &subject, DAY, in_days(365)).unwrap();
    node.adopt(Update { chain, policy: Some(policy(&ca, 1, TlsMode::Required)), token_key: None }).unwrap();
    let client = Endpoint::new(node);
    let master = certified(&ca, Role::Master, 0, TlsMode::Required);
    let connects = |has_key| {
        call(&caller(Role::Client, &client, has_key), server(&master, pb::HelloReply::default())).0.is_ok()
    };
    assert_eq!([false, true].map(connects), [false, true]);
}

#[test]
fn revocation_closes_connections_that_predate_enrolment() {
    let ca = authority();
    let master = certified(&ca, Role::Master, 0, TlsMode::Required);
    let client = Endpoint::new(NodeTls::in_memory());
    let connect = || call(&caller(Role::Client, &client, true), server(&master, pb::HelloReply::default()));
    let (stream, _served) = connect();
    let revoked_nodes = vec![Bytes::copy_from_slice(client.node().key().node().as_bytes())];
    adopt(&master, pb::SecurityPolicy { revoked_nodes, ..policy(&ca, 2, TlsMode::Required) });
    assert!(is_closed(&stream.unwrap()));
    assert!(connect().0.is_ok(), "the shared key is still valid");
}

#[test]
fn renewal_keeps_the_subject_and_needs_the_same_key() {
    let ca = authority();
    let [master, client] = [(Role::Master, 0), (Role::Client, 1)]
        .map(|identity| certified(&ca, identity.0, identity.1, TlsMode::Required));
    let registrar = registrar(ca);
    let renew = |key: tls::NodeKey| {
        let certificate = client.node().identity();
        let region = String::new();
        let peer =
            tls::Peer { role: Role::Client, certificate, address: None, tls: true, encrypted: true, region };
        let hello =
            pb::Hello { certificate_request: Some(key.request("host").unwrap()), ..hello(Role::Client) };
        let mut admitted = super::Admitted::incoming(peer);
        let mut reply = pb::HelloReply::default();
        registrar.serve(master.node(), &mut admitted, &hello, &mut reply, tls::now()).map(|()| reply)
    };
    let reply = renew(client.node().key()).unwrap();
    assert_eq!(tls::Identity::of(&reply.chain).unwrap().subject, client.node().identity().unwrap().subject);
    assert!(reply.token_key.is_empty(), "only chunkservers get it");
    assert!(renew(tls::NodeKey::generate().unwrap()).is_err());
}
