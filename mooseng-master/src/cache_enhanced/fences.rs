//! An upper fence key for each table, above which the store has no row.
//!
//! Inode and chunk ids ascend, so most lookups for a new object lie above the fence. They then need neither the store's
//! filters, whose cost grows with its size, nor a negative cache entry.

use std::collections::BTreeMap;

use mooseng_meta::{Batch, MetaStore};
use parking_lot::Mutex;

/// The fences of one store, by table tag. `None` means that the search has failed since the last write.
#[derive(Debug, Default)]
pub(super) struct Fences(Mutex<BTreeMap<u8, Option<Vec<u8>>>>);

impl Fences {
    /// Whether the store is known to lack this row.
    pub(super) fn excludes(&self, key: &[u8]) -> bool {
        key.first().is_some_and(|tag| matches!(self.0.lock().get(tag), Some(Some(fence)) if key > &fence[..]))
    }

    /// Makes the key of an absent row the fence of its table, if the table has none and no row follows the key. A store
    /// cannot be read backwards to find the last row, so each table tries one such key after each write.
    pub(super) fn offer(&self, store: &dyn MetaStore, key: &[u8]) {
        let Some(&tag) = key.first() else { return };
        // The lock orders the scan with `written`.
        self.0.lock().entry(tag).or_insert_with(|| {
            let mut is_last = true;
            store.scan(&[tag], key, &mut |_, _| {
                is_last = false;
                false
            });
            is_last.then(|| key.to_vec())
        });
    }

    /// Raises the fences above a batch that the store already has.
    pub(super) fn written(&self, batch: &Batch) {
        self.0.lock().retain(|tag, fence| {
            // Forget a failed search, so that `offer` tries again.
            let Some(fence) = fence else { return false };
            let above = batch.rows.range(fence.clone()..).take_while(|(key, _)| key.first() == Some(tag));
            if let Some((last, _)) = above.last() {
                fence.clone_from(last);
            }
            true
        });
    }
}
