//! Tests packed and multi-extent writes from the request to the disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::{BufferPool, Disk, MemoryDisk, SystemEntropy};
use mooseng_protocol::checksum;
use mooseng_protocol::token::{Token, TokenKey};
use mooseng_types::{ClusterId, SessionId};

use super::*;
use crate::identity::mark_disk;
use crate::service::request::{Request, Tokens, Work};
use crate::store::{ReadBytes, ReadRequest};

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
const ROOT: &str = "/disk";
const NOW_UNIX_S: u64 = 50;
const RESERVATION: ReservationToken = ReservationToken {
    first: ChunkId::from_raw(100),
    count: 256,
    version: ChunkVersion::from_raw(1),
    session: SessionId::from_raw(1),
    expiry_unix_s: NOW_UNIX_S,
};

fn key() -> TokenKey {
    TokenKey::new(&[1; 32])
}

fn full(chunk: u64) -> ReplicaId {
    ReplicaId::full_copy(ChunkId::from_raw(chunk))
}

fn write_token(chunk: u64, base: u32, version: u32) -> bytes::Bytes {
    let token = Token {
        part: full(chunk),
        base_version: ChunkVersion::from_raw(base),
        version: ChunkVersion::from_raw(version),
        read: true,
        write: true,
        create: base == 0,
        session: RESERVATION.session,
        expiry_unix_s: NOW_UNIX_S,
    };
    key().sign(&token).to_vec().into()
}

fn packed(chunks: &[(u64, &[u8])]) -> pb::WritePackedRequest {
    let describe = |&(chunk, bytes): &(u64, &[u8])| pb::PackedChunk {
        chunk,
        length: bytes.len() as u32,
        checksums: checksum::of_range(full(chunk), 0, bytes),
    };
    let token = key().sign_reservation(&RESERVATION).to_vec().into();
    pb::WritePackedRequest { token, version: 1, chunks: chunks.iter().map(describe).collect(), chain: vec![] }
}

/// A synced write under a lease of version 2.
fn extents(chunk: u64, base: u32, extents: &[(u32, &[u8])]) -> pb::WriteExtentsRequest {
    let describe = |&(offset, bytes): &(u32, &[u8])| pb::WrittenExtent {
        offset,
        length: bytes.len() as u32,
        checksums: checksum::of_range(full(chunk), offset.into(), bytes),
    };
    let (token, extents) = (write_token(chunk, base, 2), extents.iter().map(describe).collect());
    pb::WriteExtentsRequest { token, chunk, version: 2, extents, sync: true, ..Default::default() }
}

struct Server {
    disk: MemoryDisk,
    store: Store,
}

impl Server {
    fn new() -> Self {
        Self::on(MemoryDisk::new(1 << 30))
    }

    fn on(disk: MemoryDisk) -> Self {
        disk.create_dir_all(Path::new(ROOT)).unwrap();
        mark_disk(&disk, &SystemEntropy, Path::new(ROOT), CLUSTER, ClusterId::from_bytes([1; 16])).unwrap();
        let disks: Vec<(Arc<dyn Disk>, PathBuf)> = vec![(Arc::new(disk.clone()), ROOT.into())];
        Self { store: Store::open(disks, CLUSTER, 0, Arc::default()).unwrap(), disk }
    }

    /// Restarts without any unsynced data.
    fn after_power_cut(self) -> Self {
        drop(self.store);
        self.disk.power_cut(|| false);
        Self::on(self.disk)
    }

    /// Returns the cause of a failure; `None` for a malformed request.
    fn serve(&self, request: Request, payload: &[u8]) -> Result<(), Option<ChunkCause>> {
        let admitted = request.admit(&self.store, &mut Tokens::new(key()), NOW_UNIX_S, payload.len());
        let done = admitted.and_then(|work| match work {
            Work::Change(change) => change.execute(&self.store, Duration::ZERO, payload),
            Work::Read(read) => {
                read.execute(&self.store, Duration::ZERO, &BufferPool::new(4 << 20)).map(drop)
            }
        });
        done.map_err(|error| match error {
            CallError::Chunk { server: None, cause, .. } => Some(cause),
            CallError::Rejected { .. } => None,
            other => panic!("{other}"),
        })
    }

