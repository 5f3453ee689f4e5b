//! The files with local state: loads them, tracks their handles, and evicts them once they are closed and clean.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mooseng_types::{Attr, InodeId};

use super::Client;
use super::inode::Inode;
use crate::config::FsyncMode;
use crate::file::write::buffer::PIECE_SIZE;
use crate::file::{File, FileOptions};
use crate::lease::{OpenFiles, OpenList};
use crate::lock;

/// The number of closed files that triggers an immediate release; fewer wait for the next tick.
const RELEASE_BATCH: usize = 256;
/// Closed files whose content version is remembered, to keep the kernel's cache of them.
const REMEMBERED_MAX: usize = 1 << 16;
/// How soon writes through a mapping are committed; their file may already be closed.
const MAPPED_DELAY: Duration = Duration::from_millis(300);

impl Client {
    /// Returns the file's local state, if any.
    pub(crate) fn loaded_inode(&self, inode: InodeId) -> Option<Arc<Inode>> {
        lock(&self.inodes).get(&inode).cloned()
    }

    /// Whether no file can have dirty data or a write-back error.
    pub(crate) fn has_no_inodes(&self) -> bool {
        let is_empty = lock(&self.inodes).is_empty();
        is_empty && lock(&self.kept_losses).is_empty()
    }

    /// Whether any accepted change has not reached the servers.
    pub(crate) fn has_unsaved_changes(&self) -> bool {
        self.masters.op_queue().unsent().is_some()
            || self.loaded_inodes().iter().any(|inode| !inode.enter(self).file.is_clean())
    }

    /// Returns all files with local state.
    pub(crate) fn loaded_inodes(&self) -> Vec<Arc<Inode>> {
        lock(&self.inodes).values().cloned().collect()
    }

