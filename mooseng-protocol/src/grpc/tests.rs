//! Tests of the gateway and the client, against a small framed server.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use mooseng_types::ClusterId;
use mooseng_types::format_version::SUPPORTED;
use prost::Message as _;

use super::gateway::CONNECTIONS_MAX;
use super::*;
use crate::frame::{FLAG_ERROR, FLAG_REPLY, Header};
use crate::handshake::{Caller, Endpoint, Verifier};
use crate::pb;
use crate::principal::{Keyring, Principal, Role};
use crate::status::{CallError, TransportError};
use crate::tls::{self, Authority, NodeTls, Request, Subject, Update};
use crate::transport::{FrameStream, Socket};

const LIMIT: Duration = Duration::from_secs(30);
/// The HTTP/2 preface and an empty SETTINGS frame.
const OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

fn keys() -> Keyring {
    Keyring::derive(&[7; 32])
}

fn nonce() -> [u8; 32] {
    ring::rand::generate(&ring::rand::SystemRandom::new()).unwrap().expose()
}

#[derive(Clone, Copy, PartialEq)]
enum Release {
    WithoutGrpc,
    WithoutTls,
    Current,
}

/// A chunkserver that lists the copy after which it is asked to list, and refuses to list from the start.
struct Daemon {
    address: String,
    node: Arc<NodeTls>,
    /// The senders of the requests that it has executed.
    callers: Arc<Mutex<Vec<Principal>>>,
    listener: Arc<TcpListener>,
    thread: Option<JoinHandle<()>>,
}

impl Daemon {
    fn start(release: Release) -> Self {
        Self::with(release, Some(keys()), NodeTls::in_memory())
    }

    fn with(release: Release, keys: Option<Keyring>, node: Arc<NodeTls>) -> Self {
        let listener = Arc::new(TcpListener::bind("127.0.0.1:0").unwrap());
        let (address, accepting) = (listener.local_addr().unwrap().to_string(), Arc::clone(&listener));
        let (endpoint, callers) = (Endpoint::new(node.clone()), Arc::<Mutex<Vec<_>>>::default());
        let seen = Arc::clone(&callers);
        let thread = std::thread::spawn(move || {
            let node = endpoint.node().clone();
            let relay = Relay::new(CHUNKSERVER_ADMIN, keys.as_ref(), node, SUPPORTED, Arc::default(), nonce);
            let gateway = (release != Release::WithoutGrpc).then(|| Gateway::new(relay));
            let verifier = Verifier { keys: keys.as_ref(), endpoint: &endpoint, region: "" };
            while let Ok((socket, _)) = accepting.accept() {
                let mut first = [0];
                socket.peek(&mut first).unwrap();
                if release == Release::Current || first != [22] {
                    serve(Arc::new(Socket::accepted(socket)), &verifier, gateway.as_ref(), &seen);
                }
            }
        });
        Self { address, node, callers, listener, thread: Some(thread) }
    }

    fn list_as(&self, node: &Arc<NodeTls>) -> Result<pb::ListQuarantineReply, ClientError> {
        let hello = pb::Hello::new(pb::Role::Admin, "cli", None, SUPPORTED);
        let caller =
            Caller::with_endpoint(hello, None, Endpoint::new(node.clone()), nonce).to(Role::Chunkserver);
        let request = pb::ListQuarantineRequest { after: Some(Default::default()), limit: 0 };
        Client::from(&caller).call(&self.address, &request, LIMIT, LIMIT)
    }

    fn list(&self, role: Role, disk: Option<String>) -> Result<pb::ListQuarantineReply, ClientError> {
        let after = disk.map(|disk| pb::QuarantinedCopy { disk, ..Default::default() });
        let request = pb::ListQuarantineRequest { after, limit: 0 };
        Client::new(keys().of(role).clone()).call(&self.address, &request, LIMIT, LIMIT)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both).unwrap();
        self.thread.take().unwrap().join().unwrap();
    }
}

