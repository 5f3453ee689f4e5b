//! Servers that hang, and servers that are only slow.

use std::io::IoSlice;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mooseng_protocol::frame::{FLAG_PUSH, FLAG_REPLY, Header};
use mooseng_protocol::pb;
use mooseng_protocol::transport::{FrameStream, Socket};
use mooseng_types::ChunkCause;

use crate::master::Master;
use crate::support::{Server, TIMEOUT, cluster, fault, keys, pattern, start, token, write, write_request};

/// A downstream server that hangs on demand, and otherwise replies after `delay_ms`.
struct Next {
    address: String,
    hangs: Arc<AtomicBool>,
    delay_ms: Arc<AtomicU64>,
}

impl Next {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (hangs, delay_ms) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let (for_thread, delay) = (Arc::clone(&hangs), Arc::clone(&delay_ms));
        std::thread::spawn(move || {
            let mut kept = Vec::new();
            while let Ok((socket, _)) = listener.accept() {
                if for_thread.load(Ordering::Relaxed) {
                    // Accept without replying, as the kernel does for a stopped process.
                    kept.push(socket);
                    continue;
                }
                let (hangs, delay) = (Arc::clone(&for_thread), Arc::clone(&delay));
                let stream = FrameStream::new(Socket::accepted(socket)).unwrap();
                std::thread::spawn(move || serve(stream, &hangs, &delay));
            }
        });
        Self { address, hangs, delay_ms }
    }

    fn chain(&self) -> Vec<pb::ServerAddress> {
        vec![pb::ServerAddress { server: 2, address: self.address.clone(), region: String::new() }]
    }
}

fn serve(mut stream: FrameStream, hangs: &AtomicBool, delay_ms: &AtomicU64) {
    let hello = pb::HelloReply { cluster_id: cluster().into(), ..Default::default() };
    if stream.welcome(&keys(), mooseng_env::nonce(), |_| Ok(hello)).is_err() {
        return;
    }
    while let Ok(frame) = stream.reader().receive() {
        while hangs.load(Ordering::Relaxed) {
            std::thread::park_timeout(Duration::from_millis(10));
        }
        let header = Header { flags: FLAG_REPLY, deadline_ms: 0, ..frame.header };
        let until = Instant::now() + Duration::from_millis(delay_ms.load(Ordering::Relaxed));
        while Instant::now() < until {
            std::thread::park_timeout(Duration::from_millis(10));
        }
        if stream.writer().send(header, &pb::SyncChunkReply {}, &[]).is_err() {
            return;
        }
    }
}

/// Returns who is blamed when the name of the next server, number 2, has no address.
fn blamed_for_unknown_name(first: &Server) -> u32 {
    let lease = token(7, 1, 1, true);
    // The resolver refuses a name with an empty label without asking a name server.
    let chain = [pb::ServerAddress { server: 2, address: "next..invalid:1".into(), region: String::new() }];
    let error = write(&mut first.connect(), &write_request(&lease, 7, 0, b"x", &chain), b"x").unwrap_err();
    let (server, cause) = fault(&error).unwrap();
    assert_eq!(cause, ChunkCause::Unreachable);
    server
}

#[test]
fn server_that_has_found_no_master_takes_the_blame_for_an_unknown_name() {
    assert_ne!(blamed_for_unknown_name(&start(vec![])), 2);
}

#[test]
fn server_that_has_found_a_master_blames_the_next_one_for_its_unknown_name() {
    let mut master = Master::new();
    let first = start(vec![master.address()]);
    master.accept();
    master.next_report(3);
    assert_eq!(blamed_for_unknown_name(&first), 2);
}

