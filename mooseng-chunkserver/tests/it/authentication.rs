//! Tests unauthenticated peers, and requests that a peer's role does not allow.

use std::io::{IoSlice, Read as _, Write as _};
use std::net::TcpStream;

use mooseng_protocol::frame::{FLAG_ERROR, Header};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;
use mooseng_protocol::{pb, rpc};

use crate::support::{TIMEOUT, caller, hello, read, start, token, write, write_request};

#[test]
fn unauthenticated_peer_is_refused_and_counted() {
    let server = start(vec![]);
    let keys = Keyring::derive(&[8; 32]);
    for role in Role::ALL {
        let intruder = Caller::new(hello(role), keys.of(role).clone(), mooseng_env::nonce);
        let error = FrameStream::connect(&server.address(), &intruder, TIMEOUT).unwrap_err();
        assert!(matches!(&error, CallError::Rejected { message } if message.contains("key_file")), "{error}");
    }
    let mut silent = TcpStream::connect(server.address()).unwrap();
    let mut garbage = TcpStream::connect(server.address()).unwrap();
    garbage.write_all(&[b'x'; 4096]).unwrap();
    // Only the handshake's timeout closes the silent connection.
    for socket in [&mut garbage, &mut silent] {
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let read = socket.read(&mut [0; 100]).map_err(|error| error.kind());
        assert!(matches!(read, Ok(0) | Err(std::io::ErrorKind::ConnectionReset)), "{read:?}");
    }
    server.server.stop();
    assert_eq!(server.server.rpc_metrics().snapshot().strangers, 6);
}

#[test]
fn chunk_requests_need_client_or_chunkserver_role() {
    let server = start(vec![]);
    let request = write_request(&token(1, 1, 1, true), 1, 0, b"x", &[]);
    for role in [Role::Master, Role::Admin] {
        let mut stream = FrameStream::connect(&server.address(), &caller(role), TIMEOUT).unwrap().0;
        for _ in 0..2 {
            let error = stream.call(&request, &[IoSlice::new(b"x")], TIMEOUT).unwrap_err();
            assert!(matches!(error, CallError::Forbidden { role: refused, kind: 0x401 } if refused == role));
        }
    }
    assert_eq!(server.server.rpc_metrics().snapshot().forbidden, 4);
    for role in [Role::Client, Role::Chunkserver] {
        let mut stream = FrameStream::connect(&server.address(), &caller(role), TIMEOUT).unwrap().0;
        write(&mut stream, &request, b"x").unwrap();
        assert_eq!(read(&mut stream, 1, 1, 0, 1).unwrap().1, b"x");
        // No role may send master commands over an incoming connection.
        let error =
            stream.call(&pb::DeleteChunks { chunks: vec![1], parts: vec![] }, &[], TIMEOUT).unwrap_err();
        assert!(matches!(error, CallError::Forbidden { .. }), "{error}");
    }
}

#[test]
fn every_request_from_every_wrong_role_is_refused_and_counted() {
    let (server, mut count) = (start(vec![]), 0);
    for role in Role::ALL {
        let mut stream = FrameStream::connect(&server.address(), &caller(role), TIMEOUT).unwrap().0;
        for &kind in rpc::KINDS.iter().filter(|kind| !rpc::senders(**kind).contains(&role)) {
            count += 1;
            stream
                .writer()
                .send(Header { kind, request: count, ..Header::default() }, &pb::Empty {}, &[])
                .unwrap();
            let reply = stream.reader().receive_within(TIMEOUT).unwrap();
            assert_ne!(reply.header.flags & FLAG_ERROR, 0, "{role} sent {}", rpc::name(kind));
            assert_eq!(server.server.rpc_metrics().snapshot().forbidden, count);
        }
    }
}

#[test]
fn unauthenticated_flood_does_not_block_clients() {
    let server = start(vec![]);
    let flood: Vec<_> = (0..400).map(|_| TcpStream::connect(server.address()).unwrap()).collect();
    let mut client = server.connect();
    let request = write_request(&token(1, 1, 1, true), 1, 0, b"x", &[]);
    write(&mut client, &request, b"x").unwrap();
    drop(flood);
}
