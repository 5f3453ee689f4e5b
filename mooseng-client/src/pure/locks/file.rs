//! The locks of one file and the calls that wait for them.
//!
//! `held` is what programs were granted. While the masters keep the file's locks, `stored` is the most that they may have.
//! An unlock, an interrupted call and a request without a reply all leave a surplus there, which is then released.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_types::lock::{
    FILE_LOCKS_MAX, LOCKS_MAX, Lock, LockKind, LockMode, LockOwner, LockRange, LockTable, WAITERS_MAX,
    WaitQueue,
};
use mooseng_types::{FsError, InodeId};

use super::job::{Action, CallKind, Conditions, Effect};
use super::programs::Programs;
use super::{Revoked, surplus};
use crate::{ClientError, Result};

/// A call that waits for no holder ignores signals until it is this old, like every other request.
const GRACE: Duration = Duration::from_millis(600);

/// What all files share.
#[derive(Debug, Default)]
pub(super) struct Totals {
    pub(super) effects: Vec<Effect>,
    pub(super) locks: usize,
    pub(super) delegations: usize,
}

/// Who decides about a file's locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Place {
    /// This client, for itself, because the cluster had no locks when the first was taken.
    Mount,
    /// This client, for the cluster.
    Delegated,
    Masters,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    New,
    /// In this client's queue.
    Queued,
    /// The masters are asked again at this time.
    Pending(Duration),
    /// The masters have reserved the lock.
    Reserved,
    /// `held` is changed, and the masters have yet to follow.
    Releasing,
}

#[derive(Debug)]
pub(super) struct Call {
    pub(super) id: u64,
    pub(super) kind: CallKind,
    pub(super) lock: Lock,
    pub(super) stage: Stage,
    /// The place of the call in the queue of this client or of the leader; 0 while it has none.
    pub(super) ticket: u64,
    /// The leader has sent a notice since the call's last request.
    pub(super) is_notified: bool,
    received: Duration,
    is_interrupted: bool,
}

/// The job in progress.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) action: Action,
    pub(super) call: Option<u64>,
    pub(super) started: Duration,
    /// The file was revoked meanwhile, so the result means nothing.
    pub(super) is_void: bool,
}

#[derive(Debug)]
pub(super) struct FileLocks {
    pub(super) inode: InodeId,
    pub(super) place: Place,
    pub(super) held: LockTable,
    pub(super) stored: LockTable,
    /// The owners for which `stored` may exceed `held`.
    pub(super) surplus: BTreeSet<LockOwner>,
    pub(super) calls: Vec<Call>,
    pub(super) running: Option<Running>,
    /// Entries of the leader's queue whose calls have ended, with their tickets.
    pub(super) cancelled: Vec<(Lock, u64)>,
    pub(super) is_recalled: bool,
    /// No job starts before this time.
    pub(super) retry_at: Duration,
    /// A call has begun to wait for a holder.
    pub(super) has_new_wait: bool,
    /// When a program last made a call.
    pub(super) used: Duration,
    queue: WaitQueue,
    /// Queued calls that have yet to be checked for a deadlock.
    unchecked: Vec<(u64, LockOwner)>,
    pub(super) programs: Programs,
    /// [`Conditions::changes`] when a lock was last released.
    pub(super) changes: u64,
}

impl Call {
    fn waits_for_holder(&self) -> bool {
        self.kind == CallKind::Wait && matches!(self.stage, Stage::Queued | Stage::Pending(_))
    }
}

impl FileLocks {
    pub(super) fn new(inode: InodeId, now: Conditions) -> Self {
        Self {
            inode,
            place: if now.is_supported { Place::Masters } else { Place::Mount },
            held: LockTable::default(),
            stored: LockTable::default(),
            surplus: BTreeSet::new(),
            calls: Vec::new(),
            running: None,
            cancelled: Vec::new(),
            is_recalled: false,
            retry_at: Duration::ZERO,
            has_new_wait: false,
            used: now.time,
            queue: WaitQueue::default(),
            unchecked: Vec::new(),
            programs: Programs::default(),
            changes: 0,
        }
    }

