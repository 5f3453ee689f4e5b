//! Tests shards written along a chain and built on a master's command.

use std::io::IoSlice;

use mooseng_erasure::{ErasureCoder, Sketcher};
use mooseng_protocol::status::CallError;
use mooseng_protocol::token::{Token, TokenKey};
use mooseng_protocol::transport::FrameStream;
use mooseng_protocol::{checksum, pb};
use mooseng_types::{ChunkCause, ChunkId, ChunkVersion, ReplicaId, SessionId};

use crate::master::Master;
use crate::support::{
    TIMEOUT, fault, pattern, read, read_request, start, token, token_for, write, write_request,
};

fn shard(index: u8) -> ReplicaId {
    ReplicaId::new(ChunkId::from_raw(7), index).unwrap()
}

fn write_shard(of: ReplicaId, bytes: &[u8], chain: &[pb::ServerAddress]) -> pb::WriteChunkRequest {
    pb::WriteChunkRequest {
        part: of.index().into(),
        checksums: checksum::of_range(of, 0, bytes),
        ..write_request(&token_for(of, 1, 1, true), of.chunk().raw(), 0, bytes, chain)
    }
}

fn read_shard(stream: &mut FrameStream, of: ReplicaId) -> Result<Vec<u8>, CallError> {
    let request = pb::ReadChunkRequest {
        part: of.index().into(),
        token: token_for(of, 1, 1, false),
        ..read_request(of.chunk().raw(), 1, 0, 1 << 20)
    };
    let reply = stream.call(&request, &[], TIMEOUT)?;
    let mut bytes = vec![0; stream.reader().payload_left()];
    stream.reader().read_payload(&mut bytes)?;
    assert!(checksum::matches(of, reply.offset.into(), &bytes, &reply.checksums), "bytes do not verify");
    Ok(bytes)
}

#[test]
fn shard_write_follows_chain_as_that_shard_only() {
    let servers = [start(vec![]), start(vec![])];
    let chain = [pb::ServerAddress { server: 2, address: servers[1].address(), region: String::new() }];
    let mut client = servers[0].connect();
    let (bytes, whole) = (pattern(300_000, 1), pattern(1000, 2));
    client.call(&write_shard(shard(3), &bytes, &chain), &[IoSlice::new(&bytes)], TIMEOUT).unwrap();
    write(&mut client, &write_request(&token(7, 1, 1, true), 7, 0, &whole, &chain), &whole).unwrap();
    let of_shard = (token_for(shard(3), 1, 1, false), u32::from(shard(3).index()), chain.to_vec());
    let (token, index, downstream) = of_shard.clone();
    let cut = pb::TruncateChunkRequest {
        token,
        chunk: 7,
        version: 1,
        length: 200_000,
        chain: downstream,
        part: index,
    };
    client.call(&cut, &[], TIMEOUT).unwrap();
    let (token, index, downstream) = of_shard;
    let sync = pb::SyncChunkRequest { token, chunk: 7, version: 1, chain: downstream, part: index };
    client.call(&sync, &[], TIMEOUT).unwrap();
    for server in &servers {
        let mut client = server.connect();
        assert!(read_shard(&mut client, shard(3)).unwrap() == bytes[..200_000]);
        assert!(read(&mut client, 7, 1, 0, 1000).unwrap().1 == whole);
        let none = read_shard(&mut client, shard(4)).unwrap_err();
        assert_eq!(fault(&none), Some((0, ChunkCause::NoCopy)), "{none}");
    }
    let mixed = pb::SyncChunkRequest { part: 0, ..sync.clone() };
    let refused = client.call(&mixed, &[], TIMEOUT).unwrap_err();
    assert_eq!(fault(&refused), Some((0, ChunkCause::TokenInvalid)), "{refused}");
    let none = client.call(&pb::SyncChunkRequest { part: 49, ..sync }, &[], TIMEOUT).unwrap_err();
    assert!(none.to_string().contains("c7 has no shard 49"), "{none}");
}

