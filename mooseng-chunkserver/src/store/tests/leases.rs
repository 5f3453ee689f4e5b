//! Tests lease versions: fencing, and leases that a crash interrupts.

use super::*;

#[test]
fn versions_fence_both_ways() {
    let (_, disk, store, _) = memory(u64::MAX);
    let chunk = store.find_or_place(id(1)).unwrap();
    assert!(matches!(put(&chunk, &token(id(1), 3, 4, false), 0, b"x"), Err(StoreError::NotFound { .. })));
    put(&chunk, &token(id(1), 3, 4, true), 0, b"first").unwrap();
    put(&chunk, &token(id(1), 4, 6, false), 0, b"newer").unwrap();
    let late = put(&chunk, &token(id(1), 4, 5, false), 0, b"late!");
    assert!(matches!(late, Err(StoreError::Fenced { .. })), "{late:?}");
    assert!(matches!(
        chunk.truncate(Duration::ZERO, &token(id(1), 4, 5, false), 0),
        Err(StoreError::Fenced { .. })
    ));
    let missed = put(&chunk, &token(id(1), 7, 8, true), 0, b"stale");
    assert!(matches!(missed, Err(StoreError::Stale { .. })), "{missed:?}");
    assert!(matches!(chunk.sync(Duration::ZERO, &token(id(1), 7, 8, false)), Err(StoreError::Stale { .. })));
    let buffers = BufferPool::new(0);
    let read = chunk.read(Duration::ZERO, &request(7, 0, 5), &buffers);
    assert!(matches!(read, Err(StoreError::Stale { .. })), "{read:?}");
    assert_eq!(get(&chunk, 0, 5).unwrap(), b"newer");
    drop((chunk, store));
    assert_eq!(open(&disk, Path::new(ROOT)).0.list()[0].version, version(6), "the version is on the disk");
}

#[test]
fn adopted_version_is_durable_before_first_write() {
    let (memory, disk, store, _) = memory(u64::MAX);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &token(id(1), 1, 1, true), 0, b"old").unwrap();
    chunk.clean_if_idle(Duration::from_secs(200), Duration::ZERO).unwrap();
    put(&chunk, &token(id(1), 1, 2, false), 0, b"new").unwrap();
    drop((chunk, store));
    memory.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    let copy = store.list()[0];
    assert_eq!((copy.version, copy.in_doubt), (version(2), true));
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 3).unwrap(), b"old");
}

#[test]
fn interrupted_lease_persists_across_restarts() {
    let (memory, disk, store, _) = memory(u64::MAX);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &token(id(1), 1, 1, true), 0, b"lost").unwrap();
    drop((chunk, store));
    memory.power_cut(|| false);
    for _ in 0..3 {
        let (store, _) = open(&disk, Path::new(ROOT));
        let chunk = store.find(id(1)).unwrap();
        let synced = chunk.sync(Duration::ZERO, &token(id(1), 1, 1, false));
        assert!(matches!(synced, Err(StoreError::Interrupted { .. })), "{synced:?}");
    }
    let (store, _) = open(&disk, Path::new(ROOT));
    let chunk = store.find(id(1)).unwrap();
    put(&chunk, &token(id(1), 1, 2, false), 0, b"again").unwrap();
    chunk.sync(Duration::ZERO, &token(id(1), 1, 2, false)).unwrap();
    chunk.clean_if_idle(Duration::from_secs(200), Duration::ZERO).unwrap();
    drop((chunk, store));
    let (store, _) = open(&disk, Path::new(ROOT));
    store.find(id(1)).unwrap().sync(Duration::ZERO, &token(id(1), 1, 2, false)).unwrap();
}

#[test]
fn sync_after_crash_fails_under_old_lease() {
    let (memory, disk, store, _) = memory(1 << 20);
    let first = token(id(1), 0, 1, true);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &first, 0, &[1; 1000]).unwrap();
    chunk.sync(Duration::ZERO, &first).unwrap();
    put(&chunk, &first, 0, &[2; 1000]).unwrap();
    drop((chunk, store));
    memory.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    let chunk = store.find(id(1)).unwrap();
    assert!(matches!(chunk.sync(Duration::ZERO, &first), Err(StoreError::Interrupted { .. })));
    assert!(matches!(put(&chunk, &first, 1000, &[2; 10]), Err(StoreError::Interrupted { .. })));
    let second = token(id(1), 0, 2, false);
    put(&chunk, &second, 0, &[2; 1000]).unwrap();
    chunk.sync(Duration::ZERO, &second).unwrap();
    assert_eq!(get(&chunk, 0, 1000).unwrap(), [2; 1000]);
}

#[test]
fn copy_synced_after_kill_survives_power_cut() {
    let (memory, disk, store, _) = memory(1 << 20);
    let first = token(id(1), 0, 1, true);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &first, 0, &[1; 1000]).unwrap();
    drop((chunk, store));
    // Killed: what was written is still there, but not on the disk.
    let (store, _) = open(&disk, Path::new(ROOT));
    let chunk = store.find(id(1)).unwrap();
    let second = token(id(1), 0, 2, true);
    put(&chunk, &second, 0, &[2; 1000]).unwrap();
    chunk.sync(Duration::ZERO, &second).unwrap();
    drop((chunk, store));
    memory.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 1000).unwrap(), [2; 1000]);
}

#[test]
fn power_cut_prevents_recreation_under_same_lease() {
    let (memory, disk, store, _) = memory(1 << 20);
    let first = token(id(1), 0, 1, true);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &first, 0, &[1; 1000]).unwrap();
    drop((chunk, store));
    memory.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    let chunk = store.find(id(1)).unwrap();
    assert!(matches!(put(&chunk, &first, 1000, &[2; 10]), Err(StoreError::Interrupted { .. })));
}

#[test]
fn measured_tail_is_durable_and_needs_a_new_version() {
    let (memory, disk, store, events) = memory(u64::MAX);
    put(&store.find_or_place(id(1)).unwrap(), &token(id(1), 1, 1, true), 0, b"log").unwrap();
    crate::control::command::measure(&store, &events, id(1), 7);
    let append =
        |store: &Store, version| put(&store.find(id(1)).unwrap(), &token(id(1), 1, version, false), 3, b"s");
    assert!(matches!(append(&store, 1), Err(StoreError::Fenced { .. })));
    drop(store);
    memory.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert!(matches!(append(&store, 1), Err(StoreError::Fenced { .. })));
    (0..2).for_each(|_| append(&store, 2).unwrap());
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 4).unwrap(), b"logs");
}
