//! Tests new copies under power cuts: none is forgotten, and the first reply needs only one sync.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::disk::OpenMode;
use mooseng_env::{Disk, MemoryDisk};
use proptest::prelude::*;

use super::{CLUSTER, ROOT, check_content, get, id, mark, memory, open, pattern, put, put_after, token};
use crate::store::{Store, StoreError, WriteDependency};

const NOW: Duration = Duration::from_secs(500);

fn in_a_row() -> impl FnMut() -> bool {
    let mut turn = 0;
    move || {
        turn += 1;
        turn % 2 == 0
    }
}

#[test]
fn new_copy_needs_one_sync_before_reply_and_four_in_total() {
    let (memory, _, store, _) = memory(u64::MAX);
    let make = |raw| {
        let chunk = store.find_or_place(id(raw)).unwrap();
        put(&chunk, &token(id(raw), 1, 1, true), 0, b"small").unwrap();
        chunk
    };
    make(1);
    let begun = memory.syncs();
    let unsynced = make(2);
    assert_eq!(memory.syncs() - begun, 1);
    unsynced.clean_if_idle(NOW, Duration::ZERO).unwrap();
    assert_eq!(memory.syncs() - begun, 4);

    let begun = memory.syncs();
    let synced = make(3);
    synced.sync(NOW, &token(id(3), 1, 1, true)).unwrap();
    assert_eq!(memory.syncs() - begun, 3);
    synced.sync(NOW, &token(id(3), 1, 1, true)).unwrap();
    synced.clean_if_idle(NOW, Duration::ZERO).unwrap();
    assert_eq!(memory.syncs() - begun, 4);
}

#[test]
fn new_copy_lost_in_power_cut_is_interrupted() {
    for survives in [false, true] {
        let (power, disk, store, _) = memory(u64::MAX);
        let create = token(id(1), 0, 1, true);
        put(&store.find_or_place(id(1)).unwrap(), &create, 0, b"confirmed, not synced").unwrap();
        drop(store);
        power.power_cut(|| survives);
        // Extra restarts must not change the outcome.
        drop(open(&disk, Path::new(ROOT)));
        let (store, _) = open(&disk, Path::new(ROOT));
        assert!(store.list()[0].in_doubt);
        let chunk = store.find_or_place(id(1)).unwrap();
        // The write fails whatever the writer claims, even if it was sent before the copy was acknowledged.
        for dependency in [WriteDependency::Nothing, WriteDependency::Existing, WriteDependency::Unsynced] {
            let more = put_after(&chunk, &create, dependency, 21, b"and more");
            assert!(matches!(more, Err(StoreError::Interrupted { .. })), "{more:?}");
        }
        let synced = chunk.sync(NOW, &create);
        assert!(matches!(synced, Err(StoreError::Interrupted { .. })), "{synced:?}");
        let next = token(id(1), 0, 2, true);
        assert!(put_after(&chunk, &next, WriteDependency::Unsynced, 0, b"").is_err());
        // Once notified, the writer can continue.
        put_after(&chunk, &next, WriteDependency::Existing, 0, b"written again").unwrap();
        chunk.sync(NOW, &next).unwrap();
    }
}

#[test]
fn first_sync_survives_power_cut() {
    for survives in [false, true] {
        let (power, disk, store, _) = memory(u64::MAX);
        let lease = token(id(1), 1, 1, true);
        let chunk = store.find_or_place(id(1)).unwrap();
        put(&chunk, &lease, 0, &pattern(100_000, 1)).unwrap();
        chunk.sync(NOW, &lease).unwrap();
        drop((chunk, store));
        power.power_cut(|| survives);
        let (store, _) = open(&disk, Path::new(ROOT));
        check_content(&store.find(id(1)).unwrap(), &pattern(100_000, 1));
        assert!(disk.list(&Path::new(ROOT).join("damaged")).unwrap().is_empty());
    }
}

#[test]
fn new_copy_with_missing_file_is_in_doubt_not_broken() {
    for gone in [&["data"][..], &["meta"], &["data", "meta"]] {
        let (power, disk, store, _) = memory(u64::MAX);
        let lease = token(id(5), 1, 1, true);
        let chunk = store.find_or_place(id(5)).unwrap();
        put(&chunk, &lease, 0, b"x").unwrap();
        chunk.sync(NOW, &lease).unwrap();
        drop((chunk, store));
        power.power_cut(|| false);
        for extension in gone {
            disk.remove(&PathBuf::from(ROOT).join("05/0000000000000005").with_extension(extension)).unwrap();
        }
        let (store, _) = open(&disk, Path::new(ROOT));
        assert!(store.list()[0].in_doubt);
        assert!(disk.list(&Path::new(ROOT).join("damaged")).unwrap().is_empty());
        let remaining = get(&store.find(id(5)).unwrap(), 0, 9).unwrap();
        assert_eq!(remaining, if gone.contains(&"data") { &b""[..] } else { b"x" });
    }
}

#[test]
fn synced_copy_whose_data_file_was_deleted_is_not_recreated() {
    for gone in [&["data"][..], &["data", "meta"]] {
        let (_, disk, store, _) = memory(u64::MAX);
        let lease = token(id(5), 1, 1, true);
        let chunk = store.find_or_place(id(5)).unwrap();
        put(&chunk, &lease, 0, b"x").unwrap();
        chunk.sync(NOW, &lease).unwrap();
        drop((chunk, store));
        for extension in gone {
            disk.remove(&PathBuf::from(ROOT).join("05/0000000000000005").with_extension(extension)).unwrap();
        }
        let (store, _) = open(&disk, Path::new(ROOT));
        assert!(store.list().is_empty(), "{gone:?}");
    }
}