    pub(super) fn call(&mut self, id: u64, kind: CallKind, lock: Lock, now: Conditions, totals: &mut Totals) {
        self.used = now.time;
        if kind == CallKind::Close && !self.may_hold_later(lock.owner) {
            self.programs.closed(lock.owner);
        }
        let own = self.held.of_owner(lock.owner);
        let is_covered = surplus::covers(own, &lock);
        let is_holder = !own.is_empty();
        let stage = match kind {
            CallKind::Unlock | CallKind::Close => self.lower(lock, None, now, totals),
            CallKind::Try | CallKind::Wait if is_covered => self.lower(lock, Some(lock), now, totals),
            _ if self.calls.len() >= WAITERS_MAX => Err(FsError::NoLocks.into()),
            // As in Linux, a conversion of `flock` gives up the old lock even if it fails.
            CallKind::Try | CallKind::Wait if is_holder && lock.owner.kind == LockKind::Flock => {
                self.lower(lock, None, now, totals).map(|_| Stage::New)
            }
            _ => Ok(Stage::New),
        };
        match stage {
            Ok(stage) => {
                let received = now.time;
                let is_notified = false;
                let is_interrupted = false;
                self.calls.push(Call {
                    id,
                    kind,
                    lock,
                    stage,
                    ticket: 0,
                    is_notified,
                    received,
                    is_interrupted,
                });
            }
            Err(error) => totals.effects.push(Effect::Reply(id, Err(error))),
        }
    }

    /// Makes a change that no other owner can object to: sets the weaker or equal lock `new`, or with `None` unlocks
    /// the range of `of`.
    fn lower(&mut self, of: Lock, new: Option<Lock>, now: Conditions, totals: &mut Totals) -> Result<Stage> {
        self.check_limits(of.owner, of.range, new.map(|lock| lock.mode), totals)?;
        if !self.held.of_owner(of.owner).is_empty() {
            self.changes = now.changes;
        }
        self.change(of, new, totals);
        if self.place == Place::Masters {
            self.surplus.insert(of.owner);
        }
        Ok(Stage::Releasing)
    }

    /// Sets `new` in `held`, or unlocks the range of `of`.
    pub(super) fn change(&mut self, of: Lock, new: Option<Lock>, totals: &mut Totals) {
        let growth = self.held.growth(of.owner, of.range, new.map(|lock| lock.mode));
        totals.locks = totals.locks.saturating_add_signed(growth);
        match new {
            Some(lock) => self.held.set(lock),
            None => self.held.unlock(of.owner, of.range),
        }
    }

    fn check_limits(
        &self,
        owner: LockOwner,
        range: LockRange,
        mode: Option<LockMode>,
        totals: &Totals,
    ) -> Result<()> {
        // A change that lowers the number of locks counts as no growth, and is always allowed.
        let growth = usize::try_from(self.held.growth(owner, range, mode)).unwrap_or(0);
        let fits = self.held.len() + growth <= FILE_LOCKS_MAX && totals.locks + growth <= LOCKS_MAX;
        if fits || growth == 0 { Ok(()) } else { Err(FsError::NoLocks.into()) }
    }

    pub(super) fn interrupt(&mut self, id: u64) {
        for call in self.calls.iter_mut().filter(|call| call.id == id) {
            call.is_interrupted = true;
        }
    }

    pub(super) fn notify(&mut self) {
        for call in &mut self.calls {
            call.is_notified = true;
        }
    }

    pub(super) fn recall(&mut self) {
        self.is_recalled = self.place != Place::Mount;
    }

    /// Takes the file's locks over from the masters.
    pub(super) fn delegate(&mut self, totals: &mut Totals) {
        self.move_to(Place::Delegated, totals);
        self.stored = LockTable::default();
    }

    /// Changes who decides. Waiting calls start again there, in their order.
    pub(super) fn move_to(&mut self, place: Place, totals: &mut Totals) {
        totals.delegations += usize::from(place == Place::Delegated);
        totals.delegations -= usize::from(self.place == Place::Delegated);
        self.place = place;
        self.queue = WaitQueue::default();
        self.unchecked.clear();
        self.surplus.clear();
        for call in self.calls.iter_mut().filter(|call| call.stage != Stage::Releasing) {
            call.stage = Stage::New;
            call.ticket = 0;
        }
    }

