//! Tests copies left in doubt by a crash: how that is reported, and what does and does not clear it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::disk::OpenMode;
use mooseng_protocol::checksum;
use mooseng_types::{ChunkId, ReplicaId};

use super::{
    ROOT, ReadRequest, check_content, get, id, memory, open, pattern, present_event, put, put_after, token,
    verified_event, version,
};
use crate::copy_events::PendingReport;
use crate::store::{Chunk, StagedCopy, StoreError, WriteDependency};
use mooseng_env::BufferPool;

fn clean(chunk: &Arc<Chunk>) {
    chunk.clean_if_idle(Duration::from_secs(500), Duration::ZERO).unwrap();
}

#[test]
fn lease_depending_on_lost_writes_is_interrupted() {
    let (power, disk, store, _) = memory(u64::MAX);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &token(id(1), 1, 1, true), 0, b"confirmed, not synced").unwrap();
    drop((chunk, store));
    power.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    let chunk = store.find(id(1)).unwrap();
    for at in [2, 5] {
        let lease = token(id(1), 1, at, true);
        let reported = put_after(&chunk, &lease, WriteDependency::Unsynced, 0, b"");
        assert!(matches!(reported, Err(StoreError::Interrupted { .. })), "{reported:?}");
        let synced = chunk.sync(Duration::ZERO, &lease);
        assert!(matches!(synced, Err(StoreError::Stale { .. })), "{synced:?}");
    }
    // A writer that repeats its unsynced writes clears the interruption.
    let lease = token(id(1), 1, 6, true);
    put(&chunk, &lease, 0, b"again").unwrap();
    put_after(&chunk, &token(id(1), 1, 7, true), WriteDependency::Unsynced, 5, b" and on").unwrap();
    chunk.sync(Duration::ZERO, &token(id(1), 1, 7, true)).unwrap();
    assert_eq!(get(&chunk, 0, 100).unwrap(), b"again and on");
}

#[test]
fn truncate_under_new_lease_clears_interruption() {
    let (power, disk, store, _) = memory(u64::MAX);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &token(id(1), 1, 1, true), 0, b"lost").unwrap();
    drop((chunk, store));
    power.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    let chunk = store.find(id(1)).unwrap();
    let same = chunk.truncate(Duration::ZERO, &token(id(1), 1, 1, false), 2);
    assert!(matches!(same, Err(StoreError::Interrupted { .. })), "{same:?}");
    chunk.truncate(Duration::ZERO, &token(id(1), 1, 2, false), 2).unwrap();
    put_after(&chunk, &token(id(1), 1, 2, false), WriteDependency::Unsynced, 0, b"x").unwrap();
}

#[test]
fn truncated_data_stays_gone_after_power_cut() {
    let (power, disk, store, _) = memory(u64::MAX);
    let chunk = store.find_or_place(id(1)).unwrap();
    let first = token(id(1), 1, 1, true);
    put(&chunk, &first, 0, &pattern(200_000, 1)).unwrap();
    chunk.sync(Duration::ZERO, &first).unwrap();
    let next = token(id(1), 1, 2, false);
    chunk.truncate(Duration::ZERO, &next, 100_000).unwrap();
    // Write past the truncation point without a sync; the masters count the gap as file data.
    put(&chunk, &next, 150_000, b"more").unwrap();
    drop((chunk, store));
    power.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    let mut kept = get(&store.find(id(1)).unwrap(), 0, 300_000).unwrap();
    assert_eq!(kept[..100_000], pattern(200_000, 1)[..100_000]);
    kept.resize(150_000, 0);
    assert!(kept[100_000..].iter().all(|byte| *byte == 0), "truncated data reappeared");
}

#[test]
fn sync_requires_adopted_version() {
    let (_, _, store, _) = memory(u64::MAX);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &token(id(1), 1, 1, true), 0, b"x").unwrap();
    let newer = token(id(1), 1, 2, false);
    let synced = chunk.sync(Duration::ZERO, &newer);
    assert!(matches!(synced, Err(StoreError::Stale { .. })), "{synced:?}");
    put(&chunk, &newer, 0, b"").unwrap();
    chunk.sync(Duration::ZERO, &newer).unwrap();
    let older = chunk.sync(Duration::ZERO, &token(id(1), 1, 1, false));
    assert!(matches!(older, Err(StoreError::Fenced { .. })), "{older:?}");
}

#[test]
fn rewritten_shard_is_no_longer_in_doubt() {
    let replica = ReplicaId::new(ChunkId::from_raw(1), 4).unwrap();
    let (power, disk, store, _) = memory(u64::MAX);
    let chunk = store.find_or_place(replica).unwrap();
    put(&chunk, &token(replica, 0, 1, true), 0, &pattern(200_000, 1)).unwrap();
    drop((chunk, store));
    power.power_cut(|| true);
    let (store, events) = open(&disk, Path::new(ROOT));
    let chunk = store.find(replica).unwrap();
    assert!(store.list()[0].in_doubt);
    events.take(9);
    // The writer has no acknowledgements, and resends in any order.
    let lease = token(replica, 0, 2, true);
    put(&chunk, &lease, 100_000, &pattern(50_000, 2)).unwrap();
    put_after(&chunk, &lease, WriteDependency::Existing, 0, &pattern(100_000, 3)).unwrap();
    chunk.sync(Duration::ZERO, &lease).unwrap();
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(replica, present_event(2, false))]));
    check_content(&chunk, &[pattern(100_000, 3), pattern(50_000, 2)].concat());
}

