//! Packed and multi-extent writes along a chain.

use std::io::IoSlice;

use mooseng_protocol::status::CallError;
use mooseng_protocol::token::{ReservationToken, TokenKey};
use mooseng_protocol::transport::FrameStream;
use mooseng_protocol::{checksum, pb};
use mooseng_types::{ChunkCause, ChunkId, ChunkVersion, ReplicaId, SessionId};

use crate::support::{Server, TIMEOUT, fault, pattern, read, start, token};

fn checksums(chunk: u64, offset: u32, bytes: &[u8]) -> Vec<u32> {
    checksum::of_range(ReplicaId::full_copy(ChunkId::from_raw(chunk)), offset.into(), bytes)
}

/// Writes chunks of the reservation of 256 ids from `first` on.
pub(crate) fn write_packed(
    stream: &mut FrameStream,
    chain: &[pb::ServerAddress],
    first: u64,
    chunks: &[(u64, Vec<u8>)],
) -> Result<(), CallError> {
    let token = ReservationToken {
        first: ChunkId::from_raw(first),
        count: 256,
        version: ChunkVersion::from_raw(1),
        session: SessionId::from_raw(1),
        expiry_unix_s: u64::MAX,
    };
    let describe = |(chunk, bytes): &(u64, Vec<u8>)| pb::PackedChunk {
        chunk: *chunk,
        length: bytes.len() as u32,
        checksums: checksums(*chunk, 0, bytes),
    };
    let request = pb::WritePackedRequest {
        token: TokenKey::new(&[0x42; 32]).sign_reservation(&token).to_vec().into(),
        version: 1,
        chunks: chunks.iter().map(describe).collect(),
        chain: chain.to_vec(),
    };
    let payload: Vec<_> = chunks.iter().map(|(_, bytes)| IoSlice::new(bytes)).collect();
    stream.call(&request, &payload, TIMEOUT).map(drop)
}

#[test]
fn gathered_writes_reach_all_servers_and_name_a_dead_one() {
    let servers: Vec<Server> = (0..3).map(|_| start(vec![])).collect();
    let address = |at: usize| pb::ServerAddress {
        server: at as u32 + 1,
        address: servers[at].address(),
        region: String::new(),
    };
    let (chain, mut client) = ([1, 2].map(address), servers[0].connect());
    let mut chunks: Vec<_> =
        (1..=40).map(|chunk| (chunk, pattern(20_000 + chunk as usize, chunk as u8))).collect();
    chunks[0].1 = pattern(150_000, 0);
    // A refused request leaves the connection usable.
    let outside = write_packed(&mut client, &chain, 1, &[(257, pattern(5000, 1))]).unwrap_err();
    assert_eq!(fault(&outside), Some((0, ChunkCause::TokenInvalid)), "{outside}");
    for _ in 0..2 {
        write_packed(&mut client, &chain, 1, &chunks).unwrap();
    }

    let (page, offsets) = (pattern(4096, 77), [0, 8192, 63_000]);
    let extent = |offset| pb::WrittenExtent { offset, length: 4096, checksums: checksums(1, offset, &page) };
    let request = pb::WriteExtentsRequest {
        token: token(1, 1, 2, false),
        chunk: 1,
        version: 2,
        extents: offsets.map(extent).into(),
        chain: chain.to_vec(),
        sync: true,
        ..Default::default()
    };
    client.call(&request, &[IoSlice::new(&page); 3], TIMEOUT).unwrap();
    for offset in offsets {
        chunks[0].1[offset as usize..][..4096].copy_from_slice(&page);
    }

    for server in &servers {
        let mut reader = server.connect();
        for (chunk, expected) in &chunks {
            let (reply, bytes) = read(&mut reader, *chunk, 1, 0, 1 << 20).unwrap();
            assert!(bytes == *expected, "chunk {chunk}");
            assert_eq!(reply.version, if *chunk == 1 { 2 } else { 1 });
        }
    }

    servers[2].server.stop();
    let error = write_packed(&mut client, &chain, 1, &[(41, pattern(5000, 1))]).unwrap_err();
    assert_eq!(fault(&error), Some((3, ChunkCause::Unreachable)), "{error}");
    let error = client.call(&request, &[IoSlice::new(&page); 3], TIMEOUT).unwrap_err();
    assert_eq!(fault(&error), Some((3, ChunkCause::Unreachable)), "{error}");
}