    /// Locks the table of open files.
    pub(crate) fn opens(&self) -> std::sync::MutexGuard<'_, OpenFiles> {
        lock(&self.opens)
    }

    /// Returns the table of open files for code without a client reference.
    pub(crate) fn shared_opens(&self) -> Arc<Mutex<OpenFiles>> {
        Arc::clone(&self.opens)
    }

    /// Returns the files that the masters should record as open.
    pub(crate) fn list_open(&self) -> OpenList {
        self.opens().list()
    }

    /// Returns the file's local state, creating it if needed. Its open must have begun.
    pub(crate) fn load_inode(&self, inode: InodeId) -> Arc<Inode> {
        let mut inodes = lock(&self.inodes);
        let held = inodes.entry(inode).or_insert_with(|| {
            let options = FileOptions {
                patience: self.time_limit(),
                durable: self.config.fsync == FsyncMode::Disk,
                parts_from: PIECE_SIZE as usize,
            };
            let seed = self.next_stamp() as u32;
            let mut file = File::new(inode, options, seed, self.masters.sessions_lost());
            file.set_timers(self.masters.timers());
            file.set_buffer_pool(Arc::clone(&self.write_memory));
            if self.is_confined() {
                file.confine();
            }
            lock(&self.kept_losses).restore(&mut file);
            Inode::new(file, self.write_budget.empty_permit())
        });
        Arc::clone(held)
    }

    /// Releases a handle. The masters are notified at the next tick, unless leases are retained for a while.
    pub(crate) fn release_handle(self: &Arc<Self>, inode: &Arc<Inode>) {
        let unclean = {
            let mut core = inode.enter(self);
            core.last_used = self.clock.monotonic();
            // A deferred commit is already scheduled.
            !(core.file.is_clean() || core.file.owes_only_deferred_commit()) || !core.attrs.is_sent()
        };
        let (many, last) = {
            let mut opens = self.opens();
            opens.closed(inode.id);
            let many = opens.idle() >= RELEASE_BATCH && opens.idle().is_multiple_of(RELEASE_BATCH);
            (many, !opens.is_open(inode.id))
        };
        if unclean && last && !self.dirty_files.holds(inode.id) {
            // Commit data written through a mapping after the close.
            lock(&self.mapped).insert(inode.id, Duration::ZERO);
        }
        if many {
            self.release_closed();
        }
    }

    /// Schedules a commit after a write through a mapping, since the file may already be closed. Returns whether it is
    /// the first such write since the last commit.
    pub(crate) fn written_by_mapping(&self, inode: InodeId) -> bool {
        let due = self.clock.monotonic() + MAPPED_DELAY;
        let mut mapped = lock(&self.mapped);
        let is_first = !mapped.contains_key(&inode);
        if is_first {
            mapped.insert(inode, due);
        }
        is_first
    }

    /// Takes the files whose mapped writes are due for commit.
    pub(crate) fn take_mapped(&self, now: Duration) -> Vec<Arc<Inode>> {
        let mut mapped = lock(&self.mapped);
        let due: Vec<InodeId> =
            mapped.iter().filter(|(_, due)| **due <= now).map(|(inode, _)| *inode).collect();
        mapped.retain(|inode, _| !due.contains(inode));
        drop(mapped);
        due.into_iter().filter_map(|inode| self.loaded_inode(inode)).collect()
    }

    /// Releases closed files. Across regions another thread does it, because its round trips would delay keep-alives.
    pub(crate) fn release_closed_soon(self: &Arc<Self>) {
        self.close_retained();
        if !self.masters.timers().is_wan() {
            return self.release_closed();
        }
        if self.opens().idle() == 0 || self.is_releasing.swap(true, Ordering::AcqRel) {
            return;
        }
        let client = Arc::clone(self);
        let release = move || {
            client.release_closed();
            client.is_releasing.store(false, Ordering::Release);
        };
        if !self.cleaners.try_submit(release) {
            self.is_releasing.store(false, Ordering::Release);
        }
    }

    /// Releases all closed files that hold nothing any more in one request, and drops their state.
    pub(crate) fn release_closed(&self) {
        let may_go = |inode| {
            // Undelegate before the check, so that later closes are not deferred.
            self.meta_cache.enter().undelegate(inode);
            self.loaded_inode(inode).is_none_or(|inode| inode.enter(self).is_evictable())
                && !self.masters.op_queue().read(|queue| queue.delays_release(inode))
        };
        let Some(closed) = self.opens().take_closed(may_go) else { return };
        if let Some((number, reported)) = closed.release
            && let Err(error) = self.masters.release(&reported, number)
        {
            // The complete list sent to a new leader makes up for this.
            tracing::debug!(%error, "failed to report closed files; the next full list corrects this");
        }
        for inode in closed.inodes {
            self.evict(inode);
        }
    }

    /// Drops a file that no program has open and that holds nothing any more.
    fn evict(&self, id: InodeId) {
        let opens = self.opens();
        let mut inodes = lock(&self.inodes);
        let Some(inode) = inodes.get(&id) else { return };
        let (pages, attr) = {
            let mut core = inode.enter(self);
            // The file may have been reopened: an open begins before it takes a reference.
            if opens.is_known(id) || !core.is_evictable() {
                return;
            }
            if core.file.has_unreported_losses() {
                self.masters.op_queue().incidents.add(self.clock.monotonic());
            }
            lock(&self.kept_losses).keep(&mut core.file);
            (core.file.pages(), core.visible())
        };
        // From here on, only the metadata cache reflects what was written.
        self.meta_cache.evict(id, attr);
        inodes.remove(&id);
        drop((inodes, opens));
        let mut remembered = lock(&self.remembered);
        if remembered.len() >= REMEMBERED_MAX {
            remembered.clear();
        }
        if let Some(pages) = pages {
            remembered.insert(id, pages);
        }
    }

    /// Returns the content version of the kernel's cached pages for a previously open file.
    pub(crate) fn remembered(&self, inode: InodeId) -> Option<u64> {
        lock(&self.remembered).get(&inode).copied()
    }

    /// Returns a loaded file's attributes as local programs see them.
    pub(crate) fn loaded_attr(&self, inode: InodeId) -> Option<Attr> {
        self.loaded_inode(inode)?.enter(self).visible()
    }

    /// Returns attributes requested at stamp `requested_at` as local programs should see them: including uncommitted
    /// local writes, and never older than what the client has learned since.
    ///
    /// The file records `attr` as committed, so it must not include local writes. Use [`Client::still_visible`] to update
    /// an earlier result.
    pub(crate) fn visible(&self, attr: Attr, requested_at: u64) -> Attr {
        let Some(inode) = self.loaded_inode(attr.inode) else { return attr };
        let mut core = inode.enter(self);
        core.file.apply_attr(attr, requested_at, self.next_stamp());
        let (is_changed, visible) = (core.file.take_foreign_change(), core.visible());
        drop(core);
        // Invalidate only when needed: the kernel then ignores attributes in flight, and ends a read at the old length.
        if is_changed && self.opens().may_have_pages(attr.inode) {
            self.stale_pages.note(attr.inode);
        }
        visible.unwrap_or(attr)
    }

    /// Updates an earlier result of [`Client::visible`] with later local writes.
    pub(crate) fn still_visible(&self, earlier: Attr) -> Attr {
        let Some(inode) = self.loaded_inode(earlier.inode) else { return earlier };
        // The cache is newer than a file whose open overlapped the earlier request.
        let cached = self.cached_attr(earlier.inode).map(|(attr, _)| attr);
        cached.or_else(|| inode.enter(self).visible()).unwrap_or(earlier)
    }
}
