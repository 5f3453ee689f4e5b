//! The kernel's lock requests, and the release of locks when files are closed.
//!
//! The kernel sends no unlock at a close. `FLUSH` names the owner of the closing process's POSIX locks. Locks of an open
//! file description end with the `RELEASE` of its handle. A read-only handle gets no `FLUSH` unless its file was in use
//! for locks when it was opened; `/proc` shows when a process with POSIX locks closes such a handle.

mod cells;
mod descriptor;
mod processes;
mod records;
mod watched;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};

use fuser::{FileHandle, LockType, ReplyEmpty, ReplyLock};
use mooseng_types::lock::{Lock, LockKind, LockMode, LockOwner, LockRange};
use mooseng_types::{FsError, InodeId, SessionId};
use parking_lot::Mutex;

use self::descriptor::Descriptor;
use self::processes::Processes;
use crate::common::interrupt::{self, POLL_INTERVAL};
use crate::common::ledger::{Ledger, Records};
use crate::common::program::Program;
use crate::fuse::FuseFs;
use crate::fuse::convert::errno;
use crate::fuse::serving::calls::Request;
use crate::fuse::serving::inspections::Inspections;
use crate::library::operations::inode::OpenFile;
use crate::library::operations::locks::{Done, LockService};
use crate::pure::locks::CallKind;
use crate::runtime::recording::{Operation, RunningCall};
use crate::{ClientError, Result};

/// Ids of the calls that closes make. The kernel's request ids stay below, or have the top bit when resent.
const FIRST_CLOSE_ID: u64 = 1 << 62;

/// A lock request of the kernel.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockRequest {
    pub(crate) id: u64,
    pub(crate) thread: u32,
    pub(crate) handle: FileHandle,
    pub(crate) owner: LockOwner,
    /// The first and the last byte.
    pub(crate) range: (u64, u64),
    pub(crate) typ: LockType,
    pub(crate) pid: u32,
    pub(crate) uid: Option<u32>,
}

/// A handle through which an owner has asked for a lock.
#[derive(Debug)]
struct LockHandle {
    owner: LockOwner,
    handle: FileHandle,
    /// The descriptor of the call, if the kernel does not report its close.
    descriptor: Option<Descriptor>,
    /// The process's other read-only descriptors of the file.
    siblings: Vec<Descriptor>,
    /// A descriptor of the handle was closed since the last call, perhaps the last one.
    is_flushed: bool,
    /// Only the handle's `RELEASE` shows that it was closed.
    closes_silently: bool,
    /// The number of the last call or close. It shows whether one has come in while `/proc` was being checked.
    call: u64,
    /// This entry's records in the ledger, from which a successor process restores it.
    records: Records,
}

type Files = BTreeMap<InodeId, Vec<LockHandle>>;

/// The release of a closing process's locks, if it had any.
#[must_use]
pub(crate) struct Unlocking(Option<Receiver<Result<Option<Lock>>>>);

/// Who has asked for locks on each open file, since its last close there.
#[derive(Debug)]
pub(crate) struct LockUsers {
    files: Mutex<Files>,
    next_id: AtomicU64,
    processes: Processes,
    service: Arc<LockService>,
    ledger: Ledger,
}

/// Returns the owner of `flock` locks or of record locks. FUSE does not mark those of an open file description.
pub(crate) fn owner(id: fuser::LockOwner, is_flock: bool) -> LockOwner {
    let kind = if is_flock { LockKind::Flock } else { LockKind::Posix };
    LockOwner { session: SessionId::from_raw(0), kind, id: id.0 }
}

impl LockRequest {
    /// A request about a record lock.
    pub(crate) fn record(
        request: &fuser::Request,
        handle: FileHandle,
        id: fuser::LockOwner,
        range: (u64, u64),
        typ: LockType,
        pid: u32,
    ) -> Self {
        Self {
            id: request.request_id().0,
            thread: crate::fuse::serving::caller::thread(request),
            handle,
            owner: owner(id, false),
            range,
            typ,
            pid,
            uid: request.uid(),
        }
    }

    fn program(&self) -> Program {
        Program { process: Some(self.pid), uid: self.uid }
    }

