//! Open files: create and open.

mod leases;
mod release;
mod retained;
mod unnamed;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mooseng_env::Clock;
use mooseng_types::{Attributes, FileKind, FileName, FsError, InodeFlags, InodeId};
use parking_lot::Mutex;

use super::admission::Admission;
use super::base::Base;
use super::dirs::Directories;
use super::executor::Executor;
use super::inode::{Inode, OpenFile};
use super::inode_table::InodeTable;
use super::keepalive_events::Events;
use super::names::Names;
use crate::common::types::NewNode;
use crate::pure::file::AwaitChange;
use crate::pure::writeback::deferred_attrs::DeferredAttrs;
use crate::runtime::dirty_files::DirtyFileQueue;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::workers::Workers;
use crate::{ClientError, Result};

/// Attempts at create and lookup while other clients keep creating and removing the name.
const CREATE_TRIES: u32 = 8;

/// Creates, opens and releases files.
#[derive(Debug)]
pub(crate) struct Handles {
    /// Files that are kept open for a request that is about to follow, and until when; oldest first.
    retained: Mutex<VecDeque<(Duration, InodeId)>>,
    /// Files written through a mapping, and when to commit them.
    mapped: Mutex<BTreeMap<InodeId, Duration>>,
    /// Closed files are being released in the background.
    is_releasing: AtomicBool,
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    meta_cache: Arc<SharedCache>,
    cleaners: Arc<Workers>,
    dirty_files: Arc<DirtyFileQueue>,
    admission: Arc<Admission>,
    inodes: Arc<InodeTable>,
    dirs: Arc<Directories>,
    executor: Arc<Executor>,
    names: Arc<Names>,
    keepalive: Events,
}

impl Handles {
    pub(super) fn new(
        base: &Base<'_>,
        dirs: &Arc<Directories>,
        executor: &Arc<Executor>,
        names: &Arc<Names>,
        keepalive: &Events,
    ) -> Arc<Self> {
        Arc::new(Self {
            retained: Mutex::default(),
            mapped: Mutex::default(),
            is_releasing: AtomicBool::new(false),
            clock: Arc::clone(&base.services.clock),
            masters: Arc::clone(&base.services.masters),
            meta_cache: Arc::clone(&base.services.meta_cache),
            cleaners: Arc::clone(&base.services.queues.cleaners),
            dirty_files: Arc::clone(&base.services.queues.dirty_files),
            admission: Arc::clone(&base.admission),
            inodes: Arc::clone(&base.inodes),
            dirs: Arc::clone(dirs),
            executor: Arc::clone(executor),
            names: Arc::clone(names),
            keepalive: keepalive.clone(),
        })
    }

    /// Implements [`Client::create`](crate::Client::create), and applies `umask` unless the directory has a default ACL.
    pub(crate) fn create(
        &self,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        exclusive: bool,
        umask: u16,
    ) -> Result<(Attributes, Arc<OpenFile>)> {
        let _change = self.admission.writable()?;
        let (node, umasked) = self.admission.new_node(node, umask);
        self.await_leases()?;

        let mut tries = 0;
        loop {
            match self.create_new(parent, name, &node, umasked) {
                Err(error) if error.is(FsError::Exists) && !exclusive => {}
                created => return created,
            }

            // Without `O_EXCL`, the file that has the name is opened instead.
            let existing = self.dirs.lookup(parent, name).and_then(|attr| Ok((attr, self.open(attr.inode)?)));
            tries += 1;
            match existing {
                // The file was removed after the create found it, so create again.
                Err(error) if error.is(FsError::NotFound) && tries < CREATE_TRIES => {}
                opened => return opened,
            }
        }
    }

    /// Creates a file, which is open from the same moment on. Fails if the name exists.
    fn create_new(
        &self,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        umasked: u16,
    ) -> Result<(Attributes, Arc<OpenFile>)> {
        // The create carries the open. Otherwise another client's unlink could delete the file between the two.
        let open_number = self.inodes.opens().begin_create();
        let requested_at = self.meta_cache.next_stamp();
        let had_expired = self.have_leases_expired();
        let created = self.names.create(parent, name, node, umasked, Some(open_number));
        self.inodes.opens().end_create(open_number, created.as_ref().ok().map(|attr| attr.inode));

        let attr = created?;
        let file = self.opened_by_create(attr, requested_at);
        self.check_lease(attr.inode, had_expired);
        self.check_early_recall(attr.inode);
        Ok((attr, file))
    }

