//! Tests that a killed process loses no acknowledged write while its machine keeps running.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::disk::OpenMode;
use proptest::prelude::*;

use super::{
    CLUSTER, ROOT, Step, check_content, flip, get, id, memory, open, pattern, put, put_after, steps, token,
    write_model,
};
use crate::store::{Store, StoreError, WriteDependency};

#[test]
fn writer_continues_after_kill_and_sync_covers_all() {
    let (power, disk, store, _) = memory(u64::MAX);
    let lease = token(id(1), 1, 1, true);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &lease, 0, b"confirmed, ").unwrap();
    drop((chunk, store));
    let (store, _) = open(&disk, Path::new(ROOT));
    assert!(!store.list()[0].in_doubt);
    let chunk = store.find(id(1)).unwrap();
    put_after(&chunk, &lease, WriteDependency::Unsynced, 11, b"not synced").unwrap();
    chunk.sync(Duration::ZERO, &lease).unwrap();
    drop((chunk, store));
    power.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert!(store.list()[0].in_doubt, "this time the power was gone");
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 99).unwrap(), b"confirmed, not synced");
}

#[test]
fn sync_after_kill_covers_unopened_copy() {
    let (power, disk, store, _) = memory(u64::MAX);
    let lease = token(id(1), 1, 1, true);
    put(&store.find_or_place(id(1)).unwrap(), &lease, 0, b"written").unwrap();
    drop(store);
    let (store, _) = open(&disk, Path::new(ROOT));
    store.find(id(1)).unwrap().sync(Duration::ZERO, &lease).unwrap();
    drop(store);
    power.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 99).unwrap(), b"written");
}

#[test]
fn failed_writeback_leaves_copies_in_doubt() {
    for killed_at in 0..12 {
        let (memory, disk, store, _) = memory(u64::MAX);
        let lease = token(id(1), 1, 1, true);
        put(&store.find_or_place(id(1)).unwrap(), &lease, 0, b"lost").unwrap();
        drop(store);
        memory.fail_writebacks(|| false);
        // The kernel reports the error only once, possibly to a short-lived process.
        memory.kill_after(killed_at);
        drop(Store::open(vec![(Arc::clone(&disk), PathBuf::from(ROOT))], CLUSTER, 0, Arc::default()));
        memory.kill_after(i64::MAX);
        let (store, _) = open(&disk, Path::new(ROOT));
        assert!(store.list()[0].in_doubt, "killed after {killed_at} changes");
        let synced = store.find(id(1)).unwrap().sync(Duration::ZERO, &lease);
        assert!(matches!(synced, Err(StoreError::Interrupted { .. })), "{synced:?}");
    }
}

#[test]
fn failed_disk_leaves_copies_in_doubt_after_restart() {
    let (memory, disk, store, _) = memory(u64::MAX);
    let (first, other) = (token(id(1), 1, 1, true), token(id(2), 1, 1, true));
    put(&store.find_or_place(id(1)).unwrap(), &first, 0, b"x").unwrap();
    put(&store.find_or_place(id(2)).unwrap(), &other, 0, b"x").unwrap();
    memory.fail_syncs(true);
    assert!(store.find(id(1)).unwrap().sync(Duration::ZERO, &first).is_err());
    drop(store);
    // A sync after a failed one may succeed although the data is lost.
    memory.fail_syncs(false);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert!(store.list().iter().all(|copy| copy.in_doubt));
}

#[test]
fn corrupt_dirty_copy_is_in_doubt_after_kill() {
    let (_, disk, store, _) = memory(u64::MAX);
    let lease = token(id(1), 1, 1, true);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &lease, 0, &pattern(300_000, 1)).unwrap();
    chunk.clean_if_idle(Duration::from_secs(500), Duration::ZERO).unwrap();
    put(&chunk, &lease, 70_001, b"the same block").unwrap();
    drop((chunk, store));
    flip(&*disk, &Path::new(ROOT).join("01/0000000000000001.data"), 70_000);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert!(store.list()[0].in_doubt, "other copies may be intact");
}