    fn content(&self, chunk: u64) -> Vec<u8> {
        let (oldest, length) = (ChunkVersion::from_raw(1), 1 << 20);
        let all = ReadRequest { oldest, offset: 0, length, verify: true, intact: false, not_in_doubt: false };
        let read =
            self.store.find(full(chunk)).unwrap().read(Duration::ZERO, &all, &BufferPool::new(4 << 20));
        match read.unwrap().bytes {
            ReadBytes::Memory { buffer, from, length } => buffer[from..from + length].to_vec(),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn packed_write_is_durable_repeatable_and_never_changes_a_copy() {
    let (server, long) = (Server::new(), vec![9; 70_000]);
    let request = || Request::Packed(packed(&[(355, &long), (100, b"first")]));
    let payload = [&long[..], b"first"].concat();
    server.serve(request(), &payload).unwrap();
    let server = server.after_power_cut();
    assert_eq!((server.content(355), server.content(100)), (long.clone(), b"first".to_vec()));
    server.serve(request(), &payload).unwrap();
    assert!(server.serve(Request::Packed(packed(&[(100, b"other")])), b"other").is_err());
    assert_eq!((server.store.list().len(), server.content(100)), (2, b"first".to_vec()));
}

#[test]
fn packed_write_needs_a_token_for_all_its_chunks() {
    let server = Server::new();
    let good = || packed(&[(100, b"a"), (101, b"b")]);
    let expired = key().sign_reservation(&ReservationToken { expiry_unix_s: NOW_UNIX_S - 1, ..RESERVATION });
    for (request, cause) in [
        (packed(&[(100, b"a"), (356, b"b")]), ChunkCause::TokenInvalid),
        (packed(&[(99, b"a"), (100, b"b")]), ChunkCause::TokenInvalid),
        (pb::WritePackedRequest { version: 2, ..good() }, ChunkCause::TokenInvalid),
        (pb::WritePackedRequest { token: write_token(100, 0, 1), ..good() }, ChunkCause::TokenInvalid),
        (pb::WritePackedRequest { token: expired.to_vec().into(), ..good() }, ChunkCause::TokenExpired),
    ] {
        assert_eq!(server.serve(Request::Packed(request), b"ab"), Err(Some(cause)));
    }
    assert!(server.store.list().is_empty());
}

#[test]
fn reservation_token_permits_no_other_request() {
    let (server, request) = (Server::new(), packed(&[(100, b"a")]));
    server.serve(Request::Packed(request.clone()), b"a").unwrap();
    let (token, chunk) = (|| request.token.clone(), 100);
    for request in [
        Request::Read(pb::ReadChunkRequest { token: token(), chunk, length: 1, ..Default::default() }),
        Request::Write(pb::WriteChunkRequest { token: token(), chunk, ..Default::default() }),
        Request::Truncate(pb::TruncateChunkRequest { token: token(), chunk, ..Default::default() }),
        Request::Extents(pb::WriteExtentsRequest { token: token(), chunk, ..Default::default() }),
    ] {
        assert_eq!(server.serve(request, b""), Err(Some(ChunkCause::TokenInvalid)));
    }
}

#[test]
fn malformed_or_garbled_packed_write_stores_nothing() {
    let (server, too_long) = (Server::new(), vec![0; PACKED_BYTES_MAX + 1]);
    let too_many: Vec<(u64, &[u8])> = (100..357).map(|chunk| (chunk, &b"a"[..])).collect();
    let mut unchecked = packed(&[(100, b"a")]);
    unchecked.chunks[0].checksums.clear();
    let cases: [(_, &[u8]); 8] = [
        (packed(&[]), b""),
        (packed(&[(100, b"a"), (101, b"")]), b"a"),
        (packed(&[(100, b"ab")]), b"a"),
        (packed(&[(100, b"a")]), b"ab"),
        (packed(&[(100, b"a"), (101, b"b"), (100, b"a")]), b"aba"),
        (packed(&[(100, &too_long)]), &too_long),
        (packed(&too_many), &[b'a'; 257]),
        (unchecked, b"a"),
    ];
    for (at, (request, payload)) in cases.into_iter().enumerate() {
        assert_eq!(server.serve(Request::Packed(request), payload), Err(None), "case {at}");
    }
    let garbled = server.serve(Request::Packed(packed(&[(100, b"a"), (101, b"b")])), b"ac");
    assert_eq!(garbled, Err(Some(ChunkCause::Garbled)));
    assert!(server.store.list().is_empty());
    server.serve(Request::Packed(packed(&too_many[..256])), &[b'a'; 256]).unwrap();
}

#[test]
fn packed_write_reports_a_full_or_failed_disk() {
    let (server, bytes) = (Server::new(), vec![1; 100_000]);
    let write = |chunk| server.serve(Request::Packed(packed(&[(chunk, &bytes)])), &bytes);
    server.disk.set_capacity(0);
    assert_eq!(write(100), Err(Some(ChunkCause::Full)));
    let server = Server::new();
    server.disk.fail_syncs(true);
    for chunk in [100, 101] {
        let refused = server.serve(Request::Packed(packed(&[(chunk, &bytes)])), &bytes);
        assert_eq!(refused, Err(Some(ChunkCause::DiskFailed)));
    }
}

#[test]
fn synced_extents_survive_a_power_cut() {
    let (server, mut model) = (Server::new(), vec![1; 70_000]);
    server.serve(Request::Packed(packed(&[(100, &model)])), &model).unwrap();
    let pieces: [(u32, &[u8]); 4] = [(0, b"ab"), (2, b"cd"), (65_534, b"across"), (80_000, b"beyond")];
    server.serve(Request::Extents(extents(100, 1, &pieces)), b"abcdacrossbeyond").unwrap();
    model.resize(80_006, 0);
    for (offset, bytes) in pieces {
        model[offset as usize..][..bytes.len()].copy_from_slice(bytes);
    }
    assert!(server.content(100) == model);
    assert!(server.after_power_cut().content(100) == model);
}

#[test]
fn extents_create_a_copy_only_if_the_writer_expects_none() {
    let (server, request) = (Server::new(), extents(7, 0, &[(1, b"a")]));
    for expecting in [
        pb::WriteExtentsRequest { exists: true, ..request.clone() },
        pb::WriteExtentsRequest { continues: true, ..request.clone() },
        extents(7, 1, &[(1, b"a")]),
    ] {
        assert_eq!(server.serve(Request::Extents(expecting), b"a"), Err(Some(ChunkCause::NoCopy)));
    }
    server.serve(Request::Extents(request), b"a").unwrap();
    assert_eq!(server.content(7), b"\0a");
    let late =
        pb::WriteExtentsRequest { token: write_token(7, 0, 1), version: 1, ..extents(7, 0, &[(0, b"b")]) };
    assert_eq!(server.serve(Request::Extents(late), b"b"), Err(Some(ChunkCause::Fenced)));
    assert_eq!(
        server.serve(Request::Extents(extents(7, 0, &[(0, b"b")])), b"c"),
        Err(Some(ChunkCause::Garbled))
    );
    assert_eq!(server.content(7), b"\0a");
}

#[test]
fn malformed_extents_write_nothing() {
    let server = Server::new();
    let too_many: Vec<(u32, &[u8])> = (0..257).map(|offset| (offset, &b"a"[..])).collect();
    let cases: [(_, &[u8]); 8] = [
        (extents(7, 0, &[]), b""),
        (extents(7, 0, &[(0, b"a"), (5, b"")]), b"a"),
        (extents(7, 0, &[(5, b"a"), (0, b"b")]), b"ab"),
        (extents(7, 0, &[(0, b"ab"), (1, b"c")]), b"abc"),
        (extents(7, 0, &[(0, b"a"), (CHUNK_SIZE as u32 - 1, b"bc")]), b"abc"),
        (extents(7, 0, &[(u32::MAX, b"ab")]), b"ab"),
        (extents(7, 0, &[(0, b"ab")]), b"a"),
        (extents(7, 0, &too_many), &[b'a'; 257]),
    ];
    for (at, (request, payload)) in cases.into_iter().enumerate() {
        assert_eq!(server.serve(Request::Extents(request), payload), Err(None), "case {at}");
    }
    assert!(server.store.find(full(7)).is_none());
}

#[test]
fn exact_token_reads_no_later_write() {
    let server = Server::new();
    let token = Token { write: false, ..key().verify(&write_token(100, 1, 1), NOW_UNIX_S).unwrap() };
    let reads = || {
        [key().sign(&token), key().sign_exact(&token)].map(|token| {
            let token = token.to_vec().into();
            server.serve(
                Request::Read(pb::ReadChunkRequest { token, chunk: 100, length: 5, ..Default::default() }),
                &[],
            )
        })
    };
    server.serve(Request::Packed(packed(&[(100, b"first")])), b"first").unwrap();
    assert_eq!(reads(), [Ok(()), Ok(())]);
    server.serve(Request::Extents(extents(100, 1, &[(0, b"later")])), b"later").unwrap();
    assert_eq!(reads(), [Ok(()), Err(Some(ChunkCause::Stale))]);
}
