//! Tests of the gateway and the client, against a small framed server.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use mooseng_types::ClusterId;
use mooseng_types::format_version::SUPPORTED;
use prost::Message as _;

use super::gateway::CONNECTIONS_MAX;
use super::*;
use crate::frame::{FLAG_ERROR, FLAG_REPLY, Header};
use crate::pb;
use crate::principal::{Keyring, Role};
use crate::status::{CallError, TransportError};
use crate::transport::{FrameStream, Socket};

const LIMIT: Duration = Duration::from_secs(30);
/// The HTTP/2 preface and an empty SETTINGS frame.
const OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

fn keys() -> Keyring {
    Keyring::derive(&[7; 32])
}

/// A chunkserver that lists the copy after which it is asked to list, and refuses to list from the start.
struct Daemon {
    address: String,
    listener: Arc<TcpListener>,
    thread: Option<JoinHandle<()>>,
}

impl Daemon {
    fn start(has_gateway: bool) -> Self {
        let listener = Arc::new(TcpListener::bind("127.0.0.1:0").unwrap());
        let (address, accepting) = (listener.local_addr().unwrap().to_string(), Arc::clone(&listener));
        let thread = std::thread::spawn(move || {
            let relay = Relay::new(CHUNKSERVER_ADMIN, &keys(), SUPPORTED, Arc::default(), || [1; 32]);
            let gateway = has_gateway.then(|| Gateway::new(relay));
            while let Ok((socket, _)) = accepting.accept() {
                serve(Arc::new(Socket::accepted(socket)), gateway.as_ref());
            }
        });
        Self { address, listener, thread: Some(thread) }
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

fn serve(socket: Arc<Socket>, gateway: Option<&Gateway>) {
    let mut stream = FrameStream::new(Arc::clone(&socket)).unwrap();
    let greeting = pb::HelloReply::new("server", ClusterId::from_bytes([1; 16]), SUPPORTED);
    let Ok(principal) = stream.welcome(&keys(), [2; 32], |_| Ok(greeting)) else {
        let received = stream.reader().buffered();
        return gateway.filter(|_| is_http2(received)).map_or((), |it| it.adopt(socket, received));
    };
    assert_eq!(principal.role, Role::Admin);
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
    let daemon = Daemon::start(true);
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
fn other_roles_and_services_are_refused_finally() {
    let daemon = Daemon::start(true);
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
    assert!(matches!(Daemon::start(false).list(Role::Admin, None), Err(ClientError::NotGrpc)));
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
    let daemon = Daemon::start(true);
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