#[test]
fn shard_is_fetched_deleted_and_reported() {
    let mut master = Master::new();
    let source = start(vec![]);
    let bytes = pattern(2_345_678, 3);
    let mut client = source.connect();
    for (i, piece) in bytes.chunks(1 << 20).enumerate() {
        let offset = (i << 20) as u32;
        let request = pb::WriteChunkRequest {
            offset,
            checksums: checksum::of_range(shard(9), offset.into(), piece),
            ..write_shard(shard(9), b"", &[])
        };
        client.call(&request, &[IoSlice::new(piece)], TIMEOUT).unwrap();
    }
    let server = start(vec![master.address()]);
    master.accept();
    assert!(master.next_report(3).chunks.is_empty());
    master.push(&pb::CopyChunk {
        chunk: 7,
        version: 1,
        source: source.address(),
        token: token_for(shard(9), 1, 1, false),
        awaited: true,
        part: 9,
        ..Default::default()
    });
    let report = master.next_report(3);
    let mut sketcher = Sketcher::default();
    sketcher.add(&bytes);
    let sketch = Some(u32::from_le_bytes(sketcher.finish().0));
    assert_eq!(
        report.chunks,
        [pb::CopyStatus { chunk: 7, version: 1, part: 9, verified: true, sketch, ..Default::default() }]
    );
    assert!(read_shard(&mut server.connect(), shard(9)).unwrap() == bytes[..1 << 20]);

    let named = |index| pb::PartRef { chunk: 7, index };
    master.push(&pb::DeleteChunks { chunks: vec![7], parts: vec![named(9)] });
    let (mut lost, mut lost_parts) = (Vec::new(), Vec::new());
    while lost.len() + lost_parts.len() < 2 {
        let report = master.next_report(3);
        assert!(report.chunks.is_empty(), "{report:?}");
        lost.extend(report.lost);
        lost_parts.extend(report.lost_parts);
    }
    assert_eq!((lost, lost_parts), (vec![7], vec![named(9)]));
    assert!(read_shard(&mut server.connect(), shard(9)).is_err());
}

#[test]
fn newer_layout_shard_refuses_reads_of_older_version() {
    let server = start(vec![]);
    let (mut client, bytes) = (server.connect(), pattern(100_000, 1));
    let newer = pb::WriteChunkRequest {
        token: token_for(shard(1), 3, 3, true),
        ..write_shard(shard(1), &bytes, &[])
    };
    client.call(&newer, &[IoSlice::new(&bytes)], TIMEOUT).unwrap();
    let refused = read_shard(&mut client, shard(1)).unwrap_err();
    assert_eq!(fault(&refused), Some((0, ChunkCause::Stale)), "{refused}");
    let token = token_for(shard(1), 1, 1, false);
    let short_circuit = pb::LendCopyRequest { token, chunk: 7, version: 1, part: 1, ..Default::default() };
    let refused = client.call(&short_circuit, &[], TIMEOUT).unwrap_err();
    assert_eq!(fault(&refused), Some((0, ChunkCause::Stale)), "{refused}");
    let exact = pb::ReadChunkRequest {
        part: 1,
        token: token_for(shard(1), 3, 3, false),
        ..read_request(7, 3, 0, 10)
    };
    assert_eq!(client.call(&exact, &[], TIMEOUT).unwrap().version, 3);
}

/// Returns the token that the leader gives to a server that decodes shards.
fn token_for_all_shards() -> bytes::Bytes {
    let (version, session) = (ChunkVersion::from_raw(1), SessionId::from_raw(0));
    let token = Token {
        part: shard(0),
        base_version: version,
        version,
        read: true,
        write: false,
        create: false,
        session,
        expiry_unix_s: u64::MAX,
    };
    TokenKey::new(&[0x42; 32]).sign(&token).to_vec().into()
}

#[test]
fn one_command_rebuilds_all_shards_despite_refusing_target() {
    let data = [pattern(700_001, 1), pattern(700_001, 2)];
    let mut parity = [(); 3].map(|()| vec![0; 700_001]);
    let coder = ErasureCoder::shared(2, 3).unwrap();
    coder.encode(&[&data[0][..], &data[1]], &mut parity.each_mut().map(Vec::as_mut_slice)).unwrap();
    let source = start(vec![]);
    for (index, bytes) in [(2, &data[1]), (4, &parity[1])] {
        source
            .connect()
            .call(&write_shard(shard(index), bytes, &[]), &[IoSlice::new(bytes)], TIMEOUT)
            .unwrap();
    }
    let [(mut of_builder, builder), (mut of_target, target)] = [(); 2].map(|()| {
        let mut master = Master::new();
        let server = start(vec![master.address()]);
        master.accept();
        assert!(master.next_report(3).chunks.is_empty());
        (master, server)
    });
    let other = |index: u8, may_create| pb::PartTarget {
        address: target.address(),
        index: index.into(),
        token: token_for(shard(index), 1, 1, may_create),
    };
    of_builder.push(&pb::CopyChunk {
        chunk: 7,
        part: 1,
        version: 1,
        made_of: 1,
        data_parts: 2,
        parity_parts: 3,
        token: token_for_all_shards(),
        parts: [2, 4].map(|index| pb::PartSource { address: source.address(), index }).into(),
        others: vec![other(3, false), other(5, true)],
        ..Default::default()
    });
    for (master, server, index, bytes) in
        [(&mut of_builder, &builder, 1, &data[0]), (&mut of_target, &target, 5, &parity[2])]
    {
        let reported: Vec<_> = master.next_report(3).chunks.iter().map(|it| (it.part, it.verified)).collect();
        assert_eq!(reported, [(u32::from(index), true)]);
        assert!(read_shard(&mut server.connect(), shard(index)).unwrap() == *bytes);
    }
    assert!(read_shard(&mut target.connect(), shard(3)).is_err());
}
