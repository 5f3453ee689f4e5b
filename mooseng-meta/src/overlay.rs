//! In-memory overlay of changed rows. Active rows (changed since the last freeze) take precedence over frozen rows
//! (being written), and both over the store.
//!
//! The masters' log already holds each change, so rows reach the store only in large batches. Reads check the active
//! rows, the frozen rows and then the store; a scan merges all three.
//!
//! The inode numbers of the objects in users' snapshots have no stored rows. Their keys are *shown*: `tree_views`
//! derives their values.

mod images;
mod tree_images;
mod tree_views;

use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

pub(crate) use self::images::RowPage;
use crate::codec::v1::row::{RowValue, decode};
use crate::digest::RollingHash;
use crate::row::Row;
use crate::snapshot::Snapshots;
use crate::store::{Batch, MetaStore};
use crate::tree_snapshot::Catalog;

/// Changed rows; `None` marks a deletion.
type Rows = BTreeMap<Vec<u8>, Option<Bytes>>;
type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> bool;

/// Approximate memory overhead per changed row, in bytes.
const ROW_OVERHEAD: usize = 64;

#[derive(Debug)]
pub(crate) struct Overlay {
    store: Arc<dyn MetaStore>,
    frozen: Option<Arc<Batch>>,
    active: Rows,
    active_bytes: usize,
    /// The hash of all changes made by entries.
    pub(crate) digest: RollingHash,
    /// The snapshots for rounds to other cells. Mirrors their row, which is stored at the end of an entry that changes
    /// it.
    snapshots: Snapshots,
    snapshots_changed: bool,
    pub(crate) trees: Catalog,
}

fn size(key: &[u8], value: Option<&Bytes>) -> usize {
    ROW_OVERHEAD + key.len() + value.map_or(0, Bytes::len)
}

impl Overlay {
    pub(crate) fn new(store: Arc<dyn MetaStore>) -> Self {
        Self {
            store,
            frozen: None,
            active: Rows::new(),
            active_bytes: 0,
            digest: RollingHash::UNKNOWN,
            snapshots: Snapshots::default(),
            snapshots_changed: false,
            trees: Catalog::default(),
        }
    }

    pub(crate) fn store(&self) -> &Arc<dyn MetaStore> {
        &self.store
    }

    /// Returns the approximate size in bytes of the rows changed since the last freeze.
    pub(crate) fn active_bytes(&self) -> usize {
        self.active_bytes
    }

    /// Returns `None` if only the store can have the row, and `Some(None)` if the overlay has deleted it.
    fn changed(&self, key: &[u8]) -> Option<Option<&Bytes>> {
        self.active
            .get(key)
            .or_else(|| self.frozen.as_ref().and_then(|batch| batch.rows.get(key)))
            .map(Option::as_ref)
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<Bytes> {
        match self.changed(key) {
            Some(value) => value.cloned(),
            None if self.is_shown(key) => self.get_shown(key),
            None => self.store.get(key),
        }
    }

    /// Passes a row to `f` without copying it.
    pub(crate) fn read<R>(&self, key: &[u8], f: impl FnOnce(&[u8]) -> R) -> Option<R> {
        match self.changed(key) {
            Some(value) => value.map(|value| f(value)),
            None if self.is_shown(key) => self.get_shown(key).map(|value| f(&value)),
            None => self.store.get(key).map(|value| f(&value)),
        }
    }

    pub(crate) fn row<T: RowValue>(&self, key: &[u8]) -> Option<T> {
        self.read(key, |value| decode(key, value))
    }

    /// Deletes a row, without a tombstone if it does not exist.
    pub(crate) fn discard(&mut self, key: &[u8]) {
        if self.contains(key) {
            self.delete(key);
        }
    }

    /// Returns a row that the store may already have decoded; `typed` extracts the value from that form.
    pub(crate) fn decoded<T: RowValue>(&self, key: &[u8], typed: fn(Row, &[u8]) -> T) -> Option<T> {
        match self.changed(key) {
            Some(value) => value.map(|value| decode(key, value)),
            None if self.is_shown(key) => self.get_shown(key).map(|value| decode(key, &value)),
            None => self.store.row(key).map(|row| typed(row, key)),
        }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        if self.is_shown(key) {
            return self.get_shown(key).is_some();
        }
        match self.changed(key) {
            Some(value) => value.is_some(),
            None => self.store.row(key).is_some(),
        }
    }

    /// Sets a replica-local row, which is excluded from the divergence check.
    pub(crate) fn put_local(&mut self, key: &[u8], value: Bytes) {
        self.set(key, Some(value));
    }

    fn set(&mut self, key: &[u8], value: Option<Bytes>) {
        self.active_bytes += size(key, value.as_ref());
        if let Some(old) = self.active.insert(key.to_vec(), value) {
            self.active_bytes -= size(key, old.as_ref());
        }
    }

    pub(crate) fn put(&mut self, key: &[u8], value: Bytes) {
        self.before_change(key, false);
        self.keep_for_trees(key, Some(&value));
        self.digest.change(key, Some(&value));
        self.set(key, Some(value));
    }

    pub(crate) fn delete(&mut self, key: &[u8]) {
        self.before_change(key, true);
        self.keep_for_trees(key, None);
        self.digest.change(key, None);
        self.set(key, None);
    }

    /// Deletes a row that is written once and never after its deletion. If it is among the active rows, no lower layer
    /// has it and no tombstone is needed. That depends on when this replica flushed, so the digest records a deletion
    /// either way.
    pub(crate) fn delete_written_once(&mut self, key: &[u8]) {
        self.before_change(key, true);
        self.digest.change(key, None);
        match self.active.get(key) {
            Some(Some(value)) => {
                self.active_bytes -= size(key, Some(value));
                self.active.remove(key);
            }
            Some(None) => {}
            None => self.set(key, None),
        }
    }

    /// Visits rows with this prefix in ascending order, starting at `from`, until `visit` returns false.
    pub(crate) fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        if self.is_shown(prefix) {
            return self.scan_shown(prefix, from.max(prefix), visit);
        }
        self.scan_stored(prefix, from, None, visit);
    }