#[test]
fn cleared_doubt_stays_cleared_after_kill() {
    let (power, disk, store, _) = memory(u64::MAX);
    put(&store.find_or_place(id(1)).unwrap(), &token(id(1), 1, 1, true), 0, b"x").unwrap();
    drop(store);
    power.power_cut(|| true);
    let (store, _) = open(&disk, Path::new(ROOT));
    store.find(id(1)).unwrap().truncate(Duration::ZERO, &token(id(1), 1, 2, false), 0).unwrap();
    drop(store);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert!(!store.list()[0].in_doubt);
}

#[test]
fn dirty_copy_of_older_release_is_in_doubt_after_kill() {
    let (_, disk, store, _) = memory(u64::MAX);
    let lease = token(id(1), 1, 1, true);
    put(&store.find_or_place(id(1)).unwrap(), &lease, 0, b"as it is").unwrap();
    drop(store);
    let sidecar = disk.open(&Path::new(ROOT).join("01/0000000000000001.meta"), OpenMode::Write).unwrap();
    sidecar.write_all_at(&[0; 8192 - 512], 512).unwrap();
    let (store, _) = open(&disk, Path::new(ROOT));
    assert!(store.list()[0].in_doubt);
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 99).unwrap(), b"as it is");
}

#[test]
fn kill_during_startup_causes_doubt_only_while_checking_writeback() {
    let mut in_doubt = 0;
    for killed_at in 0..40 {
        let (memory, disk, store, _) = memory(u64::MAX);
        let damaged = pattern(300_000, 1);
        put(&store.find_or_place(id(1)).unwrap(), &token(id(1), 1, 1, true), 0, b"good").unwrap();
        let chunk = store.find_or_place(id(2)).unwrap();
        put(&chunk, &token(id(2), 1, 1, true), 0, &damaged).unwrap();
        put(&chunk, &token(id(2), 1, 1, true), 0, b"x").unwrap();
        drop((chunk, store));
        flip(&*disk, &Path::new(ROOT).join("02/0000000000000002.data"), 70_000);
        memory.kill_after(killed_at);
        let disks = vec![(Arc::clone(&disk), PathBuf::from(ROOT))];
        drop(Store::open(disks, CLUSTER, 0, Arc::default()));
        memory.kill_after(i64::MAX);
        let (store, _) = open(&disk, Path::new(ROOT));
        let copies = store.list();
        assert!(copies[1].in_doubt, "a damaged copy must be in doubt: killed after {killed_at} changes");
        in_doubt += u32::from(copies[0].in_doubt);
    }
    assert!((1..8).contains(&in_doubt), "{in_doubt}");
}

