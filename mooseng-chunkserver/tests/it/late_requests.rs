//! Forwarded requests that wait in the network while their sender fails, and arrive after their repetition.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use mooseng_chunkserver::ChunkServer;
use mooseng_protocol::pb;

use crate::support::{Server, TIMEOUT, config, read, start, token, write, write_request};

const CHUNK: u64 = 7;

/// A request on its way to the next server. Its sender has lost the connection, which that server does not know.
struct Delayed {
    bytes: Vec<u8>,
    connection: TcpStream,
    /// Receives a message when the server has replied or closed the connection.
    reaction: Receiver<()>,
}

impl Delayed {
    fn deliver(mut self) {
        self.connection.write_all(&self.bytes).unwrap();
        self.reaction.recv_timeout(TIMEOUT).unwrap();
    }
}

/// The network between two servers.
struct Relay {
    address: String,
    /// Whether the next request on the first connection is delayed.
    delays: Arc<AtomicBool>,
    delayed: Receiver<Delayed>,
}

impl Relay {
    fn start(next: &Server) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let target = next.address();
        let delays = Arc::<AtomicBool>::default();
        let (queue, delayed) = sync_channel(1);
        let mut switch = Arc::clone(&delays);
        std::thread::spawn(move || {
            while let Ok((sender, _)) = listener.accept() {
                let receiver = TcpStream::connect(&target).unwrap();
                // Later connections get a switch that stays off.
                let delays = std::mem::take(&mut switch);
                let queue = queue.clone();
                std::thread::spawn(move || relay(sender, receiver, delays, &queue));
            }
        });
        Self { address, delays, delayed }
    }

    fn chain(&self) -> Vec<pb::ServerAddress> {
        vec![pb::ServerAddress { server: 2, address: self.address.clone(), region: String::new() }]
    }

    /// Has `first` forward a truncation to three bytes, which stays in the network.
    fn delay_truncation(&self, first: &Server) -> Delayed {
        self.delays.store(true, Ordering::SeqCst);
        first.connect_as_old_client().call(&self.truncation(), &[], TIMEOUT).unwrap_err();
        self.delayed.recv_timeout(TIMEOUT).unwrap()
    }

    fn truncation(&self) -> pb::TruncateChunkRequest {
        let token = token(CHUNK, 1, 1, true);
        pb::TruncateChunkRequest { token, chunk: CHUNK, version: 1, length: 3, chain: self.chain(), part: 0 }
    }

    fn write(&self, first: &Server, offset: u32, bytes: &[u8]) {
        let request = write_request(&token(CHUNK, 1, 1, true), CHUNK, offset, bytes, &self.chain());
        write(&mut first.connect_as_old_client(), &request, bytes).unwrap();
    }
}

fn relay(
    mut sender: TcpStream,
    mut receiver: TcpStream,
    delays: Arc<AtomicBool>,
    queue: &SyncSender<Delayed>,
) {
    let (reacted, reaction) = sync_channel(1);
    let mut replies = receiver.try_clone().unwrap();
    let mut back = sender.try_clone().unwrap();
    let is_cut = Arc::clone(&delays);
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = replies.read(&mut buffer) {
            if is_cut.load(Ordering::SeqCst) || back.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        reacted.send(()).ok();
    });
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = sender.read(&mut buffer) {
        if delays.load(Ordering::SeqCst) {
            sender.shutdown(Shutdown::Both).unwrap();
            queue.send(Delayed { bytes: buffer[..length].to_vec(), connection: receiver, reaction }).unwrap();
            return;
        }
        if receiver.write_all(&buffer[..length]).is_err() {
            return;
        }
    }
}

/// Appends as a client before format version 22 does, which repeats a failed request under the same version. Returns the
/// next server's copy after the first request has arrived.
fn copy_after_late_truncation(between: impl FnOnce(&mut Server)) -> Vec<u8> {
    let mut first = start(vec![]);
    let next = start(vec![]);
    let relay = Relay::start(&next);
    relay.write(&first, 0, b"old");
    let late = relay.delay_truncation(&first);
    between(&mut first);
    first.connect_as_old_client().call(&relay.truncation(), &[], TIMEOUT).unwrap();
    relay.write(&first, 3, b"new");
    late.deliver();
    read(&mut next.connect(), CHUNK, 1, 0, 6).unwrap().1
}

#[test]
fn request_on_a_replaced_connection_undoes_no_write() {
    assert_eq!(copy_after_late_truncation(|_| {}), b"oldnew");
}

#[test]
fn request_from_before_a_restart_undoes_no_write() {
    let restart = |first: &mut Server| {
        first.server.stop();
        first.server = ChunkServer::start(config(first.dir.path(), vec![])).unwrap();
    };
    assert_eq!(copy_after_late_truncation(restart), b"oldnew");
}

#[test]
fn servers_of_one_name_keep_their_connections_to_the_next() {
    let senders = [start(vec![]), start(vec![])];
    let next = start(vec![]);
    let chain = [pb::ServerAddress { server: 2, address: next.address(), region: String::new() }];
    for round in 0..2 {
        for (chunk, sender) in (1..).zip(&senders) {
            let request = write_request(&token(chunk, 1, 1, true), chunk, round, b"x", &chain);
            write(&mut sender.connect_as_old_client(), &request, b"x").unwrap();
        }
    }
    assert_eq!(read(&mut next.connect(), 1, 1, 0, 2).unwrap().1, b"xx");
}
