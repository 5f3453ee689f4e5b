//! Tests the outbox on loopback sockets.

use std::io::Read as _;
use std::net::{TcpListener, TcpStream};
use std::path::Path;

use mooseng_env::{Disk, FsDisk, SystemClock, SystemEntropy};
use mooseng_protocol::checksum;
use mooseng_protocol::token::Token;
use mooseng_protocol::transport::{FrameStream, Socket};
use mooseng_types::{ChunkId, ChunkVersion, ClusterId, ReplicaId, SessionId};

use super::*;
use crate::identity::mark_disk;
use crate::store::{Chunk, ReadBytes, ReadRequest, Store, WriteDependency};

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);

fn token() -> Token {
    Token {
        part: ReplicaId::full_copy(ChunkId::from_raw(1)),
        base_version: ChunkVersion::from_raw(1),
        version: ChunkVersion::from_raw(1),
        read: true,
        write: true,
        create: true,
        session: SessionId::from_raw(1),
        expiry_unix_s: u64::MAX,
    }
}

/// The bytes of a copy on a real disk, to be sent from its file.
fn file_bytes(root: &Path) -> FileBytes {
    chunk_and_file_bytes(root).1
}

fn chunk_and_file_bytes(root: &Path) -> (Arc<Chunk>, FileBytes) {
    let disk: Arc<dyn Disk> = Arc::new(FsDisk);
    mark_disk(&*disk, &SystemEntropy, root, CLUSTER, CLUSTER).unwrap();
    let store = Store::open(vec![(disk, root.to_owned())], CLUSTER, 0, Arc::default()).unwrap();
    let chunk = store.find_or_place(token().part).unwrap();
    let (bytes, begun) = ([7; 100_000], Duration::from_secs(1));
    let sums = checksum::of_range(chunk.id(), 0, &bytes);
    chunk.write(begun, &token(), WriteDependency::Nothing, 0, &bytes, &sums).unwrap();
    let bytes = read_from_file(&chunk);
    (chunk, bytes)
}

fn read_from_file(chunk: &Arc<Chunk>) -> FileBytes {
    let request = ReadRequest {
        oldest: ChunkVersion::from_raw(1),
        offset: 0,
        length: 100_000,
        verify: false,
        intact: false,
        not_in_doubt: false,
    };
    match chunk.read(Duration::from_secs(10), &request, &BufferPool::new(0)).unwrap().bytes {
        ReadBytes::File(bytes) => bytes,
        other => panic!("{other:?}"),
    }
}

fn unconsumed(outbox: &Outbox) -> usize {
    outbox.lock().unconsumed.len()
}

#[test]
fn file_bytes_are_held_until_next_request_or_tcp_ack() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut receiver = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (_, writer) = FrameStream::new(Socket::accepted(listener.accept().unwrap().0)).unwrap().split();
    let rpc_metrics = Arc::<RpcMetrics>::default();
    let clock = Arc::new(SystemClock::default());
    let outbox = Arc::new(Outbox::new(writer, Arc::clone(&rpc_metrics), clock));
    let read = Header { kind: pb::ReadChunkRequest::KIND, ..Header::default() };
    let send = |name: &str| {
        let root = dir.path().join(name);
        std::fs::create_dir(&root).unwrap();
        let read = outbox.begin_request(read);
        outbox.reply(read, Reply::File(pb::ReadChunkReply::default(), file_bytes(&root)));
        // No other thread sends in this test.
        outbox.lock().busy = true;
        outbox.send_pending(false);
    };
    send("a");
    assert_eq!(unconsumed(&outbox), 1, "the socket refers to the file's pages");
    outbox.release_consumed(false);
    assert_eq!(unconsumed(&outbox), 1, "it had no time to read them");
    outbox.release_consumed(true);
    assert_eq!(unconsumed(&outbox), 0, "a new request releases the bytes");
    let sent = Instant::now();
    send("b");
    // Read all but what the receive buffer can hold.
    receiver.read_exact(&mut vec![0; 180_000]).unwrap();
    while unconsumed(&outbox) > 0 {
        outbox.release_consumed(false);
        assert!(sent.elapsed() < CONSUME_TIMEOUT, "the receiver has acknowledged the bytes");
    }
    assert!(sent.elapsed() >= CONSUMED_AFTER);
    let passed = &rpc_metrics.snapshot().requests[0];
    assert_eq!((passed.requests, passed.in_flight(), passed.errors()), (2, 0, 0));
}

#[test]
fn slow_receiver_does_not_block_writers() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    rustix::net::sockopt::set_socket_recv_buffer_size(&listener, 4096).unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    rustix::net::sockopt::set_socket_send_buffer_size(&socket, 4096).unwrap();
    let mut receiver = FrameStream::new(Socket::accepted(listener.accept().unwrap().0)).unwrap();
    let (_, writer) = FrameStream::new(Socket::accepted(socket)).unwrap().split();
    let clock = Arc::new(SystemClock::default());
    let outbox = Outbox::new(writer, Arc::default(), clock);
    let (chunk, bytes) = chunk_and_file_bytes(dir.path());
    let buffers = BufferPool::new(1 << 20);
    let reply = |bytes| {
        let read = outbox.begin_request(Header { kind: pb::ReadChunkRequest::KIND, ..Header::default() });
        outbox.reply_with_file(read, pb::ReadChunkReply::default(), bytes, &buffers).unwrap();
    };
    // The second reply waits in the queue when the first stalls.
    reply(bytes);
    reply(read_from_file(&chunk));
    outbox.close();
    std::thread::scope(|scope| {
        scope.spawn(|| outbox.send_until_closed());
        let sums = checksum::of_range(chunk.id(), 0, &[7]);
        let written =
            chunk.write(Duration::from_secs(20), &token(), WriteDependency::Nothing, 0, &[7], &sums);
        for _ in 0..2 {
            receiver.reader().receive().unwrap();
            let mut payload = vec![0; 100_000];
            receiver.reader().read_payload(&mut payload).unwrap();
            assert!(payload.iter().all(|byte| *byte == 7));
        }
        written.unwrap();
    });
}

