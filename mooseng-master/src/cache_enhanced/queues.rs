//! The first rows of the tables that the leader polls as work queues.
//!
//! These tables have a high turnover. A scan of the store would skip a tombstone for every row deleted since the last
//! compaction, so each poll would cost in proportion to the finished work. The first rows of each table, its *head*,
//! are therefore kept in memory.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use mooseng_meta::{Batch, MetaStore};
use parking_lot::Mutex;

use super::Visit;

/// The first key bytes of the tables of trash expiry times, dead chunks and orphans.
const TAGS: [u8; 3] = *b"ego";
/// The maximum number of rows in the head of a queue. More are loaded once half of them are gone.
pub(super) const ROWS_MAX: usize = 16_384;

/// All rows of a queue up to some key.
#[derive(Clone, Debug)]
struct Head {
    rows: BTreeMap<Vec<u8>, Bytes>,
    /// The key from which only the store has the rows; `None` if the head is the whole queue.
    rest: Option<Vec<u8>>,
}

impl Default for Head {
    fn default() -> Self {
        // Nothing is loaded yet: the empty key sorts first, so only the store has the rows.
        Self { rows: BTreeMap::new(), rest: Some(Vec::new()) }
    }
}

impl Head {
    fn load_more(&mut self, store: &dyn MetaStore, prefix: &[u8]) {
        let Some(from) = self.rest.take() else { return };
        // `insert` sets `rest` again when the head overflows, which ends the scan.
        store.scan(prefix, &from, &mut |key, value| {
            self.insert(key, Bytes::copy_from_slice(value));
            self.rest.is_none()
        });
    }

    fn insert(&mut self, key: &[u8], value: Bytes) {
        self.rows.insert(key.to_vec(), value);
        if self.rows.len() > ROWS_MAX {
            self.rest = self.rows.pop_last().map(|(last, _)| last);
        }
    }

    fn covers(&self, key: &[u8]) -> bool {
        self.rest.as_deref().is_none_or(|rest| key < rest)
    }
}

/// The queues of one store. A head is shared with running scans, whose visitors may read the store again.
#[derive(Debug, Default)]
pub(super) struct Queues([Mutex<Arc<Head>>; TAGS.len()]);

impl Queues {
    /// Scans like [`MetaStore::scan`]. Returns `false`, without visiting a row, if the prefix is not that of a queue.
    pub(super) fn scan(&self, store: &dyn MetaStore, prefix: &[u8], from: &[u8], visit: Visit<'_>) -> bool {
        let Some(head) = self.head(store, prefix) else { return false };
        let mut rows = head.rows.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        let wants_more = rows.all(|(key, value)| visit(key, value));
        if wants_more && let Some(rest) = &head.rest {
            store.scan(prefix, from.max(rest), visit);
        }
        true
    }

    fn head(&self, store: &dyn MetaStore, prefix: &[u8]) -> Option<Arc<Head>> {
        let index = TAGS.iter().position(|tag| prefix == [*tag])?;
        let mut head = self.0[index].lock();
        if head.rest.is_some() && head.rows.len() < ROWS_MAX / 2 {
            Arc::make_mut(&mut head).load_more(store, prefix);
        }
        Some(Arc::clone(&head))
    }

    /// Applies a batch that the store already has. A concurrent load may have seen it, which does no harm.
    pub(super) fn written(&self, batch: &Batch) {
        for (tag, head) in TAGS.into_iter().zip(&self.0) {
            let mut head = head.lock();
            for (key, value) in batch.rows.range(vec![tag]..vec![tag + 1]) {
                if !head.covers(key) {
                    break;
                }
                let head = Arc::make_mut(&mut head);
                match value {
                    Some(value) => head.insert(key, value.clone()),
                    None => drop(head.rows.remove(key)),
                }
            }
        }
    }
}
