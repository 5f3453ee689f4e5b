//! The in-memory inode: a core under one lock, which is never held across a request, and state shared outside that
//! lock.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mooseng_env::Signal;
use mooseng_types::{Attr, FsError, InodeId};

use super::Client;
use crate::file::read::ahead::ReadAhead;
use crate::file::{ErrorCursor, File, Pages, Syscall};
use crate::runtime::budget::{Account, Permit};
use crate::runtime::flusher::Rescue;
use crate::writeback::deferred_attrs::DeferredAttrs;
use crate::{Result, lock};

/// The client's in-memory state of one file.
#[derive(Debug)]
pub(crate) struct Inode {
    pub(crate) id: InodeId,
    core: Mutex<Core>,
    /// Signalled on changes to the file that other threads may wait for.
    changed: Signal,
    /// The file may have capabilities, which the next write removes.
    pub(crate) may_be_capable: AtomicBool,
    /// Whether the kernel does not report the closes of some handle, which may still be open.
    pub(crate) has_skipped_flush: AtomicBool,
    /// [`File::foreign_changes`] when the masters last granted a lock.
    pub(crate) changes_at_lock: AtomicU64,
    /// How often its handles were fenced.
    fences: AtomicU64,
    /// The file has been read, so the kernel may have pages that a mapping can change.
    pub(crate) was_read: AtomicBool,
    /// Its part of the write buffer.
    pub(super) account: Arc<Account>,
    /// A job is about to send its dirty data, or does, because another file needs the space.
    pub(super) is_draining: AtomicBool,
}

/// The state protected by the lock.
#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) file: File,
    /// Attributes to send to the masters with the content.
    pub(crate) attrs: DeferredAttrs,
    /// Budget reserved for the bytes that the file buffers.
    permit: Permit,
    pub(crate) last_used: Duration,
    /// Whether the file is in the write-back queue.
    pub(crate) is_scheduled: bool,
}

/// A guard for the locked core. Dropping it releases unused buffer budget and logs data losses.
#[derive(Debug)]
pub(crate) struct InodeGuard<'a> {
    guard: Option<MutexGuard<'a, Core>>,
    inode: &'a Inode,
    client: &'a Client,
}

impl Inode {
    pub(crate) fn new(file: File, permit: Permit) -> Arc<Self> {
        let core = Core {
            file,
            attrs: DeferredAttrs::default(),
            permit,
            last_used: Duration::ZERO,
            is_scheduled: false,
        };
        let id = core.file.id();
        Arc::new(Self {
            id,
            account: core.permit.account(),
            is_draining: AtomicBool::new(false),
            core: Mutex::new(core),
            changed: Signal::default(),
            may_be_capable: AtomicBool::new(false),
            has_skipped_flush: AtomicBool::new(false),
            changes_at_lock: AtomicU64::new(0),
            fences: AtomicU64::new(0),
            was_read: AtomicBool::new(false),
        })
    }

    /// Locks the core and applies the effects of a lost session.
    pub(crate) fn enter<'a>(&'a self, client: &'a Client) -> InodeGuard<'a> {
        let mut entered = InodeGuard { guard: Some(lock(&self.core)), inode: self, client };
        entered.follow_session();
        entered
    }

    /// Makes all present handles fail, because the file's locks were revoked. The caller holds the core's lock.
    pub(crate) fn fence_handles(&self) {
        self.fences.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns how often its handles were fenced.
    pub(crate) fn fences(&self) -> u64 {
        self.fences.load(Ordering::Acquire)
    }

    /// Wakes waiters after a change outside the file's core.
    pub(crate) fn wake(&self) {
        self.changed.notify_all();
    }

    /// Wakes waiters if the file has an event for them.
    fn notify_waiters(&self, core: &mut Core) {
        if core.file.take_wakeup() {
            self.changed.notify_all();
        }
    }
}

impl Core {
    /// Returns the attributes as local programs see them, or `None` if unknown.
    pub(crate) fn visible(&self) -> Option<Attr> {
        Some(self.attrs.visible(self.file.visible()?))
    }

    /// Whether the file can be evicted without losing anything.
    pub(crate) fn is_evictable(&self) -> bool {
        self.file.is_evictable() && self.attrs.is_sent()
    }

    /// Adds budget for bytes that the file is about to buffer.
    pub(crate) fn add_permit(&mut self, permit: Permit) {
        self.permit.merge(permit);
    }