#[test]
fn reply_that_meets_a_full_socket_does_not_block_writers() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    rustix::net::sockopt::set_socket_recv_buffer_size(&listener, 4096).unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    rustix::net::sockopt::set_socket_send_buffer_size(&socket, 4096).unwrap();
    let mut receiver = listener.accept().unwrap().0;
    let (_, writer) = FrameStream::new(Socket::accepted(socket)).unwrap().split();
    // The kernel makes room again until the receiver's buffer is full too.
    let mut filled = 0;
    loop {
        let sent = writer.socket().send_at_once(&[IoSlice::new(&[0; 4096])]).unwrap();
        filled += sent;
        if sent == 0 && !writer.socket().wait_writable(Duration::from_millis(300)).unwrap() {
            break;
        }
    }
    while let sent @ 1.. = writer.socket().send_at_once(&[IoSlice::new(&[0])]).unwrap() {
        filled += sent;
    }
    let outbox = Outbox::new(writer, Arc::default(), Arc::new(SystemClock::default()));
    let (chunk, bytes) = chunk_and_file_bytes(dir.path());
    let read = outbox.begin_request(Header { kind: pb::ReadChunkRequest::KIND, ..Header::default() });
    outbox.reply_with_file(read, pb::ReadChunkReply::default(), bytes, &BufferPool::new(0)).unwrap();
    outbox.close();
    std::thread::scope(|scope| {
        scope.spawn(|| outbox.send_until_closed());
        let sums = checksum::of_range(chunk.id(), 0, &[8]);
        let written =
            chunk.write(Duration::from_secs(20), &token(), WriteDependency::Nothing, 0, &[8], &sums);
        receiver.read_exact(&mut vec![0; filled]).unwrap();
        let mut receiver = FrameStream::new(Socket::accepted(receiver)).unwrap();
        let mut payload = vec![0; receiver.reader().receive().unwrap().payload_length];
        receiver.reader().read_payload(&mut payload).unwrap();
        assert!(payload == [7; 100_000], "the reply has the bytes from before the write");
        written.unwrap();
    });
}

#[test]
fn request_is_counted_once_on_reply_or_disconnect() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (_, writer) = FrameStream::new(Socket::accepted(listener.accept().unwrap().0)).unwrap().split();
    let rpc_metrics = Arc::<RpcMetrics>::default();
    let clock = Arc::new(SystemClock::default());
    let outbox = Outbox::new(writer, Arc::clone(&rpc_metrics), clock);
    let counts = || {
        let row = &rpc_metrics.snapshot().requests[0];
        (row.requests, row.refused, row.failed, row.lost, row.in_flight())
    };
    let begin = || outbox.begin_request(Header { kind: pb::SyncChunkRequest::KIND, ..Header::default() });
    let (done, failed, late) = (begin(), begin(), begin());
    outbox.reply(done, Reply::Sync);
    outbox.refuse(failed, &CallError::Unavailable { message: String::new() });
    outbox.send_pending(false);
    assert_eq!(counts(), (3, 0, 1, 0, 1));
    // One reply is queued when the connection fails; another is produced afterwards.
    outbox.lock_writer().socket().shutdown(Shutdown::Both).unwrap();
    let (sent, waits) = (begin(), begin());
    outbox.lock().busy = true;
    outbox.reply(sent, Reply::Sync);
    outbox.reply(waits, Reply::Sync);
    outbox.send_pending(false);
    assert_eq!(counts(), (5, 0, 1, 2, 1));
    outbox.reply(late, Reply::Sync);
    assert_eq!(counts(), (5, 0, 1, 3, 0));
    drop(peer);
}

#[test]
fn long_reply_never_blocks_its_producer() {
    const LENGTH: usize = 1 << 20;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let peer = Socket::accepted(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
    let (_, writer) = FrameStream::new(Socket::accepted(listener.accept().unwrap().0)).unwrap().split();
    let outbox = Outbox::new(writer, Arc::default(), Arc::new(SystemClock::default()));
    let content = |number: usize| (0..LENGTH).map(|at| ((at + number) % 251) as u8).collect::<Vec<_>>();
    let mut replies = 0;
    while outbox.lock().pending.len() < 2 {
        let mut buffer = BufferPool::new(0).take(LENGTH);
        buffer.copy_from_slice(&content(replies));
        let request = outbox.begin_request(Header::default());
        outbox.reply(request, Reply::Read(pb::ReadChunkReply::default(), Some((buffer, 7, LENGTH - 7))));
        replies += 1;
    }
    assert!(matches!(outbox.lock().pending[0].1, Reply::Remainder(..)), "the socket is full");
    outbox.close();
    std::thread::scope(|scope| {
        scope.spawn(|| outbox.send_until_closed());
        let (mut reader, _) = FrameStream::new(peer).unwrap().split();
        for number in 0..replies {
            let mut payload = vec![0; reader.receive().unwrap().payload_length];
            reader.read_payload(&mut payload).unwrap();
            assert!(payload == content(number)[7..], "reply {number}");
        }
    });
}
