//! Tests bit rot in packed copies.

use super::*;

/// Durably flips a bit `at` bytes after the start of a copy's data.
pub(super) fn rot(store: &Store, raw: u64, at: i64) {
    let copy = store.packed_data().into_iter().find(|copy| copy.replica == id(raw)).unwrap();
    let (at, mut byte) = (copy.range.start.strict_add_signed(at), [0]);
    copy.file.read_exact_at(&mut byte, at).unwrap();
    copy.file.write_all_at(&[byte[0] ^ 1], at).and_then(|()| copy.file.sync_data()).unwrap();
}

pub(super) fn salvage(store: &Store, raw: u64, block: u64) -> Result<Vec<u8>, StoreError> {
    let (chunk, wanted) = (store.find(id(raw)).unwrap(), request(1, block * BLOCK_SIZE, BLOCK_SIZE));
    let result = store.read_salvaged(&chunk, &wanted, &BufferPool::new(8 << 20)).unwrap()?;
    Ok(verified(id(raw), result).1)
}

#[test]
fn every_access_finds_rot_and_keeps_the_good_blocks() {
    type Access = fn(&Store) -> Result<(), StoreError>;
    let accesses: [Access; 4] = [
        |store| read(store, 2).map(drop),
        |store| verify(store, 2).map(drop),
        |store| write(store, [2], 100_000),
        |store| put(&store.find(id(2)).unwrap(), &token(id(2), 1, 2, false), 80_000, b"x"),
    ];
    for access in accesses {
        let (memory, disk, store, events) = memory(GIB);
        write(&store, 1..=3, 100_000).unwrap();
        events.take(10);
        rot(&store, 2, 70_000);
        assert!(matches!(access(&store), Err(StoreError::Broken { .. })));
        assert_eq!(events.take(10), PendingReport::Incremental(vec![(id(2), CopyEvent::Lost)]));
        assert!(salvage(&store, 2, 0).unwrap() == content(2, 1 << 16) && salvage(&store, 2, 1).is_err());
        assert!(matches!(write(&store, [2], 100_000), Err(StoreError::Broken { .. })));
        store.set_packing(true);
        fetch(&store, id(2), 1, &content(2, 100_000)).unwrap();
        memory.power_cut(|| false);
        let (store, _) = open(&disk, Path::new(ROOT));
        (1..=3).for_each(|raw| assert!(read(&store, raw).unwrap() == content(raw, 100_000)));
    }
}

#[test]
fn unpacking_keeps_rot_detectable() {
    // In the data, and in the stored checksums before it.
    for at in [70_000, -1] {
        let (_, _, store, _) = memory(GIB);
        write(&store, [2], 100_000).unwrap();
        rot(&store, 2, at);
        store.find(id(2)).unwrap().reconcile(NOW, version(2)).unwrap();
        assert!(packed(&store).is_empty());
        assert!(matches!(verify(&store, 2), Err(StoreError::Broken { .. })));
    }
}

#[test]
fn compaction_reports_rot() {
    let (_, _, store, events) = memory(GIB);
    write(&store, 1..=20, 20_000).unwrap();
    rot(&store, 20, 5);
    delete_all(&store, &events, &(1..=18).map(id).collect::<Vec<_>>());
    events.take(100);
    for second in 0..60 {
        while store.compact(&store.disks()[0], Duration::from_secs(second)) {}
    }
    assert_eq!(events.take(10), PendingReport::Incremental(vec![(id(20), CopyEvent::Lost)]));
    assert_eq!(packed(&store), [19]);
}

#[test]
fn truncated_container_breaks_only_the_copies_beyond_its_end() {
    let (_, disk, store, _) = memory(GIB);
    write(&store, 1..=3, 20_000).unwrap();
    let second = store.packed_data().remove(1);
    second.file.set_len(second.range.start + 10).unwrap();
    [2, 3].into_iter().for_each(|raw| assert!(matches!(read(&store, raw), Err(StoreError::Broken { .. }))));
    assert!(!store.disks()[0].failed());
    let (store, _) = open(&disk, Path::new(ROOT));
    assert!(read(&store, 1).unwrap() == content(1, 20_000));
    assert!(matches!(write(&store, [3], 20_000), Err(StoreError::Broken { .. })));
}

#[test]
fn full_disk_keeps_a_damaged_record_until_it_is_replaced_or_deleted() {
    let (memory, disk, store, events) = memory(GIB);
    write(&store, 1..=3, 20_000).unwrap();
    events.take(10);
    fill(&memory, &store);
    for raw in [2, 3] {
        rot(&store, raw, 5);
        assert!(matches!(read(&store, raw), Err(StoreError::Broken { .. })));
        assert_eq!(events.take(10), PendingReport::Incremental(vec![(id(raw), CopyEvent::Lost)]));
    }
    assert_eq!((store.disks()[0].copies(), store.disks()[0].pack_totals().copies), (1, 3));
    delete_all(&store, &events, &[id(3)]);
    memory.set_capacity(GIB);
    store.disks()[0].probe();
    fetch(&store, id(2), 1, &content(2, 20_000)).unwrap();
    memory.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!((packed(&store), store.list().len()), (vec![1], 2));
    assert!(read(&store, 2).unwrap() == content(2, 20_000));
}
