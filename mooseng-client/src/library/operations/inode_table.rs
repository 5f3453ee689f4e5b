//! The files with local state: loads them, tracks their handles, and evicts them once they are closed and clean.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::{BufferPool, Clock};
use mooseng_types::{Attributes, InodeId};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::Resources;
use super::inode::{Inode, InodeContext};
use super::services::Services;
use crate::common::config::{ClientConfig, FsyncMode};
use crate::common::ledger::Record;
use crate::pure::chunk::PIECE_SIZE;
use crate::pure::eviction::EvictionFilter;
use crate::pure::file::page_version::{Outdated, PageVersion};
use crate::pure::file::{File, FileOptions, KeptLosses};
use crate::pure::lease::{OpenFiles, OpenList};
use crate::runtime::budget::SharedBudget;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::recall::RecalledFiles;
use crate::runtime::stale_pages::{StalePages, Written};

/// Closed files whose content version is remembered, to keep the kernel's cache of them. Each takes about 40 bytes, until
/// the kernel evicts its inode.
const REMEMBERED_MAX: usize = 1 << 21;

/// The files with local state, and which files are open.
#[derive(Debug)]
pub(crate) struct InodeTable {
    /// Locked before `files`, which is locked before a file.
    opens: Mutex<OpenFiles>,
    files: Mutex<HashMap<InodeId, Arc<Inode>>>,
    /// Write-back errors of evicted files; locked after a file.
    kept_losses: Mutex<KeptLosses>,
    /// The versions of evicted files' pages, and the count of lost sessions under which they were recorded.
    remembered: Mutex<(BTreeMap<InodeId, PageVersion>, u64)>,
    context: Arc<InodeContext>,
    write_budget: Arc<SharedBudget>,
    /// Buffers for dirty data.
    write_memory: Arc<BufferPool>,
    is_confined: bool,
    config: Arc<ClientConfig>,
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    meta_cache: Arc<SharedCache>,
    stale_pages: Arc<StalePages>,
}

impl InodeTable {
    pub(super) fn new(shared: &Resources, services: &Services) -> Arc<Self> {
        let ledger = services.masters.ledger();
        let mut opens = OpenFiles::after(ledger.first_number());
        // The first keep-alive lists the open files, and the masters delete the unlinked ones that it omits. So the
        // files that an earlier process of the mount had open must count as open from the start.
        for record in ledger.inherited(Some(services.masters.cell().id)) {
            if let Record::Handle(handle) = record {
                opens.begin(handle.inode);
            }
        }
        Arc::new(Self {
            opens: Mutex::new(opens),
            files: Mutex::default(),
            kept_losses: Mutex::default(),
            remembered: Mutex::default(),
            context: InodeContext::new(services),
            write_budget: Arc::clone(&shared.write_budget),
            write_memory: Arc::clone(&shared.write_memory),
            is_confined: shared.export.get().is_some(),
            config: Arc::clone(&services.config),
            clock: Arc::clone(&services.clock),
            masters: Arc::clone(&services.masters),
            meta_cache: Arc::clone(&services.meta_cache),
            stale_pages: Arc::clone(&services.stale_pages),
        })
    }

    /// Returns the file's local state, if any.
    pub(crate) fn get(&self, inode: InodeId) -> Option<Arc<Inode>> {
        self.files.lock().get(&inode).cloned()
    }

    /// Whether no file can have dirty data or a write-back error.
    pub(crate) fn is_empty(&self) -> bool {
        let is_empty = self.files.lock().is_empty();
        is_empty && self.kept_losses().is_empty()
    }

    /// Whether any accepted change has not reached the servers.
    pub(crate) fn has_unsaved_changes(&self) -> bool {
        self.masters.op_queue().unsent().is_some()
            || self.all().iter().any(|inode| !inode.lock().file.is_clean())
    }

    /// Returns all files with local state.
    pub(crate) fn all(&self) -> Vec<Arc<Inode>> {
        self.files.lock().values().cloned().collect()
    }