    /// Loads the state of a new file, and returns its first handle.
    fn opened_by_create(&self, attr: Attributes, requested_at: u64) -> Arc<OpenFile> {
        let inode = self.inodes.load(attr.inode);
        let mut core = inode.lock();
        core.file.apply_attributes(attr, requested_at, self.meta_cache.next_stamp());
        core.file.opened(None);
        core.attrs = DeferredAttrs::created();
        if self.masters.supports_deferred_changes() {
            core.file.guard();
        }
        core.last_used = self.clock.monotonic();
        let cursor = core.file.error_cursor();
        drop(core);
        OpenFile::new(inode, cursor, None)
    }

    /// Implements [`Client::open`](crate::Client::open).
    pub(crate) fn open(&self, inode: InodeId) -> Result<Arc<OpenFile>> {
        self.open_with(inode, 0)
    }

    /// Implements [`Client::open_named`](crate::Client::open_named).
    pub(crate) fn open_named(&self, inode: InodeId, only_reads: bool) -> Result<Arc<OpenFile>> {
        if only_reads && let Some(opened) = self.open_cached(inode) {
            return opened;
        }
        let is_gone = |error: &ClientError| error.is(FsError::NotFound);
        // The file was found by a name. If it has lost all names since, `ESTALE` makes the caller look the name up
        // again.
        self.open_with(inode, 1).map_err(|error| if is_gone(&error) { FsError::Stale.into() } else { error })
    }

    /// Returns a handle that an earlier process has opened. The file is loaded, with its attributes unless it is gone.
    pub(crate) fn inherit(&self, inode: InodeId) -> Arc<OpenFile> {
        let held = self.inodes.load(inode);
        let mut core = held.lock();
        held.may_be_capable.store(core.visible().is_some_and(|attr| !attr.no_xattrs), Ordering::Release);
        held.was_read.store(true, Ordering::Relaxed);
        core.file.opened(None);
        let cursor = core.file.error_cursor();
        drop(core);
        self.inodes.opens().end_local(inode, true);
        OpenFile::new(held, cursor, None)
    }

    /// Opens a file from the cache; returns `None` if the masters must be asked.
    fn open_cached(&self, inode: InodeId) -> Option<Result<Arc<OpenFile>>> {
        // Register the open before checking the read lease, so that a later recall finds the file open.
        if !self.inodes.opens().begin_local(inode) {
            return None;
        }
        let known = self.meta_cache.enter().attributes(inode, self.meta_cache.now());
        let known = known
            .filter(|known| known.is_leased() && known.attr.kind == FileKind::File && known.attr.nlink > 0);
        let held = known.is_some().then(|| self.inodes.load(inode));
        self.inodes.opens().end_local(inode, known.is_some());
        let known = known?;
        let held = held?;
        held.lock().file.apply_attributes(known.attr, known.asked, self.meta_cache.next_stamp());
        Some(self.opened(held, known.attr))
    }

    /// Opens a file at the masters. Fails with `ESTALE` if it has fewer than `links_min` names, unless it is an unnamed
    /// file that may still be linked.
    fn open_with(&self, inode: InodeId, links_min: u32) -> Result<Arc<OpenFile>> {
        self.await_leases()?;
        let number = self.inodes.opens().begin(inode);
        let requested_at = self.meta_cache.next_stamp();
        let had_expired = self.have_leases_expired();
        let opened = self.masters.files().open(inode, number);
        let held = self.inodes.load(inode);
        self.inodes.opens().end(inode, opened.is_ok());
        let opened = opened?;
        self.check_lease(inode, had_expired);
        let attr = opened.attr;
        // Use the masters' reply: what other threads have cached meanwhile may be older.
        if attr.nlink < links_min && !attr.flags().has(InodeFlags::LINKABLE) {
            self.inodes.opens().closed(inode);
            return Err(FsError::Stale.into());
        }
        held.lock().file.apply_content(opened, requested_at, self.meta_cache.next_stamp());
        self.opened(held, attr)
    }

    /// Creates a new handle for a file with these attributes.
    fn opened(&self, held: Arc<Inode>, attr: Attributes) -> Result<Arc<OpenFile>> {
        let await_change = AwaitChange::new(&held.lock().file, self.clock.monotonic());
        if let Err(error) = self.executor.run(&held, await_change) {
            self.inodes.opens().closed(held.id);
            return Err(error);
        }
        held.may_be_capable.fetch_or(!attr.no_xattrs, Ordering::AcqRel);
        let mut core = held.lock();
        // Opening a changed file drops its pages at once, so the record of another client's change is cleared.
        core.file.take_foreign_change();
        let pages = core.file.opened(self.inodes.remembered(held.id));
        let visible = core.visible().unwrap_or(attr);
        core.last_used = self.clock.monotonic();
        let cursor = core.file.error_cursor();
        drop(core);
        Ok(OpenFile::new(held, cursor, Some((visible, pages))))
    }
}
