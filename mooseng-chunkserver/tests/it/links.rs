//! The connections between two servers of a chain.

use std::collections::BTreeSet;
use std::io::IoSlice;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use mooseng_protocol::frame::{FLAG_ERROR, FLAG_REPLY, Header};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::transport::{FrameStream, FrameWriter, Socket};
use parking_lot::Mutex;

use crate::support::{Server, TIMEOUT, cluster, keys, pattern, read, start, token, write, write_request};

const PIECE: usize = 1 << 20;
/// A link that has not opened a connection after this many writes never will.
const WRITES_MAX: usize = 200;

/// A request at the next server.
struct Arrival {
    /// The number of its connection.
    connection: usize,
    header: Header,
    writer: Arc<Mutex<FrameWriter>>,
}

impl Arrival {
    fn answer(&self) {
        let header = Header { flags: FLAG_REPLY, deadline_ms: 0, ..self.header };
        self.writer.lock().send(header, &pb::Empty {}, &[]).unwrap();
    }
}

/// A next server whose requests the test answers.
struct Next {
    address: pb::ServerAddress,
    arrivals: Receiver<Arrival>,
}

/// A write that the next server has yet to answer.
struct Pending {
    client: FrameStream,
    id: u64,
    arrival: Arrival,
}

impl Pending {
    fn complete(mut self) -> usize {
        self.arrival.answer();
        self.client.receive_reply::<pb::WriteChunkRequest>(self.id, TIMEOUT).unwrap();
        self.arrival.connection
    }
}

impl Next {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (queue, arrivals) = sync_channel(64);
        std::thread::spawn(move || {
            for (connection, socket) in listener.incoming().enumerate() {
                let stream = FrameStream::new(Socket::accepted(socket.unwrap())).unwrap();
                let queue = queue.clone();
                std::thread::spawn(move || serve(stream, connection, &queue));
            }
        });
        Self { address: pb::ServerAddress { server: 2, address, region: String::new() }, arrivals }
    }

    fn chain(&self) -> Vec<pb::ServerAddress> {
        vec![self.address.clone()]
    }

    fn arrival(&self) -> Arrival {
        self.arrivals.recv_timeout(TIMEOUT).unwrap()
    }

    /// Starts a write of `length` bytes to the start of a chunk, and waits until it is here.
    fn begin(
        &self,
        mut client: FrameStream,
        chain: &[pb::ServerAddress],
        chunk: u64,
        length: usize,
    ) -> Pending {
        let bytes = vec![1; length];
        let request = write_request(&token(chunk, 1, 1, true), chunk, 0, &bytes, chain);
        let id = client.send(&request, &[IoSlice::new(&bytes)], TIMEOUT).unwrap();
        Pending { client, id, arrival: self.arrival() }
    }

    /// Writes until a piece of chunk 1 arrives on another connection than small writes do.
    fn begin_on_bulk_connection(&self, first: &Server) -> Pending {
        let small = self.begin(first.connect(), &self.chain(), 1, 1).complete();
        for _ in 0..WRITES_MAX {
            let pending = self.begin(first.connect(), &self.chain(), 1, PIECE);
            if pending.arrival.connection != small {
                return pending;
            }
            pending.complete();
        }
        panic!("bulk data shares the connection of small requests");
    }
}

fn serve(mut stream: FrameStream, connection: usize, queue: &SyncSender<Arrival>) {
    let hello = pb::HelloReply { cluster_id: cluster().into(), ..Default::default() };
    if stream.welcome(&keys(), mooseng_env::nonce(), |_| Ok(hello)).is_err() {
        return;
    }
    let (mut reader, writer) = stream.split();
    let writer = Arc::new(Mutex::new(writer));
    while let Ok(frame) = reader.receive() {
        reader.read_payload(&mut vec![0; frame.payload_length]).unwrap();
        queue.send(Arrival { connection, header: frame.header, writer: Arc::clone(&writer) }).unwrap();
    }
}

fn sync_request(chunk: u64, chain: Vec<pb::ServerAddress>) -> pb::SyncChunkRequest {
    pb::SyncChunkRequest { token: token(chunk, 1, 1, true), chunk, version: 1, chain, part: 0 }
}

