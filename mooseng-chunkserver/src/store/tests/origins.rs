//! Tests that no existing copy stands for a new chunk with the same id.

use super::*;
use crate::service::request::{Request, Tokens, Work};
use crate::store::PackedCopy;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::token::TokenKey;

/// Writes three bytes to an uncommitted chunk, under the lease of version `at`.
fn write(store: &Store, replica: ReplicaId, origin: u32, at: u32, offset: u32) -> Result<(), CallError> {
    write_bytes(store, replica, origin, at, offset, b"abc")
}

fn write_bytes(
    store: &Store,
    replica: ReplicaId,
    origin: u32,
    at: u32,
    offset: u32,
    bytes: &[u8],
) -> Result<(), CallError> {
    let key = TokenKey::new(&[1; 32]);
    let request = Request::Write(pb::WriteChunkRequest {
        token: key.sign_with_origin(&token(replica, 0, at, true), origin).to_vec().into(),
        chunk: replica.chunk().raw(),
        part: replica.index().into(),
        offset,
        checksums: checksum::of_range(replica, offset.into(), bytes),
        ..Default::default()
    });
    let Work::Change(change) = request.admit(store, &mut Tokens::new(key), 0, bytes.len())? else {
        panic!("a read")
    };
    change.execute(store, Duration::ZERO, bytes)
}

#[test]
fn copy_of_another_origin_refuses_a_new_chunk() {
    let (_, disk, mut store, _) = memory(1 << 30);
    let shard = ReplicaId::new(id(3).chunk(), 2).unwrap();
    for (replica, origin) in [(id(1), 0), (id(2), 7), (shard, 7)] {
        write(&store, replica, origin, 1, 0).unwrap();
    }
    let checksums = &checksum::of_range(id(4), 0, b"abc");
    store
        .write_packed(0, version(1), &[PackedCopy { chunk: id(4).chunk(), bytes: b"abc", checksums }])
        .unwrap();
    for at in [1, 2] {
        for replica in [id(1), id(2), shard, id(4)] {
            assert!(write(&store, replica, 8, at, 3).is_err(), "{replica}");
            assert!(write_bytes(&store, replica, 8, at, 0, b"").is_err(), "{replica} adopted a version");
            assert_eq!(get(&store.find(replica).unwrap(), 0, 9).unwrap(), b"abc");
        }
        store.close(Duration::ZERO);
        store = open(&disk, Path::new(ROOT)).0;
    }
    write(&store, id(2), 7, 1, 3).unwrap();
    write(&store, shard, 7, 2, 3).unwrap();
}

#[test]
fn writer_continues_after_a_power_cut_took_the_origin() {
    let (memory, disk, store, _) = memory(1 << 30);
    write(&store, id(1), 7, 1, 0).unwrap();
    memory.power_cut(|| false);
    for offset in [0, 3] {
        let store = open(&disk, Path::new(ROOT)).0;
        write(&store, id(1), 7, 2, offset).unwrap();
        store.close(Duration::ZERO);
    }
}

#[test]
fn writer_continues_on_a_copy_that_was_fetched_for_it() {
    let (_, _, store, _) = memory(1 << 30);
    store.set_packing(true);
    let mut staged = StagedCopy::begin(store.find_or_place(id(1)).unwrap()).unwrap().with_origin(7).unwrap();
    staged.append(b"abc", &checksum::of_range(id(1), 0, b"abc")).unwrap();
    staged.publish(version(1), false).unwrap();
    write(&store, id(1), 7, 2, 3).unwrap();
}
