//! Tests of cached stores against uncached ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use mooseng_meta::MemoryStore;
use proptest::prelude::*;

use super::*;
use crate::service::tests::leases::held;

fn config(capacity_bytes: u64) -> CacheConfig {
    CacheConfig { capacity_bytes, row_overhead_bytes: 10 }
}

fn sums(cache: &RowCache) -> (u64, u64, u64) {
    let counts = cache.counts();
    let sum = |of: fn(&TableCounts) -> u64| counts.iter().map(of).sum();
    (sum(|it| it.hits), sum(|it| it.misses), sum(|it| it.bytes))
}

fn scanned(store: &dyn MetaStore, prefix: &[u8], max: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
    scanned_from(store, prefix, b"", max)
}

fn scanned_from(store: &dyn MetaStore, prefix: &[u8], from: &[u8], max: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    store.scan(prefix, from, &mut |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        rows.len() < max
    });
    rows
}

/// Returns the key of an entry in one of two directories, of an inode or of a dead chunk.
fn key(number: u8) -> Vec<u8> {
    match number % 4 {
        0 => vec![b'i', number],
        3 => vec![b'g', number],
        directory => [&directory_of(directory)[..], &[number]].concat(),
    }
}

fn directory_of(number: u8) -> [u8; DIRECTORY_PREFIX] {
    let mut prefix = [number; DIRECTORY_PREFIX];
    prefix[0] = b'd';
    prefix
}

proptest! {
    #[test]
    fn cached_stores_match_uncached_stores(
        steps in prop::collection::vec((0usize..2, 0u8..6, 0u8..40, 0usize..200), 1..300),
    ) {
        let cache = RowCache::new(config(4000));
        let plain = [MemoryStore::new(), MemoryStore::new()];
        let cached = [MemoryStore::new(), MemoryStore::new()].map(|store| cache.wrap(store));
        let mut capacity = 4000;
        for (store, kind, number, size) in steps {
            let (plain, cached) = (&plain[store], &cached[store]);
            match kind {
                0 => prop_assert_eq!(plain.get(&key(number)), cached.get(&key(number))),
                1 => prop_assert_eq!(plain.row(&key(number)), cached.row(&key(number))),
                2 => {
                    let prefix = directory_of(number % 4);
                    prop_assert_eq!(scanned(plain, &prefix, size), scanned(cached, &prefix, size));
                    let from = key(number);
                    prop_assert_eq!(scanned_from(plain, b"g", &from, size), scanned_from(cached, b"g", &from, size));
                }
                3 => {
                    capacity = 2000 + 20 * size as u64;
                    cache.resize(Some(capacity));
                }
                _ => {
                    let value = (kind == 4).then(|| Bytes::from(vec![size as u8; size]));
                    let batch = Batch { applied_index: 1, rows: BTreeMap::from([(key(number), value)]) };
                    plain.write(&batch);
                    cached.write(&batch);
                }
            }
            prop_assert!(sums(&cache).2 <= capacity);
        }
    }
}

#[test]
fn rows_and_negative_entries_are_fetched_once() {
    let cache = RowCache::new(CacheConfig::new(1 << 20));
    let cached = cache.wrap(MemoryStore::new());
    assert_eq!((cached.get(b"k"), cached.get(b"k")), (None, None));
    assert_eq!((sums(&cache).0, sums(&cache).1), (1, 1));
}

/// Counts the reads that reach a store.
#[derive(Debug, Default)]
struct Counting {
    store: MemoryStore,
    reads: AtomicU64,
    /// The deleted keys, and how many of them scans have passed before their first row.
    tombstones: Mutex<BTreeSet<Vec<u8>>>,
    tombstones_passed: AtomicUsize,
}

impl MetaStore for Counting {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.store.get(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        self.reads.fetch_add(1, Ordering::Relaxed);
        let first = scanned_from(&self.store, prefix, from, 1).pop().map(|(key, _)| key);
        let is_passed =
            |key: &&Vec<u8>| key.starts_with(prefix) && first.as_ref().is_none_or(|first| *key < first);
        let passed = self.tombstones.lock().range(from.max(prefix).to_vec()..).take_while(is_passed).count();
        self.tombstones_passed.fetch_add(passed, Ordering::Relaxed);
        self.store.scan(prefix, from, visit);
    }

    fn write(&self, batch: &Batch) {
        let deleted = batch.rows.iter().filter(|(_, value)| value.is_none());
        self.tombstones.lock().extend(deleted.map(|(key, _)| key.clone()));
        self.store.write(batch);
    }

