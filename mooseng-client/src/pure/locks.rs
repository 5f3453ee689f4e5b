//! The advisory locks of one client: which calls it answers itself, and what it asks the masters. Pure.
//!
//! Calls, replies and the time go in, and [`Effect`]s come out. A file has at most one [`Job`] in progress. See
//! docs/design/locks.md for the protocol.
//!
//! While the client has a file's *delegation*, it decides about that file's locks without asking the masters.

mod fencing;
mod file;
mod job;
mod programs;
mod records;
mod remote;
mod role;
mod surplus;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::InodeId;
use mooseng_types::lock::{DELEGATIONS_MAX, Lock, LockKind, LockOwner, LockRange, LockTable, is_deadlock};

use self::file::{FileLocks, Place, Totals};
pub use self::job::{Action, CallKind, Conditions, Effect, Job, Outcome, Query};
pub(crate) use self::records::LockRecovery;
pub use self::role::CellRole;
use crate::Result;
use crate::common::program::Program;

/// With more delegations than this, the idle ones that were used least recently are returned.
const DELEGATIONS_KEPT: usize = DELEGATIONS_MAX / 4 * 3;
/// How many are returned together.
const RETURN_BATCH: usize = 256;

/// What the masters' revocation of a file took from this client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Revoked {
    /// Programs held locks on the file.
    pub was_locked: bool,
    /// [`Conditions::changes`] when a lock was last released. These changes may have been made under it.
    pub changes: u64,
}

/// The locks and lock delegations of a client. Owners have session 0.
#[derive(Debug, Default)]
pub struct Locks {
    files: BTreeMap<InodeId, FileLocks>,
    /// The files with calls or work in progress.
    active: BTreeSet<InodeId>,
    /// The owners that have lost locks and still have the file open, with their last processes and their programs.
    fenced: BTreeMap<(InodeId, LockOwner), (u32, Vec<Program>)>,
    /// Those of them whose lock has ended with the cell's generation.
    forfeited: BTreeSet<(InodeId, LockOwner)>,
    role: Option<CellRole>,
    totals: Totals,
    /// The files whose records may have changed, if a ledger follows them.
    touched: Option<Vec<InodeId>>,
}

impl Locks {
    /// Starts a call. `id` identifies it in its [`Effect::Reply`].
    pub fn call(&mut self, id: u64, inode: InodeId, kind: CallKind, lock: Lock, now: Conditions) {
        if let Some(error) = self.refusal(kind, lock.mode) {
            return self.totals.effects.push(Effect::Reply(id, Err(error.into())));
        }
        if kind == CallKind::Close {
            self.fenced.remove(&(inode, lock.owner));
            self.forfeited.remove(&(inode, lock.owner));
        }
        let file = self.files.entry(inode).or_insert_with(|| FileLocks::new(inode, now));
        file.call(id, kind, lock, now, &mut self.totals);
        self.advance(inode, now);
    }

    /// Handles a signal to the program that waits for a call.
    pub fn interrupt(&mut self, id: u64, inode: InodeId, now: Conditions) {
        if let Some(file) = self.files.get_mut(&inode) {
            file.interrupt(id);
        }
        self.advance(inode, now);
    }

    /// Reports the result of a file's job.
    pub fn done(&mut self, inode: InodeId, result: Result<Outcome>, now: Conditions) {
        if let Some(file) = self.files.get_mut(&inode) {
            file.done(result, now, &mut self.totals);
        }
        self.advance(inode, now);
        self.trim(now);
    }

    /// Handles the leader's notice that pending requests for the file should be repeated.
    pub fn ready(&mut self, inode: InodeId, now: Conditions) {
        if let Some(file) = self.files.get_mut(&inode) {
            file.notify();
        }
        self.advance(inode, now);
    }

    /// Handles the recall of a file's delegation.
    pub fn recall(&mut self, inode: InodeId, now: Conditions) {
        // A recall shows that the masters support locks, even if the client has yet to learn that.
        let known = Conditions { is_supported: true, ..now };
        self.files.entry(inode).or_insert_with(|| FileLocks::new(inode, known)).recall();
        self.advance(inode, now);
    }

    /// Whether the client should ask for the delegation of this file together with its create.
    #[must_use]
    pub fn wants_delegation(&self, inode: InodeId, now: Conditions) -> bool {
        now.is_supported && !self.knows(inode) && self.totals.delegations < DELEGATIONS_MAX
    }

    /// Records that a file which the masters do not have yet will be created with its delegation.
    pub fn created(&mut self, inode: InodeId, now: Conditions) {
        self.trim(now);
        self.files.entry(inode).or_insert_with(|| FileLocks::new(inode, now)).delegate(&mut self.totals);
    }

    /// Drops the locks and the delegation that the masters have revoked. Calls in progress fail if a lock was held, and
    /// start again otherwise.
    pub fn revoke(&mut self, inode: InodeId, now: Conditions) -> Revoked {
        let Some(file) = self.files.get_mut(&inode).filter(|file| file.place != Place::Mount) else {
            return Revoked::default();
        };
        for Lock { owner, pid, .. } in file.held.iter() {
            self.fenced.insert((inode, owner), (pid, file.programs.of(owner).collect()));
        }
        let revoked = file.revoke(&mut self.totals);
        self.advance(inode, now);
        revoked
    }

    /// Handles the passing of time and changed conditions. To be called several times a second.
    pub fn tick(&mut self, now: Conditions) {
        for inode in self.active.clone() {
            self.advance(inode, now);
        }
    }

