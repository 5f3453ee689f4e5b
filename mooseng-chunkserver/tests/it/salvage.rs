//! Tests copies with damaged blocks: reads, reports to the leader, and a repair that combines them.

use std::os::unix::fs::FileExt as _;

use mooseng_chunkserver::ChunkServer;
use mooseng_protocol::pb;
use mooseng_types::ChunkCause;

use crate::master::Master;
use crate::support::{Server, config, fault, pattern, read, start, token, write, write_request};

const BLOCK: u32 = 64 << 10;
const LENGTH: usize = 1_000_000;

/// A server whose copy of chunk 5 is still dirty, and has a flipped bit in each of these blocks.
fn server_with_damage(masters: Vec<String>, blocks: &[u32]) -> Server {
    let (server, bytes) = (start(masters), pattern(LENGTH, 1));
    write(&mut server.connect(), &write_request(&token(5, 1, 1, true), 5, 0, &bytes, &[]), &bytes).unwrap();
    let paths =
        ["disk-a", "disk-b"].map(|disk| server.dir.path().join(disk).join("05/0000000000000005.data"));
    let path = paths.into_iter().find(|path| path.exists()).unwrap();
    let file = std::fs::File::options().write(true).open(path).unwrap();
    for at in blocks.iter().map(|block| block * BLOCK + 7) {
        file.write_all_at(&[bytes[at as usize] ^ 1], at.into()).unwrap();
    }
    server
}

fn expect_damaged(server: &Server, block: u32) {
    let error = read(&mut server.connect(), 5, 1, block * BLOCK, 100).unwrap_err();
    assert_eq!(fault(&error), Some((0, ChunkCause::Damaged)), "{error}");
}

fn expect_all_but(server: &Server, bad: u32) {
    for (block, bytes) in (0..).zip(pattern(LENGTH, 1).chunks(BLOCK as usize)) {
        if block == bad {
            expect_damaged(server, block);
        } else {
            assert!(
                read(&mut server.connect(), 5, 1, block * BLOCK, BLOCK).unwrap().1 == bytes,
                "block {block}"
            );
        }
    }
}

#[test]
fn intact_blocks_stay_readable_and_reported_across_restart() {
    let server = server_with_damage(vec![], &[3]);
    expect_damaged(&server, 3);
    expect_all_but(&server, 3);
    assert!(read(&mut server.connect(), 5, 2, 0, 100).is_err(), "a reader of a later version");

    let (Server { server, dir }, mut master) = (server, Master::new());
    drop(server);
    let server =
        Server { server: ChunkServer::start(config(dir.path(), vec![master.address()])).unwrap(), dir };
    master.accept();
    let damaged = |bad_blocks| vec![pb::DamagedReplica { chunk: 5, index: 0, version: 1, bad_blocks }];
    let report = master.next_report(3);
    assert_eq!((report.full, report.chunks, report.damaged), (true, vec![], damaged(vec![])));
    expect_all_but(&server, 3);
    let report = master.next_report(3);
    assert_eq!((report.lost, report.damaged), (vec![5], damaged(vec![3])));
}

/// Returns a new server's report after it fetches the copy from two servers with these bad blocks.
fn repair(first: &[u32], second: &[u32]) -> (Server, pb::ChunkReportRequest) {
    let sources = [first, second].map(|blocks| server_with_damage(vec![], blocks));
    let mut master = Master::new();
    let target = start(vec![master.address()]);
    master.accept();
    master.next_report(3);
    let (source, fallbacks) = (sources[0].address(), vec![sources[1].address()]);
    let token = token(5, 1, 1, false);
    master.push(&pb::CopyChunk { chunk: 5, version: 1, source, fallbacks, token, ..Default::default() });
    let report = master.next_report(3);
    (target, report)
}

#[test]
fn repair_combines_copies_damaged_in_adjacent_blocks() {
    let (target, report) = repair(&[0, 2, 9, 15], &[1, 3, 14]);
    assert_eq!((report.chunks.len(), report.failed), (1, vec![]));
    assert!(read(&mut target.connect(), 5, 1, 0, 1 << 20).unwrap().1 == pattern(LENGTH, 1));
}

#[test]
fn repair_fails_if_block_is_damaged_in_every_copy() {
    let (_, report) = repair(&[2, 9], &[9]);
    assert_eq!(report.chunks, []);
    assert_eq!(report.failed[0].reason(), pb::FetchFailureReason::Damaged);
}