    /// Like `scan`, for keys that are not shown. It reads nothing from `end` on, not even deleted rows.
    fn scan_stored(&self, prefix: &[u8], from: &[u8], end: Option<&[u8]>, visit: Visit<'_>) {
        let from = from.max(prefix);
        if end.is_some_and(|end| end <= from) {
            return;
        }
        let mut changes = ChangedRows::new(self, prefix, from, end);
        let mut stopped = false;
        // For each stored row, this first visits the changed rows up to its key. A change of the same key replaces it.
        let mut merge = |key: &[u8], value: &[u8]| {
            let mut replaced = false;
            while let Some((changed, new)) = changes.next_up_to(key) {
                replaced = changed == key;
                if new.is_some_and(|new| !visit(changed, new)) {
                    stopped = true;
                    return false;
                }
            }
            stopped = !replaced && !visit(key, value);
            !stopped
        };
        match end {
            Some(end) => self.store.scan_before(prefix, from, end, &mut merge),
            None => self.store.scan(prefix, from, &mut merge),
        }
        // The remaining changed rows follow the last stored one.
        while !stopped {
            match changes.next() {
                Some((key, Some(value))) => stopped = !visit(key, value),
                Some((_, None)) => {}
                None => return,
            }
        }
    }

    /// Returns up to `limit` rows with this prefix, mapped by `read`.
    pub(crate) fn collect<T>(
        &self,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
        mut read: impl FnMut(&[u8], &[u8]) -> T,
    ) -> Vec<T> {
        let mut rows = Vec::new();
        if limit > 0 {
            self.scan(prefix, from, &mut |key, value| {
                rows.push(read(key, value));
                rows.len() < limit
            });
        }
        rows
    }

    /// Like `collect`, with a `limit` above 0 and the bound of `scan_stored`.
    fn collect_before<T>(
        &self,
        prefix: &[u8],
        from: &[u8],
        end: Option<&[u8]>,
        limit: usize,
        mut read: impl FnMut(&[u8], &[u8]) -> T,
    ) -> Vec<T> {
        let mut rows = Vec::new();
        self.scan_stored(prefix, from, end, &mut |key, value| {
            rows.push(read(key, value));
            rows.len() < limit
        });
        rows
    }

    /// Freezes the active rows for writing. They stay readable until [`Overlay::flushed`].
    pub(crate) fn freeze(&mut self, applied_index: u64) -> Option<Arc<Batch>> {
        if self.frozen.is_some() {
            return None;
        }
        self.active_bytes = 0;
        let batch = Arc::new(Batch { applied_index, rows: std::mem::take(&mut self.active) });
        self.frozen = Some(Arc::clone(&batch));
        Some(batch)
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    /// Drops the frozen rows once the store has them.
    pub(crate) fn flushed(&mut self) {
        self.frozen = None;
    }
}

type Range<'a> = Peekable<btree_map::Range<'a, Vec<u8>, Option<Bytes>>>;

/// Merges the active and frozen rows of a prefix in key order.
struct ChangedRows<'a> {
    prefix: &'a [u8],
    active: Range<'a>,
    frozen: Option<Range<'a>>,
}

