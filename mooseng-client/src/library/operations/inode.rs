//! The in-memory inode: a core under one lock, which is never held across a request, and state shared outside that
//! lock.

use std::ops::{Deref, DerefMut};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mooseng_env::{Clock, Condvar};
use mooseng_types::{Attributes, FsError, InodeId};
use parking_lot::{Mutex, MutexGuard};

use super::services::Services;
use crate::common::interrupt;
use crate::common::ledger::{Ledger, Risks, Slot};
use crate::pure::file::read::ahead::ReadAhead;
use crate::pure::file::{ErrorCursor, File, Pages, Syscall};
use crate::pure::writeback::deferred_attrs::DeferredAttrs;
use crate::runtime::budget::{Account, Permit};
use crate::runtime::failure::{Failure, PanicGuard};
use crate::runtime::flusher::{Rescue, WriteBackQueue};
use crate::runtime::master::MasterClient;
use crate::runtime::revocations::Revocations;
use crate::runtime::stale_pages::StalePages;
use crate::{Loss, Result};

/// Longest wait before the core is polled again, in case a change is not signalled.
pub(crate) const WAIT_MAX: Duration = interrupt::POLL_INTERVAL;

/// What a file consults when it is locked, and notifies when it is unlocked.
pub(crate) struct InodeContext {
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    write_back: Arc<WriteBackQueue>,
    stale_pages: Arc<StalePages>,
}

impl std::fmt::Debug for InodeContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InodeContext").finish_non_exhaustive()
    }
}

impl InodeContext {
    pub(super) fn new(services: &Services) -> Arc<Self> {
        Arc::new(Self {
            clock: Arc::clone(&services.clock),
            masters: Arc::clone(&services.masters),
            write_back: Arc::clone(&services.queues.write_back),
            stale_pages: Arc::clone(&services.stale_pages),
        })
    }
}

/// The client's in-memory state of one file.
#[derive(Debug)]
pub(crate) struct Inode {
    pub(crate) id: InodeId,
    core: Mutex<Core>,
    context: Arc<InodeContext>,
    /// Signalled on changes to the file that other threads may wait for.
    changed: Condvar,
    /// The file may have capabilities, which the next write removes.
    pub(crate) may_be_capable: AtomicBool,
    /// Whether the kernel does not report the closes of some handle, which may still be open.
    pub(crate) has_skipped_flush: AtomicBool,
    /// [`File::foreign_changes`] when the masters last granted a lock.
    pub(crate) changes_at_lock: AtomicU64,
    /// How often its handles were fenced: made to fail, because the file's locks were revoked or lost.
    fences: AtomicU64,
    /// The file has been read, so the kernel may have pages that a mapping can change.
    pub(crate) was_read: AtomicBool,
    pub(super) read_ahead: Mutex<ReadAhead>,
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
    /// What the ledger says about the file.
    recorded: (Risks, Option<Slot>),
    /// The record of the process that made it dirty.
    author: Option<Slot>,
}

/// A guard for the locked core. Dropping it releases unused buffer budget and logs data losses.
pub(crate) struct InodeGuard<'a> {
    guard: MutexGuard<'a, Core>,
    inode: &'a Inode,
    /// Records a panic before the lock is released, so that no call succeeds on a half-changed file.
    panic: PanicGuard<&'a Failure>,
}

impl Inode {
    pub(crate) fn new(file: File, permit: Permit, context: Arc<InodeContext>) -> Arc<Self> {
        let core = Core {
            file,
            attrs: DeferredAttrs::default(),
            permit,
            last_used: Duration::ZERO,
            is_scheduled: false,
            recorded: Default::default(),
            author: None,
        };
        let id = core.file.id();
        Arc::new(Self {
            id,
            account: core.permit.account(),
            is_draining: AtomicBool::new(false),
            core: Mutex::new(core),
            context,
            changed: Condvar::default(),
            may_be_capable: AtomicBool::new(false),
            has_skipped_flush: AtomicBool::new(false),
            changes_at_lock: AtomicU64::new(0),
            fences: AtomicU64::new(0),
            was_read: AtomicBool::new(false),
            read_ahead: Mutex::default(),
        })
    }

    /// Locks the core and applies the effects of a lost session.
    pub(crate) fn lock(&self) -> InodeGuard<'_> {
        let panic = PanicGuard::new(&**self.context.masters.failure());
        let mut entered = InodeGuard { guard: self.core.lock(), inode: self, panic };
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
}

impl Core {
    /// Returns the attributes as local programs see them, or `None` if unknown.
    pub(crate) fn visible(&self) -> Option<Attributes> {
        Some(self.attrs.visible(self.file.attributes()?))
    }

    /// Whether the file can be evicted without losing anything.
    pub(crate) fn is_evictable(&self) -> bool {
        self.file.is_evictable() && self.attrs.is_sent()
    }

    /// Adds budget for bytes that the file is about to buffer.
    pub(crate) fn add_permit(&mut self, permit: Permit) {
        self.permit.merge(permit);
    }

    /// Updates the ledger if the file's risks have changed. A dirty file keeps the author that first made it dirty.
    fn record(&mut self, ledger: &Ledger) {
        let risks = self.file.risks() | (Risks::FSYNC | Risks::SYNC).when(!self.attrs.is_sent());
        if risks != self.recorded.0 {
            let known = self.author.take();
            let new = || ledger.keep_author(self.file.id(), Revocations::program());
            self.author = risks.has_any(Risks::DIRTY).then(|| known.unwrap_or_else(new));
            self.recorded = (risks, risks.of(self.file.id()).map(|record| ledger.keep(record)));
        }
    }