    pub(super) fn revoke(&mut self, totals: &mut Totals) -> Revoked {
        let is_releasing = self.calls.iter().any(|call| call.stage == Stage::Releasing);
        let was_locked = !self.held.is_empty() || is_releasing;
        totals.locks -= self.held.len();
        // `fail` removes the call, so this fails every call.
        while was_locked && let Some(call) = self.calls.first() {
            self.fail(call.id, FsError::LocksRevoked.into(), totals);
        }
        self.move_to(Place::Masters, totals);
        self.held = LockTable::default();
        self.stored = LockTable::default();
        self.is_recalled = false;
        if let Some(running) = &mut self.running {
            running.is_void = true;
        }
        Revoked { was_locked, changes: self.changes }
    }

    /// Takes the locks from their programs, and fails the calls that want one. The masters still have them.
    pub(super) fn forfeit(&mut self, totals: &mut Totals) {
        while let Some(call) =
            self.calls.iter().find(|call| matches!(call.kind, CallKind::Try | CallKind::Wait))
        {
            self.fail(call.id, FsError::Stale.into(), totals);
        }
        totals.locks -= self.held.len();
        self.surplus.extend(self.held.owners());
        self.held = LockTable::default();
    }

    /// Ends a call, if it is still there.
    pub(super) fn reply(&mut self, id: u64, result: Result<Option<Lock>>, totals: &mut Totals) {
        let Some(at) = self.calls.iter().position(|call| call.id == id) else { return };
        let call = self.calls.remove(at);
        self.queue.remove(call.ticket, call.lock.owner);
        totals.effects.push(Effect::Reply(id, result));
    }

    /// Ends a call with an error, and gives up its place in the leader's queue.
    pub(super) fn fail(&mut self, id: u64, error: ClientError, totals: &mut Totals) {
        let call = self.calls.iter().find(|call| call.id == id && call.ticket != 0);
        if let Some(call) = call
            && self.place == Place::Masters
        {
            self.cancel(call.lock, call.ticket);
        }
        self.reply(id, Err(error), totals);
    }

    pub(super) fn cancel(&mut self, lock: Lock, ticket: u64) {
        // The cancellation may be skipped if too many are pending, because the entry in the leader's queue expires.
        if ticket != 0 && self.cancelled.len() < WAITERS_MAX && !self.cancelled.contains(&(lock, ticket)) {
            self.cancelled.push((lock, ticket));
        }
    }

    /// Answers the calls that can be answered, and starts the next job.
    pub(super) fn advance(&mut self, now: Conditions, may_delegate: bool, totals: &mut Totals) {
        let stored = &self.stored;
        let held = &self.held;
        self.surplus
            .retain(|owner| surplus::next_release(stored.of_owner(*owner), held.of_owner(*owner)).is_some());
        let mut at = 0;
        while let Some(call) = self.calls.get(at) {
            let id = call.id;
            match self.early_result(call, now, totals) {
                Some(Err(error)) => self.fail(id, error, totals),
                Some(result) => self.reply(id, result, totals),
                None => at += 1,
            }
        }
        if self.place == Place::Mount || (self.place == Place::Delegated && now.is_confirmed) {
            self.decide(now, totals);
        }
        if self.running.is_none() && now.time >= self.retry_at {
            self.start_job(now, may_delegate, totals);
        }
    }