    fn lock(&self) -> Result<Lock> {
        let mode = match self.typ {
            LockType::Read | LockType::Unlock => LockMode::Shared,
            LockType::Write => LockMode::Exclusive,
        };
        let range = LockRange::new(self.range.0, self.range.1).ok_or(FsError::Invalid)?;
        Ok(Lock { owner: self.owner, mode, range, pid: self.pid })
    }
}

impl Unlocking {
    /// Waits until other mounts can get the locks.
    pub(crate) fn wait(self) -> Result<()> {
        let Some(receiver) = self.0 else { return Ok(()) };
        if let Ok(result) = receiver.try_recv() {
            return result.map(drop);
        }
        mooseng_env::waits::begin();
        loop {
            match receiver.recv_timeout(POLL_INTERVAL) {
                Ok(result) => return result.map(drop),
                Err(RecvTimeoutError::Timeout) => interrupt::check()?,
                Err(RecvTimeoutError::Disconnected) => return Err(ClientError::Closed),
            }
        }
    }
}

impl LockUsers {
    pub(crate) fn new(service: Arc<LockService>, ledger: Ledger) -> Arc<Self> {
        let next_id = AtomicU64::new(FIRST_CLOSE_ID);
        let users = Arc::new(Self {
            files: Mutex::default(),
            next_id,
            processes: Processes::default(),
            service,
            ledger,
        });
        let weak = Arc::downgrade(&users);
        users.service.watch_closes(Box::new(move |inode, wanted| {
            weak.upgrade().is_some_and(|users| users.may_be_closed(inode, wanted))
        }));
        users
    }

    /// Whether the `RELEASE` of a handle with locks may be on its way. With `wanted`, only conflicting locks count.
    fn may_be_closed(&self, inode: InodeId, wanted: Option<Lock>) -> bool {
        // `wanted` comes from a local lock call, which has checked the descriptors already.
        if wanted.is_none() {
            self.check_descriptors(inode, None);
        }
        let files = self.files.lock();
        // These handles may have been closed for the last time without this process knowing yet.
        let mut uncertain = files
            .get(&inode)
            .into_iter()
            .flatten()
            .filter(|lock_use| lock_use.is_flushed || lock_use.closes_silently);
        let matters = |held: &Lock| wanted.is_none_or(|wanted| held.conflicts_with(&wanted));
        uncertain.any(|lock_use| {
            self.service.inspect(|locks| {
                locks.held(inode).is_some_and(|held| held.of_owner(lock_use.owner).iter().any(matters))
            })
        })
    }

    /// Whether a new handle of this file must report its closes.
    pub(crate) fn needs_flush(&self, inode: InodeId) -> bool {
        let is_used = self.files.lock().contains_key(&inode);
        is_used || self.service.inspect(|locks| locks.knows(inode))
    }

    /// Runs the timers of locks. To be called several times a second.
    pub(crate) fn tick(self: &Arc<Self>, inspections: &Inspections) {
        self.inspect_descriptors(inspections);
        self.service.tick();
    }

    /// Starts a call that sets a lock, and records its handle.
    fn acquire(&self, file: &OpenFile, request: &LockRequest, kind: CallKind, wanted: Lock, done: Done) {
        let inode = file.inode();
        let LockRequest { owner, handle, .. } = *request;
        let is_known = |files: &Files| {
            files.get(&inode).is_some_and(|uses| {
                uses.iter().any(|lock_use| (lock_use.owner, lock_use.handle) == (owner, handle))
            })
        };
        // Any close of the file ends a process's POSIX locks. If a handle of the file gets no `FLUSH`, only `/proc`
        // shows its close, so the process's descriptors are looked up at its first call through this handle.
        let is_watched =
            owner.kind == LockKind::Posix && file.inode.has_skipped_flush.load(Ordering::Relaxed);
        let needs_descriptor = is_watched && !is_known(&self.files.lock());
        let descriptor =
            if needs_descriptor { Descriptor::of_call(request.pid, request.thread) } else { None };
        let siblings = match descriptor.as_ref() {
            Some(descriptor) => descriptor.read_only_siblings(request.thread),
            None => Vec::new(),
        };
        let skips_flush = file.skips_flush.load(Ordering::Relaxed);
        // The call's own descriptor needs watching only if this handle gets no `FLUSH`.
        let descriptor = if skips_flush { descriptor } else { None };
        let closes_silently = skips_flush && descriptor.is_none();
        // The mutex orders the call with the closes of other threads.
        let mut files = self.files.lock();
        let call = self.next_id.fetch_add(1, Ordering::Relaxed);
        let uses = files.entry(inode).or_default();
        match uses.iter_mut().find(|lock_use| (lock_use.owner, lock_use.handle) == (owner, handle)) {
            Some(known) => {
                known.is_flushed = false;
                known.call = call;
            }
            None => {
                let mut new = LockHandle {
                    descriptor,
                    siblings,
                    call,
                    ..LockHandle::new(owner, handle, closes_silently)
                };
                new.record(inode, &self.ledger);
                uses.push(new);
            }
        }
        self.service.call(request.id, request.program(), inode, kind, wanted, done);
    }

