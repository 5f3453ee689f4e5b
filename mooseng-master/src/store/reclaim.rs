//! Returns a store's unused space to a disk that is nearly full.
//!
//! The engine compacts by the amount written, and deletions write little. It also keeps replaced tables until its next
//! compaction.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fjall::AbstractTree as _;
use mooseng_env::{Clock as _, SystemClock};

use super::engine::{Compaction, Engine, TABLE_BYTES};
use super::{FjallStore, REOPEN_POLL};

/// A store is rewritten once it has one tombstone in this many items.
const ITEMS_PER_TOMBSTONE: u64 = 1000;
/// How often to look for a moment without readers.
const IDLE_POLLS_MAX: usize = 50;

impl FjallStore {
    /// Returns the size of the current tables.
    pub(crate) fn bytes(&self) -> u64 {
        self.engine().rows.tree.disk_space()
    }

    /// Revokes the views that keep more than one table's worth of replaced rows on the disk. Returns how many.
    /// A *view* is a reader's unchanging state of the store, as for a backup.
    pub(crate) fn revoke_costly_views(&self) -> usize {
        let engine = self.engine();
        let current = engine.rows.tree.current_version().iter_tables().map(|table| table.id()).collect();
        engine.views.revoke_retaining(&current, TABLE_BYTES as u64)
    }

    /// Deletes what a failed compaction has left, and suspends compaction.
    pub(crate) fn clean_up_failure(&self) {
        let has_failed = |engine: Arc<Engine>| {
            engine.check_poison().is_err() || engine.has_partial_tables.load(Ordering::Relaxed)
        };
        if has_failed(self.engine()) {
            self.reopen(Compaction::Suspended);
        }
    }

    /// Resumes a suspended compaction, and returns whether it did.
    pub(crate) fn resume_compaction(&self) -> bool {
        let is_suspended = self.engine().compaction == Compaction::Suspended;
        is_suspended && self.reopen(Compaction::Running)
    }

    /// Deletes replaced tables, and rewrites the store without its deleted rows if the rest seems to fit into
    /// `free_bytes`. A view keeps its tables.
    pub(crate) fn reclaim(&self, free_bytes: u64) -> Result<(), fjall::Error> {
        let Some(watermark) = self.delete_replaced_tables()? else { return Ok(()) };
        let engine = self.engine();
        let tree = &engine.rows.tree;
        let items = tree.approximate_len().max(1) as u64;
        let tombstones = tree.tombstone_count();
        // Each tombstone is an item itself, and hides one more.
        let live_bytes = tree.disk_space() / items * items.saturating_sub(2 * tombstones);
        if tombstones * ITEMS_PER_TOMBSTONE < items || live_bytes >= free_bytes {
            return Ok(());
        }
        tree.major_compact(TABLE_BYTES as u64, watermark)
            .inspect_err(|_| engine.has_partial_tables.store(true, Ordering::Relaxed))?;
        drop(engine);
        self.delete_replaced_tables().map(drop)
    }

    /// Waits for a moment without readers, and deletes the tables that compactions have replaced. Returns the sequence
    /// number below which nothing reads any more, or `None` if the readers never pause.
    fn delete_replaced_tables(&self) -> Result<Option<u64>, fjall::Error> {
        for _ in 0..IDLE_POLLS_MAX {
            // Every reader holds a reference to the engine, so a count of 1 means that there is none.
            let idle = self
                .lock()
                .as_ref()
                .filter(|engine| Arc::strong_count(engine) == 1)
                .map(|engine| (Arc::clone(engine), engine.database.visible_seqno()));
            if let Some((engine, watermark)) = idle {
                engine.rows.tree.get_version_history_lock().maintenance(engine.rows.path(), watermark)?;
                return Ok(Some(watermark));
            }
            SystemClock::default().sleep(REOPEN_POLL);
        }
        Ok(None)
    }
}
