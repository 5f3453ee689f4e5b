//! Both kinds of connection against a scripted peer on the loopback interface.

use std::io::{IoSlice, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use mooseng_types::FsError;
use prost::Message as _;

use super::{AcceptError, FrameStream, Mux, Socket, greet};
use crate::frame::{self, FLAG_ERROR, FLAG_PUSH, FLAG_REPLY, Header};
use crate::handshake::{Caller, HANDSHAKE_MAX, OPENING_MAX};
use crate::principal::{Keyring, Role};
use crate::rpc::Rpc;
use crate::status::CallError;
use crate::{PROTOCOL_VERSION, pb};

const SOON: Duration = Duration::from_secs(5);

fn hello() -> pb::Hello {
    let role = pb::Role::Client.into();
    pb::Hello {
        protocol_version: PROTOCOL_VERSION,
        role,
        cluster_id: vec![1; 16].into(),
        ..Default::default()
    }
}

fn keys() -> Keyring {
    Keyring::derive(&[7; 32])
}

fn caller() -> Caller {
    Caller::new(hello(), keys().of(Role::Client).clone(), || [1; 32])
}

/// Accepts one connection, answers its hello and hands it to `script`.
fn peer(script: impl FnOnce(FrameStream) + Send + 'static) -> (String, std::thread::JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let thread = std::thread::spawn(move || {
        let mut stream = FrameStream::new(Socket::accepted(listener.accept().unwrap().0)).unwrap();
        let known = stream.welcome(&keys(), [2; 32], |_| Ok(pb::HelloReply::default())).unwrap();
        assert_eq!(known.role, Role::Client);
        script(stream);
    });
    (address, thread)
}

fn reply(stream: &mut FrameStream, to: Header, flags: u16, body: &impl prost::Message, payload: &[u8]) {
    let header = Header { flags: FLAG_REPLY | flags, ..to };
    stream.writer().send(header, body, &[IoSlice::new(payload)]).unwrap();
}

#[test]
fn call_returns_payload_or_refusal() {
    let (address, thread) = peer(|mut stream| {
        let frame = stream.reader().receive().unwrap();
        let mut payload = vec![0; frame.payload_length];
        stream.reader().read_payload(&mut payload).unwrap();
        payload.reverse();
        reply(
            &mut stream,
            frame.header,
            0,
            &pb::ReadChunkReply { version: 3, ..Default::default() },
            &payload,
        );
        let frame = stream.reader().receive().unwrap();
        let refusal = CallError::Refused(FsError::NoSpace).to_reply();
        reply(&mut stream, frame.header, FLAG_ERROR, &refusal, b"");
    });
    let (mut stream, _) = FrameStream::connect(&address, &caller(), SOON).unwrap();
    let sent: Vec<u8> = (0..200_000u32).map(|i| i as u8).collect();
    let answer = stream.call(&pb::ReadChunkRequest::default(), &[IoSlice::new(&sent)], SOON).unwrap();
    assert_eq!(answer.version, 3);
    let mut back = vec![0; stream.reader().payload_left()];
    stream.reader().read_payload(&mut back).unwrap();
    back.reverse();
    assert_eq!(back, sent);
    let error = stream.call(&pb::ReadChunkRequest::default(), &[], SOON).unwrap_err();
    assert!(matches!(error, CallError::Refused(FsError::NoSpace)), "{error}");
    thread.join().unwrap();
}

