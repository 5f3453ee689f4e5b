//! Tests the detection of damaged copies and failing disks.

use super::*;

#[test]
fn failed_sync_fails_disk_and_reports_copies_lost() {
    let (memory, _, store, events) = memory(u64::MAX);
    let chunk = store.find_or_place(id(1)).unwrap();
    let token = token(id(1), 1, 1, true);
    put(&chunk, &token, 0, b"x").unwrap();
    memory.fail_syncs(true);
    assert!(matches!(chunk.sync(Duration::ZERO, &token), Err(StoreError::Disk { .. })));
    memory.fail_syncs(false);
    assert!(matches!(chunk.sync(Duration::ZERO, &token), Err(StoreError::Disk { .. })), "never tried again");
    assert!(matches!(put(&chunk, &token, 0, b"y"), Err(StoreError::Disk { .. })));
    assert!(store.list().is_empty());
    store.report_failed_disks();
    store.report_failed_disks();
    assert_eq!(events.take(10), PendingReport::Incremental(vec![(id(1), CopyEvent::Lost)]));
    let elsewhere = store.find_or_place(id(2));
    assert!(matches!(elsewhere, Err(StoreError::NoDisk { .. })), "a failed disk is not a full one");
}

#[test]
fn disk_failure_at_startup_spares_other_disks() {
    let (bad, good) = (MemoryDisk::new(1 << 30), MemoryDisk::new(1 << 30));
    [&bad, &good].into_iter().for_each(|disk| mark(disk, Path::new(ROOT)));
    bad.fail_syncs(true);
    let disks: [Arc<dyn Disk>; 2] = [Arc::new(bad), Arc::new(good)];
    let open = |disks: &[Arc<dyn Disk>]| {
        let disks = disks.iter().map(|disk| (Arc::clone(disk), PathBuf::from(ROOT))).collect();
        Store::open(disks, CLUSTER, 0, Arc::default())
    };
    let store = open(&disks).unwrap();
    assert_eq!([0, 1].map(|disk: usize| store.disks()[disk].failed()), [true, false]);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &token(id(1), 1, 1, true), 0, b"goes on").unwrap();
    assert!(open(&disks[..1]).is_err(), "no disk is usable");
}

#[test]
fn invalid_copy_is_moved_aside_and_reported() {
    type Damage = fn(&dyn Disk, PathBuf, PathBuf);
    let cases: [(Damage, usize); 4] = [
        (|disk, _, meta| flip(disk, &meta, 30), 2),
        (|disk, _, meta| disk.remove(&meta).unwrap(), 1),
        (|disk, data, _| disk.remove(&data).unwrap(), 1),
        (|disk, _, meta| disk.open(&meta, OpenMode::Write).unwrap().set_len(100).unwrap(), 2),
    ];
    for (damage, files) in cases {
        let (disk, store, events) = damaged(damage);
        assert!(store.list().is_empty());
        assert_eq!(events.take(10), PendingReport::Incremental(vec![(id(0x2a), CopyEvent::Lost)]));
        assert_eq!(disk.list(&Path::new(ROOT).join("damaged")).unwrap().len(), files);
    }
}

#[test]
fn damaged_block_breaks_copy_on_read_or_write() {
    let token = token(id(0x2a), 1, 1, true);
    type Access<'a> = &'a dyn Fn(&Arc<Chunk>) -> StoreError;
    let accesses: [Access<'_>; 4] = [
        &|chunk| get(chunk, 70_000, 100).unwrap_err(),
        &|chunk| get(chunk, 10, 190_000).unwrap_err(),
        &|chunk| put(chunk, &token, 70_000, b"in the block").unwrap_err(),
        &|chunk| chunk.truncate(Duration::ZERO, &token, 70_000).unwrap_err(),
    ];
    for access in accesses {
        let (_, store, events) = damaged(|disk, data, _| flip(disk, &data, 66_000));
        let chunk = store.find(id(0x2a)).unwrap();
        assert!(get(&chunk, 0, 1000).is_ok(), "other blocks are intact");
        assert!(matches!(access(&chunk), StoreError::Broken { .. }));
        assert_eq!(events.take(10), PendingReport::Incremental(vec![(id(0x2a), CopyEvent::Lost)]));
        assert!(store.list().is_empty());
        assert!(matches!(put(&chunk, &token, 0, b"x"), Err(StoreError::Broken { .. })));
    }
}

#[test]
fn short_data_file_and_bad_table_are_detected_on_open() {
    let (_, store, _) =
        damaged(|disk, data, _| disk.open(&data, OpenMode::Write).unwrap().set_len(9).unwrap());
    let chunk = store.find(id(0x2a)).unwrap();
    assert!(matches!(get(&chunk, 0, 9), Err(StoreError::Broken { .. })));

    // The data is damaged too, which recomputed checksums would hide.
    let (_, store, events) = damaged(|disk, data, meta| {
        flip(disk, &meta, 4097);
        flip(disk, &data, 10);
    });
    assert!(matches!(get(&store.find(id(0x2a)).unwrap(), 0, 9), Err(StoreError::Broken { .. })));
    assert_eq!(events.take(10), PendingReport::Incremental(vec![(id(0x2a), CopyEvent::Lost)]));
}