    fn view(&self) -> Box<dyn StoreView> {
        self.store.view()
    }
}

fn numbered(tag: u8, number: usize) -> Vec<u8> {
    [&[tag][..], &number.to_be_bytes()].concat()
}

fn write(store: &dyn MetaStore, tag: u8, numbers: std::ops::Range<usize>, value: Option<&'static [u8]>) {
    let rows = numbers.map(|number| (numbered(tag, number), value.map(Bytes::from_static))).collect();
    store.write(&Batch { applied_index: 1, rows });
}

#[test]
fn polling_a_queue_reads_the_store_only_beyond_its_head() {
    let cached = RowCache::new(CacheConfig::new(1 << 20)).wrap(Counting::default());
    let poll_thrice = |rows: usize| {
        (0..3).for_each(|_| assert_eq!(scanned(&cached, b"g", usize::MAX).len(), rows));
        cached.store.reads.swap(0, Ordering::Relaxed)
    };
    write(&cached, b'g', 0..100, Some(b"x"));
    assert_eq!(poll_thrice(100), 1);
    write(&cached, b'g', 0..60, None);
    assert_eq!(poll_thrice(40), 0);
    write(&cached, b'g', 100..100 + queues::ROWS_MAX, Some(b"x"));
    assert_eq!(poll_thrice(40 + queues::ROWS_MAX), 3);
    write(&cached, b'g', 60..queues::ROWS_MAX, None);
    assert_eq!(poll_thrice(100), 1);
}

#[test]
fn draining_a_long_queue_passes_each_tombstone_at_most_once() {
    const ROWS: usize = 4 * queues::ROWS_MAX;
    const BATCH: usize = 512;
    let cached = RowCache::new(CacheConfig::new(1 << 20)).wrap(Counting::default());
    write(&cached, b'o', 0..ROWS, Some(b"x"));
    for first in (0..ROWS).step_by(BATCH) {
        let keys = scanned(&cached, b"o", BATCH).into_iter().map(|(key, _)| key);
        assert!(keys.eq((first..first + BATCH).map(|number| numbered(b'o', number))));
        write(&cached, b'o', first..first + BATCH, None);
    }
    let passed = cached.store.tombstones_passed.load(Ordering::Relaxed);
    assert!(passed <= ROWS, "{passed} tombstones were passed for {ROWS} rows");
}

#[test]
fn long_queue_shows_changes_on_both_sides_of_its_head() {
    const ROWS: usize = 2 * queues::ROWS_MAX;
    let plain = MemoryStore::new();
    let cached = RowCache::new(CacheConfig::new(1 << 20)).wrap(MemoryStore::new());
    let edge = queues::ROWS_MAX + 1000;
    let changes = [
        (1000..ROWS, Some(&b"x"[..])),
        (edge - 2..edge + 2, Some(b"y")),
        (0..500, Some(b"z")),
        (edge - 501..edge - 499, None),
        (0..edge - 600, None),
        (7..8, Some(b"x")),
        (0..ROWS, None),
    ];
    for (numbers, value) in changes {
        write(&plain, b'e', numbers.clone(), value);
        write(&cached, b'e', numbers, value);
        for from in [Vec::new(), numbered(b'e', edge), numbered(b'e', ROWS - 5)] {
            let rows = scanned_from(&cached, b"e", &from, usize::MAX);
            assert!(rows == scanned_from(&plain, b"e", &from, usize::MAX), "from {from:?}");
        }
    }
}

#[test]
fn lookups_of_new_ids_do_not_reach_the_store() {
    let cached = RowCache::new(CacheConfig::new(1 << 20)).wrap(Counting::default());
    let found = |numbers: std::ops::Range<usize>| {
        let found = numbers.filter(|number| cached.get(&numbered(b'n', *number)).is_some()).count();
        (found, cached.store.reads.swap(0, Ordering::Relaxed))
    };
    write(&cached, b'n', 10..20, Some(b"x"));
    assert_eq!(found(0..5), (0, 6), "a gap is no fence, and is tried only once");
    write(&cached, b'n', 20..30, Some(b"x"));
    assert_eq!(found(30..1000), (0, 2));
    write(&cached, b'n', 500..510, Some(b"x"));
    assert_eq!(found(500..1000), (10, 10));
}

