//! Copies moved aside, disks that vanish, writes that fail half-way.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::disk::OpenMode;
use mooseng_env::{Disk, FsDisk, MemoryDisk};
use mooseng_protocol::checksum;
use mooseng_types::BLOCK_SIZE;

use super::{
    CLUSTER, ROOT, check_content, damaged, flip, get, id, mark, memory, open, pattern, put, token, version,
};
use crate::copy_events::{CopyEvent, PendingReport};
use crate::store::{StagedCopy, Store, StoreError};

#[test]
fn broken_copy_is_not_recreated_after_restart() {
    let create = token(id(0x2a), 1, 1, true);
    let (disk, store, _) = damaged(|disk, _, meta| flip(disk, &meta, 30));
    for _ in 0..2 {
        let (store, _) = open(&disk, Path::new(ROOT));
        let chunk = store.find_or_place(id(0x2a)).unwrap();
        let created = put(&chunk, &create, 0, b"zeros around me");
        assert!(matches!(created, Err(StoreError::Broken { .. })), "{created:?}");
        assert!(matches!(put(&chunk, &token(id(0x2a), 1, 9, true), 0, b"x"), Err(StoreError::Broken { .. })));
        assert!(store.list().is_empty());
    }
    // A fetched copy replaces it permanently.
    let chunk = store.find_or_place_for_fetch(id(0x2a)).unwrap();
    let mut incoming = StagedCopy::begin(Arc::clone(&chunk)).unwrap();
    incoming.append(b"good", &checksum::of_range(id(0x2a), 0, b"good")).unwrap();
    incoming.publish(version(1), false).unwrap();
    drop((chunk, store));
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(get(&store.find(id(0x2a)).unwrap(), 0, 9).unwrap(), b"good");
    assert_eq!(disk.list(&Path::new(ROOT).join("damaged")).unwrap().len(), 2, "kept for inspection");
}

#[test]
fn deleted_broken_copy_can_be_recreated() {
    let (disk, store, events) = damaged(|disk, _, meta| flip(disk, &meta, 30));
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(0x2a), CopyEvent::Lost)]));
    crate::control::command::delete(&store, &events, id(0x2a));
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(0x2a), CopyEvent::Lost)]));
    drop(store);
    let (store, _) = open(&disk, Path::new(ROOT));
    let chunk = store.find_or_place(id(0x2a)).unwrap();
    put(&chunk, &token(id(0x2a), 1, 1, true), 0, b"next").unwrap();
}

#[test]
fn incomplete_creation_does_not_block_new_copy() {
    let (_, disk, store, _) = memory(u64::MAX);
    drop(store);
    let base = Path::new(ROOT).join("05/0000000000000005");
    disk.open(&base.with_extension("data"), OpenMode::CreateNew).unwrap();
    let (store, _) = open(&disk, Path::new(ROOT));
    put(&store.find_or_place(id(5)).unwrap(), &token(id(5), 1, 1, true), 0, b"made").unwrap();
}

#[test]
fn replaced_or_missing_disk_fails_and_loses_copies() {
    type Fault = fn(&MemoryDisk);
    let identity = || PathBuf::from(ROOT).join("identity");
    let faults: [Fault; 3] = [
        |disk| disk.remove(&Path::new(ROOT).join("identity")).unwrap(),
        |disk| disk.set_device(2),
        |disk| {
            disk.write_whole(&Path::new(ROOT).join("identity"), b"mooseng chunks, of another server").unwrap()
        },
    ];
    for fault in faults {
        let (disk, _, store, events) = memory(u64::MAX);
        assert!(!disk.read_whole(&identity()).unwrap().is_empty());
        put(&store.find_or_place(id(1)).unwrap(), &token(id(1), 1, 1, true), 0, b"x").unwrap();
        store.disks()[0].probe();
        assert!(!store.disks()[0].failed());
        fault(&disk);
        store.disks()[0].probe();
        assert!(store.disks()[0].failed());
        store.report_failed_disks();
        assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(1), CopyEvent::Lost)]));
        assert!(matches!(store.find_or_place(id(2)), Err(StoreError::NoDisk { .. })));
    }
}

#[test]
fn missing_directory_fails_disk_on_first_access() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("disk");
    std::fs::create_dir(&root).unwrap();
    let disk: Arc<dyn Disk> = Arc::new(FsDisk);
    let (store, _) = open(&disk, &root);
    put(&store.find_or_place(id(1)).unwrap(), &token(id(1), 1, 1, true), 0, b"x").unwrap();
    store.find(id(1)).unwrap().clean_if_idle(Duration::from_secs(500), Duration::ZERO).unwrap();
    std::fs::rename(&root, dir.path().join("disk.gone")).unwrap();
    let created = put(&store.find_or_place(id(2)).unwrap(), &token(id(2), 1, 1, true), 0, b"x");
    assert!(matches!(created, Err(StoreError::Disk { .. })), "{created:?}");
    assert!(store.disks()[0].failed());

    std::fs::rename(dir.path().join("disk.gone"), &root).unwrap();
    let (store, events) = open(&disk, &root);
    std::fs::rename(&root, dir.path().join("disk.gone")).unwrap();
    let read = get(&store.find(id(1)).unwrap(), 0, 1);
    assert!(
        matches!(read, Err(StoreError::Disk { .. })),
        "not one copy is damaged, the disk is gone: {read:?}"
    );
    assert!(store.disks()[0].failed());
    drop(events);
}

