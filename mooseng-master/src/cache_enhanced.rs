//! The metadata row cache: decoded inodes, entries and chunks, including negative entries. See `docs/metadata-cache.md`
//! for sizing and counters.
//!
//! A store lookup costs a few microseconds even when the store is fully in memory; a cache lookup costs a hash. The
//! cache is bounded in bytes, with a share for each [`Table`], and is scan-resistant (S3-FIFO), so that a tree walk
//! does not evict hot rows. It sits below the namespace's table of dirty rows, so a row being flushed is never
//! requested here until the store has it; [`CachedStore::write`] updates the cache before it returns.
//!
//! All stores of a process share one [`RowCache`], so a busy cell can use space that an idle one does not.

mod fences;
mod queues;
mod warm_up;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use mooseng_meta::{Batch, MetaStore, Row, StoreCache, StoreView, TableCounts};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use quick_cache::{DefaultHashBuilder, Equivalent, Lifecycle, Weighter};

use self::fences::Fences;
use self::queues::Queues;
use crate::cache_config::{CacheConfig, Table};

pub use warm_up::HotRows;

/// The number of consecutive directory entries assumed to be cached if the first one is. Checking each would cost as
/// much as reading it.
const PROBE_EVERY: usize = 32;
/// The maximum number of rows cached from a listing. Clients typically look up the names individually afterwards.
const PREFETCHED_MAX: usize = 4096;
/// The length of the key prefix of a directory's entries: the table tag and an inode number.
const DIRECTORY_PREFIX: usize = 9;

type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> bool;

/// The store number and key of a row.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct RowKey {
    store: u64,
    key: Box<[u8]>,
}

/// A borrowed [`RowKey`] for lookups. It has the same hash, because fields are hashed in order and a box hashes as its
/// content.
#[derive(Hash)]
struct Wanted<'a> {
    store: u64,
    key: &'a [u8],
}

impl Equivalent<RowKey> for Wanted<'_> {
    fn equivalent(&self, other: &RowKey) -> bool {
        (self.store, self.key) == (other.store, &other.key[..])
    }
}

#[derive(Clone, Debug)]
struct RowWeight {
    overhead: u64,
}

impl Weighter<RowKey, Option<Row>> for RowWeight {
    fn weight(&self, key: &RowKey, value: &Option<Row>) -> u64 {
        self.overhead + key.key.len() as u64 + value.as_ref().map_or(0, |value| value.heap_bytes() as u64)
    }
}

/// Counts evicted rows.
#[derive(Clone, Debug, Default)]
struct Evictions(Arc<AtomicU64>);

impl Lifecycle<RowKey, Option<Row>> for Evictions {
    type RequestState = ();