#[test]
fn sync_passes_the_bulk_data_of_other_chunks_but_not_of_its_own() {
    let first = start(vec![]);
    let next = Next::start();
    next.begin(first.connect(), &next.chain(), 2, 1).complete();
    let mut bulk = next.begin_on_bulk_connection(&first);
    let own = bulk.client.send(&sync_request(1, next.chain()), &[], TIMEOUT).unwrap();

    let mut other = first.connect();
    for _ in 0..20 {
        let id = other.send(&sync_request(2, next.chain()), &[], TIMEOUT).unwrap();
        let sync = next.arrival();
        assert_ne!(sync.connection, bulk.arrival.connection);
        sync.answer();
        other.receive_reply::<pb::SyncChunkRequest>(id, TIMEOUT).unwrap();
    }
    assert!(next.arrivals.try_recv().is_err(), "a sync has passed the write that it covers");

    bulk.arrival.answer();
    bulk.client.receive_reply::<pb::WriteChunkRequest>(bulk.id, TIMEOUT).unwrap();
    let sync = next.arrival();
    assert_eq!(sync.header.kind, pb::SyncChunkRequest::KIND);
    sync.answer();
    bulk.client.receive_reply::<pb::SyncChunkRequest>(own, TIMEOUT).unwrap();
}

#[test]
fn bulk_data_spreads_over_several_connections() {
    let first = start(vec![]);
    let next = Next::start();
    let small = next.begin(first.connect(), &next.chain(), 1, 1).complete();
    for _ in 0..WRITES_MAX / 2 {
        let writes = [1, 2].map(|chunk| next.begin(first.connect(), &next.chain(), chunk, PIECE));
        let [one, other] = writes.map(Pending::complete);
        if BTreeSet::from([small, one, other]).len() == 3 {
            return;
        }
    }
    panic!("bulk data has at most one connection");
}

#[test]
fn chains_of_different_lengths_share_no_connection() {
    let first = start(vec![]);
    let next = Next::start();
    let longer = [next.chain(), next.chain()].concat();
    let short = next.begin(first.connect(), &next.chain(), 1, 1).complete();
    let long = next.begin(first.connect(), &longer, 2, 1).complete();
    assert_ne!(short, long);
}

#[test]
fn requests_of_an_old_client_keep_to_one_connection_along_the_chain() {
    let first = start(vec![]);
    let second = start(vec![]);
    let next = Next::start();
    let middle = pb::ServerAddress { server: 3, address: second.address(), region: String::new() };
    let chain = [middle, next.address.clone()];
    let mut connections = BTreeSet::new();
    for _ in 0..12 {
        let writes = [(1, 1), (2, PIECE), (3, PIECE)]
            .map(|(chunk, length)| next.begin(first.connect_as_old_client(), &chain, chunk, length));
        connections.extend(writes.map(Pending::complete));
    }
    assert_eq!(connections.len(), 1);
}

#[test]
fn pipelined_changes_of_any_size_apply_in_order_on_all_copies() {
    let servers = [start(vec![]), start(vec![]), start(vec![])];
    let address = |server: u32| {
        let address = servers[server as usize].address();
        pb::ServerAddress { server, address, region: String::new() }
    };
    let chain = [address(1), address(2)];
    let lease = token(7, 1, 1, true);
    let mut client = servers[0].connect();
    let mut expected = vec![0; 3 * PIECE];
    let end = write_request(&lease, 7, 3 * PIECE as u32 - 1, &[0], &chain);
    write(&mut client, &end, &[0]).unwrap();
    let shapes =
        [(0, PIECE), (2 * PIECE, PIECE), (9, 9), (PIECE, PIECE), (PIECE / 2, PIECE), (PIECE + 5, 4096)];
    for round in 0..6 {
        for (number, (offset, length)) in shapes.into_iter().enumerate() {
            let bytes = pattern(length, round * 8 + number as u8);
            let request = write_request(&lease, 7, offset as u32, &bytes, &chain);
            client.send(&request, &[IoSlice::new(&bytes)], TIMEOUT).unwrap();
            expected[offset..offset + length].copy_from_slice(&bytes);
        }
        let mut replies = 0;
        while replies < shapes.len() {
            let flags = client.reader().receive().unwrap().header.flags;
            assert_eq!(flags & FLAG_ERROR, 0);
            replies += usize::from(flags == FLAG_REPLY);
        }
        for server in &servers {
            for (number, piece) in expected.chunks(PIECE).enumerate() {
                let (_, found) =
                    read(&mut server.connect(), 7, 1, (number * PIECE) as u32, PIECE as u32).unwrap();
                assert!(found == piece, "round {round}, piece {number}");
            }
        }
    }
}