    /// Releases the POSIX locks of a process that closes a descriptor.
    pub(crate) fn flush(&self, inode: InodeId, handle: FileHandle, owner: LockOwner) -> Unlocking {
        let mut files = self.files.lock();
        for lock_use in files.get_mut(&inode).into_iter().flatten() {
            lock_use.is_flushed |= lock_use.handle == handle;
        }
        if !files.get(&inode).is_some_and(|uses| uses.iter().any(|lock_use| lock_use.owner == owner)) {
            return Unlocking(None);
        }
        let (sender, receiver) = sync_channel(1);
        self.close(&mut files, inode, owner, Box::new(move |result| drop(sender.try_send(result))));
        Unlocking(Some(receiver))
    }

    /// Releases an owner's locks on a file because it has closed a descriptor, and then calls `done`.
    fn close(&self, files: &mut Files, inode: InodeId, owner: LockOwner, done: Done) {
        // Another thread of the process may be about to get a lock, which the next close must release. The owner's
        // entries then stay, without their watched descriptors.
        if self.service.inspect(|locks| locks.may_hold_later(inode, owner)) {
            let uses = files.get_mut(&inode).into_iter().flatten();
            for usage in uses.filter(|usage| usage.owner == owner) {
                usage.descriptor = None;
                usage.siblings = Vec::new();
                usage.call = self.next_id.fetch_add(1, Ordering::Relaxed);
                usage.record(inode, &self.ledger);
            }
            return self.unlock(inode, owner, done);
        }
        forget(files, inode, |lock_use| lock_use.owner == owner);
        self.unlock(inode, owner, done);
    }

    /// Releases the locks of owners that have asked through this handle only, which no process has open any more.
    pub(crate) fn release(&self, inode: InodeId, handle: FileHandle) {
        let mut files = self.files.lock();
        let Some(uses) = files.get(&inode) else { return };
        let has_other =
            |owner| uses.iter().any(|lock_use| lock_use.owner == owner && lock_use.handle != handle);
        // Only the POSIX locks of a process have a watched descriptor. They end with any close of the file, even if the
        // owner has used other handles too.
        let ends = |lock_use: &&LockHandle| {
            lock_use.handle == handle && (lock_use.descriptor.is_some() || !has_other(lock_use.owner))
        };
        let owners: Vec<LockOwner> = uses.iter().filter(ends).map(|lock_use| lock_use.owner).collect();
        forget(&mut files, inode, |lock_use| lock_use.handle == handle);
        for owner in owners {
            self.unlock(inode, owner, Box::new(drop));
        }
    }

    fn unlock(&self, inode: InodeId, owner: LockOwner, done: Done) {
        let all = Lock { owner, mode: LockMode::Shared, range: LockRange::ALL, pid: 0 };
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.service.call(id, Program::default(), inode, CallKind::Close, all, done);
    }
}

fn forget(files: &mut Files, inode: InodeId, is_over: impl Fn(&LockHandle) -> bool) {
    let uses = files.entry(inode).or_default();
    uses.retain(|lock_use| !is_over(lock_use));
    if uses.is_empty() {
        files.remove(&inode);
    }
}

