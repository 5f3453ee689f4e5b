//! Tests shards delivered by other servers.

use std::path::Path;
use std::time::Duration;

use mooseng_protocol::checksum;
use mooseng_types::{BLOCK_SIZE, ChunkId, ReplicaId};

use super::{ROOT, check_content, memory, open, pattern, version};
use crate::store::{DeliveredPiece, Store, StoreError};

const BLOCK: usize = BLOCK_SIZE as usize;

fn shard() -> ReplicaId {
    ReplicaId::new(ChunkId::from_raw(1), 2).unwrap()
}

/// Returns three blocks, the last one short.
fn content() -> Vec<u8> {
    pattern(2 * BLOCK + 9, 1)
}

fn deliver(store: &Store, block: usize, change: fn(&mut DeliveredPiece)) -> Result<(), StoreError> {
    let (content, offset) = (content(), (block * BLOCK) as u64);
    let bytes = content.chunks(BLOCK).nth(block).unwrap();
    let checksums = checksum::of_range(shard(), offset, bytes);
    let mut piece = DeliveredPiece { version: version(3), offset, checksums, is_last: block == 2 };
    change(&mut piece);
    let chunk = store.find_or_place_for_fetch(shard())?;
    let taken = store.deliveries.take(Duration::ZERO, &chunk, &piece, bytes);
    store.remove_if_gone(&chunk);
    taken
}

#[test]
fn delivered_shard_is_invisible_until_complete() {
    let (_, disk, store, _) = memory(1 << 30);
    for block in [0, 1, 0, 1, 2] {
        assert!(store.list().is_empty());
        deliver(&store, block, |_| ()).unwrap();
    }
    let (store, _) = open(&disk, Path::new(ROOT));
    check_content(&store.find(shard()).unwrap(), &content());
}

#[test]
fn failed_delivery_leaves_no_files() {
    let ends: [fn(&Store); 4] = [
        |store| assert!(deliver(store, 2, |_| ()).is_err()),
        |store| assert!(deliver(store, 1, |piece| piece.version = version(4)).is_err()),
        |store| assert!(deliver(store, 1, |piece| piece.checksums[0] ^= 1).is_err()),
        |store| store.expire_deliveries(Duration::from_secs(60), &store.disks()[0]),
    ];
    for end in ends {
        let (_, disk, store, _) = memory(1 << 30);
        let files = || disk.list(&Path::new(ROOT).join("incoming")).unwrap().len();
        deliver(&store, 0, |_| ()).unwrap();
        store.expire_deliveries(Duration::from_secs(59), &store.disks()[0]);
        assert_eq!(files(), 1);
        end(&store);
        assert!(files() == 0 && store.find(shard()).is_none());
        assert!(deliver(&store, 1, |_| ()).is_err());
    }
}