    /// Locks the write-back errors of evicted files.
    pub(crate) fn kept_losses(&self) -> MutexGuard<'_, KeptLosses> {
        self.kept_losses.lock()
    }

    /// Drops all files, at shutdown.
    pub(super) fn clear(&self) {
        self.files.lock().clear();
    }

    /// Frees idle buffers.
    pub(super) fn trim_memory(&self) {
        self.write_memory.trim();
    }

    /// Locks the table of open files.
    pub(crate) fn opens(&self) -> MutexGuard<'_, OpenFiles> {
        self.opens.lock()
    }

    /// Returns the files that the masters should record as open.
    pub(crate) fn list_open(&self) -> OpenList {
        self.opens().list()
    }

    /// Returns the file's local state, creating it if needed. Its open must have begun.
    pub(crate) fn load(&self, inode: InodeId) -> Arc<Inode> {
        let mut inodes = self.files.lock();
        let held = inodes.entry(inode).or_insert_with(|| {
            let options = FileOptions {
                patience: self.masters.time_limit(),
                durable: self.config.fsync == FsyncMode::Disk,
                parts_from: PIECE_SIZE as usize,
            };
            let seed = self.meta_cache.next_stamp() as u32;
            let mut file = File::new(inode, options, seed, self.masters.sessions_lost());
            file.set_timers(self.masters.timers());
            file.set_buffer_pool(Arc::clone(&self.write_memory));
            if self.is_confined {
                file.confine();
            }
            self.kept_losses().restore(&mut file);
            Inode::new(file, self.write_budget.empty_permit(), Arc::clone(&self.context))
        });
        Arc::clone(held)
    }

    /// Releases all closed files that hold nothing any more in one request, and drops their state.
    pub(crate) fn release_closed(&self) {
        let may_go = |inode| {
            // Undelegate before the check, so that later closes are not deferred.
            self.meta_cache.enter().undelegate(inode);
            self.get(inode).is_none_or(|inode| inode.lock().is_evictable())
                && !self.masters.op_queue().read(|queue| queue.delays_release(inode))
        };
        let Some(closed) = self.opens().take_closed(may_go) else { return };
        if let Some((number, reported)) = closed.release
            && let Err(error) = self.masters.files().release(&reported, number)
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
        let mut inodes = self.files.lock();
        let Some(inode) = inodes.get(&id) else { return };
        let (pages, attr) = {
            let mut core = inode.lock();
            // The file may have been reopened: an open begins before it takes a reference.
            if opens.is_known(id) || !core.is_evictable() {
                return;
            }
            if core.file.has_unreported_losses() {
                self.masters.op_queue().incidents.add(self.clock.monotonic());
            }
            self.kept_losses().keep(&mut core.file);
            (core.file.page_version().copied(), core.visible())
        };
        // From here on, only the metadata cache reflects what was written.
        self.meta_cache.evict(id, attr);
        inodes.remove(&id);
        drop((inodes, opens));
        let has_links = attr.is_none_or(|attr| attr.nlink > 0);
        if let Some(pages) = pages
            && has_links
            && self.meta_cache.kernel_leases().is_some()
        {
            self.remember(id, pages);
        }
    }

    fn remember(&self, id: InodeId, pages: PageVersion) {
        let mut remembered = self.page_versions();
        if remembered.len() >= REMEMBERED_MAX {
            let mut filter = EvictionFilter::default();
            remembered.retain(|_, _| filter.keeps());
        }
        remembered.insert(id, pages);
    }

    /// Forgets the version of a closed file's pages, which the kernel no longer has.
    pub(crate) fn forget_pages(&self, id: InodeId) {
        self.page_versions().remove(&id);
    }

    /// Locks the versions of evicted files' pages. Masters that were restored from a backup may reuse a version for
    /// other content, so all versions are forgotten here if a session has been lost since they were recorded.
    fn page_versions(&self) -> MappedMutexGuard<'_, BTreeMap<InodeId, PageVersion>> {
        MutexGuard::map(self.remembered.lock(), |(versions, known_lost)| {
            let lost = self.masters.sessions_lost();
            if *known_lost != lost {
                *known_lost = lost;
                versions.clear();
            }
            versions
        })
    }

    /// Returns the content version of the kernel's cached pages for a previously open file.
    pub(crate) fn remembered(&self, inode: InodeId) -> Option<u64> {
        self.page_versions().get(&inode).map(|pages| pages.version)
    }

    /// Whether the kernel's pages of a file have the content version of these attributes, or will have it. They will if
    /// the file is *watched*: the leader then pushes the ranges that other clients commit.
    pub(crate) fn pages_follow(&self, attr: &Attributes) -> bool {
        let is_watched = self.opens().is_watched(attr.inode);
        let pages = || {
            self.get(attr.inode)
                .and_then(|open| open.lock().file.pages())
                .or_else(|| self.remembered(attr.inode))
        };
        is_watched || pages() == Some(attr.content_version)
    }

    /// Returns a loaded file's attributes as local programs see them.
    pub(crate) fn loaded_attr(&self, inode: InodeId) -> Option<Attributes> {
        self.get(inode)?.lock().visible()
    }

    /// Returns attributes requested at stamp `requested_at` as local programs should see them: including uncommitted
    /// local writes, and never older than what the client has learned since.
    ///
    /// The file records `attr` as committed, so it must not include local writes. Use `still_visible` to update
    /// an earlier result.
    pub(crate) fn visible(&self, attr: Attributes, requested_at: u64) -> Attributes {
        let Some(inode) = self.get(attr.inode) else { return attr };
        // For a watched file the leader pushes the changed ranges, so not all pages need to be dropped. The note of
        // another client's change is then left in the file, in case the leader stops pushing.
        let is_watched = self.opens().is_watched(attr.inode);
        let mut core = inode.lock();
        let access = |attr: &Attributes| (attr.mode, attr.uid, attr.gid);
        let keeps_access = core.file.attributes().is_none_or(|known| access(&known) == access(&attr));
        core.file.apply_attributes(attr, requested_at, self.meta_cache.next_stamp());
        let is_changed = if is_watched { false } else { core.file.take_foreign_change() };
        let visible = core.visible();
        drop(core);
        // An invalidation makes the kernel ignore the attributes in replies that are in flight. It then ends a read at
        // the old length, and checks permissions against the old mode. So the pages are invalidated only if a program
        // may read them. If the mode or the owner has changed, that waits until the kernel has the new attributes. The
        // next open drops the pages of a closed file.
        if is_changed && self.may_read_pages(attr.inode) {
            if keeps_access {
                self.stale_pages.note(attr.inode)
            } else {
                self.stale_pages.note_later(attr.inode)
            }
        }
        visible.unwrap_or(attr)
    }

    fn may_read_pages(&self, inode: InodeId) -> bool {
        let opens = self.opens();
        opens.is_open(inode) && opens.may_have_pages(inode)
    }

    /// Updates an earlier result of `visible` with later local writes.
    pub(crate) fn still_visible(&self, earlier: Attributes) -> Attributes {
        let Some(inode) = self.get(earlier.inode) else { return earlier };
        // The cache is newer than a file whose open overlapped the earlier request.
        let cached = self.cached_attr(earlier.inode).map(|(attr, _)| attr);
        cached.or_else(|| inode.lock().visible()).unwrap_or(earlier)
    }

    /// Returns cached attributes, if no request is needed.
    pub(crate) fn cached_attr(&self, inode: InodeId) -> Option<(Attributes, Duration)> {
        self.meta_cache.attr(inode, |attr, requested_at| self.visible(attr, requested_at))
    }
}

impl RecalledFiles for InodeTable {
    fn opens(&self) -> MutexGuard<'_, OpenFiles> {
        self.opens.lock()
    }

    fn drop_pages(&self, inode: InodeId) {
        match self.meta_cache.kernel_leases() {
            // The acknowledgement awaits the pages after the attributes.
            Some(_) => self.stale_pages.note_later(inode),
            None => self.stale_pages.note(inode),
        }
    }

    fn follow(&self, id: InodeId, version: u64, written: Written) -> bool {
        // The invalidation is queued under the lock, so that an open that finds the new version also finds it.
        let follow = |pages: &mut PageVersion| match pages.follow(version) {
            Some(outdated) => {
                self.stale_pages.note_written(id, (outdated == Outdated::Written).then_some(written))
            }
            None => false,
        };
        match self.get(id) {
            // The kernel of an exclusive mount keeps its own length.
            _ if self.config.exclusive || self.meta_cache.kernel_leases().is_none() => false,
            Some(inode) => inode.lock().file.page_version().is_some_and(follow),
            None => self.page_versions().get_mut(&id).is_some_and(follow),
        }
    }
}