fn serve(
    socket: Arc<Socket>,
    verifier: &Verifier<'_>,
    gateway: Option<&Gateway>,
    callers: &Mutex<Vec<Principal>>,
) {
    let mut stream = FrameStream::new(Arc::clone(&socket)).unwrap();
    let greeting = pb::HelloReply::new("server", ClusterId::from_bytes([1; 16]), SUPPORTED);
    let Ok(principal) = stream.accept(verifier, nonce(), |_, _| Ok(greeting)) else {
        let received = stream.reader().buffered();
        return gateway.filter(|_| is_http2(received)).map_or((), |it| it.adopt(socket, received));
    };
    assert_eq!(principal.role, Role::Admin);
    callers.lock().unwrap().push(principal);
    let frame = stream.reader().receive().unwrap();
    let header = Header { flags: FLAG_REPLY, ..frame.header };
    let sent = match pb::ListQuarantineRequest::decode(frame.body).unwrap().after {
        Some(copy) => {
            stream.writer().send(header, &pb::ListQuarantineReply { copies: vec![copy], more: false }, &[])
        }
        None => {
            let error = CallError::NotLeader { leader: Some("elsewhere:1".into()) }.to_reply();
            stream.writer().send(Header { flags: FLAG_REPLY | FLAG_ERROR, ..header }, &error, &[])
        }
    };
    sent.unwrap();
}

#[test]
fn messages_and_errors_pass_unchanged() {
    let daemon = Daemon::start(Release::Current);
    // The second is above the default limit of gRPC, and below that of frames.
    for disk in [String::new(), "d".repeat(5 << 20)] {
        assert!(daemon.list(Role::Admin, Some(disk.clone())).unwrap().copies[0].disk == disk);
    }
    let error = daemon.list(Role::Admin, None).unwrap_err();
    assert!(
        matches!(error, ClientError::Call(CallError::NotLeader { leader: Some(it) }) if it == "elsewhere:1")
    );
}

#[test]
fn cell_header_is_one_number() {
    let cell = |values: &[&str]| {
        let mut headers = tonic::codegen::http::HeaderMap::new();
        for value in values {
            headers.append(super::CELL_HEADER, value.parse().unwrap());
        }
        super::relay::cell_of(&headers).ok()
    };
    assert_eq!((cell(&[]), cell(&["7"])), (Some(0), Some(7)));
    for bad in [&[""][..], &["/east"], &["-1"], &["65536"], &["1", "2"]] {
        assert_eq!(cell(bad), None, "{bad:?}");
    }
}

#[test]
fn other_roles_and_services_are_refused_finally() {
    let daemon = Daemon::start(Release::Current);
    let client = Client::new(keys().of(Role::Admin).clone());
    let wrong_service = client.call(&daemon.address, &pb::ClusterStatusRequest {}, LIMIT, LIMIT).unwrap_err();
    let wrong_role = daemon.list(Role::Client, None).unwrap_err();
    for (error, expected) in [(wrong_service, "no method ClusterStatus"), (wrong_role, "the client key")] {
        assert!(
            matches!(&error, ClientError::Call(CallError::Rejected { message }) if message.contains(expected)),
            "{error}"
        );
    }
}

#[test]
fn daemon_without_grpc_is_recognised() {
    assert!(matches!(Daemon::start(Release::WithoutGrpc).list(Role::Admin, None), Err(ClientError::NotGrpc)));
}

#[test]
fn silent_peer_costs_only_the_connect_timeout() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, client) =
        (listener.local_addr().unwrap().to_string(), Client::new(keys().of(Role::Admin).clone()));
    let error =
        client.call(&address, &pb::ListDisksRequest {}, Duration::from_millis(500), LIMIT).unwrap_err();
    assert!(
        matches!(
            error,
            ClientError::Call(CallError::Transport(TransportError::TimedOut { deadline_ms: 500, .. }))
        ),
        "{error}"
    );
}

#[test]
fn caller_displaces_the_oldest_unauthenticated_connection() {
    let daemon = Daemon::start(Release::Current);
    let open = |_| {
        let mut stream = TcpStream::connect(&daemon.address).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream.write_all(OPENING).unwrap();
        stream.read_exact(&mut [0]).unwrap();
        stream
    };
    let mut idle: Vec<TcpStream> = (0..CONNECTIONS_MAX).map(open).collect();
    daemon.list(Role::Admin, Some("d".into())).unwrap();
    idle[0].read_to_end(&mut Vec::new()).unwrap();
}

/// A CA and the policy that it distributes.
struct Cluster {
    authority: Authority,
    policy: pb::SecurityPolicy,
}

impl Cluster {
    const ID: ClusterId = ClusterId::from_bytes([1; 16]);

    fn new(mode: pb::TlsMode) -> Self {
        let authority = Authority::generate(Self::ID, tls::now()).unwrap();
        let (authorities, version) = (vec![authority.certificate().clone()], Some(Default::default()));
        Self {
            authority,
            policy: pb::SecurityPolicy { authorities, version, mode: mode.into(), ..Default::default() },
        }
    }

