//! Chooses a file's next request to the masters, and applies the reply.

use std::time::Duration;

use mooseng_types::FsError;
use mooseng_types::lock::{Lock, LockMode, POLL};

use super::file::{Call, FileLocks, Place, Running, Stage, Totals};
use super::job::{Action, CallKind, Conditions, Effect, Job, Outcome, Query};
use super::surplus;
use crate::{ClientError, Result};

/// The pause before a failed release is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A request keeps its session alive, so a grant that arrives within this time cannot have been revoked for a lapse.
const GRANT_TRUSTED_FOR: Duration = Duration::from_millis(500);

impl FileLocks {
    /// Starts the most urgent job. What other clients wait for comes first.
    pub(super) fn start_job(&mut self, now: Conditions, may_delegate: bool, totals: &mut Totals) {
        if self.is_recalled && self.place == Place::Delegated {
            self.move_to(Place::Masters, totals);
            self.stored = self.held.clone();
        }
        let release =
            |owner: &_| surplus::next_release(self.stored.of_owner(*owner), self.held.of_owner(*owner));
        let (action, call) = if self.is_recalled {
            (Action::Return(self.held.iter().collect()), None)
        } else if let Some(action) = self.surplus.iter().find_map(release) {
            (action, None)
        } else if let Some((lock, ticket)) = self.cancelled.pop() {
            (Action::Query(Query::Cancel, lock, ticket), None)
        } else if let Some(at) = self.next_call(now) {
            let action = self.request(&self.calls[at], may_delegate);
            self.calls[at].is_notified = false;
            (action, Some(self.calls[at].id))
        } else {
            return;
        };
        totals.effects.push(Effect::Run(Job { inode: self.inode, action: action.clone() }));
        self.running = Some(Running { action, call, started: now.time, is_void: false });
    }

    /// Returns the index of the call that needs a request next. A call whose lock is reserved comes first.
    fn next_call(&self, now: Conditions) -> Option<usize> {
        let is_due = |call: &Call| match call.stage {
            Stage::New => true,
            // A notice cannot be meant for a waiter that a local holder blocks.
            Stage::Pending(due) => {
                let is_blocked = || call.kind == CallKind::Wait && self.held.conflict(&call.lock).is_some();
                now.time >= due || (call.is_notified && !is_blocked())
            }
            _ => false,
        };
        if self.place != Place::Masters {
            return None;
        }
        let reserved = self.calls.iter().position(|call| call.stage == Stage::Reserved);
        reserved.or_else(|| self.calls.iter().position(is_due))
    }

    fn request(&self, call: &Call, delegate: bool) -> Action {
        let Call { lock, ticket, .. } = *call;
        // A notice names no waiter, but a sole one needs no query to learn that its turn has come.
        let is_reserved = call.is_notified && self.calls.len() == 1;
        match (call.kind, call.stage) {
            (CallKind::Test, _) => Action::Query(Query::Test, lock, ticket),
            // Most probes end in a refusal, and a query needs no log record.
            (CallKind::Try, Stage::Pending(_)) if ticket != 0 => Action::Query(Query::Test, lock, ticket),
            (CallKind::Wait, Stage::Pending(_)) if !is_reserved => Action::Query(Query::Wait, lock, ticket),
            (kind, _) => {
                let own = self.held.of_owner(lock.owner);
                let downgrades = lock.mode == LockMode::Shared && surplus::has_exclusive(own, lock.range);
                Action::Acquire { lock, wait: kind == CallKind::Wait, ticket, delegate, downgrades }
            }
        }
    }