/// Returns a store with this many inodes, and a directory with an entry for each.
fn full(objects: u32) -> MemoryStore {
    let store = MemoryStore::new();
    let object = |number: u32| [b"i", &number.to_be_bytes()[..]].concat();
    let name = |number: u32| [&directory_of(1)[..], &number.to_be_bytes()].concat();
    let rows = (0..objects).flat_map(|number| [object(number), name(number)]);
    let rows = rows.map(|key| (key, Some(Bytes::from_static(&[7; 60])))).collect();
    store.write(&Batch { applied_index: 1, rows });
    store
}

#[test]
fn listing_prefetches_directory_entries() {
    let cache = RowCache::new(CacheConfig::new(1 << 20));
    let cached = cache.wrap(full(100));
    let names = scanned(&cached, &directory_of(1), 80);
    names.iter().for_each(|(key, value)| assert_eq!(cached.get(key).unwrap(), *value));
    assert_eq!((sums(&cache).0, sums(&cache).1), (80, 0));
    // A full table scan caches nothing.
    assert_eq!(scanned(&cached, b"i", usize::MAX).len(), 100);
    assert_eq!(cache.counts()[0].bytes, 0);
}

#[test]
fn write_discards_concurrent_prefetch() {
    let cache = RowCache::new(CacheConfig::new(1 << 20));
    let cached = cache.wrap(full(10));
    let changed = scanned(&cached, &directory_of(1), 1).remove(0).0;
    let cache = RowCache::new(CacheConfig::new(1 << 20));
    let cached = cache.wrap(cached.store);
    let mut is_written = false;
    cached.scan(&directory_of(1), b"", &mut |_, _| {
        if !std::mem::replace(&mut is_written, true) {
            // Simulate a concurrent write by another thread; the store blocks writes from a thread that is reading it.
            cache.0.writes.lock().begun += 1;
            cache.0.writes.lock().ended += 1;
        }
        true
    });
    assert_eq!(sums(&cache).2, 0);
    assert!(cached.get(&changed).is_some());
}

#[test]
fn scan_does_not_evict_hot_rows() {
    let cache = RowCache::new(CacheConfig::new(1 << 20));
    let cached = cache.wrap(full(100_000));
    let object = |number: u32| cached.get(&[b"i", &number.to_be_bytes()[..]].concat());
    let name = |number: u32| cached.get(&[&directory_of(1)[..], &number.to_be_bytes()].concat());
    for _ in 0..5 {
        (0..500).for_each(|number| assert!(object(number).is_some() && name(number).is_some()));
    }
    (500..100_000).for_each(|number| assert!(object(number).is_some()));
    let before = cache.counts();
    (0..500).for_each(|number| assert!(object(number).is_some() && name(number).is_some()));
    let after = cache.counts();
    let hits = |table: usize| after[table].hits - before[table].hits;
    assert!(hits(0) >= 450 && hits(1) == 500, "{} objects and {} names were left", hits(0), hits(1));
    assert!(after[0].evictions > 90_000 && after[1].evictions == 0);
    assert!(after.iter().all(|table| table.bytes <= table.capacity_bytes));
}

#[test]
fn cache_resizes_while_in_use() {
    let cache = RowCache::new(CacheConfig::new(1 << 20));
    let cached = cache.wrap(full(2000));
    let read_all = || scanned(&cached, b"i", usize::MAX).iter().for_each(|(key, _)| drop(cached.get(key)));
    read_all();
    let before = cache.counts()[0];
    cache.resize(Some(100_000));
    let smaller = cache.counts()[0];
    assert_eq!(smaller.capacity_bytes, 35_000);
    assert!(smaller.bytes <= 35_000 && smaller.evictions > 1000, "{smaller:?}");
    cache.resize(None);
    read_all();
    assert_eq!(cache.counts()[0].bytes, before.bytes);
}

#[test]
fn decoded_rows_still_return_their_bytes() {
    let (mut leader, ..) = held();
    leader.core.flush(Duration::ZERO);
    leader.pass(Duration::from_millis(100));
    let plain = leader.core.state().store();
    let rows = [b"i", b"d", b"c"].map(|table| scanned(&**plain, table, 1).remove(0));
    let cache = RowCache::new(CacheConfig::new(1 << 20));
    let cached = cache.wrap(MemoryStore::new());
    for (key, value) in rows {
        assert_eq!(cached.row(&key), None);
        cached.write(&Batch { applied_index: 1, rows: [(key.clone(), Some(value.clone().into()))].into() });
        assert_eq!(cached.row(&key), plain.row(&key));
        assert_eq!(cached.row(&key).unwrap().into_bytes(), None);
        assert_eq!(cached.get(&key).unwrap(), value);
    }
    assert_eq!(sums(&cache).1, 3, "a write puts the decoded row in the place of its absence");
}
