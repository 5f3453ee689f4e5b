//! A chunkserver and a scripted master.

use std::net::TcpListener;

use mooseng_protocol::frame::{FLAG_ERROR, FLAG_PUSH, FLAG_REPLY, Frame, Header};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::rpc_metrics::{ByteCounts, Snapshot};
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::{FrameStream, Socket};
use prost::Message;

use crate::support::{
    CLUSTER, TIMEOUT, cluster, hello, keys, pattern, read, start, token, write, write_request,
};

/// A scripted master that handles one request at a time.
pub(crate) struct Master {
    listener: TcpListener,
    stream: Option<FrameStream>,
    want_full_report: bool,
    /// Whether the format version allows containers.
    pub(crate) packing: bool,
}

impl Master {
    pub(crate) fn new() -> Self {
        Self {
            listener: TcpListener::bind("127.0.0.1:0").unwrap(),
            stream: None,
            want_full_report: true,
            packing: false,
        }
    }

    pub(crate) fn address(&self) -> String {
        self.listener.local_addr().unwrap().to_string()
    }

    /// Accepts a connection and answers its hello.
    pub(crate) fn accept(&mut self) {
        let mut stream = FrameStream::new(Socket::accepted(self.listener.accept().unwrap().0)).unwrap();
        let greet = |hello: &pb::Hello| {
            assert_eq!(hello.cluster_id, cluster());
            Ok(pb::HelloReply { cluster_id: cluster().into(), ..Default::default() })
        };
        let principal = stream.welcome(&keys(), mooseng_env::nonce(), greet).unwrap();
        assert_eq!(principal.role, Role::Chunkserver);
        stream.reader().set_timeout(Some(TIMEOUT)).unwrap();
        self.stream = Some(stream);
    }

    fn next(&mut self) -> Frame {
        self.stream.as_mut().unwrap().reader().receive().unwrap()
    }

    fn reply(&mut self, to: Header, flags: u16, body: &impl Message) {
        reply_to(self.stream.as_mut().unwrap(), to, flags, body);
    }

    pub(crate) fn push<R: Rpc>(&mut self, command: &R) {
        let header = Header { kind: R::KIND, flags: FLAG_PUSH, ..Header::default() };
        self.stream.as_mut().unwrap().writer().send(header, command, &[]).unwrap();
    }

    /// Replies as a follower until a heartbeat carries RPC metrics.
    fn next_rpc_metrics(&mut self) -> Snapshot {
        loop {
            let frame = self.next();
            match frame.header.kind {
                pb::RegisterServerRequest::KIND => {
                    self.reply(frame.header, 0, &pb::RegisterServerReply { server: 3 });
                }
                pb::HeartbeatRequest::KIND => {
                    self.reply(frame.header, 0, &pb::HeartbeatReply::default());
                    if let Some(rpc_metrics) = pb::HeartbeatRequest::decode(frame.body).unwrap().door {
                        return rpc_metrics.into();
                    }
                }
                kind => panic!("a chunkserver sent {kind:#x} to a follower"),
            }
        }
    }

    /// Replies as a leader until a report arrives.
    pub(crate) fn next_report(&mut self, server: u32) -> pb::ChunkReportRequest {
        loop {
            let frame = self.next();
            match frame.header.kind {
                pb::RegisterServerRequest::KIND => {
                    let request = pb::RegisterServerRequest::decode(frame.body).unwrap();
                    assert_eq!((request.uuid.len(), request.disks.len()), (16, 2));
                    self.reply(frame.header, 0, &pb::RegisterServerReply { server });
                }
                pb::HeartbeatRequest::KIND => {
                    let beat = pb::HeartbeatRequest::decode(frame.body).unwrap();
                    assert_eq!(beat.server, server);
                    assert!(beat.disks[0].total_bytes > 0 && !beat.disks[0].failed);
                    let want_full_report = std::mem::take(&mut self.want_full_report);
                    self.reply(
                        frame.header,
                        0,
                        &pb::HeartbeatReply {
                            leader: true,
                            want_full_report,
                            packing: self.packing,
                            ..Default::default()
                        },
                    );
                }
                pb::ChunkReportRequest::KIND => {
                    self.reply(frame.header, 0, &pb::ChunkReportReply {});
                    return pb::ChunkReportRequest::decode(frame.body).unwrap();
                }
                kind => panic!("a chunkserver sent {kind:#x} to a master"),
            }
        }
    }
}

fn reply_to(stream: &mut FrameStream, to: Header, flags: u16, body: &impl Message) {
    stream.writer().send(Header { flags: FLAG_REPLY | flags, ..to }, body, &[]).unwrap();
}