#[test]
fn full_disk_serves_synced_data_without_sidecar() {
    let (power, disk, store, _) = memory(1 << 30);
    let lease = token(id(1), 1, 1, true);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &lease, 0, b"synced").unwrap();
    chunk.sync(NOW, &lease).unwrap();
    drop((chunk, store));
    power.power_cut(|| false);
    power.set_capacity(0);
    for _ in 0..2 {
        let (store, _) = open(&disk, Path::new(ROOT));
        assert!(store.list()[0].in_doubt);
        assert_eq!(get(&store.find(id(1)).unwrap(), 0, 99).unwrap(), b"synced");
    }
    power.set_capacity(1 << 30);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 99).unwrap(), b"synced");
}

#[test]
fn deleted_or_quarantined_copy_is_not_recreated() {
    let (power, disk, store, _) = memory(u64::MAX);
    for raw in 1..4 {
        put(&store.find_or_place(id(raw)).unwrap(), &token(id(raw), 1, 1, true), 0, b"x").unwrap();
    }
    store.find(id(1)).unwrap().delete().unwrap();
    store.find(id(2)).unwrap().quarantine_handler().quarantine(super::version(1), 1 << 40).unwrap();
    // Logging the next creation makes the earlier erasures durable.
    put(&store.find_or_place(id(4)).unwrap(), &token(id(4), 1, 1, true), 0, b"x").unwrap();
    drop(store);
    power.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    let remaining: Vec<_> = store.list().iter().map(|copy| copy.replica).collect();
    assert_eq!(remaining, [id(3), id(4)]);
    assert_eq!(store.in_quarantine(None, usize::MAX).len(), 1);
}

#[test]
fn stale_name_does_not_replace_moved_copy() {
    let disks = [MemoryDisk::new(1 << 30), MemoryDisk::new(1 << 29)];
    disks.iter().for_each(|disk| mark(disk, Path::new(ROOT)));
    let mounted = |disks: &[MemoryDisk]| -> Vec<(Arc<dyn Disk>, PathBuf)> {
        disks.iter().map(|disk| (Arc::new(disk.clone()) as _, PathBuf::from(ROOT))).collect()
    };
    let lease = token(id(1), 1, 1, true);
    for disk in &disks {
        let store = Store::open(mounted(std::slice::from_ref(disk)), CLUSTER, 0, Arc::default()).unwrap();
        let chunk = store.find_or_place(id(1)).unwrap();
        put(&chunk, &lease, 0, b"here").unwrap();
        if disk.space(Path::new(ROOT)).unwrap().0 == 1 << 29 {
            chunk.clean_if_idle(NOW, Duration::ZERO).unwrap();
        }
    }
    disks.iter().for_each(|disk| disk.power_cut(|| false));
    let store = Store::open(mounted(&disks), CLUSTER, 0, Arc::default()).unwrap();
    assert_eq!(store.list().len(), 1);
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 99).unwrap(), b"here");
}

#[test]
fn unacknowledged_creation_is_cleaned_up() {
    for remaining in [&["data"][..], &["meta"], &["data", "meta"]] {
        let (_, disk, store, _) = memory(u64::MAX);
        drop(store);
        let base = PathBuf::from(ROOT).join("05/0000000000000005");
        for extension in remaining {
            disk.open(&base.with_extension(extension), OpenMode::CreateNew).unwrap();
        }
        let (store, _) = open(&disk, Path::new(ROOT));
        assert!(store.list().is_empty());
        assert!(disk.list(&Path::new(ROOT).join("damaged")).unwrap().is_empty());
        put(&store.find_or_place(id(5)).unwrap(), &token(id(5), 1, 1, true), 0, b"made").unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn power_cut_keeps_synced_data_and_detects_lost_writes(
        changes in 0i64..40, syncs in any::<bool>(), sectors in any::<bool>(),
    ) {
        let (memory, disk, store, _) = memory(u64::MAX);
        let lease = token(id(1), 0, 1, true);
        memory.kill_after(changes);
        let chunk = store.find_or_place(id(1)).unwrap();
        let confirmed = put(&chunk, &lease, 0, b"first").is_ok();
        let synced = confirmed && syncs && chunk.sync(NOW, &lease).is_ok();
        let cleaned = synced && chunk.clean_if_idle(NOW, Duration::ZERO).is_ok();
        drop((chunk, store));
        memory.kill_after(i64::MAX);
        let mut every_other = in_a_row();
        memory.power_cut(|| sectors && every_other());
        let (store, _) = open(&disk, Path::new(ROOT));
        prop_assert!(disk.list(&Path::new(ROOT).join("damaged")).unwrap().is_empty());
        let chunk = store.find_or_place(id(1)).unwrap();
        if synced {
            prop_assert_eq!(get(&chunk, 0, 99).unwrap(), b"first");
        }
        let continues = put(&chunk, &lease, 5, b", second").is_ok();
        prop_assert_eq!(confirmed && continues, cleaned, "a copy that may have lost data refuses writes");
    }
}