#[test]
fn mux_handles_reordered_replies_and_pushes() {
    let (address, thread) = peer(|mut stream| {
        let first = stream.reader().receive().unwrap();
        let second = stream.reader().receive().unwrap();
        let push = Header { kind: pb::LeaderChanged::KIND, flags: FLAG_PUSH, ..Header::default() };
        stream.writer().send(push, &pb::LeaderChanged { leader_address: "there".into() }, &[]).unwrap();
        for frame in [second, first] {
            let request = pb::GetAttrRequest::decode(frame.body).unwrap();
            let attr = pb::Attr { inode: request.inode, ..Default::default() };
            reply(
                &mut stream,
                frame.header,
                0,
                &pb::AttrReply { attr: Some(attr), ..Default::default() },
                b"",
            );
        }
    });
    let (pushed, pushes) = sync_channel(4);
    let on_push = move |kind, body| pushed.send((kind, body)).unwrap();
    let (mux, _) = Mux::connect(&address, &caller(), SOON, on_push).unwrap();
    let (answered, answers) = sync_channel(1);
    mux.start(&pb::GetAttrRequest { inode: 1, ..Default::default() }, &[], move |reply| {
        answered.send(reply).unwrap()
    });
    let second = mux.call(&pb::GetAttrRequest { inode: 2, ..Default::default() }, &[], SOON).unwrap();
    assert_eq!(second.attr.unwrap().inode, 2);
    assert_eq!(answers.recv_timeout(SOON).unwrap().unwrap().attr.unwrap().inode, 1);
    let (kind, body) = pushes.recv_timeout(SOON).unwrap();
    assert_eq!(kind, pb::LeaderChanged::KIND);
    assert_eq!(pb::LeaderChanged::decode(body).unwrap().leader_address, "there");
    thread.join().unwrap();
}

#[test]
fn closed_connection_fails_pending_calls() {
    let (address, thread) = peer(|mut stream| drop(stream.reader().receive()));
    let (mux, _) = Mux::connect(&address, &caller(), SOON, |_, _| {}).unwrap();
    let error = mux.call(&pb::GetAttrRequest { inode: 1, ..Default::default() }, &[], SOON).unwrap_err();
    assert!(matches!(error, CallError::Transport(_)), "{error}");
    assert!(
        mux.call(&pb::GetAttrRequest { inode: 1, ..Default::default() }, &[], SOON)
            .unwrap_err()
            .is_retryable()
    );
    assert!(mux.is_closed());
    thread.join().unwrap();
}

#[test]
fn foreign_cluster_is_rejected() {
    let local = pb::HelloReply { cluster_id: vec![1; 16].into(), ..Default::default() };
    assert!(greet(&hello(), &local).is_ok());
    assert!(greet(&pb::Hello { cluster_id: vec![0; 16].into(), ..hello() }, &local).is_ok());
    let other = pb::Hello { cluster_id: vec![2; 16].into(), name: "mount".into(), ..hello() };
    assert!(greet(&other, &local).unwrap_err().to_string().contains("another cluster"));
}

#[test]
fn disjoint_versions_are_rejected_with_upgrade_hint() {
    let local = |versions: (u32, u32), level| pb::HelloReply {
        cluster_id: vec![1; 16].into(),
        name: "master-1".into(),
        level_lowest: versions.0,
        level_highest: versions.1,
        level,
        ..Default::default()
    };
    let remote = |lowest, highest| pb::Hello {
        name: "mount".into(),
        level_lowest: lowest,
        level_highest: highest,
        ..hello()
    };
    let refused = |hello: &pb::Hello, local: &pb::HelloReply| greet(hello, local).unwrap_err().to_string();
    assert!(greet(&remote(0, 0), &local((0, 0), 0)).is_ok(), "two nodes that predate format versions");
    assert!(greet(&remote(0, 0), &local((1, 2), 1)).is_ok());
    assert!(greet(&remote(1, 2), &local((2, 3), 2)).is_ok());
    assert!(
        refused(&remote(0, 0), &local((2, 3), 2)).ends_with("supports format versions 2 to 3: upgrade mount")
    );
    assert!(refused(&remote(4, 5), &local((2, 3), 2)).ends_with("upgrade master-1"));
    assert!(
        refused(&remote(1, 2), &local((2, 3), 3))
            .contains("the cluster has format version 3, and mount supports format versions 1 to 2")
    );
    assert!(refused(&remote(2, 2), &local((1, 2), 1)).contains("raise the cluster first"));
    assert!(refused(&remote(2, 1), &local((1, 2), 1)).contains("invalid range"));
}

/// Connects a peer that runs `behave`. Returns the accepting side's error and the bytes that the peer received.
fn unauthenticated_peer(behave: impl FnOnce(&mut TcpStream)) -> (AcceptError, Vec<u8>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let mut called = FrameStream::new(Socket::accepted(listener.accept().unwrap().0)).unwrap();
    behave(&mut socket);
    let started = Instant::now();
    let greet = |_: &pb::Hello| -> Result<pb::HelloReply, CallError> {
        panic!("an unauthenticated peer was greeted")
    };
    let refused = called.welcome(&keys(), [2; 32], greet).unwrap_err();
    assert!(started.elapsed() < HANDSHAKE_MAX + SOON, "{:?}", started.elapsed());
    drop(called);
    let mut sent = Vec::new();
    // Unread data causes a connection reset; the bytes received before it still count.
    drop(socket.read_to_end(&mut sent));
    (refused, sent)
}