#[test]
fn copy_stays_in_doubt_until_truncated_to_zero() {
    let (power, disk, store, _) = memory(u64::MAX);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &token(id(1), 1, 1, true), 0, &pattern(1000, 1)).unwrap();
    chunk.sync(Duration::ZERO, &token(id(1), 1, 1, true)).unwrap();
    put(&chunk, &token(id(1), 1, 1, true), 1000, &pattern(5000, 1)).unwrap();
    drop((chunk, store));
    power.power_cut(|| false);
    let in_doubt = |store: &super::Store| store.list()[0].in_doubt;
    let (store, _) = open(&disk, Path::new(ROOT));
    assert!(in_doubt(&store));
    let chunk = store.find(id(1)).unwrap();
    let lease = token(id(1), 1, 2, false);
    put(&chunk, &lease, 500, &pattern(1000, 2)).unwrap();
    assert!(in_doubt(&store), "the first half is as it was");
    clean(&chunk);
    drop((chunk, store));
    let (store, events) = open(&disk, Path::new(ROOT));
    assert!(in_doubt(&store), "after a clean shutdown");
    let chunk = store.find(id(1)).unwrap();
    assert_eq!(events.take(9), PendingReport::Incremental(vec![]));
    put(&chunk, &lease, 0, &pattern(1500, 3)).unwrap();
    assert!(in_doubt(&store), "the tail is still lost");
    chunk.truncate(Duration::ZERO, &lease, 0).unwrap();
    assert!(!in_doubt(&store));
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(1), present_event(2, false))]));
    put(&chunk, &lease, 0, &pattern(1500, 3)).unwrap();
    clean(&chunk);
    drop((chunk, store));
    let (store, _) = open(&disk, Path::new(ROOT));
    assert!(!in_doubt(&store));
    check_content(&store.find(id(1)).unwrap(), &pattern(1500, 3));
}

#[test]
fn strict_read_refuses_copy_in_doubt() {
    let (power, disk, store, _) = memory(u64::MAX);
    let lease = token(id(1), 1, 1, true);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &lease, 0, b"not synced").unwrap();
    let strict = ReadRequest { not_in_doubt: true, ..super::request(1, 0, 100) };
    let read = |chunk: &Arc<Chunk>, request| chunk.read(Duration::ZERO, &request, &BufferPool::new(0));
    assert!(read(&chunk, strict).is_ok());
    drop((chunk, store));
    power.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    let chunk = store.find(id(1)).unwrap();
    let refused = read(&chunk, strict).map(drop);
    assert!(matches!(refused, Err(StoreError::InDoubt { .. })), "{refused:?}");
    assert!(
        read(&chunk, ReadRequest { not_in_doubt: false, ..strict }).is_ok(),
        "an ordinary read still succeeds"
    );
    let refused = read(&chunk, ReadRequest { intact: true, ..strict }).map(drop);
    assert!(
        matches!(refused, Err(StoreError::Interrupted { .. })),
        "the writer must get an error: {refused:?}"
    );
}

#[test]
fn fetch_replaces_copy_in_doubt_unless_written_meanwhile() {
    let (power, disk, store, _) = memory(u64::MAX);
    let lease = token(id(1), 1, 1, true);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &lease, 0, b"lost").unwrap();
    drop((chunk, store));
    power.power_cut(|| false);
    let (store, events) = open(&disk, Path::new(ROOT));
    let chunk = store.find(id(1)).unwrap();
    let fetch = |chunk: &Arc<Chunk>| {
        let mut incoming = StagedCopy::begin(Arc::clone(chunk)).unwrap();
        incoming.append(b"good", &checksum::of_range(id(1), 0, b"good")).unwrap();
        incoming
    };
    fetch(&chunk).publish(version(1), false).unwrap();
    assert_eq!(
        events.take(9),
        PendingReport::Incremental(vec![(id(1), present_event(1, true))]),
        "unchanged and reported again"
    );
    let late = fetch(&chunk);
    let next = token(id(1), 1, 2, false);
    put(&chunk, &next, 1, b"new").unwrap();
    let refused = late.publish(version(2), true);
    assert!(matches!(refused, Err(StoreError::Busy { .. })), "{refused:?}");
    fetch(&chunk).publish(version(2), true).unwrap();
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(1), verified_event(2))]));
    assert_eq!(get(&chunk, 0, 9).unwrap(), b"good");
    put(&chunk, &next, 4, b"!").unwrap();
    chunk.sync(Duration::ZERO, &next).unwrap();
    clean(&chunk);
    drop((chunk, store));
    power.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert!(!store.list()[0].in_doubt);
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 9).unwrap(), b"good!");
}

