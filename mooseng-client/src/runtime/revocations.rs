//! Revocations of this client's locks, and the check that keeps fenced changes from the masters.
//!
//! After a revocation the masters refuse the session's requests, up to the number of its acknowledgement. The client
//! handles the revocation with *fences*, which void the changes that may have relied on the lost locks. A change that
//! was prepared before its fence must not get a later number, because the masters would accept it.
//!
//! Fences are numbered from 1. A thread declares what it prepares with [`Revocations::scope`], and each request is
//! [checked](Revocations::check) once it has its number.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mooseng_env::Condvar;
use mooseng_types::{FsError, InodeId};
use parking_lot::Mutex;

use super::scoped::with_value;
use crate::common::interrupt::{self, POLL_INTERVAL};
use crate::common::program::Program;
use crate::{Loss, Result};

/// Revoked files and fenced programs that are remembered one by one. Beyond it, every change in progress counts as fenced.
const FENCED_MAX: usize = 1 << 16;

thread_local! {
    /// What this thread prepares, and the number of fences before it began.
    static SCOPE: Cell<(Subject, u64)> = const { Cell::new((Subject::Unaffected, 0)) };
}

/// What a thread's requests are about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Subject {
    /// Something that is sent again after any revocation.
    Unaffected,
    /// Names or attributes that a program changes.
    Names(Program),
    /// The content of a file.
    Data(InodeId),
    /// Queued operations, or the content of several files. After any fence the caller must choose them again.
    Batch,
    /// The locks of a file.
    Locks(InodeId),
    /// The handling of the revocation itself.
    Acknowledgement,
}

/// The numbers of the last fences that hit a file.
#[derive(Clone, Copy, Debug, Default)]
struct Fenced {
    locks: u64,
    data: u64,
}

#[derive(Debug, Default)]
struct State {
    /// How many reports of a revocation the client has received, and how many of these it has handled.
    heard: u64,
    handled: u64,
    /// Whether a thread handles them. A client without a mount takes no locks.
    is_served: bool,
    files: BTreeMap<InodeId, Fenced>,
    /// The number of the last fence that hit each program.
    programs: BTreeMap<Program, u64>,
    /// The number of the last fence that counts for every file and program, because the two maps were full.
    everything: u64,
}

/// What the masters have said about the session's locks.
#[derive(Debug, Default)]
pub(crate) struct Revocations {
    state: Mutex<State>,
    changed: Condvar,
    fences: AtomicU64,
    is_pending: AtomicBool,
    is_supported: AtomicBool,
    /// The session cannot time out before this time, in milliseconds.
    confirmed_until_ms: AtomicU64,
}

impl Revocations {
    /// Records the leader's reply to a request that opened or renewed the session and was sent at `sent`.
    pub(crate) fn confirmed(&self, sent: Duration, timeout: Duration, is_supported: bool, is_revoked: bool) {
        if is_revoked {
            self.note_revocation();
        }
        self.is_supported.fetch_or(is_supported, Ordering::AcqRel);
        // The margin is for clocks that run at different rates.
        self.confirmed_until_ms.fetch_max((sent + timeout / 10 * 9).as_millis() as u64, Ordering::AcqRel);
    }

    /// Whether the cluster's format version has locks.
    pub(crate) fn is_supported(&self) -> bool {
        self.is_supported.load(Ordering::Acquire)
    }

    /// Whether the locks are still this client's, unless an administrator has just broken them.
    pub(crate) fn is_confirmed(&self, now: Duration) -> bool {
        let until = Duration::from_millis(self.confirmed_until_ms.load(Ordering::Acquire));
        now < until && !self.is_pending.load(Ordering::Acquire)
    }

    /// Records that locks were revoked, or have ended with the session. Changes wait until that is handled.
    pub(crate) fn note_revocation(&self) {
        let mut state = self.state.lock();
        if state.is_served && self.is_supported() {
            state.heard += 1;
            self.is_pending.store(true, Ordering::Release);
            self.changed.notify_all();
        }
    }

    /// Starts or ends the handling of revocations.
    pub(crate) fn serve(&self, is_served: bool) {
        self.state.lock().is_served = is_served;
        self.changed.notify_all();
    }

