//! Complete copies of the tables that the leader polls as work queues.
//!
//! These tables have few rows but a high turnover. A scan of the store would skip a tombstone for every row deleted since
//! the last compaction, so each poll would cost in proportion to the finished work.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use mooseng_meta::{Batch, MetaStore};
use parking_lot::Mutex;

/// The tags of trash expiry times, dead chunks and orphans.
const TAGS: [u8; 3] = *b"ego";
/// A longer queue is read from the store.
pub(super) const ROWS_MAX: usize = 16_384;

type Rows = BTreeMap<Vec<u8>, Bytes>;

#[derive(Debug, Default)]
enum Queue {
    #[default]
    Unloaded,
    /// Shared with running scans, whose visitors may read the store again.
    Loaded(Arc<Rows>),
    /// Too long. It is loaded again after enough deletions to pay for the attempt.
    TooLong { deletions: usize },
}

/// The queues of one store.
#[derive(Debug, Default)]
pub(super) struct Queues([Mutex<Queue>; TAGS.len()]);

impl Queues {
    /// Scans like [`MetaStore::scan`]. Returns `false`, without visiting a row, if the caller must scan `store`.
    pub(super) fn scan(
        &self,
        store: &dyn MetaStore,
        prefix: &[u8],
        from: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> bool {
        let Some(rows) = self.rows(store, prefix) else { return false };
        let mut rows = rows.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        rows.all(|(key, value)| visit(key, value));
        true
    }

    fn rows(&self, store: &dyn MetaStore, prefix: &[u8]) -> Option<Arc<Rows>> {
        let index = TAGS.iter().position(|tag| prefix == [*tag])?;
        let mut queue = self.0[index].lock();
        if matches!(*queue, Queue::Unloaded) {
            let mut rows = Rows::new();
            store.scan(prefix, &[], &mut |key, value| {
                rows.insert(key.to_vec(), Bytes::copy_from_slice(value));
                rows.len() <= ROWS_MAX
            });
            *queue = Queue::of(Arc::new(rows));
        }
        match &*queue {
            Queue::Loaded(rows) => Some(Arc::clone(rows)),
            Queue::Unloaded | Queue::TooLong { .. } => None,
        }
    }

    /// Applies a batch that the store already has. A concurrent load may have seen it, which does no harm.
    pub(super) fn written(&self, batch: &Batch) {
        for (tag, queue) in TAGS.into_iter().zip(&self.0) {
            let changes = batch.rows.range(vec![tag]..vec![tag + 1]);
            let mut queue = queue.lock();
            *queue = match std::mem::take(&mut *queue) {
                Queue::Unloaded => Queue::Unloaded,
                Queue::Loaded(mut shared) => {
                    for (key, value) in changes {
                        let rows = Arc::make_mut(&mut shared);
                        match value {
                            Some(value) => rows.insert(key.clone(), value.clone()),
                            None => rows.remove(key),
                        };
                    }
                    Queue::of(shared)
                }
                Queue::TooLong { deletions } => {
                    let deletions = deletions + changes.filter(|(_, value)| value.is_none()).count();
                    if deletions < ROWS_MAX / 2 { Queue::TooLong { deletions } } else { Queue::Unloaded }
                }
            };
        }
    }
}

impl Queue {
    fn of(rows: Arc<Rows>) -> Self {
        if rows.len() <= ROWS_MAX { Self::Loaded(rows) } else { Self::TooLong { deletions: 0 } }
    }
}