impl FuseFs {
    /// Sets or removes a lock. The reply may follow later, from another thread.
    fn set_lock(&self, request: LockRequest, waits: bool, reply: ReplyEmpty) {
        let (file, wanted) = match self.begin_lock_call(&request) {
            Ok(begun) => begun,
            Err(error) => return reply.error(errno(&error)),
        };
        let kind = match request.typ {
            LockType::Unlock => CallKind::Unlock,
            _ if waits => CallKind::Wait,
            _ => CallKind::Try,
        };
        let done = move |result: Result<_>| match result {
            Ok(_) => reply.ok(),
            Err(error) => reply.error(errno(&error)),
        };
        let done = self.until_killed(&request, kind, done);
        match kind {
            CallKind::Unlock => self.client.locks.call(
                request.id,
                request.program(),
                file.inode(),
                kind,
                wanted,
                Box::new(done),
            ),
            CallKind::Try => {
                let users = Arc::clone(&self.lock_users);
                self.client.locks.after_closes(file.inode(), wanted, move || {
                    users.acquire(&file, &request, kind, wanted, Box::new(done));
                });
            }
            _ => self.lock_users.acquire(&file, &request, kind, wanted, Box::new(done)),
        }
    }

    /// Answers `F_GETLK`. With `F_UNLCK` an open file description asks for its own locks.
    pub(crate) fn test_lock(&self, request: LockRequest, reply: ReplyLock) {
        let done = move |result: Result<Option<Lock>>| match result {
            Ok(Some(Lock { mode, range, pid, .. })) => {
                let typ = if mode == LockMode::Shared { LockType::Read } else { LockType::Write };
                reply.locked(range.first(), range.last(), typ, pid);
            }
            Ok(None) => reply.locked(request.range.0, request.range.1, LockType::Unlock, 0),
            Err(error) => reply.error(errno(&error)),
        };
        let done = self.until_killed(&request, CallKind::Test, done);
        match self.begin_lock_call(&request) {
            Ok((file, Lock { owner, range, .. })) if request.typ == LockType::Unlock => {
                done(Ok(self.client.locks.inspect(|locks| locks.own_lock(file.inode(), owner, range))));
            }
            Ok((file, wanted)) => {
                let locks = Arc::clone(&self.client.locks);
                self.client.locks.after_closes(file.inode(), wanted, move || {
                    locks.call(
                        request.id,
                        request.program(),
                        file.inode(),
                        CallKind::Test,
                        wanted,
                        Box::new(done),
                    );
                });
            }
            Err(error) => done(Err(error)),
        }
    }

    /// Keeps handled signals from ending a call until `done` runs, unless the call may wait for a holder.
    fn until_killed<T, F: FnOnce(Result<T>)>(
        &self,
        request: &LockRequest,
        kind: CallKind,
        done: F,
    ) -> impl FnOnce(Result<T>) + use<T, F> {
        let is_interruptible = kind == CallKind::Wait || self.features.intr;
        let watch = (!is_interruptible).then(|| self.killable.watch(request.id, request.thread));
        let traced = self.begin_trace(request, kind);
        move |result| {
            if let Some(call) = traced {
                call.end(result.as_ref().map_or_else(ClientError::errno, |_| 0));
            }
            done(result);
            drop(watch);
        }
    }

    fn begin_trace(&self, request: &LockRequest, kind: CallKind) -> Option<Box<RunningCall>> {
        let name = match kind {
            CallKind::Unlock => "unlock",
            CallKind::Test => "testlock",
            _ => "lock",
        };
        let inode = self.files.get_unchecked(request.handle).ok()?.inode();
        self.trace.begin(Operation::Plain(name), (request.thread, request.uid), inode, &[])
    }

    fn begin_lock_call(&self, request: &LockRequest) -> Result<(Arc<OpenFile>, Lock)> {
        let file = self.files.get(request.handle)?;
        self.lock_users.check_descriptors(file.inode(), Some(request.owner));
        Ok((file, request.lock()?))
    }

    pub(crate) fn program(&self, request: &Request) -> Program {
        let process = self.lock_users.processes.of(request.thread, self.client.clock.monotonic());
        Program { process, uid: request.uid }
    }
}