    fn leave(&mut self, client: &Client) {
        let now = client.clock.monotonic();
        if !self.is_scheduled && self.file.buffered() > 0 {
            self.is_scheduled = true;
            client.write_back.dirtied(self.file.id(), self.file.dirty_since().unwrap_or(now));
        }
        let pieces = self.file.take_rescued();
        if !pieces.is_empty()
            && let Some(attr) = self.file.visible()
        {
            client.write_back.rescue(Rescue { attr, pieces });
            client.stale_pages.note(attr.inode);
        }
        self.permit.keep(self.file.buffered());
        self.permit.set_stalled(self.file.buffered() > 0 && self.file.is_stalled());
        let id = self.file.id();
        if let Some((error, count)) = self.file.take_log(now) {
            tracing::error!(inode = %id, %error, count, "written data was lost");
        }
    }
}

impl InodeGuard<'_> {
    fn follow_session(&mut self) {
        let masters = &self.client.masters;
        let (lapses, lost) = (masters.lapses(), masters.sessions_lost());
        self.file.session_lapsed(lapses);
        self.file.session_lost(lost);
    }

    /// Releases the lock until the core changes, for at most `time`.
    pub(crate) fn wait(&mut self, time: Duration) {
        let Some(mut guard) = self.guard.take() else { return };
        guard.leave(self.client);
        self.inode.notify_waiters(&mut guard);
        let waited = self.inode.changed.wait_timeout(guard, time);
        self.guard = Some(waited.unwrap_or_else(PoisonError::into_inner).0);
        self.follow_session();
    }
}

impl Deref for InodeGuard<'_> {
    type Target = Core;

    fn deref(&self) -> &Core {
        self.guard.as_ref().unwrap_or_else(|| unreachable!("only a wait releases the lock"))
    }
}

impl DerefMut for InodeGuard<'_> {
    fn deref_mut(&mut self) -> &mut Core {
        self.guard.as_mut().unwrap_or_else(|| unreachable!("only a wait releases the lock"))
    }
}

impl Drop for InodeGuard<'_> {
    fn drop(&mut self) {
        if let Some(guard) = &mut self.guard {
            guard.leave(self.client);
            self.inode.notify_waiters(guard);
        }
    }
}

/// An open file. Closed by [`Client::release`](crate::Client::release).
#[derive(Debug)]
pub struct OpenFile {
    pub(crate) inode: Arc<Inode>,
    pub(crate) read_ahead: Mutex<ReadAhead>,
    cursor: Mutex<ErrorCursor>,
    /// The attributes at open time, and which pages of the file the kernel may have. `None` for a newly created file.
    as_opened: Option<(Attr, Pages)>,
    /// Whether this handle has writes that no flush or sync of it has covered.
    wrote: AtomicBool,
    /// The inode's count of fences at open time.
    fences: u64,
    /// The kernel does not report the closes of this handle.
    pub(crate) skips_flush: AtomicBool,
    /// The kernel bypasses its page cache for this handle.
    pub(crate) bypasses_pages: AtomicBool,
}

impl OpenFile {
    pub(crate) fn new(inode: Arc<Inode>, cursor: ErrorCursor, as_opened: Option<(Attr, Pages)>) -> Arc<Self> {
        let (cursor, wrote) = (Mutex::new(cursor), AtomicBool::new(false));
        let (fences, skips_flush) = (inode.fences(), AtomicBool::new(false));
        let bypasses_pages = AtomicBool::new(false);
        Arc::new(Self {
            inode,
            fences,
            skips_flush,
            bypasses_pages,
            read_ahead: Mutex::default(),
            cursor,
            as_opened,
            wrote,
        })
    }

    /// Returns the file's inode number.
    #[must_use]
    pub fn inode(&self) -> InodeId {
        self.inode.id
    }

    /// Returns the attributes at open time and which pages the kernel may have; `None` for a newly created file.
    pub(crate) fn as_opened(&self) -> Option<(Attr, Pages)> {
        self.as_opened
    }

    /// Records a write through this handle.
    pub(crate) fn writes(&self) {
        self.wrote.store(true, Ordering::Relaxed);
    }

    /// Returns and clears the flag for writes that no flush or sync has covered.
    pub(crate) fn take_wrote(&self) -> bool {
        self.wrote.swap(false, Ordering::Relaxed)
    }

    /// Reports a write-back error to this handle.
    pub(crate) fn report_error(&self, core: &mut Core, syscall: Syscall) -> Result<()> {
        core.file.report_error(&mut lock(&self.cursor), syscall).and(self.check_fence())
    }

    /// Fails if the file's locks were revoked since it was opened.
    pub(crate) fn check_fence(&self) -> Result<()> {
        let is_fenced = self.inode.fences() != self.fences;
        if is_fenced { Err(FsError::LocksRevoked.into()) } else { Ok(()) }
    }
}