#[test]
fn unauthenticated_peer_is_refused_or_timed_out() {
    let (silent, sent) = unauthenticated_peer(|_| {});
    assert!(matches!(silent, AcceptError::Stranger(CallError::Transport(_))), "{silent:?}");
    assert_eq!(sent, b"");
    let (garbage, sent) = unauthenticated_peer(|socket| socket.write_all(&[b'x'; 100]).unwrap());
    assert!(garbage.to_string().contains("receive from"), "{garbage}");
    assert_eq!(sent, b"");
    let send_request = |socket: &mut TcpStream| {
        let header = Header { kind: pb::GetAttrRequest::KIND, request: 5, ..Header::default() };
        let request = pb::GetAttrRequest { inode: 1, ..Default::default() }.encode_to_vec();
        socket.write_all(&frame::encode(header, &request, 0).unwrap()).unwrap();
    };
    let (_, sent) = unauthenticated_peer(send_request);
    let answer = frame::decode(&mut sent[..].into()).unwrap().unwrap();
    assert_eq!((answer.header.request, answer.header.flags), (5, FLAG_REPLY | FLAG_ERROR));
}

#[test]
fn unauthenticated_peer_is_limited_to_hello_size() {
    let header = Header { kind: pb::Hello::KIND, ..Header::default() };
    let long = frame::encode(header, &vec![0; OPENING_MAX + 1], 0).unwrap();
    let (refused, _) = unauthenticated_peer(|socket| socket.write_all(&long[..100]).unwrap());
    assert!(matches!(refused, AcceptError::Stranger(_)), "{refused:?}");
    let has_timed_out = matches!(
        refused,
        AcceptError::Stranger(CallError::Transport(crate::status::TransportError::TimedOut { .. }))
    );
    assert!(!has_timed_out, "the rest of the body was awaited");
}

#[test]
fn call_outlasts_its_timeout_while_the_request_is_being_received() {
    const TIMEOUT: Duration = Duration::from_secs(2);
    const STEPS: u32 = 32;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    rustix::net::sockopt::set_socket_recv_buffer_size(&listener, 4096).unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    // The whole request fits into the send buffer, so the caller waits for the reply from the start.
    rustix::net::sockopt::set_socket_send_buffer_size(&socket, 200_000).unwrap();
    let mut stream = FrameStream::new(Socket::accepted(socket)).unwrap();
    let mut server = FrameStream::new(Socket::accepted(listener.accept().unwrap().0)).unwrap();
    let payload = vec![1; STEPS as usize * 5000];
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let frame = server.reader().receive().unwrap();
            for _ in 0..STEPS {
                std::thread::park_timeout(2 * TIMEOUT / STEPS);
                server.reader().read_payload(&mut [0; 5000]).unwrap();
            }
            server.writer().send_progress_report(frame.header).unwrap();
            reply(&mut server, frame.header, 0, &pb::WriteChunkReply {}, &[]);
        });
        stream.call(&pb::WriteChunkRequest::default(), &[IoSlice::new(&payload)], TIMEOUT).unwrap();
    });
    let unanswered = stream.call(&pb::WriteChunkRequest::default(), &[], TIMEOUT / 2);
    assert!(matches!(unanswered, Err(CallError::Transport(crate::status::TransportError::TimedOut { .. }))));
}

#[test]
fn undelivered_data_ends_with_a_discarding_socket() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let mut receiver = listener.accept().unwrap().0;
    sender.set_nonblocking(true).unwrap();
    let mut sent = 0;
    while let Ok(length) = sender.write(&[1; 8192]) {
        sent += length;
    }
    let socket = Socket::accepted(sender);
    socket.discard_on_close().unwrap();
    drop(socket);
    let mut received = Vec::new();
    let error = receiver.read_to_end(&mut received).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    assert!(received.len() < sent);
}
