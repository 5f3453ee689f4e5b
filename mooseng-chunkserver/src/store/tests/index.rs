//! Tests that idle copies take little memory and keep their state.

use mooseng_types::CellId;

use super::*;
use crate::store::PackedCopy;

fn write_packed(store: &Store, ids: impl IntoIterator<Item = u64>) {
    let sums: Vec<_> = ids.into_iter().map(|raw| (raw, checksum::of_range(id(raw), 0, b"x"))).collect();
    let copies =
        sums.iter().map(|(raw, checksums)| PackedCopy { chunk: id(*raw).chunk(), bytes: b"x", checksums });
    store.write_packed(0, version(1), &copies.collect::<Vec<_>>()).unwrap();
}

#[test]
fn copies_that_were_read_return_to_their_entries() {
    let (_, disk, store, _) = memory(1 << 30);
    write_packed(&store, 1..=20_000);
    for store in [store, open(&disk, Path::new(ROOT)).0] {
        (1..=20_000).for_each(|raw| assert_eq!(get(&store.find(id(raw)).unwrap(), 0, 1).unwrap(), b"x"));
        store.lock().sweep();
        assert!(store.lock().allocated() < 20_000 * 28, "{}", store.lock().allocated());
    }
}

#[test]
fn idle_copy_keeps_its_state_and_a_held_one_its_identity() {
    let (memory, disk, store, _) = memory(1 << 30);
    let shard = ReplicaId::new(id(2).chunk(), 3).unwrap();
    put(&store.find_or_place(id(1)).unwrap(), &token(id(1), 0, 4, true), 0, b"dirty").unwrap();
    memory.power_cut(|| true);
    let (store, _) = open(&disk, Path::new(ROOT));
    let mut staged = StagedCopy::begin(store.find_or_place_for_fetch(shard).unwrap()).unwrap();
    staged.append(b"shard", &checksum::of_range(shard, 0, b"shard")).unwrap();
    staged.publish(version(7), false).unwrap();
    write_packed(&store, [3]);
    let states = || {
        [id(1), shard, id(3)].map(|replica| {
            let chunk = store.find(replica).unwrap();
            let state = chunk.lock();
            (
                (state.version, state.interrupted, state.in_doubt),
                state.packed,
                state.untouched,
                state.verified,
                chunk.sketch(),
                chunk.published(),
            )
        })
    };
    let (before, listed) = (states(), store.list());
    assert!(listed[0].in_doubt && listed[1].sketch.is_some());
    store.lock().sweep();
    assert!(store.lock().allocated() <= 16 * 24, "no chunk is left");
    assert_eq!((store.list(), states()), (listed, before));
    let held = store.find(id(3)).unwrap();
    store.lock().sweep();
    assert!(Arc::ptr_eq(&held, &store.find(id(3)).unwrap()));
}

#[test]
fn copy_of_a_removed_disk_stays_broken_until_it_is_fetched() {
    let (_, disk, store, _) = memory(1 << 30);
    write_packed(&store, 1..=2);
    store.remove_disk(&store.disks()[0], true).unwrap();
    disk.list(&Path::new(ROOT).join("packs")).unwrap().iter().for_each(|path| disk.remove(path).unwrap());
    store.add_disk(&store.disks()[0], crate::store::DiskState::ReadWrite, 0).unwrap();
    let written = put(&store.find_or_place(id(1)).unwrap(), &token(id(1), 0, 1, true), 0, b"x");
    assert!(matches!(written, Err(StoreError::Broken { .. })));
    StagedCopy::begin(store.find_or_place_for_fetch(id(2)).unwrap())
        .unwrap()
        .publish(version(1), false)
        .unwrap();
    for _ in 0..2 {
        assert_eq!(store.copies_after(0, None, 9), (vec![id(2)], 1));
        store.lock().sweep();
    }
    assert!(store.lock().allocated() <= 2 * 16 * 24, "no chunk is left");
}

#[test]
fn highest_chunk_of_each_cell_is_found() {
    let (_, _, store, _) = memory(1 << 30);
    let cell = CellId::from_raw(3).root().raw();
    write_packed(&store, (1..=600).chain(cell..=cell + 600));
    assert_eq!(store.highest_chunks(), [600, cell + 600].map(ChunkId::from_raw));
}
