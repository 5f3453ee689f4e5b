//! Releases handles, and schedules what must follow the last one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mooseng_types::InodeId;

use super::Handles;
use crate::library::operations::inode::{Inode, OpenFile};
use crate::runtime::failure::PanicGuard;

/// The number of closed files that triggers an immediate release; fewer wait for the next tick.
const RELEASE_BATCH: usize = 256;
/// How soon writes through a mapping are committed; their file may already be closed.
const MAPPED_DELAY: Duration = Duration::from_millis(300);

impl Handles {
    /// Releases a handle, once. The masters are notified at the next tick, unless leases are retained for a while.
    pub(crate) fn release(&self, file: &OpenFile) {
        let guard = PanicGuard::new(&**self.masters.failure());
        if guard.has_failed() || !file.mark_released() {
            return;
        }
        let inode = &file.inode;
        let needs_commit = {
            let mut core = inode.lock();
            core.last_used = self.clock.monotonic();
            // A deferred commit is already scheduled, so it needs no other.
            let is_data_settled = core.file.is_clean() || core.file.owes_only_deferred_commit();
            !is_data_settled || !core.attrs.is_sent()
        };
        let (is_batch_full, was_last_handle) = {
            let mut opens = self.inodes.opens();
            opens.closed(inode.id);
            let is_batch_full = opens.idle() >= RELEASE_BATCH && opens.idle().is_multiple_of(RELEASE_BATCH);
            (is_batch_full, !opens.is_open(inode.id))
        };
        if needs_commit && was_last_handle && !self.dirty_files.holds(inode.id) {
            // The data was written through a mapping after the close. Time zero makes its commit due at once.
            self.mapped.lock().insert(inode.id, Duration::ZERO);
        }
        if is_batch_full {
            self.inodes.release_closed();
        }
    }

    /// Schedules a commit after a write through a mapping, since the file may already be closed. Returns whether it is
    /// the first such write since the last commit.
    pub(crate) fn written_by_mapping(&self, inode: InodeId) -> bool {
        let due = self.clock.monotonic() + MAPPED_DELAY;
        let mut mapped = self.mapped.lock();
        let is_first = !mapped.contains_key(&inode);
        if is_first {
            mapped.insert(inode, due);
        }
        is_first
    }

    /// Takes the files whose mapped writes are due for commit.
    pub(crate) fn take_mapped(&self, now: Duration) -> Vec<Arc<Inode>> {
        let mut mapped = self.mapped.lock();
        let due: Vec<InodeId> =
            mapped.iter().filter(|(_, due)| **due <= now).map(|(inode, _)| *inode).collect();
        mapped.retain(|inode, _| !due.contains(inode));
        drop(mapped);
        due.into_iter().filter_map(|inode| self.inodes.get(inode)).collect()
    }

    /// Releases closed files. Across regions another thread does it, because its round trips would delay keep-alives.
    pub(crate) fn release_closed_soon(self: &Arc<Self>) {
        self.close_retained();
        if !self.masters.timers().is_wan() {
            return self.inodes.release_closed();
        }
        if self.inodes.opens().idle() == 0 {
            return;
        }
        let was_releasing = self.is_releasing.swap(true, Ordering::AcqRel);
        if was_releasing {
            return;
        }
        let this = Arc::clone(self);
        let release = move || {
            this.inodes.release_closed();
            this.is_releasing.store(false, Ordering::Release);
        };
        if !self.cleaners.try_submit(release) {
            self.is_releasing.store(false, Ordering::Release);
        }
    }
}
