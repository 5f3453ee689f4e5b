//! Point-in-time views of a store, for backups, checks and snapshot transfers.
//!
//! Tables are immutable, so a view holds those that were current when it began. It thus retains at most one copy of the
//! store, however slow its reader is. The engine's own snapshots would retain the output of every later compaction too.
//! The store revokes a view whose tables stand in its way.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use fjall::AbstractTree as _;
use lsm_tree::{InternalValue, SeqNo, TableId, Tree};
use mooseng_meta::{MetaStore, StoreView};
use parking_lot::{Mutex, RwLock};

use super::damage::stop_on;
use super::{FjallStore, KeyRange};

/// The rows in the first batch of a scan, and in the largest. The view can be revoked between two batches.
const BATCH_ROWS: (usize, usize) = (4, 1024);
/// The most attempts of [`read_whole`]. One compaction may revoke a view, but several revocations in a row mean that
/// the disk is too small.
const READS_MAX: usize = 3;

type Rows = lsm_tree::Result<Vec<InternalValue>>;
/// Reads up to a number of rows of a range. The engine's type for a set of tables has no public name.
type Reader = Box<dyn Fn(&KeyRange, usize) -> Rows + Send + Sync>;

/// The tables of one view.
struct Tables {
    /// `None` once the view is revoked.
    reader: RwLock<Option<Reader>>,
    bytes_by_id: BTreeMap<u64, u64>,
}

/// The views of one engine.
#[derive(Default)]
pub(super) struct Views(Mutex<Vec<Weak<Tables>>>);

impl Views {
    fn open(&self) -> Vec<Arc<Tables>> {
        self.0.lock().iter().filter_map(Weak::upgrade).filter(|view| view.reader.read().is_some()).collect()
    }

    /// Revokes all views. An engine that is opened again deletes their tables, and may reuse the names.
    pub(super) fn revoke_all(&self) {
        for tables in &self.open() {
            *tables.reader.write() = None;
        }
    }

    /// Revokes the views that hold more than `bytes` in tables that are no longer `current`. Returns how many.
    pub(super) fn revoke_retaining(&self, current: &BTreeSet<TableId>, bytes: u64) -> usize {
        let mut views = self.open();
        views.retain(|tables| {
            let replaced = tables.bytes_by_id.iter().filter(|(id, _)| !current.contains(id));
            replaced.map(|(_, bytes)| bytes).sum::<u64>() > bytes
        });
        for tables in &views {
            *tables.reader.write() = None;
        }
        views.len()
    }
}

/// Runs `read` on a view, and again on a new one if that was revoked meanwhile. Returns `None` if all were.
pub(crate) fn read_whole<T>(
    store: &dyn MetaStore,
    mut read: impl FnMut(Arc<dyn StoreView>) -> T,
) -> Option<T> {
    (0..READS_MAX).find_map(|_| {
        let view: Arc<dyn StoreView> = store.view().into();
        let result = read(Arc::clone(&view));
        (!view.is_revoked()).then_some(result)
    })
}

/// The rows of a store at one moment.
pub(super) struct FjallView {
    tables: Arc<Tables>,
    /// Keeps the store open. It is dropped after the tables.
    store: FjallStore,
}

impl FjallView {
    pub(super) fn new(store: &FjallStore) -> Self {
        let engine = store.engine();
        let tree = &engine.rows.tree;
        let version = tree.get_version_history_lock().latest_version();
        let bytes_by_id = tree
            .current_version()
            .iter_tables()
            .map(|table| (table.id(), table.metadata.file_size))
            .collect();
        let reader: Reader = Box::new(move |range, limit| {
            Tree::create_internal_range::<Vec<u8>, _>(version.clone(), range, SeqNo::MAX, None)
                .take(limit)
                .collect()
        });
        let tables = Arc::new(Tables { reader: RwLock::new(Some(reader)), bytes_by_id });
        let mut views = engine.views.0.lock();
        views.retain(|view| view.strong_count() > 0);
        views.push(Arc::downgrade(&tables));
        Self { tables, store: FjallStore { dir: store.dir.clone(), engine: Arc::clone(&store.engine) } }
    }

    /// Reads up to `limit` rows. A revoked view yields none, so its reader must check `is_revoked` afterwards.
    fn read(&self, range: &KeyRange, limit: usize) -> Vec<InternalValue> {
        let rows = self.tables.reader.read().as_ref().map_or(Ok(Vec::new()), |reader| reader(range, limit));
        stop_on(&self.store.dir, rows.map_err(fjall::Error::from))
    }
}

impl StoreView for FjallView {
    fn scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        let mut start = Bound::Included(from.to_vec());
        let (mut limit, limit_max) = BATCH_ROWS;
        loop {
            let rows = self.read(&(start, Bound::Unbounded), limit);
            if !rows.iter().all(|row| visit(&row.key.user_key, &row.value)) {
                return;
            }
            // A batch that is not full is the last.
            let Some(last) = rows.get(limit - 1) else { return };
            start = Bound::Excluded(last.key.user_key.to_vec());
            limit = limit_max.min(4 * limit);
        }
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        let only = Bound::Included(key.to_vec());
        self.read(&(only.clone(), only), 1).pop().map(|row| Bytes::copy_from_slice(&row.value))
    }

    fn is_revoked(&self) -> bool {
        self.tables.reader.read().is_none()
    }
}