    /// Waits for a revocation, and returns the count to pass to [`Revocations::handled`]. Returns `None` once the
    /// handling of revocations has ended.
    pub(crate) fn next(&self) -> Option<u64> {
        let is_idle = |state: &mut State| state.is_served && state.heard == state.handled;
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, is_idle);
        state.is_served.then_some(state.heard)
    }

    pub(crate) fn handled(&self, heard: u64) {
        let mut state = self.state.lock();
        state.handled = heard;
        self.is_pending.store(state.heard > heard, Ordering::Release);
        self.changed.notify_all();
    }

    /// Waits until the revocations heard of so far are handled, for about `limit` at most.
    pub(crate) fn await_handled(&self, limit: Duration) -> Result<()> {
        // The thread that handles the revocation must not wait for itself.
        if !self.is_pending.load(Ordering::Acquire) || matches!(SCOPE.get(), (Subject::Acknowledgement, _)) {
            return Ok(());
        }
        let mut state = self.state.lock();
        let heard = state.heard;
        let mut waited = Duration::ZERO;
        while state.handled < heard {
            interrupt::check()?;
            if waited >= limit || !state.is_served {
                return Err(Loss::NoAnswer.into());
            }
            let wait = self.changed.wait_for(&mut state, POLL_INTERVAL);
            waited += if wait.timed_out() { POLL_INTERVAL } else { Duration::ZERO };
        }
        Ok(())
    }

    /// Fences the requests in preparation for the file's locks, optionally for its data, and for the names that `programs`
    /// change. What is buffered must have been dropped first.
    pub(crate) fn fence(&self, inode: InodeId, data: bool, programs: &BTreeSet<Program>) {
        let mut state = self.state.lock();
        let number = self.fences.fetch_add(1, Ordering::AcqRel) + 1;
        if state.files.len() + state.programs.len() >= FENCED_MAX {
            state.programs.clear();
            state.files.clear();
            state.everything = number;
        }
        let file = state.files.entry(inode).or_default();
        *file = Fenced { locks: number, data: if data { number } else { file.data } };
        state.programs.extend(programs.iter().map(|program| (*program, number)));
    }

    /// Returns the number of fences so far.
    pub(crate) fn fences(&self) -> u64 {
        self.fences.load(Ordering::Acquire)
    }

    /// Runs `prepare`, whose requests are about `subject`. A scope for data within one for names keeps the outer start,
    /// so that a fence counts from the start of the call that writes the data.
    pub(crate) fn scope<T>(&self, subject: Subject, prepare: impl FnOnce() -> T) -> T {
        match (SCOPE.get(), subject) {
            ((Subject::Names(_), since), Subject::Data(_)) => Self::scope_since(subject, since, prepare),
            _ => Self::scope_since(subject, self.fences(), prepare),
        }
    }

    /// Like `scope`, for a request that was chosen when there had been `since` fences.
    pub(crate) fn scope_since<T>(subject: Subject, since: u64, prepare: impl FnOnce() -> T) -> T {
        with_value(&SCOPE, (subject, since), prepare)
    }

    /// Returns the program whose change this thread prepares.
    pub(crate) fn program() -> Program {
        if let (Subject::Names(program), _) = SCOPE.get() { program } else { Program::default() }
    }

    /// Fails if what this thread prepares has been fenced since it began.
    pub(crate) fn check(&self) -> Result<()> {
        let (subject, since) = SCOPE.get();
        if self.fences() == since {
            return Ok(());
        }
        let state = self.state.lock();
        let file = |inode| state.files.get(&inode).copied().unwrap_or_default();
        let last_fence = match subject {
            Subject::Unaffected | Subject::Acknowledgement => return Ok(()),
            Subject::Batch => self.fences(),
            Subject::Names(program) => {
                let fences = state.programs.iter().filter(|(fenced, _)| fenced.may_be(program));
                fences.map(|(_, number)| *number).max().unwrap_or(0)
            }
            Subject::Data(inode) => file(inode).data,
            Subject::Locks(inode) => file(inode).locks,
        };
        if last_fence.max(state.everything) > since { Err(FsError::LocksRevoked.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn fence_hits_only_earlier_changes_of_its_subjects() {
        let revocations = Revocations::default();
        let [file, other] = [7, 8].map(InodeId::from_raw);
        let [holder, unrelated] = [1, 2].map(|process| Program { process: Some(process), uid: None });
        let subjects = [
            Subject::Locks(file),
            Subject::Data(file),
            Subject::Names(holder),
            Subject::Names(unrelated),
            Subject::Data(other),
            Subject::Unaffected,
        ];
        let hit = |data, programs: BTreeSet<Program>| {
            subjects.map(|subject| {
                revocations.scope(subject, || {
                    assert!(revocations.check().is_ok(), "an earlier fence does not count");
                    revocations.fence(file, data, &programs);
                    revocations.check().is_err()
                })
            })
        };
        assert_eq!(hit(true, [holder].into()), [true, true, true, false, false, false]);
        assert_eq!(hit(false, [].into()), [true, false, false, false, false, false]);
    }

    #[test]
    fn delegations_are_unconfirmed_after_silence_and_during_a_revocation() {
        let revocations = Revocations::default();
        revocations.serve(true);
        revocations.confirmed(SECOND, 10 * SECOND, true, false);
        assert!(revocations.is_confirmed(9 * SECOND) && !revocations.is_confirmed(11 * SECOND));
        revocations.confirmed(20 * SECOND, 10 * SECOND, true, true);
        assert!(!revocations.is_confirmed(21 * SECOND) && revocations.await_handled(Duration::ZERO).is_err());
        revocations.handled(revocations.next().unwrap());
        assert!(revocations.is_confirmed(21 * SECOND) && revocations.await_handled(Duration::ZERO).is_ok());
    }
}