impl<'a> ChangedRows<'a> {
    fn new(overlay: &'a Overlay, prefix: &'a [u8], from: &[u8], end: Option<&[u8]>) -> Self {
        let bounds = (Bound::Included(from), end.map_or(Bound::Unbounded, Bound::Excluded));
        Self {
            prefix,
            active: overlay.active.range::<[u8], _>(bounds).peekable(),
            frozen: overlay.frozen.as_ref().map(|batch| batch.rows.range::<[u8], _>(bounds).peekable()),
        }
    }

    fn peek(range: Option<&mut Range<'a>>, prefix: &[u8]) -> Option<&'a [u8]> {
        range?.peek().map(|(key, _)| key.as_slice()).filter(|key| key.starts_with(prefix))
    }

    fn next(&mut self) -> Option<(&'a [u8], Option<&'a Bytes>)> {
        let active = Self::peek(Some(&mut self.active), self.prefix);
        let frozen = Self::peek(self.frozen.as_mut(), self.prefix);
        let source = match (active, frozen) {
            (None, None) => return None,
            (Some(active), Some(frozen)) if active > frozen => self.frozen.as_mut()?,
            (Some(active), frozen) => {
                // The active row supersedes a frozen one with the same key.
                if frozen == Some(active) {
                    self.frozen.as_mut()?.next();
                }
                &mut self.active
            }
            (None, Some(_)) => self.frozen.as_mut()?,
        };
        source.next().map(|(key, value)| (key.as_slice(), value.as_ref()))
    }

    /// The next row whose key is not above `key`.
    fn next_up_to(&mut self, key: &[u8]) -> Option<(&'a [u8], Option<&'a Bytes>)> {
        let active = Self::peek(Some(&mut self.active), self.prefix);
        let frozen = Self::peek(self.frozen.as_mut(), self.prefix);
        let due = [active, frozen].into_iter().flatten().any(|next| next <= key);
        if due { self.next() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::store::MemoryStore;

    #[derive(Clone, Debug)]
    enum Step {
        Put(Vec<u8>, u8),
        Delete(Vec<u8>),
        Freeze,
        Flushed,
        Scan(Vec<u8>, Vec<u8>, usize),
        ScanBefore(Vec<u8>, Vec<u8>, Vec<u8>),
    }

    fn steps() -> impl Strategy<Value = Step> {
        let key = || vec(0u8..3, 0..4);
        prop_oneof![
            4 => (key(), any::<u8>()).prop_map(|(key, value)| Step::Put(key, value)),
            2 => key().prop_map(Step::Delete),
            1 => Just(Step::Freeze),
            1 => Just(Step::Flushed),
            3 => (vec(0u8..3, 0..2), key(), 0usize..9).prop_map(|(prefix, from, max)| Step::Scan(prefix, from, max)),
            2 => (vec(0u8..3, 0..2), key(), key()).prop_map(|(prefix, from, end)| Step::ScanBefore(prefix, from, end)),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(1000) })]

        #[test]
        fn three_layers_read_as_one_map(steps in vec(steps(), 0..60)) {
            let store = Arc::new(MemoryStore::new());
            let mut overlay = Overlay::new(Arc::clone(&store) as Arc<dyn MetaStore>);
            let mut map: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
            let mut out = None;
            for step in steps {
                match step {
                    Step::Put(key, value) => {
                        overlay.put(&key, Bytes::copy_from_slice(&[value]));
                        map.insert(key, vec![value]);
                    }
                    Step::Delete(key) => {
                        overlay.delete(&key);
                        map.remove(&key);
                    }
                    Step::Freeze => out = overlay.freeze(1).or(out.take()),
                    Step::Flushed => if let Some(batch) = out.take() {
                        store.write(&batch);
                        overlay.flushed();
                    },
                    Step::Scan(prefix, from, max) => {
                        let row = |key: &[u8], value: &[u8]| (key.to_vec(), value.to_vec());
                        let seen = overlay.collect(&prefix, &from, max, row);
                        let rows = map.iter().filter(|(key, _)| key.starts_with(&prefix) && **key >= from);
                        let wanted: Vec<_> = rows.take(max).map(|(key, value)| (key.clone(), value.clone())).collect();
                        prop_assert_eq!(seen, wanted);
                    }
                    Step::ScanBefore(prefix, from, end) => {
                        let seen = overlay.collect_before(&prefix, &from, Some(&end), usize::MAX, |key, _| key.to_vec());
                        let keys = map.keys().filter(|key| key.starts_with(&prefix) && **key >= from && **key < end);
                        prop_assert_eq!(seen, keys.cloned().collect::<Vec<_>>());
                    }
                }
            }
            let size: usize = overlay.active.iter().map(|(key, value)| size(key, value.as_ref())).sum();
            prop_assert_eq!(overlay.active_bytes(), size);
            for (key, value) in &map {
                prop_assert_eq!(overlay.get(key), Some(Bytes::copy_from_slice(value)));
            }
        }
    }
}
