//! Tests clones: copies of a chunk under another id.

use std::io::IoSlice;
use std::time::{Duration, Instant};

use mooseng_env::reserved_port::ReservedPort;
use mooseng_protocol::token::{Token, TokenKey};
use mooseng_protocol::{checksum, pb};
use mooseng_types::{ChunkId, ChunkVersion, ReplicaId, SessionId};

use crate::master::Master;
use crate::support::{Server, TIMEOUT, read, start, token, token_for, write, write_request};

fn content() -> Vec<u8> {
    (0..900_000u32).map(|at| (at % 251) as u8).collect()
}

fn put(server: &Server, chunk: u64, bytes: &[u8]) {
    write(&mut server.connect(), &write_request(&token(chunk, 1, 1, true), chunk, 0, bytes, &[]), bytes)
        .unwrap();
}

/// Returns the command that clones chunk 1 into `chunk`, at version 5.
fn clone(chunk: u64, length: u32, source: &str) -> pb::CopyChunk {
    let (token, source) = (token(1, 1, 1, false), source.to_owned());
    pb::CopyChunk {
        chunk,
        version: 5,
        source_chunk: 1,
        made_of: 1,
        length,
        source,
        token,
        ..Default::default()
    }
}

/// Returns a read-only token, which covers every shard of chunk 1.
fn token_for_all_shards() -> bytes::Bytes {
    let version = ChunkVersion::from_raw(1);
    let token = Token {
        part: ReplicaId::full_copy(ChunkId::from_raw(1)),
        base_version: version,
        version,
        read: true,
        write: false,
        create: false,
        session: SessionId::from_raw(0),
        expiry_unix_s: u64::MAX,
    };
    TokenKey::new(&[0x42; 32]).sign(&token).to_vec().into()
}

fn with_master() -> (Master, Server) {
    let mut master = Master::new();
    let server = start(vec![master.address()]);
    master.accept();
    master.next_report(3);
    (master, server)
}

/// Sends a command, and returns the clone's content, or `None` if it failed.
fn run(master: &mut Master, server: &Server, command: &pb::CopyChunk) -> Option<Vec<u8>> {
    run_counted(master, server, command).map(|(bytes, _)| bytes)
}

/// Like [`run`], and also returns the reported traffic from another cell.
fn run_counted(master: &mut Master, server: &Server, command: &pb::CopyChunk) -> Option<(Vec<u8>, u64)> {
    master.push(command);
    let mut traffic = 0;
    loop {
        let report = master.next_report(3);
        traffic += report.imported.iter().map(|it| it.bytes).sum::<u64>();
        if report.failed.iter().any(|it| it.chunk == command.chunk) {
            return None;
        }
        if report.chunks.iter().any(|it| (it.chunk, it.version) == (command.chunk, 5)) {
            let (reply, bytes) = read(&mut server.connect(), command.chunk, 5, 0, 1 << 20).unwrap();
            let id = ReplicaId::full_copy(ChunkId::from_raw(command.chunk));
            assert!(checksum::matches(id, 0, &bytes, &reply.checksums));
            return Some((bytes, traffic));
        }
    }
}

#[test]
fn clone_has_the_valid_bytes_of_exactly_one_version() {
    let ((mut master, server), bytes) = (with_master(), content());
    put(&server, 1, &bytes);
    let own = server.address();
    for (chunk, length) in [(2, 64 << 20), (3, 300_001), (4, 256 << 10), (5, 0)] {
        let got = run(&mut master, &server, &clone(chunk, length, &own)).unwrap();
        assert!(got == bytes[..bytes.len().min(length as usize)], "{length} bytes");
    }
    write(&mut server.connect(), &write_request(&token(1, 1, 2, false), 1, 0, b"new", &[]), b"new").unwrap();
    assert_eq!(run(&mut master, &server, &clone(6, 100, &own)), None, "a writer has changed the source");
    assert_eq!(run(&mut master, &server, &pb::CopyChunk { data_parts: 2, ..clone(7, 100, &own) }), None);
    drop(master);
    server.server.stop();
}

#[test]
fn import_falls_back_and_keeps_its_limit_within_a_chunk() {
    let ((mut master, server), source, bytes) = (with_master(), start(vec![]), content());
    put(&source, 1, &bytes);
    let closed = ReservedPort::new().unwrap();
    let fallbacks = vec![server.address(), source.address()];
    let command = pb::CopyChunk {
        fallbacks,
        is_import: true,
        bytes_per_s: 1 << 20,
        ..clone(2, 900_000, &closed.address())
    };
    let begun = Instant::now();
    assert!(run(&mut master, &server, &command).unwrap() == bytes);
    assert!(begun.elapsed() >= Duration::from_millis(750), "three pieces precede the last");
    drop(master);
    server.server.stop();
}