#[test]
fn startup_completes_interrupted_publish() {
    let bytes = pattern(100_000, 5);
    let (data, meta) =
        (format!("{ROOT}/2a/000000000000002a.data"), format!("{ROOT}/2a/000000000000002a.meta"));
    let aside = |path: &str| path.replace("/2a/", "/incoming/").replace("2a.", "2a.0.");
    for data_has_its_place in [true, false] {
        let (memory, disk, store, _) = memory(u64::MAX);
        let chunk = store.find_or_place(id(0x2a)).unwrap();
        let mut incoming = StagedCopy::begin(Arc::clone(&chunk)).unwrap();
        incoming.append(&bytes, &checksum::of_range(id(0x2a), 0, &bytes)).unwrap();
        incoming.publish(version(3), false).unwrap();
        drop((chunk, store));
        disk.rename(Path::new(&meta), Path::new(&aside(&meta))).unwrap();
        if !data_has_its_place {
            disk.rename(Path::new(&data), Path::new(&aside(&data))).unwrap();
            let old = disk.open(Path::new(&data), OpenMode::CreateNew).unwrap();
            old.write_all_at(b"in doubt", 0).unwrap();
        }
        // The previous copy was damaged.
        let damaged = format!("{ROOT}/damaged/000000000000002a.0.data");
        disk.open(Path::new(&damaged), OpenMode::CreateNew).unwrap();
        let (store, _) = open(&disk, Path::new(ROOT));
        assert_eq!(store.list().len(), 1, "data in its place: {data_has_its_place}");
        assert_eq!(get(&store.find(id(0x2a)).unwrap(), 0, 100_000).unwrap(), bytes);
        drop(store);
        memory.power_cut(|| false);
        let (store, _) = open(&disk, Path::new(ROOT));
        assert_eq!(store.list()[0].version, version(3), "durably");
        assert!(disk.list(&Path::new(ROOT).join("incoming")).unwrap().is_empty());
        let aside = disk.list(&Path::new(ROOT).join("damaged")).unwrap();
        assert!(
            aside.len() == 1 && aside != [Path::new(&damaged)],
            "the damage marker is cleared: {aside:?}"
        );
    }
}

#[test]
fn reconciled_copy_is_durable_and_fences_old_writers() {
    let (power, disk, store, events) = memory(u64::MAX);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &token(id(1), 1, 1, true), 0, b"as it is").unwrap();
    chunk.reconcile(Duration::ZERO, version(3)).unwrap();
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(1), present_event(3, false))]));
    let fenced = put(&chunk, &token(id(1), 1, 2, false), 0, b"late");
    assert!(matches!(fenced, Err(StoreError::Fenced { .. })), "{fenced:?}");
    // A repeated or late command changes nothing.
    chunk.reconcile(Duration::ZERO, version(2)).unwrap();
    drop((chunk, store));
    power.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    let copy = store.list()[0];
    assert_eq!((copy.version, copy.in_doubt), (version(3), false));
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 9).unwrap(), b"as it is");
}

#[test]
fn reconcile_clears_in_doubt_flag() {
    let (power, disk, store, _) = memory(u64::MAX);
    put(&store.find_or_place(id(1)).unwrap(), &token(id(1), 1, 1, true), 0, b"x").unwrap();
    drop(store);
    power.power_cut(|| true);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert!(store.list()[0].in_doubt);
    store.find(id(1)).unwrap().reconcile(Duration::ZERO, version(2)).unwrap();
    drop(store);
    power.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    let copy = store.list()[0];
    assert_eq!((copy.version, copy.in_doubt), (version(2), false));
}

#[test]
fn reconciled_copy_confirms_only_the_holes_without_data() {
    const BLOCK: u32 = mooseng_types::BLOCK_SIZE as u32;
    let blocks = |ranges: &[(u32, u32)]| -> mooseng_types::ByteRanges {
        ranges.iter().map(|(from, to)| from * BLOCK..to * BLOCK).collect()
    };
    let (_, _, store, _) = memory(u64::MAX);
    let chunk = store.find_or_place(id(1)).unwrap();
    for (offset, byte) in [(0, 1), (4 * BLOCK - 1, 1), (6 * BLOCK, 0), (40 * BLOCK + 7, 1)] {
        put(&chunk, &token(id(1), 1, 1, true), offset.into(), &[byte]).unwrap();
    }
    chunk.reconcile(Duration::ZERO, version(2)).unwrap();
    let zeros = chunk.find_zeros(Duration::ZERO, version(2), &blocks(&[(1, 10), (12, 1024)])).unwrap();
    assert_eq!(zeros, blocks(&[(1, 3), (4, 10), (12, 40), (41, 1024)]));
}
