//! Tests unauthenticated peers, and authenticated peers that exceed their role.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mooseng_env::stoppable_clock::StoppableClock;
use mooseng_protocol::frame::{self, FLAG_ERROR, FLAG_REPLY, Header};
use mooseng_protocol::handshake::{Caller, HANDSHAKE_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;

use crate::cluster::{LIMIT, TestCluster, caller, hello, saying};
use crate::failover::{mkdir, names, open_session};

/// Sends unexpected bytes to a master.
fn send(cluster: &TestCluster, bytes: &[u8]) -> TcpStream {
    let mut socket = TcpStream::connect(cluster.address(1)).unwrap();
    socket.set_read_timeout(Some(LIMIT)).unwrap();
    socket.write_all(bytes).unwrap();
    socket
}

/// Returns the bytes received until the master closes the connection.
fn read_until_closed(mut socket: TcpStream) -> Vec<u8> {
    let mut back = Vec::new();
    if let Err(error) = socket.read_to_end(&mut back) {
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    }
    back
}

fn request<R: Rpc>(request: &R) -> Vec<u8> {
    let header = Header { kind: R::KIND, request: 5, ..Header::default() };
    frame::encode(header, &request.encode_to_vec(), 0).unwrap()
}

fn refused(cluster: &TestCluster) -> (u64, u64) {
    let mut stream = FrameStream::connect(&cluster.address(1), &caller(Role::Admin), LIMIT).unwrap().0;
    let status = stream.call(&pb::ClusterStatusRequest {}, &[], LIMIT).unwrap();
    let metrics = status.door.unwrap();
    (metrics.strangers, metrics.forbidden)
}

#[test]
fn unauthenticated_peer_is_refused_and_counted() {
    let clock = Arc::<StoppableClock>::default();
    let cluster = TestCluster::with_clocks(&[Arc::clone(&clock)]);
    cluster.client().leader();
    let answer_to = |bytes: &[u8]| clock.while_stopped(|| read_until_closed(send(&cluster, bytes)));
    let keys = Keyring::derive(&[8; 32]);
    for role in Role::ALL {
        let outsider = Caller::new(hello(role), keys.of(role).clone(), mooseng_env::nonce);
        let error =
            clock.while_stopped(|| FrameStream::connect(&cluster.address(1), &outsider, LIMIT)).unwrap_err();
        assert!(matches!(&error, CallError::Rejected { message } if message.contains("key_file")), "{error}");
        assert!(!error.to_string().contains("master-1"), "{error}");
    }
    assert_eq!(refused(&cluster), (4, 0));
    let answer = answer_to(&[request(&pb::StatFsRequest {}), request(&pb::ClusterStatusRequest {})].concat());
    let mut answer = BytesMut::from(&answer[..]);
    let frame = frame::decode(&mut answer).unwrap().unwrap();
    assert_eq!((frame.header.request, frame.header.flags), (5, FLAG_REPLY | FLAG_ERROR));
    assert!(answer.is_empty(), "one refusal, and nothing for the second request");
    assert_eq!(answer_to(&[b'x'; 4096]), b"", "garbage is not answered");
    // Once the new cluster requires TLS, the plaintext request counts as denied instead.
    let refusal = CallError::from_reply(prost::Message::decode(frame.body).unwrap());
    let denied = u64::from(matches!(refusal, CallError::Denied { .. }));
    assert_eq!(refused(&cluster), (6 - denied, 0));
}

#[test]
fn handshake_times_out() {
    let clock = Arc::<StoppableClock>::default();
    let cluster = TestCluster::with_clocks(&[Arc::clone(&clock)]);
    cluster.client().leader();
    let (hello, margin) = (request(&hello(Role::Client)), Duration::from_millis(100));
    clock.while_stopped(|| {
        let sockets = [&b""[..], &hello[..40]].map(|said| send(&cluster, said));
        // The master accepts connections in order, so its reply shows that both handshakes have begun.
        assert_eq!(refused(&cluster), (0, 0));
        clock.advance(HANDSHAKE_MAX - margin);
        assert_eq!(refused(&cluster), (0, 0), "the peers have time left");
        clock.advance(margin);
        assert_eq!(sockets.map(read_until_closed), [b""; 2]);
    });
    assert_eq!(refused(&cluster), (2, 0));
}

#[test]
fn chunkserver_key_cannot_act_as_master() {
    let cluster = TestCluster::new(1);
    let keys = Keyring::derive(&[7; 32]);
    for (claimed, had) in [(Role::Master, Role::Chunkserver), (Role::Admin, Role::Client)] {
        let pretender = Caller::new(hello(claimed), keys.of(had).clone(), mooseng_env::nonce);
        let error = FrameStream::connect(&cluster.address(1), &pretender, LIMIT).unwrap_err();
        assert!(error.to_string().contains("not proved"), "{error}");
    }
    // A chunkserver is admitted under its own role, but cannot send master messages.
    let chunkserver = caller(Role::Chunkserver);
    let mut stream = FrameStream::connect(&cluster.address(1), &chunkserver, LIMIT).unwrap().0;
    let forbidden = |error: CallError| matches!(error, CallError::Forbidden { role: Role::Chunkserver, .. });
    assert!(forbidden(stream.call(&pb::RaftFrame::default(), &[], LIMIT).unwrap_err()));
    assert!(forbidden(stream.call(&pb::SnapshotBegin::default(), &[], LIMIT).unwrap_err()));
    assert_eq!(refused(&cluster), (2, 2));
}

#[test]
fn client_role_is_enforced() {
    let mut cluster = TestCluster::new(1);
    let other = cluster.start_another();
    let mut stream = FrameStream::connect(&cluster.address(1), &caller(Role::Client), LIMIT).unwrap().0;
    let remove = pb::RemoveMasterRequest { master: other.to_string(), dry_run: false };
    let error = stream.call(&remove, &[], LIMIT).unwrap_err();
    assert_eq!(error.to_string(), "a client must not send RemoveMasterRequest (0x504)");
    let add = pb::AddMasterRequest { master: other.to_string(), ..Default::default() };
    assert!(matches!(
        stream.call(&add, &[], LIMIT),
        Err(CallError::Forbidden { role: Role::Client, kind: 0x503 })
    ));
    let register = pb::RegisterServerRequest { uuid: vec![1; 16].into(), ..Default::default() };
    assert!(matches!(stream.call(&register, &[], LIMIT), Err(CallError::Forbidden { .. })));
    // The connection remains usable.
    let status = stream.call(&pb::ClusterStatusRequest {}, &[], LIMIT).unwrap();
    assert_eq!(status.door.unwrap().forbidden, 3);
}

#[test]
fn session_is_bound_to_its_client() {
    let cluster = TestCluster::new(1);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    client.call(&mkdir(session, 1, "mine")).unwrap();
    let other = saying(pb::Hello { client_id: vec![2; 16].into(), ..hello(Role::Client) });
    let mut stream = FrameStream::connect(&cluster.address(1), &other, LIMIT).unwrap().0;
    fn refused<R: Rpc>(stream: &mut FrameStream, request: &R) {
        let error = stream.call(request, &[], LIMIT).map(drop).unwrap_err();
        assert!(
            matches!(&error, CallError::Rejected { message } if message.contains("another client's")),
            "{error}"
        );
    }
    refused(&mut stream, &mkdir(session, 2, "theirs"));
    refused(&mut stream, &pb::CloseSessionRequest { meta: mkdir(session, 3, "").meta });
    refused(&mut stream, &pb::ResumeSessionRequest { session, list_follows: true, ..Default::default() });
    refused(&mut stream, &pb::OpenRequest { session, inode: 1, ..Default::default() });
    refused(&mut stream, &pb::ReleaseRequest { session, inodes: vec![1], number: 9 });
    refused(&mut stream, &pb::LocateRequest { session, inode: 1, ..Default::default() });
    let open = pb::OpenSessionRequest { client_id: vec![1; 16].into(), ..Default::default() };
    let error = stream.call(&open, &[], LIMIT).unwrap_err();
    assert!(error.to_string().contains("the id of its hello"), "{error}");
    // The owner can still use the session, also over another connection and after a master restart.
    client = cluster.client();
    client.call(&mkdir(session, 2, "mine too")).unwrap();
    let mut cluster = cluster;
    cluster.stop(1);
    cluster.start(1);
    client.call(&mkdir(session, 3, "still mine")).unwrap();
    let mut stream = FrameStream::connect(&cluster.address(1), &other, LIMIT).unwrap().0;
    refused(&mut stream, &mkdir(session, 4, "theirs"));
    assert_eq!(names(&mut client), ["mine", "mine too", "still mine"]);
}