    fn node(&self, role: Role, name: &str) -> Arc<NodeTls> {
        let node = NodeTls::in_memory();
        let request = Request::parse(&node.key().request("").unwrap()).unwrap();
        let subject = Subject {
            cluster: Self::ID,
            role,
            name: name.into(),
            export: 0,
            enrolled_with: pb::SharedKey::None,
        };
        let chain = self.authority.issue(&request, &subject, Duration::from_secs(3600), tls::now()).unwrap();
        node.adopt(Update { chain, policy: Some(self.policy.clone()), token_key: None }).unwrap();
        node
    }

    fn change(&mut self, daemon: &Daemon, edit: impl FnOnce(&mut pb::SecurityPolicy)) {
        edit(&mut self.policy);
        self.policy.version.as_mut().unwrap().number += 1;
        assert!(
            daemon.node.adopt(Update { policy: Some(self.policy.clone()), ..Update::default() }).unwrap()
        );
    }
}

fn assert_refused<T: std::fmt::Debug>(result: Result<T, ClientError>, expected: &str) {
    let error = result.unwrap_err();
    assert!(
        matches!(&error, ClientError::Call(it) if !it.is_retryable() && it.to_string().contains(expected)),
        "{error}"
    );
}

#[test]
fn token_travels_in_tls_unless_the_daemon_has_none() {
    for release in [Release::Current, Release::WithoutTls] {
        let daemon = Daemon::start(release);
        daemon.list(Role::Admin, Some("d".into())).unwrap();
        assert_eq!(daemon.callers.lock().unwrap()[0].is_encrypted(), release == Release::Current);
    }
}

#[test]
fn daemon_without_keys_sees_the_holder_of_an_admin_certificate() {
    let mut cluster = Cluster::new(pb::TlsMode::Required);
    let daemon = Daemon::with(Release::Current, None, cluster.node(Role::Chunkserver, "c1"));
    let alice = cluster.node(Role::Admin, "alice");
    daemon.list_as(&alice).unwrap();
    assert_eq!(daemon.callers.lock().unwrap()[0].node_id(), Some(*alice.key().node().as_bytes()));
    assert_refused(daemon.list(Role::Admin, None), "accepts no token");
    assert_refused(daemon.list_as(&cluster.node(Role::Client, "bob")), "role client");
    let outsider = daemon.list_as(&Cluster::new(pb::TlsMode::Required).node(Role::Admin, "eve")).unwrap_err();
    assert!(outsider.to_string().contains("is not trusted"), "{outsider}");
    cluster
        .change(&daemon, |policy| policy.revoked_nodes.push(alice.key().node().as_bytes().to_vec().into()));
    assert_refused(daemon.list_as(&alice), "revoked");
    assert_eq!(daemon.callers.lock().unwrap().len(), 1);
}

#[test]
fn open_connection_is_checked_at_every_call() {
    type Edit = fn(&mut pb::SecurityPolicy);
    let changes: [(Edit, &str); 2] = [
        (|policy| policy.set_mode(pb::TlsMode::Required), "requires TLS"),
        (|policy| policy.revoked_keys.push(pb::SharedKey::Admin.into()), "key is revoked"),
    ];
    for (edit, expected) in changes {
        let mut cluster = Cluster::new(pb::TlsMode::Optional);
        let daemon = Daemon::with(Release::Current, Some(keys()), cluster.node(Role::Chunkserver, "c1"));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        // The channel never connects again.
        let socket = Socket::connect(daemon.address.parse().unwrap(), LIMIT).unwrap();
        let channel = runtime.block_on(channel::over(socket.into())).unwrap();
        let key = keys().of(Role::Admin).clone();
        let method = Method::at("/mooseng.v1.ChunkserverAdmin/ListQuarantine").unwrap();
        let body = pb::ListQuarantineRequest { after: Some(Default::default()), limit: 0 }.encode_to_vec();
        let client = Client::new(key.clone());
        let call =
            || runtime.block_on(client.unary(channel.clone(), Some(&key), method, body.clone().into()));
        call().unwrap();
        cluster.change(&daemon, edit);
        let status = call().unwrap_err();
        assert!(
            status.code() == tonic::Code::Unauthenticated && status.message().contains(expected),
            "{status}"
        );
    }
}