    /// Applies the result of the job in progress.
    pub(super) fn done(&mut self, result: Result<Outcome>, now: Conditions, totals: &mut Totals) {
        let Some(Running { action, call, started, is_void: false }) = self.running.take() else { return };
        let may_be_revoked = !now.is_confirmed && now.time >= started + GRANT_TRUSTED_FOR;
        match (action, result) {
            // The masters have not executed the request, and the next job repeats it.
            (_, Err(ClientError::Refused(FsError::LocksRevoked))) => {}
            (_, Ok(Outcome::Delegated)) => self.delegate(totals),
            (Action::Query(Query::Cancel, ..), _) => {}
            (Action::Return(_), Ok(_) | Err(ClientError::Refused(FsError::NotFound))) => {
                self.is_recalled = false
            }
            (
                Action::Release { lock, unlock, .. },
                Ok(Outcome::Granted) | Err(ClientError::Refused(FsError::NotFound)),
            ) => match unlock {
                true => self.stored.unlock(lock.owner, lock.range),
                false => self.stored.set(lock),
            },
            (Action::Return(_) | Action::Release { .. }, result) => {
                self.release_failed(result.err(), now, totals)
            }
            (Action::Acquire { lock, downgrades: false, .. }, Ok(Outcome::Granted)) if may_be_revoked => {
                self.start_again(call, lock)
            }
            (Action::Acquire { lock, .. }, Err(error)) => {
                // The request may have been executed, so assume that the masters have the range, and release it as a
                // surplus.
                self.stored.set(Lock { mode: LockMode::Exclusive, ..lock });
                self.surplus.insert(lock.owner);
                if let Some(id) = call {
                    self.fail(id, error.clone(), totals);
                }
            }
            (Action::Query(..), Err(error)) => {
                if let Some(id) = call {
                    self.fail(id, error.clone(), totals);
                }
            }
            (Action::Acquire { lock, .. } | Action::Query(_, lock, _), Ok(outcome)) => {
                self.answered(call, lock, outcome, now, totals);
            }
        }
    }

    /// Gives up a grant that the client has learnt of too late, for example because it was frozen. Another client may have
    /// the lock by now. The call asks for it again.
    fn start_again(&mut self, id: Option<u64>, lock: Lock) {
        self.stored.set(lock);
        self.surplus.insert(lock.owner);
        for call in self.calls.iter_mut().filter(|call| Some(call.id) == id) {
            call.stage = Stage::New;
            call.ticket = 0;
        }
    }

    /// The locks stay at the masters until a later attempt succeeds. Callers get the error now.
    fn release_failed(&mut self, error: Option<ClientError>, now: Conditions, totals: &mut Totals) {
        self.retry_at = now.time + RETRY_PAUSE;
        let Some(error) = error else { return };
        while let Some(call) = self.calls.first() {
            self.fail(call.id, error.clone(), totals);
        }
    }

    /// Applies the masters' answer to an acquisition or a query that was made for the call `id`.
    fn answered(
        &mut self,
        id: Option<u64>,
        lock: Lock,
        outcome: Outcome,
        now: Conditions,
        totals: &mut Totals,
    ) {
        if outcome == Outcome::Granted {
            self.stored.set(lock);
        }
        let Some(call) = self.calls.iter_mut().find(|call| Some(call.id) == id) else {
            // The call was interrupted, so whatever it has obtained is given up: the lock, or its place in the queue.
            self.surplus.insert(lock.owner);
            if let Outcome::Pending(ticket) | Outcome::Free(ticket) = outcome {
                self.cancel(lock, ticket);
            }
            return;
        };
        let id = call.id;
        match (call.kind, outcome) {
            (kind, Outcome::Pending(ticket)) => {
                self.has_new_wait |= kind == CallKind::Wait && call.stage == Stage::New;
                call.stage = Stage::Pending(now.time + POLL / 2);
                call.ticket = ticket;
            }
            (CallKind::Test, Outcome::Conflict(held)) => self.reply(id, Ok(held), totals),
            (CallKind::Test, _) => self.reply(id, Ok(None), totals),
            (_, Outcome::Free(ticket)) => {
                call.stage = Stage::Reserved;
                call.ticket = ticket;
            }
            (_, Outcome::Granted) => {
                self.change(lock, Some(lock), totals);
                self.reply(id, Ok(None), totals);
            }
            (_, Outcome::Deadlock) => self.reply(id, Err(FsError::Deadlock.into()), totals),
            (_, Outcome::Conflict(_) | Outcome::Delegated) => {
                self.reply(id, Err(FsError::WouldBlock.into()), totals)
            }
        }
    }
}
