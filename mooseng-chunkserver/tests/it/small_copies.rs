//! Tests the repair of small copies in batches.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;

use mooseng_env::reserved_port::ReservedPort;
use mooseng_protocol::pb;

use crate::gathered::write_packed;
use crate::master::Master;
use crate::support::{Server, pattern, read, start, token, write, write_request};

const COPIES: u64 = 1024;
/// Its copy is longer than the hint.
const LONG: u64 = 300;
/// The source has no such copy.
const MISSING: u64 = 301;
/// Its source is down.
const UNREACHABLE: u64 = 302;

fn content(chunk: u64) -> Vec<u8> {
    pattern(if chunk == LONG { 1 << 20 } else { 5000 }, chunk as u8)
}

fn source() -> Server {
    let source = start(vec![]);
    let mut client = source.connect();
    let small = (1..=COPIES).filter(|chunk| ![LONG, MISSING].contains(chunk));
    let small: Vec<_> = small.map(|chunk| (chunk, content(chunk))).collect();
    for reservation in small.chunk_by(|one, next| (one.0 - 1) / 128 == (next.0 - 1) / 128) {
        write_packed(&mut client, &[], reservation[0].0, reservation).unwrap();
    }
    let request = write_request(&token(LONG, 1, 1, true), LONG, 0, &content(LONG), &[]);
    write(&mut client, &request, &content(LONG)).unwrap();
    source
}

/// Forwards the first connection to `target` until it ends, and refuses all others.
fn relay_once(listener: TcpListener, target: &str) {
    let (near, far) = (listener.accept().unwrap().0, TcpStream::connect(target).unwrap());
    drop(listener);
    thread::scope(|scope| {
        for (mut from, mut to) in [(&near, &far), (&far, &near)] {
            to.set_nodelay(true).unwrap();
            scope.spawn(move || (std::io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
        }
    });
}

#[test]
fn burst_shares_one_connection_and_failing_copies_fail_alone() {
    let (source, down) = (source(), ReservedPort::new().unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (relayed, target) = (listener.local_addr().unwrap().to_string(), source.address());
    let relay = thread::spawn(move || relay_once(listener, &target));
    let mut master = Master::new();
    master.packing = true;
    let server = start(vec![master.address()]);
    master.accept();
    master.next_report(3);
    for chunk in 1..=COPIES {
        let source = if chunk == UNREACHABLE { down.address() } else { relayed.clone() };
        let token = token(chunk, 1, 1, false);
        master.push(&pb::CopyChunk { chunk, version: 1, source, token, length: 4000, ..Default::default() });
    }
    let (mut verified, mut failed) = (BTreeSet::new(), BTreeMap::new());
    while verified.len() + failed.len() < COPIES as usize {
        let report = master.next_report(3);
        verified.extend(report.chunks.iter().filter(|copy| copy.verified).map(|copy| copy.chunk));
        failed.extend(report.failed.iter().map(|it| (it.chunk, it.reason())));
    }
    use pb::FetchFailureReason::{Other, Unreachable};
    assert_eq!(failed, [(MISSING, Other), (UNREACHABLE, Unreachable)].into());
    let mut client = server.connect();
    for chunk in verified {
        assert!(read(&mut client, chunk, 1, 0, 1 << 20).unwrap().1 == content(chunk), "{chunk}");
    }
    drop((client, server));
    relay.join().unwrap();
}
