//! Tests concurrent fetches from another server and their failure reports.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use mooseng_chunkserver::{ChunkServer, Config};
use mooseng_env::reserved_port::ReservedPort;
use mooseng_protocol::pb;

use crate::master::Master;
use crate::support::{Server, config, read, start, token, write, write_request};

fn copy(chunk: u64, version: u32, source: &str) -> pb::CopyChunk {
    let (token, source) = (token(chunk, 1, version, false), source.to_owned());
    pb::CopyChunk { chunk, version, source, token, ..Default::default() }
}

/// A server with 12 copies of 300,000 bytes.
fn source() -> Server {
    let source = start(vec![]);
    for chunk in 1..=12 {
        let bytes = vec![chunk as u8; 300_000];
        let request = write_request(&token(chunk, 1, 1, true), chunk, 0, &bytes, &[]);
        write(&mut source.connect(), &request, &bytes).unwrap();
    }
    source
}

#[test]
fn fetch_failures_are_reported_promptly_with_reason() {
    let source = source();
    let data = |disk: &str| source.dir.path().join(disk).join("02/0000000000000002.data");
    let data = ["disk-a", "disk-b"].map(data).into_iter().find(|path| path.exists()).unwrap();
    std::fs::OpenOptions::new().write(true).open(&data).unwrap().write_all_at(b"x", 250_000).unwrap();
    let unreachable = ReservedPort::new().unwrap();

    let mut master = Master::new();
    let server = start(vec![master.address()]);
    master.accept();
    master.next_report(3);
    master.push(&copy(1, 1, &source.address()));
    master.push(&copy(2, 1, &source.address()));
    master.push(&copy(3, 2, &source.address()));
    master.push(&copy(4, 1, &unreachable.address()));
    master.push(&copy(99, 1, &source.address()));
    let (mut present, mut failed) = (Vec::new(), BTreeMap::new());
    while present.len() + failed.len() < 5 {
        let report = master.next_report(3);
        present.extend(report.chunks.iter().map(|copy| (copy.chunk, copy.verified)));
        failed.extend(report.failed.into_iter().map(|it| (it.chunk, (it.reason(), it.source))));
    }
    assert_eq!(present, [(1, true)]);
    use pb::FetchFailureReason::{Damaged, Older, Other, Unreachable};
    let expected = [
        (2, (Damaged, source.address())),
        (3, (Older, source.address())),
        (4, (Unreachable, unreachable.address())),
        (99, (Other, source.address())),
    ];
    assert_eq!(failed, BTreeMap::from(expected));
    assert!(!data.exists(), "the source has moved it aside");
    assert!(read(&mut source.connect(), 2, 1, 250_000, 1).is_err());
    for disk in ["disk-a", "disk-b"] {
        let left = std::fs::read_dir(server.dir.path().join(disk).join("incoming")).unwrap();
        let left = left.filter(|file| file.as_ref().unwrap().file_name() != "probe").count();
        assert_eq!(left, 0, "failed fetches leave no files");
    }
    drop(master);
    server.server.stop();
}

#[test]
fn concurrent_fetches_respect_bandwidth_limit() {
    let source = source();
    let mut master = Master::new();
    let dir = tempfile::tempdir().unwrap();
    let config =
        Config { fetches: 3, fetch_bytes_per_s: 1_200_000, ..config(dir.path(), vec![master.address()]) };
    let server = Server { server: ChunkServer::start(config).unwrap(), dir };
    master.accept();
    master.next_report(3);
    let begun = Instant::now();
    // Send each command twice: a fetch in progress is not repeated.
    for chunk in (1..=12).chain(1..=12) {
        master.push(&copy(chunk, 1, &source.address()));
    }
    let mut present = BTreeMap::new();
    while present.len() < 12 {
        let report = master.next_report(3);
        assert!(report.failed.is_empty(), "{report:?}");
        present.extend(report.chunks.iter().map(|copy| (copy.chunk, copy.version)));
    }
    // Of 3.6 MB, one second's worth is burst, and no sleep follows the last pieces.
    assert!(begun.elapsed() >= Duration::from_millis(900), "{:?}", begun.elapsed());
    for chunk in 1..=12 {
        let got = read(&mut server.connect(), chunk, 1, 0, 300_000).unwrap().1;
        assert!(got.iter().all(|byte| *byte == chunk as u8), "chunk {chunk}");
    }
    drop(master);
    server.server.stop();
}
