//! The ordered store interface for the namespace, and an in-memory implementation for tests and the simulator.
//!
//! The interface is infallible: an implementation that cannot read or write its disk stops the process, because a
//! replica without its rows would diverge from the others. `contract` checks the remaining requirements for every
//! implementation.

mod contract;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use crate::codec::v1::row::{Number, decode};
use crate::key;
use crate::row::Row;

#[doc(hidden)]
pub use contract::{CONTRACT, check_history, check_reopened};

/// One ordered key space.
pub trait MetaStore: Send + Sync + std::fmt::Debug + 'static {
    /// The value of a row.
    fn get(&self, key: &[u8]) -> Option<Bytes>;

    /// Returns a row's decoded value. A cache serves this without decoding again.
    fn row(&self, key: &[u8]) -> Option<Row> {
        self.get(key).map(|value| Row::decoded(key, &value))
    }

    /// Visits rows with this prefix in ascending order, starting at `from`, until `visit` returns false.
    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool);

    /// Like [`MetaStore::scan`], but ends before the key `end`. A store that keeps tombstones must not read those from
    /// there on.
    fn scan_before(
        &self,
        prefix: &[u8],
        from: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) {
        self.scan(prefix, from, &mut |key, value| key < end && visit(key, value));
    }

    /// Writes the batch atomically. It is durable on return.
    fn write(&self, batch: &Batch);

    /// Returns a point-in-time view that later writes do not affect.
    fn view(&self) -> Box<dyn StoreView>;

    /// Returns the store's cache, if any.
    fn cache(&self) -> Option<&dyn StoreCache> {
        None
    }
}

/// Monitoring and sizing interface of a row cache.
pub trait StoreCache {
    /// Returns per-table statistics since startup.
    fn counts(&self) -> Vec<TableCounts>;

    /// Sets the capacity in bytes; `None` restores the configured capacity.
    fn resize(&self, capacity_bytes: Option<u64>);
}

/// Cache statistics of one table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TableCounts {
    /// The table name.
    pub table: &'static str,
    /// Rows found in the cache.
    pub hits: u64,
    /// Rows fetched from the store.
    pub misses: u64,
    /// Rows evicted.
    pub evictions: u64,
    /// Current size in bytes.
    pub bytes: u64,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
    /// Total fetch time in microseconds.
    pub load_us: u64,
}

/// A point-in-time view of a store, containing all complete batches up to some batch. The store may retain obsolete
/// data while a view exists.
pub trait StoreView: Send + Sync {
    /// Visits rows in ascending order, starting at `from`, until `visit` returns false.
    fn scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool);

    /// The value of a row.
    fn get(&self, key: &[u8]) -> Option<Bytes>;

    /// Whether the store has ended the view to regain its space. It then appears empty, so a reader must ask this
    /// after its last read, and discard what it has read.
    fn is_revoked(&self) -> bool {
        false
    }
}

/// The last entry whose changes are in the view; 0 for an empty one.
#[must_use]
pub fn applied_index_of(view: &dyn StoreView) -> u64 {
    view.get(&key::APPLIED).map_or(0, |value| decode::<Number>(&key::APPLIED, &value).0)
}

/// Rows that changed between two freezes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Batch {
    /// The last entry whose changes are in it; also a row of the batch.
    pub applied_index: u64,
    /// The rows by key; `None` deletes.
    pub rows: BTreeMap<Vec<u8>, Option<Bytes>>,
}

/// Adapts a view to a read-only store.
pub(crate) struct ViewStore(pub(crate) Arc<dyn StoreView>);

impl std::fmt::Debug for ViewStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ViewStore").finish_non_exhaustive()
    }
}

impl MetaStore for ViewStore {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.0.get(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        self.0.scan(from.max(prefix), &mut |key, value| key.starts_with(prefix) && visit(key, value));
    }

    fn write(&self, batch: &Batch) {
        panic!("cannot write entry {} to a read-only view", batch.applied_index);
    }

    fn view(&self) -> Box<dyn StoreView> {
        Box::new(ViewStore(Arc::clone(&self.0)))
    }
}

impl StoreView for ViewStore {
    fn scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        self.0.scan(from, visit);
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.0.get(key)
    }
}

/// A volatile in-memory store.
#[derive(Debug, Default)]
pub struct MemoryStore {
    rows: RwLock<BTreeMap<Vec<u8>, Bytes>>,
}

impl MemoryStore {
    /// An empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
}

impl MetaStore for MemoryStore {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.rows.read().get(key).cloned()
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        let rows = self.rows.read();
        let start = from.max(prefix);
        for (key, value) in rows.range::<[u8], _>((Bound::Included(start), Bound::Unbounded)) {
            if !key.starts_with(prefix) || !visit(key, value) {
                return;
            }
        }
    }

    fn write(&self, batch: &Batch) {
        let mut rows = self.rows.write();
        for (key, value) in &batch.rows {
            match value {
                Some(value) => drop(rows.insert(key.clone(), value.clone())),
                None => drop(rows.remove(key)),
            }
        }
    }

    fn view(&self) -> Box<dyn StoreView> {
        Box::new(MemoryView(self.rows.read().clone()))
    }
}

/// A copy of all rows, which is affordable because in-memory stores are small.
#[derive(Debug)]
struct MemoryView(BTreeMap<Vec<u8>, Bytes>);

impl StoreView for MemoryView {
    fn scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        for (key, value) in self.0.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)) {
            if !visit(key, value) {
                return;
            }
        }
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.0.get(key).cloned()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::option;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn memory_store_meets_contract() {
        for check in &CONTRACT {
            check(&MemoryStore::new());
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(200) })]

        #[test]
        fn memory_store_matches_map_model(
            history in vec(btree_map(vec(0u8..3, 0..4), option::of(vec(any::<u8>(), 0..6).prop_map(Bytes::from)), 0..12), 0..12),
        ) {
            check_history(&MemoryStore::new(), history);
        }
    }
}