#[test]
fn copy_on_failed_disk_is_refetched_but_not_recreated() {
    let disks = [MemoryDisk::new(1 << 30), MemoryDisk::new(1 << 29)];
    disks.iter().for_each(|disk| mark(disk, Path::new(ROOT)));
    let mounted = disks.iter().map(|disk| (Arc::new(disk.clone()) as Arc<dyn Disk>, PathBuf::from(ROOT)));
    let store = Store::open(mounted.collect(), CLUSTER, 0, Arc::default()).unwrap();
    let create = token(id(1), 1, 1, true);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &create, 0, b"on the larger one").unwrap();
    disks[0].set_device(9);
    store.disks()[0].probe();
    assert!(matches!(
        put(&store.find_or_place(id(1)).unwrap(), &create, 0, b"x"),
        Err(StoreError::Disk { .. })
    ));
    let place = store.find_or_place_for_fetch(id(1)).unwrap();
    assert!(matches!(put(&place, &create, 0, b"x"), Err(StoreError::Broken { .. })));
    let mut incoming = StagedCopy::begin(place).unwrap();
    incoming.append(b"whole", &checksum::of_range(id(1), 0, b"whole")).unwrap();
    incoming.publish(version(1), false).unwrap();
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 9).unwrap(), b"whole");
    put(&store.find_or_place(id(2)).unwrap(), &token(id(2), 1, 1, true), 0, b"x").unwrap();
}

#[test]
fn shrunk_disk_refuses_new_copies_and_keeps_data() {
    let (memory, _, store, events) = memory(1 << 30);
    let bytes = pattern(3_000_000, 1);
    put(&store.find_or_place(id(1)).unwrap(), &token(id(1), 1, 1, true), 0, &bytes).unwrap();
    drop(events.take(9));
    memory.set_capacity(1 << 20);
    let disk = &store.disks()[0];
    disk.probe();
    disk.space().purge_quarantine(u64::MAX);
    assert_eq!((disk.failed(), disk.space().usable_bytes(), disk.copies()), (false, 0, 1));
    assert!(matches!(store.find_or_place(id(2)), Err(StoreError::NoSpace { .. })));
    check_content(&store.find(id(1)).unwrap(), &bytes);
    assert_eq!(events.take(9), PendingReport::Incremental(vec![]), "nothing is lost");
    memory.set_capacity(1 << 30);
    disk.probe();
    assert!(store.find_or_place(id(2)).is_ok());
}

#[test]
fn write_after_a_gap_needs_space_only_for_its_bytes() {
    let (_, _, store, _) = memory(1 << 30);
    let chunk = store.find_or_place(id(1)).unwrap();
    let lease = token(id(1), 1, 1, true);
    put(&chunk, &lease, 0, b"start").unwrap();
    let disk = &store.disks()[0];
    disk.space().consume(disk.space().usable_bytes() - 1000);
    put(&chunk, &lease, 1 << 20, b"end").unwrap();
    assert_eq!(disk.space().usable_bytes(), 997);
}

#[test]
fn partial_write_does_not_mask_corruption() {
    // A full disk stops the write after the first block; the store overestimates the free space.
    let block = BLOCK_SIZE as usize;
    let (disk, store, events) = {
        let (memory, disk, store, events) = memory(1 << 30);
        put(
            &store.find_or_place(id(0x2a)).unwrap(),
            &token(id(0x2a), 1, 1, true),
            0,
            &pattern(2 * block - 100, 1),
        )
        .unwrap();
        memory.set_capacity(3 * block as u64);
        (disk, store, events)
    };
    let chunk = store.find(id(0x2a)).unwrap();
    let lease = token(id(0x2a), 1, 1, false);
    // The write begins after a hole, so it does not cover the last block. Corrupt that block.
    let data = Path::new(ROOT).join("2a/000000000000002a.data");
    flip(&*disk, &data, 2 * BLOCK_SIZE - 107);
    let full = put(&chunk, &lease, 2 * BLOCK_SIZE + 10, &pattern(3 * block, 2));
    assert!(matches!(full, Err(StoreError::NoSpace { .. })), "{full:?}");
    assert!(get(&chunk, 0, 100).is_ok());
    assert!(
        matches!(get(&chunk, BLOCK_SIZE, 100), Err(StoreError::Broken { .. })),
        "the corruption is detected"
    );
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(0x2a), CopyEvent::Lost)]));
}

#[test]
fn emptied_copy_with_damaged_sidecar_is_not_recreated() {
    let (power, disk, store, _) = memory(u64::MAX);
    let create = token(id(0x2a), 1, 1, true);
    put(&store.find_or_place(id(0x2a)).unwrap(), &create, 0, b"confirmed, not synced").unwrap();
    drop(store);
    power.power_cut(|| false);
    drop(open(&disk, Path::new(ROOT)));
    flip(&*disk, Path::new(&format!("{ROOT}/2a/000000000000002a.meta")), 59);
    let (store, _) = open(&disk, Path::new(ROOT));
    let created = put(&store.find_or_place(id(0x2a)).unwrap(), &create, 0, b"more");
    assert!(matches!(created, Err(StoreError::Broken { .. })), "{created:?}");
}