    /// Runs before each release of the lock, and passes the file's changes on: to the ledger, the write-back queue, the
    /// buffer budget and the log.
    fn leave(&mut self, context: &InodeContext) {
        if context.masters.ledger().is_on() {
            self.record(context.masters.ledger());
        }
        let now = context.clock.monotonic();
        if !self.is_scheduled && self.file.buffered() > 0 {
            self.is_scheduled = true;
            context.write_back.dirtied(self.file.id(), self.file.dirty_since().unwrap_or(now));
        }
        // These pieces may no longer be written to the file, and go to `lost+found`.
        let pieces = self.file.take_rescued();
        if !pieces.is_empty()
            && let Some(attr) = self.file.attributes()
        {
            context.write_back.rescue(Rescue { attr, pieces });
            context.stale_pages.note(attr.inode);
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
        let masters = &self.inode.context.masters;
        let lapses = masters.lapses();
        let lost = masters.sessions_lost();
        self.file.session_lapsed(lapses);
        self.file.session_lost(lost);
    }

    fn leave(&mut self) {
        if self.panic.has_failed() {
            return;
        }
        self.guard.leave(&self.inode.context);
        if self.file.take_wakeup() {
            self.inode.wake();
        }
    }

    /// Releases the lock until the core changes, for at most `time`.
    pub(crate) fn wait(&mut self, time: Duration) {
        self.leave();
        self.inode.changed.wait_for(&mut self.guard, time);
        self.follow_session();
    }
}

impl Deref for InodeGuard<'_> {
    type Target = Core;

    fn deref(&self) -> &Core {
        &self.guard
    }
}

impl DerefMut for InodeGuard<'_> {
    fn deref_mut(&mut self) -> &mut Core {
        &mut self.guard
    }
}

impl Drop for InodeGuard<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}

/// An open file. Closed by [`Client::release`](crate::Client::release).
#[derive(Debug)]
pub struct OpenFile {
    pub(crate) inode: Arc<Inode>,

    cursor: Mutex<ErrorCursor>,
    /// The attributes at open time, and which pages of the file the kernel may have. `None` for a newly created file.
    at_open: Option<(Attributes, Pages)>,
    /// Whether this handle has writes that no flush or sync of it has covered.
    wrote: AtomicBool,
    is_released: AtomicBool,
    /// It lost data or a lock under an earlier process of the mount.
    pub(crate) is_lost: AtomicBool,
    /// The inode's count of fences at open time.
    fences: u64,
    /// The kernel does not report the closes of this handle.
    pub(crate) skips_flush: AtomicBool,
    /// The kernel bypasses its page cache for this handle.
    pub(crate) bypasses_pages: AtomicBool,
    /// The handle bypasses the page cache although the program did not ask for that, so the client caches its reads.
    pub(crate) lacks_cache: AtomicBool,
    /// Copies share its chunks however small it is.
    pub(crate) prefers_sharing: AtomicBool,
}

// After a panic in the client, every call with the handle fails.
impl UnwindSafe for OpenFile {}
impl RefUnwindSafe for OpenFile {}

impl OpenFile {
    pub(crate) fn is_in_snapshot(&self) -> bool {
        self.at_open().is_some_and(|(attr, _)| attr.is_in_snapshot())
    }

    pub(crate) fn new(
        inode: Arc<Inode>,
        cursor: ErrorCursor,
        at_open: Option<(Attributes, Pages)>,
    ) -> Arc<Self> {
        let cursor = Mutex::new(cursor);
        let wrote = AtomicBool::new(false);
        let fences = inode.fences();
        let skips_flush = AtomicBool::new(false);
        let bypasses_pages = AtomicBool::new(false);
        Arc::new(Self {
            inode,
            fences,
            skips_flush,
            bypasses_pages,

            cursor,
            at_open,
            wrote,
            is_released: AtomicBool::new(false),
            is_lost: AtomicBool::new(false),
            lacks_cache: AtomicBool::new(false),
            prefers_sharing: AtomicBool::new(false),
        })
    }

    /// Returns the file's inode number.
    #[must_use]
    pub fn inode(&self) -> InodeId {
        self.inode.id
    }

    /// Returns the attributes at open time and which pages the kernel may have; `None` for a newly created file.
    pub(crate) fn at_open(&self) -> Option<(Attributes, Pages)> {
        self.at_open
    }

    /// Returns whether this is the first release of the handle.
    pub(super) fn mark_released(&self) -> bool {
        !self.is_released.swap(true, Ordering::AcqRel)
    }

    /// Records a write through this handle.
    pub(crate) fn mark_written(&self) {
        self.wrote.store(true, Ordering::Relaxed);
    }

    /// Returns and clears the flag for writes that no flush or sync has covered.
    pub(crate) fn take_wrote(&self) -> bool {
        self.wrote.swap(false, Ordering::Relaxed)
    }

    /// Reports a write-back error to this handle.
    pub(crate) fn report_error(&self, core: &mut Core, syscall: Syscall) -> Result<()> {
        core.file.report_error(&mut self.cursor.lock(), syscall)?;
        self.check_fence()
    }

    /// Whether its next sync reports a write-back error.
    pub(crate) fn has_error(&self) -> bool {
        self.inode.lock().file.has_error_for(*self.cursor.lock())
    }

    /// Fails if the handle is lost, or the file's locks were revoked since it was opened.
    pub(crate) fn check_fence(&self) -> Result<()> {
        if self.is_lost.load(Ordering::Relaxed) {
            return Err(Loss::Restarted.into());
        }
        let is_fenced = self.inode.fences() != self.fences;
        if is_fenced { Err(FsError::LocksRevoked.into()) } else { Ok(()) }
    }
}