#[test]
fn copy_creation_is_atomic_under_kill() {
    for changes in 0..12 {
        let (memory, disk, store, _) = memory(u64::MAX);
        let lease = token(id(1), 1, 1, true);
        memory.kill_after(changes);
        let acknowledged = put(&store.find_or_place(id(1)).unwrap(), &lease, 0, b"first").is_ok();
        drop(store);
        memory.kill_after(i64::MAX);
        let (store, _) = open(&disk, Path::new(ROOT));
        assert!(store.list().iter().all(|copy| !copy.in_doubt), "killed after {changes} changes");
        assert!(!acknowledged || store.list().len() == 1);
        put(&store.find_or_place(id(1)).unwrap(), &lease, 0, b"first").unwrap();
        assert_eq!(get(&store.find(id(1)).unwrap(), 0, 99).unwrap(), b"first");
        assert!(disk.open(&Path::new(ROOT).join("damaged"), OpenMode::Read).is_err());
        assert!(disk.list(&Path::new(ROOT).join("damaged")).unwrap().is_empty());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn kill_keeps_acknowledged_writes_and_doubts_only_torn_ones(
        steps in steps(14), changes in 0i64..70,
    ) {
        let (memory, disk, store, _) = memory(u64::MAX);
        let lease = token(id(1), 1, 1, true);
        let chunk = store.find_or_place(id(1)).unwrap();
        chunk.truncate(Duration::ZERO, &lease, 0).unwrap();
        memory.kill_after(changes);
        let (mut before, mut after, mut cut_short) = (Vec::new(), Vec::new(), false);
        for step in &steps {
            before.clone_from(&after);
            let acknowledged = match step {
                Step::Write { offset, length, fill } => {
                    write_model(&mut after, *offset, &pattern(*length, *fill));
                    put(&chunk, &lease, *offset, &pattern(*length, *fill))
                }
                Step::Truncate(length) => {
                    after.resize(*length as usize, 0);
                    chunk.truncate(Duration::from_secs(100), &lease, *length)
                }
                Step::Sync => chunk.sync(Duration::from_secs(100), &lease),
                Step::Clean => chunk.clean_if_idle(Duration::from_secs(200), Duration::ZERO),
                Step::Read { .. } | Step::Reopen => Ok(()),
            };
            if acknowledged.is_err() {
                cut_short = matches!(step, Step::Write { .. } | Step::Truncate(_));
                break;
            }
            before.clone_from(&after);
        }
        drop((chunk, store));
        memory.kill_after(i64::MAX);
        let (store, _) = open(&disk, Path::new(ROOT));
        let in_doubt = store.list()[0].in_doubt;
        prop_assert!(cut_short || !in_doubt);
        let chunk = store.find(id(1)).unwrap();
        let remaining = get(&chunk, 0, 1 << 20).unwrap();
        prop_assert!(remaining.len() >= before.len().min(after.len()) && remaining.len() <= before.len().max(after.len()));
        let byte = |of: &[u8], at: usize| of.get(at).copied().unwrap_or(0);
        for (at, found) in remaining.iter().enumerate() {
            prop_assert!([byte(&before, at), byte(&after, at)].contains(found), "byte {}", at);
        }
        if !in_doubt {
            put_after(&chunk, &lease, WriteDependency::Unsynced, 0, b"").unwrap();
            chunk.sync(Duration::ZERO, &lease).unwrap();
        }
        drop((chunk, store));
        memory.power_cut(|| false);
        let (store, _) = open(&disk, Path::new(ROOT));
        check_content(&store.find(id(1)).unwrap(), &remaining);
    }
}

#[test]
fn duplicate_of_a_disk_on_the_same_file_system_is_in_doubt() {
    let (directory, disk) = (tempfile::tempdir().unwrap(), Arc::new(mooseng_env::FsDisk) as _);
    let [original, duplicate] = ["original", "duplicate"].map(|name| directory.path().join(name));
    std::fs::create_dir(&original).unwrap();
    let (store, _) = open(&disk, &original);
    put(&store.find_or_place(id(1)).unwrap(), &token(id(1), 1, 1, true), 0, b"overwritten later").unwrap();
    let copied = std::process::Command::new("cp").arg("-a").args([&original, &duplicate]).status();
    assert!(copied.unwrap().success());
    assert!(open(&disk, &duplicate).0.list()[0].in_doubt);
}

#[test]
fn interrupted_deletion_is_not_damage() {
    for killed_at in 0.. {
        let (memory, disk, store, _) = memory(u64::MAX);
        let lease = token(id(1), 1, 1, true);
        let chunk = store.find_or_place(id(1)).unwrap();
        put(&chunk, &lease, 0, b"unwanted").unwrap();
        chunk.sync(Duration::ZERO, &lease).unwrap();
        memory.kill_after(killed_at);
        let is_deleted = chunk.delete().is_ok();
        drop((chunk, store));
        memory.kill_after(i64::MAX);
        let (store, _) = open(&disk, Path::new(ROOT));
        let files_in = |directory| disk.list(&Path::new(ROOT).join(directory)).unwrap_or_default();
        assert_eq!(files_in("damaged"), [] as [PathBuf; 0], "killed after {killed_at} changes");
        match store.find(id(1)) {
            Some(chunk) => assert!(!is_deleted && get(&chunk, 0, 99).unwrap() == b"unwanted"),
            None => assert!(files_in("01").is_empty(), "killed after {killed_at} changes"),
        }
        assert!(!files_in("incoming").iter().any(|path| path.extension() == Some("deleted".as_ref())));
        if is_deleted {
            break;
        }
    }
}