    /// Returns the result of a call that needs no decision, or `None` if the call goes on. An `Ok` holds the
    /// conflicting lock that a test has found, if any.
    fn early_result(&self, call: &Call, now: Conditions, totals: &Totals) -> Option<Result<Option<Lock>>> {
        let age = now.time.saturating_sub(call.received);
        let is_interrupted = call.is_interrupted && (age >= GRACE || call.waits_for_holder());
        // A release is complete once the masters have no surplus for its owner. After a signal, the caller does not
        // wait for that.
        if call.stage == Stage::Releasing {
            return (is_interrupted || !self.surplus.contains(&call.lock.owner)).then_some(Ok(None));
        }
        if let Some(running) = self.running.as_ref().filter(|running| running.call == Some(call.id)) {
            // A downgrade cannot be undone, so a call whose request makes one waits for the reply despite a signal.
            return (is_interrupted && !running.action.releases()).then_some(Err(ClientError::Interrupted));
        }
        if is_interrupted {
            return Some(Err(ClientError::Interrupted));
        }
        if call.stage != Stage::New {
            return None;
        }
        let Lock { owner, range, mode, .. } = call.lock;
        match (call.kind, self.held.conflict(&call.lock)) {
            (CallKind::Test, Some(held)) => Some(Ok(Some(held))),
            (CallKind::Try, Some(_)) => Some(Err(FsError::WouldBlock.into())),
            _ if self.place == Place::Delegated && !now.is_confirmed && age >= now.patience => {
                let after_ms = age.as_millis() as u64;
                let last = "the masters do not confirm the session".into();
                Some(Err(ClientError::GaveUp { what: "lock a file", after_ms, last }))
            }
            (CallKind::Test, None) => None,
            _ => self.check_limits(owner, range, Some(mode), totals).err().map(Err),
        }
    }

    /// Decides calls without the masters: first the waiters whose turn it is, then each new call.
    fn decide(&mut self, now: Conditions, totals: &mut Totals) {
        loop {
            let ready = self.queue.ready(&self.held, now.time);
            let turn =
                ready.first().and_then(|waiter| self.calls.iter().find(|call| call.ticket == waiter.ticket));
            let next = turn.or_else(|| self.calls.iter().find(|call| call.stage == Stage::New));
            let Some(&Call { id, kind, lock, stage, .. }) = next else { return };
            let conflict = self.held.conflict(&lock);
            let result = match kind {
                CallKind::Test => Ok(conflict),
                CallKind::Wait if stage == Stage::New && (conflict.is_some() || !self.queue.is_empty()) => {
                    self.enqueue(id, now);
                    continue;
                }
                _ if conflict.is_some() => Err(FsError::WouldBlock.into()),
                _ => self.check_limits(lock.owner, lock.range, Some(lock.mode), totals).map(|()| {
                    self.change(lock, Some(lock), totals);
                    None
                }),
            };
            self.reply(id, result, totals);
        }
    }

    fn enqueue(&mut self, id: u64, now: Conditions) {
        for call in self.calls.iter_mut().filter(|call| call.id == id) {
            call.stage = Stage::Queued;
            call.ticket = self.queue.push(call.lock, now.time);
            self.unchecked.push((id, call.lock.owner));
        }
        self.has_new_wait = true;
    }

    pub(super) fn may_hold_later(&self, owner: LockOwner) -> bool {
        self.calls
            .iter()
            .any(|call| call.lock.owner == owner && matches!(call.kind, CallKind::Try | CallKind::Wait))
    }

    pub(super) fn take_new_wait(&mut self) -> bool {
        std::mem::take(&mut self.has_new_wait)
    }

    /// Takes the latest call that has yet to be checked for a deadlock.
    pub(super) fn take_unchecked(&mut self) -> Option<(u64, LockOwner)> {
        self.unchecked.pop()
    }

    /// Returns the locks that calls wait for.
    pub(super) fn waiting(&self) -> impl Iterator<Item = Lock> + '_ {
        self.calls.iter().filter(|call| call.waits_for_holder()).map(|call| call.lock)
    }

    /// Whether the file's locks are in this place, and a process waits for a record lock.
    pub(super) fn has_process_waiting(&self, place: Place) -> bool {
        self.place == place && self.waiting().any(|lock| lock.owner.kind == LockKind::Posix)
    }

    pub(super) fn is_active(&self) -> bool {
        let is_settled = self.calls.is_empty() && self.surplus.is_empty() && self.cancelled.is_empty();
        !is_settled || self.running.is_some() || self.is_recalled
    }
}