    fn on_evict(&self, (): &mut (), _: RowKey, _: Option<Row>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// The cached rows of one table, across all stores.
#[derive(Debug)]
struct TableCache {
    rows: Cache<RowKey, Option<Row>, RowWeight, DefaultHashBuilder, Evictions>,
    hits: AtomicU64,
    misses: AtomicU64,
    load_ns: AtomicU64,
    evictions: Evictions,
}

/// The row cache shared by all stores of a process.
#[derive(Clone, Debug)]
pub struct RowCache(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// In the order of [`Table::ALL`].
    tables: [TableCache; Table::ALL.len()],
    configured_bytes: u64,
    capacity_bytes: AtomicU64,
    /// The number of stores created. Numbers are never reused, so rows left by a replaced store are never found.
    stores: AtomicU64,
    /// Held while prefetched rows are inserted. None are inserted while a batch is written, because a row read before
    /// the batch would stay stale forever.
    writes: Mutex<Writes>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Writes {
    begun: u64,
    ended: u64,
}

impl RowCache {
    /// Creates an empty cache.
    #[must_use]
    pub fn new(config: CacheConfig) -> Self {
        let table = |table: Table| {
            let weight = RowWeight { overhead: config.row_overhead_bytes };
            let evictions = Evictions::default();
            let rows = config.expected_rows(table);
            let bytes = table.share(config.capacity_bytes);
            TableCache {
                rows: Cache::with(rows, bytes, weight, DefaultHashBuilder::default(), evictions.clone()),
                hits: AtomicU64::new(0),
                misses: AtomicU64::new(0),
                load_ns: AtomicU64::new(0),
                evictions,
            }
        };
        Self(Arc::new(Shared {
            tables: Table::ALL.map(table),
            configured_bytes: config.capacity_bytes,
            capacity_bytes: AtomicU64::new(config.capacity_bytes),
            stores: AtomicU64::new(0),
            writes: Mutex::default(),
        }))
    }

    /// Wraps `store` with this cache.
    #[must_use]
    pub fn wrap<S: MetaStore>(&self, store: S) -> CachedStore<S> {
        let number = self.0.stores.fetch_add(1, Ordering::Relaxed);
        CachedStore {
            store,
            number,
            cache: self.clone(),
            fences: Fences::default(),
            queues: Queues::default(),
        }
    }

    fn table(&self, key: &[u8]) -> &TableCache {
        &self.0.tables[Table::of(key) as usize]
    }
}

impl StoreCache for RowCache {
    fn counts(&self) -> Vec<TableCounts> {
        let counts = |(table, cache): (Table, &TableCache)| TableCounts {
            table: table.name(),
            hits: cache.hits.load(Ordering::Relaxed),
            misses: cache.misses.load(Ordering::Relaxed),
            evictions: cache.evictions.0.load(Ordering::Relaxed),
            bytes: cache.rows.weight(),
            capacity_bytes: table.share(self.0.capacity_bytes.load(Ordering::Relaxed)),
            load_us: cache.load_ns.load(Ordering::Relaxed) / 1000,
        };
        Table::ALL.into_iter().zip(&self.0.tables).map(counts).collect()
    }

    fn resize(&self, capacity_bytes: Option<u64>) {
        let wanted = capacity_bytes.unwrap_or(self.0.configured_bytes);
        let previous = self.0.capacity_bytes.swap(wanted, Ordering::Relaxed);
        if previous == wanted {
            return;
        }
        tracing::info!(bytes = wanted, "resized the metadata cache");
        for (table, cache) in Table::ALL.into_iter().zip(&self.0.tables) {
            cache.rows.set_capacity(table.share(wanted));
        }
    }
}

/// A store behind a cache.
#[derive(Debug)]
pub struct CachedStore<S> {
    store: S,
    number: u64,
    cache: RowCache,
    fences: Fences,
    queues: Queues,
}

impl<S> CachedStore<S> {
    fn wanted<'a>(&self, key: &'a [u8]) -> Wanted<'a> {
        Wanted { store: self.number, key }
    }

    fn keep(&self, key: Box<[u8]>, row: Option<Row>) {
        self.cache.table(&key).rows.insert(RowKey { store: self.number, key }, row);
    }

    /// Returns the count of written batches, or `None` while one is being written.
    fn writes(&self) -> Option<Writes> {
        let writes = *self.cache.0.writes.try_lock()?;
        (writes.begun == writes.ended).then_some(writes)
    }

    /// Caches rows that were read at the write count `read_at`, unless a batch has been written since.
    fn keep_all(&self, read_at: Writes, rows: Vec<(Box<[u8]>, Option<Row>)>) {
        let writes = self.cache.0.writes.lock();
        if *writes == read_at {
            for (key, row) in rows {
                self.keep(key, row);
            }
        }
    }

    /// Runs a scan of the store, and caches its rows if they are the entries of a directory.
    fn keep_listed(&self, prefix: &[u8], visit: Visit<'_>, scan: impl FnOnce(Visit<'_>)) {
        let is_directory = prefix.len() == DIRECTORY_PREFIX && Table::of(prefix) == Table::Entries;
        if !is_directory {
            return scan(visit);
        }
        let Some(writes) = self.writes() else { return scan(visit) };
        let cached = &self.cache.table(prefix).rows;
        let mut listed: Vec<(Box<[u8]>, Option<Row>)> = Vec::new();
        let mut scanned = 0_usize;
        let mut is_uncached = false;
        scan(&mut |key, value| {
            if scanned.is_multiple_of(PROBE_EVERY) {
                is_uncached = !cached.contains_key(&self.wanted(key));
            }
            scanned += 1;
            if is_uncached && listed.len() < PREFETCHED_MAX {
                listed.push((key.into(), Some(Row::decoded(key, value))));
            }
            visit(key, value)
        });
        if !listed.is_empty() {
            self.keep_all(writes, listed);
        }
    }
}

impl<S: MetaStore> MetaStore for CachedStore<S> {
    /// Reads the bytes from the store if the row is cached in decoded form.
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.row(key)?.into_bytes().or_else(|| self.store.get(key))
    }

    fn row(&self, key: &[u8]) -> Option<Row> {
        let TableCache { rows, hits, misses, load_ns, .. } = self.cache.table(key);
        // The inner `None` is a row that is known to be absent, from a negative entry or from the table's fence.
        if let Some(row) = rows.get(&self.wanted(key)).or_else(|| self.fences.excludes(key).then_some(None)) {
            hits.fetch_add(1, Ordering::Relaxed);
            return row;
        }
        misses.fetch_add(1, Ordering::Relaxed);
        let begun = Instant::now();
        let row = self.store.row(key);
        load_ns.fetch_add(u64::try_from(begun.elapsed().as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
        self.keep(key.into(), row.clone());
        if row.is_none() {
            self.fences.offer(&self.store, key);
        }
        row
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: Visit<'_>) {
        // `queues.scan` performs the scan if the prefix is that of a queue, and returns whether it did.
        if !self.queues.scan(&self.store, prefix, from, visit) {
            self.keep_listed(prefix, visit, |visit| self.store.scan(prefix, from, visit));
        }
    }

    fn scan_before(&self, prefix: &[u8], from: &[u8], end: &[u8], visit: Visit<'_>) {
        self.keep_listed(prefix, visit, |visit| self.store.scan_before(prefix, from, end, visit));
    }

    fn write(&self, batch: &Batch) {
        let writes = || self.cache.0.writes.lock();
        writes().begun += 1;
        self.store.write(batch);
        self.fences.written(batch);
        self.queues.written(batch);
        // A changed row is likely to be read again, but only rows that were already cached are worth the space.
        for (key, value) in &batch.rows {
            let was_cached = self.cache.table(key).rows.remove(&self.wanted(key)).is_some();
            if was_cached {
                self.keep(key.as_slice().into(), value.as_ref().map(|value| Row::decoded(key, value)));
            }
        }
        writes().ended += 1;
    }

    /// Bypasses the cache, because users of a view read every row once.
    fn view(&self) -> Box<dyn StoreView> {
        self.store.view()
    }

    fn cache(&self) -> Option<&dyn StoreCache> {
        Some(&self.cache)
    }
}

#[cfg(test)]
mod tests;