    /// Takes the effects of the calls so far.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.totals.effects)
    }

    /// Whether the file has locks, a delegation or calls.
    #[must_use]
    pub fn knows(&self, inode: InodeId) -> bool {
        self.files.contains_key(&inode)
    }

    /// Returns the files whose locks end with the session.
    #[must_use]
    pub fn of_session(&self) -> Vec<InodeId> {
        self.files.iter().filter(|(_, file)| file.place != Place::Mount).map(|(inode, _)| *inode).collect()
    }

    /// Returns the locks that programs hold on a file.
    #[must_use]
    pub fn held(&self, inode: InodeId) -> Option<&LockTable> {
        self.files.get(&inode).map(|file| &file.held)
    }

    /// Returns one of the owner's own locks in the range.
    #[must_use]
    pub fn own_lock(&self, inode: InodeId, owner: LockOwner, range: LockRange) -> Option<Lock> {
        self.held(inode)?.of_owner(owner).iter().find(|lock| lock.range.overlaps(range)).copied()
    }

    /// Whether a close by this owner would change anything.
    #[must_use]
    pub fn awaits_close(&self, inode: InodeId, owner: LockOwner) -> bool {
        self.own_lock(inode, owner, LockRange::ALL).is_some() || self.fenced.contains_key(&(inode, owner))
    }

    /// Whether a call of this owner is about to set a lock, or waits to.
    #[must_use]
    pub fn may_hold_later(&self, inode: InodeId, owner: LockOwner) -> bool {
        self.files.get(&inode).is_some_and(|file| file.may_hold_later(owner))
    }

    /// Whether the masters may have locks on the file that programs have given up.
    pub(crate) fn is_releasing(&self, inode: InodeId) -> bool {
        self.files.get(&inode).is_some_and(|file| !file.surplus.is_empty())
    }

    /// Returns the processes that have lost a lock and not closed its file yet.
    pub fn fenced_processes(&self) -> impl Iterator<Item = u32> + '_ {
        self.fenced.values().map(|(pid, _)| *pid)
    }

    /// Returns each delegated file with its held and wanted locks.
    pub fn delegated(&self) -> impl Iterator<Item = (InodeId, Vec<Lock>, Vec<Lock>)> + '_ {
        let files = self.files.iter().filter(|(_, file)| file.place == Place::Delegated);
        files.map(|(inode, file)| (*inode, file.held.iter().collect(), file.waiting().collect()))
    }

    /// Lets one file make progress. If a call has begun to wait, fails the calls that would deadlock.
    fn advance(&mut self, inode: InodeId, now: Conditions) {
        self.step(inode, now);
        let has_new_wait = self.files.get_mut(&inode).is_some_and(FileLocks::take_new_wait);
        if !has_new_wait {
            return;
        }
        while let Some((id, owner)) = self.files.get_mut(&inode).and_then(FileLocks::take_unchecked) {
            if is_deadlock(owner, |waiter| self.blockers(waiter))
                && let Some(file) = self.files.get_mut(&inode)
            {
                file.fail(id, mooseng_types::FsError::Deadlock.into(), &mut self.totals);
            }
        }
        self.step(inode, now);
        self.expose_waits(now);
    }

    /// Lets one file make progress, and drops it if nothing is left.
    fn step(&mut self, inode: InodeId, now: Conditions) {
        if let Some(touched) = &mut self.touched {
            touched.push(inode);
        }
        // While a process waits at the masters, a delegation of another file could hide a wait from the leader's search
        // for deadlocks; see `expose_waits`.
        let may_delegate = self.totals.delegations < DELEGATIONS_MAX
            && !self
                .active_files()
                .any(|(other, file)| other != inode && file.has_process_waiting(Place::Masters));
        let Some(file) = self.files.get_mut(&inode) else { return };
        file.advance(now, may_delegate, &mut self.totals);
        if file.is_active() {
            self.active.insert(inode);
            return;
        }
        self.active.remove(&inode);
        if file.held.is_empty() && file.place != Place::Delegated {
            self.files.remove(&inode);
        }
    }

    fn active_files(&self) -> impl Iterator<Item = (InodeId, &FileLocks)> {
        self.active.iter().filter_map(|inode| Some((*inode, self.files.get(inode)?)))
    }

    /// Returns the local holders that an owner waits for.
    fn blockers(&self, owner: LockOwner) -> Vec<LockOwner> {
        let mut holders = Vec::new();
        for (_, file) in self.active_files() {
            for wanted in file.waiting().filter(|lock| lock.owner == owner && owner.kind == LockKind::Posix) {
                holders.extend(file.held.conflicts(&wanted).map(|held| held.owner));
            }
        }
        holders
    }

    /// Gives up the delegations under which a process waits, if a process also waits at the masters. A cycle of waits
    /// may run through this mount and others, and the leader finds it only if it sees every wait.
    fn expose_waits(&mut self, now: Conditions) {
        if !self.active_files().any(|(_, file)| file.has_process_waiting(Place::Masters)) {
            return;
        }
        let hidden = self.active_files().filter(|(_, file)| file.has_process_waiting(Place::Delegated));
        for inode in hidden.map(|(inode, _)| inode).collect::<Vec<_>>() {
            if let Some(file) = self.files.get_mut(&inode) {
                file.recall();
            }
            self.step(inode, now);
        }
    }

    /// Gives up a batch of idle delegations, if the client has too many.
    fn trim(&mut self, now: Conditions) {
        if self.totals.delegations <= DELEGATIONS_KEPT {
            return;
        }
        let is_idle =
            |file: &FileLocks| file.place == Place::Delegated && file.held.is_empty() && !file.is_active();
        let mut idle: Vec<_> = self
            .files
            .iter()
            .filter(|(_, file)| is_idle(file))
            .map(|(inode, file)| (file.used, *inode))
            .collect();
        idle.sort_unstable();
        for (_, inode) in idle.into_iter().take(RETURN_BATCH) {
            self.recall(inode, now);
        }
    }
}
