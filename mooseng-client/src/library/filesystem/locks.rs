//! Advisory locks. They belong to an open file: those on a whole file are `flock(2)` locks, and those on ranges are open
//! file description locks (`fcntl(2)`). As in Linux, the two kinds do not conflict with each other.

use std::fs::TryLockError;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use mooseng_types::SessionId;
use mooseng_types::lock::{Lock, LockKind, LockMode, LockOwner, LockRange};

use super::File;
use super::error::{ensure, os};
use super::handle::{Handle, unique_number};
use crate::common::interrupt::POLL_INTERVAL;
use crate::common::program::Program;
use crate::pure::locks::CallKind;
use crate::{ClientError, Result};

/// The kinds of locks, in the order of a handle's `has_locked` flags.
const KINDS: [LockKind; 2] = [LockKind::Flock, LockKind::OpenFile];
/// How long a call waits past its limit to learn whether it has got the lock after all.
const WITHDRAWAL: Duration = Duration::from_secs(1);

type Answer = Receiver<Result<Option<Lock>>>;

impl Handle {
    fn lock_of(&self, kind: LockKind, mode: LockMode, range: LockRange) -> Lock {
        let owner = LockOwner { session: SessionId::from_raw(0), kind, id: self.number };
        Lock { owner, mode, range, pid: std::process::id() }
    }

    fn start_call(&self, id: u64, program: Program, call: CallKind, lock: Lock) -> Answer {
        let (sender, answer) = sync_channel(1);
        let done = Box::new(move |result| drop(sender.try_send(result)));
        self.cell.client.locks.call(id, program, self.file.inode(), call, lock, done);
        answer
    }

    /// Starts to release all locks, which also lifts the fence of a lost one.
    pub(super) fn unlock_all(&self) -> Vec<Answer> {
        let mut answers = Vec::new();
        for (kind, has_locked) in KINDS.into_iter().zip(&self.has_locked) {
            let was_used = has_locked.swap(false, Ordering::AcqRel);
            if was_used {
                let all = self.lock_of(kind, LockMode::Shared, LockRange::ALL);
                answers.push(self.start_call(unique_number(), Program::default(), CallKind::Close, all));
            }
        }
        answers
    }

    /// Releases all locks, and waits until other clients can get them.
    pub(super) fn await_unlocked(&self) -> Result<()> {
        self.unlock_all().iter().try_for_each(|answer| {
            loop {
                match answer.recv_timeout(POLL_INTERVAL) {
                    Ok(result) => return result.map(drop),
                    Err(RecvTimeoutError::Timeout) => self.connection.check_open()?,
                    Err(RecvTimeoutError::Disconnected) => return Err(ClientError::Closed),
                }
            }
        })
    }
}

impl File {
    /// Waits for an exclusive lock on the whole file.
    pub fn lock(&self) -> io::Result<()> {
        self.on_file(CallKind::Wait, LockMode::Exclusive)
    }

    /// Waits for a shared lock on the whole file.
    pub fn lock_shared(&self) -> io::Result<()> {
        self.on_file(CallKind::Wait, LockMode::Shared)
    }

    /// Like [`File::lock`], but waits for no holder.
    pub fn try_lock(&self) -> std::result::Result<(), TryLockError> {
        self.on_file(CallKind::Try, LockMode::Exclusive).map_err(try_error)
    }

    /// Like [`File::lock_shared`], but waits for no holder.
    pub fn try_lock_shared(&self) -> std::result::Result<(), TryLockError> {
        self.on_file(CallKind::Try, LockMode::Shared).map_err(try_error)
    }

    /// Releases the lock on the whole file.
    pub fn unlock(&self) -> io::Result<()> {
        self.on_file(CallKind::Unlock, LockMode::Shared)
    }

    /// Waits for a lock on a range of bytes. A shared lock needs a file that is open for reading, and an exclusive lock
    /// one that is open for writing.
    pub fn lock_range(&self, range: impl RangeBounds<u64>, mode: LockMode) -> io::Result<()> {
        self.on_range(CallKind::Wait, mode, &range).map(drop)
    }

    /// Like [`File::lock_range`], but waits for no holder.
    pub fn try_lock_range(
        &self,
        range: impl RangeBounds<u64>,
        mode: LockMode,
    ) -> std::result::Result<(), TryLockError> {
        self.on_range(CallKind::Try, mode, &range).map(drop).map_err(try_error)
    }

    /// Releases the locks within a range.
    pub fn unlock_range(&self, range: impl RangeBounds<u64>) -> io::Result<()> {
        self.on_range(CallKind::Unlock, LockMode::Shared, &range).map(drop)
    }

    /// Returns a lock that would make [`File::lock_range`] wait.
    pub fn conflicting_lock(&self, range: impl RangeBounds<u64>, mode: LockMode) -> io::Result<Option<Lock>> {
        self.on_range(CallKind::Test, mode, &range)
    }

    fn on_file(&self, call: CallKind, mode: LockMode) -> io::Result<()> {
        self.lock_call(call, self.handle().lock_of(LockKind::Flock, mode, LockRange::ALL)).map(drop)
    }

    fn on_range(
        &self,
        call: CallKind,
        mode: LockMode,
        range: &impl RangeBounds<u64>,
    ) -> io::Result<Option<Lock>> {
        let handle = self.handle();
        let range = lock_range(range).ok_or_else(|| os(libc::EINVAL))?;
        let has_access = if mode == LockMode::Shared { handle.mode.reads() } else { handle.mode.writes() };
        ensure(has_access || matches!(call, CallKind::Unlock | CallKind::Test), libc::EBADF)?;
        self.lock_call(call, handle.lock_of(LockKind::OpenFile, mode, range))
    }

    fn lock_call(&self, call: CallKind, lock: Lock) -> io::Result<Option<Lock>> {
        let handle = self.handle();
        let fs = self.fs.started();
        let id = unique_number();
        let for_call = std::sync::Arc::clone(handle);
        // `enter` waits for the file's abandoned calls: a write whose caller has given up must end before the lock that
        // covers it does.
        fs.run_unpaced("lock", move |fs| {
            for_call.enter()?.prepare_lock(&fs.connection.namespace, lock.mode == LockMode::Exclusive);
            Ok(())
        })?;
        let index_in_kinds = usize::from(lock.owner.kind == KINDS[1]);
        handle.has_locked[index_in_kinds].store(true, Ordering::Release);
        let answer = handle.start_call(id, fs.credentials.program(), call, lock);
        let wait_error = match fs.limits.wait(&answer, || fs.connection.check_open()) {
            Ok(result) => return Ok(result?),
            Err(error) => error,
        };
        // The wait has ended without an answer, so the call is withdrawn. It may have got the lock meanwhile.
        handle.cell.client.locks.interrupt(id);
        match answer.recv_timeout(WITHDRAWAL) {
            Ok(Ok(found)) => Ok(found),
            _ => Err(wait_error),
        }
    }
}

fn try_error(error: io::Error) -> TryLockError {
    if error.kind() == io::ErrorKind::WouldBlock {
        TryLockError::WouldBlock
    } else {
        TryLockError::Error(error)
    }
}

fn lock_range(range: &impl RangeBounds<u64>) -> Option<LockRange> {
    let first = match range.start_bound() {
        Bound::Included(first) => *first,
        Bound::Excluded(before) => before.checked_add(1)?,
        Bound::Unbounded => 0,
    };
    let last = match range.end_bound() {
        Bound::Included(last) => *last,
        Bound::Excluded(end) => end.checked_sub(1)?,
        Bound::Unbounded => LockRange::END,
    };
    LockRange::new(first, last)
}