#[test]
fn server_registers_reports_and_executes_commands() {
    let mut master = Master::new();
    let source = start(vec![]);
    let bytes = pattern(2_345_678, 3);
    for (i, piece) in bytes.chunks(1 << 20).enumerate() {
        let request = write_request(&token(70, 4, 4, true), 70, (i << 20) as u32, piece, &[]);
        write(&mut source.connect(), &request, piece).unwrap();
    }

    let server = start(vec![master.address()]);
    master.accept();
    // The master is not the leader yet, so the server retries.
    let frame = master.next();
    assert_eq!(frame.header.kind, pb::RegisterServerRequest::KIND);
    let refusal = CallError::NotLeader { leader: None }.to_reply();
    master.reply(frame.header, FLAG_ERROR, &refusal);
    let full = master.next_report(3);
    assert!(full.full && full.last && full.chunks.is_empty());

    master.push(&pb::CopyChunk {
        chunk: 70,
        version: 4,
        source: source.address(),
        token: token(70, 4, 4, false),
        ..Default::default()
    });
    let report = master.next_report(3);
    assert!(!report.full);
    assert_eq!(
        report.chunks,
        [pb::CopyStatus { chunk: 70, version: 4, verified: true, ..Default::default() }]
    );
    let mut client = server.connect();
    let mut got = Vec::new();
    while got.len() < bytes.len() {
        got.extend(read(&mut client, 70, 4, got.len() as u32, 1 << 20).unwrap().1);
    }
    assert!(got == bytes);

    // A fetch fails if the source has another version.
    master.push(&pb::CopyChunk {
        chunk: 70,
        version: 5,
        source: source.address(),
        token: token(70, 4, 4, false),
        ..Default::default()
    });
    master.push(&pb::DeleteChunks { chunks: vec![70, 71], parts: vec![] });
    let mut lost = Vec::new();
    while lost.len() < 2 {
        let report = master.next_report(3);
        assert!(report.chunks.is_empty(), "{report:?}");
        lost.extend(report.lost);
    }
    lost.sort_unstable();
    assert_eq!(lost, [70, 71]);
    assert!(read(&mut client, 70, 4, 0, 1).is_err());

    // A new connection and leader get a full report under the same identity.
    drop(client);
    let request = write_request(&token(72, 1, 1, true), 72, 0, b"x", &[]);
    write(&mut server.connect(), &request, b"x").unwrap();
    master.stream = None;
    master.want_full_report = true;
    master.accept();
    let full = master.next_report(3);
    assert_eq!(full.chunks, [pb::CopyStatus { chunk: 72, version: 1, ..Default::default() }]);
    assert_eq!(CLUSTER.len(), 32);
    drop(master);
    server.server.stop();
}

#[test]
fn heartbeats_carry_rpc_counts_and_outcomes() {
    let mut master = Master::new();
    let server = start(vec![master.address()]);
    master.accept();
    assert_eq!(master.next_rpc_metrics(), Snapshot::default(), "no request has arrived yet");
    let mut client = server.connect();
    for _ in 0..3 {
        write(&mut client, &write_request(&token(5, 1, 1, true), 5, 0, b"bytes", &[]), b"bytes").unwrap();
    }
    // A read of a missing chunk fails.
    assert!(read(&mut client, 6, 1, 0, 1).is_err());
    assert!(read(&mut client, 5, 1, 0, 5).is_ok());
    let delete = pb::DeleteChunks { chunks: vec![5], parts: vec![] };
    assert!(matches!(client.call(&delete, &[], TIMEOUT), Err(CallError::Forbidden { .. })));
    let keys = Keyring::derive(&[9; 32]);
    let intruder = Caller::new(hello(Role::Client), keys.of(Role::Client).clone(), mooseng_env::nonce);
    assert!(FrameStream::connect(&server.address(), &intruder, TIMEOUT).is_err());
    // Every request that the client got a reply to is counted in the next metrics heartbeat.
    let rpc_metrics = std::iter::repeat_with(|| master.next_rpc_metrics())
        .find(|rpc_metrics| rpc_metrics.strangers > 0)
        .unwrap();
    let counts = |kind| {
        let row = rpc_metrics.of(kind).unwrap();
        assert!(row.max_us > 0 && row.percentile_us(99) > 0, "{row:?}");
        [row.requests, row.refused, row.failed, row.lost, row.in_flight()]
    };
    assert_eq!(counts(pb::WriteChunkRequest::KIND), [3, 0, 0, 0, 0]);
    assert_eq!(counts(pb::ReadChunkRequest::KIND), [2, 0, 1, 0, 0]);
    assert_eq!(counts(pb::DeleteChunks::KIND), [1, 1, 0, 0, 0]);
    assert_eq!((rpc_metrics.strangers, rpc_metrics.forbidden), (1, 1));
    assert_eq!(rpc_metrics.moved, ByteCounts { received: 15, sent: 5, shortcut: 0 });
    drop((client, master));
    server.server.stop();
}

#[test]
fn heartbeats_report_probes_of_disks_and_named_peers() {
    let (mut master, other) = (Master::new(), Master::new());
    let (server, peer) = (start(vec![master.address()]), start(vec![other.address()]));
    let named = pb::ServerAddress { server: 7, address: peer.address(), ..Default::default() };
    let masters = vec![master.address()];
    let reply = pb::HeartbeatReply { leader: true, masters, probe_peers: vec![named], ..Default::default() };
    master.accept();
    let began = std::time::Instant::now();
    loop {
        assert!(began.elapsed() < TIMEOUT, "no probe was reported");
        let frame = master.next();
        if frame.header.kind != pb::HeartbeatRequest::KIND {
            master.reply(frame.header, 0, &pb::RegisterServerReply { server: 3 });
            continue;
        }
        master.reply(frame.header, 0, &reply);
        let beat = pb::HeartbeatRequest::decode(frame.body).unwrap();
        let served = peer.server.rpc_metrics().snapshot().requests;
        if served.iter().any(|it| it.kind == pb::EchoRequest::KIND && it.refused == 0)
            && matches!(beat.peers[..], [pb::PeerLatency { server: 7, probe_ms: 1.. }])
            && beat.disks.iter().all(|disk| disk.probe_ms > 0)
            && server.dir.path().join("disk-a/incoming/probe").exists()
        {
            break;
        }
    }
    drop((master, other));
}