#[test]
fn hung_server_is_named_before_client_timeout() {
    let (first, next) = (start(vec![]), Next::start());
    let lease = token(7, 1, 1, true);
    let mut client = first.connect();
    write(&mut client, &write_request(&lease, 7, 0, b"x", &next.chain()), b"x").unwrap();
    next.hangs.store(true, Ordering::Relaxed);
    // More than the sockets between the two hold: the server is stuck in sending, too.
    let bytes = pattern(1 << 20, 3);
    let mut streams: Vec<_> = (0..12).map(|_| first.connect()).collect();
    let errors: Vec<_> = std::thread::scope(|scope| {
        let (lease, chain, bytes) = (&lease, next.chain(), &bytes);
        let writes: Vec<_> = streams
            .iter_mut()
            .map(|stream| {
                let request = write_request(lease, 7, 0, bytes, &chain);
                scope.spawn(move || write(stream, &request, bytes).unwrap_err())
            })
            .collect();
        writes.into_iter().map(|write| write.join().unwrap()).collect()
    });
    let count = |reason: &str| errors.iter().filter(|error| error.to_string().contains(reason)).count();
    assert_eq!(count("the request timed out"), 0, "{errors:?}");
    assert!(count("has stopped responding") > 0, "no probe found the server silent: {errors:?}");
    assert!(errors.iter().any(|error| fault(error) == Some((2, ChunkCause::Silent))));
    for error in &errors {
        let (server, cause) = fault(error).unwrap();
        assert_eq!(server, 2, "{error}");
        assert!(matches!(cause, ChunkCause::Silent | ChunkCause::Unreachable), "{error}");
    }
    // The server resumes, and so does the chain.
    next.hangs.store(false, Ordering::Relaxed);
    for _ in 0..50 {
        if write(&mut client, &write_request(&lease, 7, 0, b"y", &next.chain()), b"y").is_ok() {
            return;
        }
    }
    panic!("the next server is not tried again");
}

#[test]
fn progress_of_a_later_link_is_reported_upstream() {
    let first = start(vec![]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let chain = [pb::ServerAddress { server: 2, address, region: String::new() }];
    let mut client = first.connect();
    let request = write_request(&token(7, 1, 1, true), 7, 0, b"x", &chain);
    let id = client.send(&request, &[IoSlice::new(b"x")], TIMEOUT).unwrap();
    let mut next = FrameStream::new(Socket::accepted(listener.accept().unwrap().0)).unwrap();
    let hello = pb::HelloReply { cluster_id: cluster().into(), ..Default::default() };
    next.welcome(&keys(), mooseng_env::nonce(), |_| Ok(hello)).unwrap();
    let forwarded = next.reader().receive().unwrap().header;
    client.reader().set_timeout(Some(TIMEOUT)).unwrap();
    // A report is passed on in each check, four times a second. No server answers probes here.
    for _ in 0..12 {
        next.writer().send_progress_report(forwarded).unwrap();
        let report = client.reader().receive().unwrap().header;
        assert_eq!((report.flags, report.request), (FLAG_PUSH, id));
    }
    next.writer().send(Header { flags: FLAG_REPLY, ..forwarded }, &pb::WriteChunkReply {}, &[]).unwrap();
    client.receive_reply::<pb::WriteChunkRequest>(id, TIMEOUT).unwrap();
}

#[test]
fn slow_sync_is_not_reported_as_silent() {
    let log = tempfile::NamedTempFile::new().unwrap();
    tracing_subscriber::fmt()
        .with_env_filter("warn")
        .with_ansi(false)
        .with_writer(log.reopen().unwrap())
        .init();
    let (first, next) = (start(vec![]), Next::start());
    let lease = token(7, 1, 1, true);
    let mut client = first.connect();
    write(&mut client, &write_request(&lease, 7, 0, b"x", &next.chain()), b"x").unwrap();
    next.delay_ms.store(5000, Ordering::Relaxed);
    let sync = pb::SyncChunkRequest { token: lease, chunk: 7, version: 1, chain: next.chain(), part: 0 };
    client.call(&sync, &[], TIMEOUT).unwrap();
    let log = std::fs::read_to_string(log.path()).unwrap();
    // On a busy machine, a warning about the disk may come first and suppress the other.
    assert!(log.contains("waited_for=next server 2") || log.contains("waited_for=disk"), "{log}");
}
