//! The in-memory inode: a core under one lock, which is never held across a request, and state shared outside that
//! lock.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mooseng_env::Signal;
use mooseng_types::{Attr, InodeId};

use super::budget::Permit;
use crate::client::Client;
use crate::file::ahead::ReadAhead;
use crate::file::{File, Occasion, Pages, Told};
use crate::fs::{NewFile, Rescue};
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
}

/// The state protected by the lock.
#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) file: File,
    /// Attributes to send to the masters with the content.
    pub(crate) new: NewFile,
    /// Budget reserved for the bytes that the file buffers.
    permit: Permit,
    pub(crate) last_used: Duration,
    /// Whether the file is in the write-back queue.
    pub(crate) is_scheduled: bool,
}

/// A guard for the locked core. Dropping it releases unused buffer budget and logs data losses.
#[derive(Debug)]
pub(crate) struct Entered<'a> {
    guard: Option<MutexGuard<'a, Core>>,
    inode: &'a Inode,
    client: &'a Client,
}

impl Inode {
    pub(crate) fn new(file: File, permit: Permit) -> Arc<Self> {
        let core =
            Core { file, new: NewFile::default(), permit, last_used: Duration::ZERO, is_scheduled: false };
        let id = core.file.id();
        Arc::new(Self {
            id,
            core: Mutex::new(core),
            changed: Signal::default(),
            may_be_capable: AtomicBool::new(false),
        })
    }

    /// Locks the core and applies the effects of a lost session.
    pub(crate) fn enter<'a>(&'a self, client: &'a Client) -> Entered<'a> {
        let mut entered = Entered { guard: Some(lock(&self.core)), inode: self, client };
        entered.follow_session();
        entered
    }

    /// Wakes waiters after a change outside the file's core.
    pub(crate) fn wake(&self) {
        self.changed.notify_all();
    }

    /// Wakes waiters if the file has an event for them.
    fn tell_news(&self, core: &mut Core) {
        if core.file.take_news() {
            self.changed.notify_all();
        }
    }
}

impl Core {
    /// Returns the attributes as local programs see them, or `None` if unknown.
    pub(crate) fn seen(&self) -> Option<Attr> {
        Some(self.new.seen(self.file.seen()?))
    }

    /// Whether the file can be evicted without losing anything.
    pub(crate) fn may_be_forgotten(&self) -> bool {
        self.file.may_be_forgotten() && self.new.is_told()
    }

    /// Adds budget for bytes that the file is about to buffer.
    pub(crate) fn give_room(&mut self, permit: Permit) {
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
            && let Some(attr) = self.file.seen()
        {
            client.write_back.rescue(Rescue { attr, pieces });
            client.foreign.note(attr.inode);
        }
        self.permit.keep(self.file.buffered());
        let id = self.file.id();
        if let Some((error, count)) = self.file.take_log(now) {
            tracing::error!(inode = %id, %error, count, "written data was lost");
        }
    }
}

impl Entered<'_> {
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
        self.inode.tell_news(&mut guard);
        let waited = self.inode.changed.wait_timeout(guard, time);
        self.guard = Some(waited.unwrap_or_else(PoisonError::into_inner).0);
        self.follow_session();
    }
}

impl Deref for Entered<'_> {
    type Target = Core;

    fn deref(&self) -> &Core {
        self.guard.as_ref().unwrap_or_else(|| unreachable!("only a wait lets go of the lock"))
    }
}

impl DerefMut for Entered<'_> {
    fn deref_mut(&mut self) -> &mut Core {
        self.guard.as_mut().unwrap_or_else(|| unreachable!("only a wait lets go of the lock"))
    }
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        if let Some(guard) = &mut self.guard {
            guard.leave(self.client);
            self.inode.tell_news(guard);
        }
    }
}

/// An open file. Closed by [`Client::release`](crate::Client::release).
#[derive(Debug)]
pub struct OpenFile {
    pub(crate) inode: Arc<Inode>,
    pub(crate) read_ahead: Mutex<ReadAhead>,
    told: Mutex<Told>,
    /// The attributes at open time, and which pages of the file the kernel may have. `None` for a newly created file.
    as_opened: Option<(Attr, Pages)>,
    /// Whether this handle has writes that no flush or sync of it has covered.
    wrote: AtomicBool,
}

impl OpenFile {
    pub(crate) fn new(inode: Arc<Inode>, told: Told, as_opened: Option<(Attr, Pages)>) -> Arc<Self> {
        let (told, wrote) = (Mutex::new(told), AtomicBool::new(false));
        Arc::new(Self { inode, read_ahead: Mutex::default(), told, as_opened, wrote })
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
    pub(crate) fn tell(&self, core: &mut Core, occasion: Occasion) -> Result<()> {
        core.file.tell(&mut lock(&self.told), occasion)
    }
}