#[test]
fn import_receives_neither_holes_nor_what_its_base_has() {
    const BLOCK: u64 = 64 << 10;
    let ((mut master, server), source, mut bytes) = (with_master(), start(vec![]), content());
    put(&server, 8, &bytes[..899_900]);
    bytes[500_000] ^= 1;
    bytes[64 << 10..192 << 10].fill(0);
    put(&source, 1, &bytes);
    let import = |chunk, base| {
        let token = token(base, 1, 1, false);
        let base = Some(Box::new(pb::CopyChunk {
            source_chunk: base,
            token,
            ..clone(0, 899_900, &server.address())
        }));
        pb::CopyChunk { is_import: true, is_remote: true, base, ..clone(chunk, 900_000, &source.address()) }
    };
    // Chunk 9 does not exist.
    for (command, data) in [(import(2, 8), BLOCK + 100), (import(3, 9), 900_000 - 2 * BLOCK)] {
        let (got, traffic) = run_counted(&mut master, &server, &command).unwrap();
        assert!(got == bytes);
        assert_eq!(traffic, data + 15 * 32);
    }
    write(&mut source.connect(), &write_request(&token(1, 1, 2, false), 1, 0, b"new", &[]), b"new").unwrap();
    assert_eq!(run(&mut master, &server, &import(4, 8)), None, "a writer has changed the source");
    drop(master);
    server.server.stop();
}

#[test]
fn small_imports_fall_back_and_all_complete() {
    let ((mut master, server), source, bytes) = (with_master(), start(vec![]), content());
    put(&source, 1, &bytes[..9000]);
    // This server lacks the chunk, so each import falls back to the source.
    let import = |chunk| pb::CopyChunk {
        fallbacks: vec![source.address()],
        is_import: true,
        ..clone(chunk, 9000, &server.address())
    };
    let mut pending: std::collections::BTreeSet<u64> = (10..210).collect();
    pending.iter().for_each(|chunk| master.push(&import(*chunk)));
    while !pending.is_empty() {
        let report = master.next_report(3);
        assert_eq!(report.failed, []);
        pending.retain(|chunk| report.chunks.iter().all(|it| it.chunk != *chunk));
    }
    assert!(run(&mut master, &server, &import(2)).unwrap() == bytes[..9000]);
    let late = import(3);
    source.server.stop();
    assert_eq!(run(&mut master, &server, &pb::CopyChunk { made_of: 2, fallbacks: vec![], ..late }), None);
    drop(master);
    server.server.stop();
}

#[test]
fn clone_merges_shards_and_their_patch() {
    let ((mut master, server), source) = (with_master(), start(vec![]));
    let mut bytes = content()[..128 << 10].to_vec();
    for (index, shard) in (1..).zip(bytes.chunks(64 << 10)) {
        let id = ReplicaId::new(ChunkId::from_raw(1), index).unwrap();
        let request = pb::WriteChunkRequest {
            part: index.into(),
            checksums: checksum::of_range(id, 0, shard),
            ..write_request(&token_for(id, 1, 1, true), 1, 0, shard, &[])
        };
        source.connect().call(&request, &[IoSlice::new(shard)], TIMEOUT).unwrap();
    }
    put(&source, 9, &[7; 5000]);
    let patch = pb::PatchSource {
        addresses: vec![server.address(), source.address()],
        chunk: 9,
        version: 1,
        token: token(9, 1, 1, false),
        patched: mooseng_protocol::convert::ranges_to_wire(&std::iter::once(1000..5000).collect()),
        below_length: 128 << 10,
    };
    let parts = [3, 1, 2].map(|index| pb::PartSource { address: source.address(), index }).into();
    let command = pb::CopyChunk {
        data_parts: 2,
        parity_parts: 1,
        parts,
        patch: Some(patch),
        token: token_for_all_shards(),
        ..clone(2, 100_000, "")
    };
    bytes[1000..5000].fill(7);
    assert!(run(&mut master, &server, &command).unwrap() == bytes[..100_000]);

    // The clone is the base for the rest of the chunk, which ends in a hole.
    let base = pb::CopyChunk {
        source_chunk: 2,
        made_of: 5,
        token: token(2, 5, 5, false),
        ..clone(0, 100_000, &server.address())
    };
    let command =
        pb::CopyChunk { chunk: 3, length: 300_000, is_remote: true, base: Some(Box::new(base)), ..command };
    let (got, traffic) = run_counted(&mut master, &server, &command).unwrap();
    bytes.resize(300_000, 0);
    assert!(got == bytes);
    assert_eq!(traffic, (128 << 10) - 100_000 + 5 * 32);
    drop(master);
    server.server.stop();
}
