//! Handlers of lock requests. A request that cannot proceed is *pending*, and its client repeats it when notified. Only a
//! waiter's first reply waits for another client, and only for a moment.

pub(super) mod admin;
#[cfg(test)]
mod tests;

use std::time::Duration;

use mooseng_meta::{LockCommand, MetaState, Reply};
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::limits::{LOCK_FILES_MAX, REVOKED_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::lock::{Lock, LockMode};
use mooseng_types::{FormatVersion, FsError, InodeId, SessionId};
use prost::Message as _;

use super::action::{Action, ChangeRequest, Context, LockAttempt, respond};
use super::decoding::{at_most, inode, request, session, session_of};
use super::lock_handler::LockHandler;
use super::metadata::call::Call;
use super::metadata::changes::propose_change;
use super::metadata::operation::{Change, Operation};
use super::reply_parts::mismatched;
use super::screen::{Screen, Screened};
use crate::group::Group;
use crate::lease::Waits;
use crate::lock::{Ask, Turn, Verdict};

/// Returns the state of a session's cell, if the caller may use the session for locks now.
fn state_for<'a>(call: &Call<'a>, session: SessionId) -> Result<&'a MetaState, CallError> {
    let group = call.groups.of_session(session)?;
    group.must_serve_reads(call.now.mono)?;
    call.may_use(session)?;

    if !group.state().session_table().session_is_active(session) {
        return Err(FsError::SessionExpired.into());
    }
    Ok(group.state())
}

fn lock_of(lock: Option<&pb::Lock>, session: SessionId) -> Result<Lock, BadMessage> {
    lock.ok_or(BadMessage { field: "lock" })?.to_lock(session)
}

fn locks_of(locks: &[pb::Lock], session: SessionId) -> Result<Vec<Lock>, BadMessage> {
    locks.iter().map(|lock| lock.to_lock(session)).collect()
}

impl Screened for pb::SetLockRequest {
    fn session(&self) -> u64 {
        session_of(self.meta).raw()
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        self.delegate &= screen.view.check_writable().is_ok();
        match &self.lock {
            // A lock can be released wherever its file is now.
            _ if self.unlock => Ok(()),
            Some(lock) => Ok(screen.check_lock(&mut self.inode, lock.to_lock(SessionId::from_raw(0))?.mode)?),
            None => Ok(()),
        }
    }
}

impl Operation for pb::SetLockRequest {
    const SINCE: FormatVersion = FormatVersion::POSIX;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let id = request(self.meta.as_ref())?.id;
        let inode = inode(self.inode);
        let now = call.now.mono;
        let session = id.session;
        let state = state_for(call, id.session)?;
        let lock = lock_of(self.lock.as_ref(), session)?;
        let mut locks = call.cells.state(state.cell()).locks(call.out);
        let arbiter = &mut *locks.arbiter;
        let (stood_by, turn) = arbiter.standbys.resume(id, now).unzip();
        let ticket = match self.ticket {
            _ if self.unlock || !self.wait => 0,
            0 => stood_by.unwrap_or_else(|| arbiter.ticket(call.now.wall)),
            ticket => ticket,
        };
        let verdict = match ticket {
            _ if self.unlock => Ok(Verdict::Free),
            _ if state.session_table().locks().is_revoked(session) => Ok(Verdict::Pending),
            0 => arbiter.decide(state, inode, lock, Ask::Try, now),
            _ if turn == Some(Turn::Given) => Ok(Verdict::Free),
            _ => arbiter.decide(state, inode, lock, Ask::Wait(ticket), now),
        };
        let command = match verdict {
            Ok(Verdict::Free)
                if self.delegate && !self.unlock && arbiter.may_delegate(state, inode, session, now) =>
            {
                LockCommand::Delegate { inode, session }
            }
            Ok(Verdict::Free | Verdict::Delegated) => LockCommand::Set { inode, lock, unlock: self.unlock },
            _ => LockCommand::Deny,
        };
        if self.unlock {
            arbiter.hand_over(state, inode, lock, now);
        }
        if verdict == Ok(Verdict::Pending) {
            let may_stand_by =
                ticket != 0 && turn.is_none() && !state.session_table().locks().is_revoked(session);
            let stands_by = may_stand_by && arbiter.stand_by(state, id, inode, ticket, now);
            locks.poll_lock(state, inode, now);
            if stands_by {
                return Ok(Action::Await(state.cell(), Waits::for_standby(session)));
            }
        }
        let mut attempt = LockAttempt { inode, owner: lock.owner, ticket, verdict };
        if self.probe
            && matches!(verdict, Ok(Verdict::Conflict(_)))
            && let Some(ticket) = locks.probe_holder(state, inode, lock, self.ticket, call.now)
        {
            attempt.ticket = ticket;
            attempt.verdict = Ok(Verdict::Pending);
        }
        propose_change(call, ChangeRequest::new(self.meta, command, Context::Lock(attempt)))
    }
}

impl Operation for pb::QueryLockRequest {
    const SINCE: FormatVersion = FormatVersion::POSIX;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let session = session(self.session);
        let inode = inode(self.inode);
        let state = state_for(call, session)?;
        let lock = lock_of(self.lock.as_ref(), session)?;
        let action = pb::LockQuery::try_from(self.action).map_err(|_| BadMessage { field: "action" })?;
        let mut locks = call.cells.state(state.cell()).locks(call.out);
        locks.sessions.touch(session, call.now.mono);
        let is_new = action == pb::LockQuery::Wait && self.ticket == 0;
        let ticket = if is_new { locks.arbiter.ticket(call.now.wall) } else { self.ticket };
        let verdict = match action {
            pb::LockQuery::Cancel => {
                locks.arbiter.leave(inode, (ticket, lock.owner));
                Verdict::Free
            }
            _ if state.session_table().locks().is_revoked(session) => {
                return Err(FsError::LocksRevoked.into());
            }
            pb::LockQuery::Test => locks.arbiter.decide(state, inode, lock, Ask::Test, call.now.mono)?,
            pb::LockQuery::Wait => {
                locks.arbiter.decide(state, inode, lock, Ask::Wait(ticket), call.now.mono)?
            }
        };
        // The sweep covers a waiter that only repeats its request.
        if action != pb::LockQuery::Wait || verdict == Verdict::Deadlock {
            locks.poll_lock(state, inode, call.now.mono);
        }
        if self.probe
            && matches!(verdict, Verdict::Conflict(_))
            && let Some(ticket) = locks.probe_holder(state, inode, lock, ticket, call.now)
        {
            return respond(&reply_of(Verdict::Pending, ticket));
        }
        respond(&reply_of(verdict, ticket))
    }
}

impl Screened for pb::QueryLockRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        let mode = match (self.action(), &self.lock) {
            (pb::LockQuery::Cancel, _) => return Ok(()),
            (pb::LockQuery::Wait, Some(lock)) => lock.to_lock(SessionId::from_raw(0))?.mode,
            (pb::LockQuery::Test | pb::LockQuery::Wait, _) => LockMode::Shared,
        };
        Ok(screen.check_lock(&mut self.inode, mode)?)
    }
}

impl Change for pb::ReturnLocksRequest {
    const SINCE: FormatVersion = FormatVersion::POSIX;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    /// It affects only what its session holds.
    fn confine(&mut self, _: &Screen<'_>) -> Result<(), CallError> {
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        at_most(self.files.len(), LOCK_FILES_MAX, "files")?;
        let session = request(self.meta.as_ref())?.id.session;
        let file = |file: &pb::FileLocks| Ok((inode(file.inode), locks_of(&file.locks, session)?));
        let files = self.files.iter().map(file).collect::<Result<_, BadMessage>>()?;
        Ok(ChangeRequest::new(self.meta, LockCommand::Return { session, files }, Context::Empty))
    }
}

impl Change for pb::AcknowledgeRevocationRequest {
    const SINCE: FormatVersion = FormatVersion::POSIX;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    /// It affects only what its session holds.
    fn confine(&mut self, _: &Screen<'_>) -> Result<(), CallError> {
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        at_most(self.inodes.len(), REVOKED_MAX, "inodes")?;
        let id = request(self.meta.as_ref())?.id;
        let inodes = self.inodes.iter().copied().map(inode).collect();
        let command = LockCommand::Acknowledge { session: id.session, seq: id.seq, inodes };
        Ok(ChangeRequest::new(self.meta, command, Context::Revocations(id.session)))
    }
}

fn reply_of(verdict: Verdict, ticket: u64) -> pb::LockReply {
    let (outcome, conflict) = match verdict {
        Verdict::Free => (pb::LockOutcome::Free, None),
        Verdict::Delegated => (pb::LockOutcome::Delegated, None),
        Verdict::Conflict(lock) => (pb::LockOutcome::Conflict, Some(lock.into())),
        Verdict::Pending => (pb::LockOutcome::Pending, None),
        Verdict::Deadlock => (pb::LockOutcome::Deadlock, None),
    };
    pb::LockReply { outcome: outcome.into(), ticket, conflict }
}

/// Builds the reply to a `SetLockRequest`. The response may be a stored one, and then overrides the verdict.
pub(super) fn reply(
    locks: &mut LockHandler<'_>,
    group: &Group,
    now: Duration,
    LockAttempt { inode, owner, ticket, verdict }: LockAttempt,
    response: &Reply,
) -> Result<Vec<u8>, CallError> {
    if *response != Reply::Refused(FsError::WouldBlock) {
        locks.arbiter.leave(inode, (ticket, owner));
        locks.poll_lock(group.state(), inode, now);
    }
    let reply = match (response, verdict) {
        (Reply::Done, _) => pb::LockReply { outcome: pb::LockOutcome::Granted.into(), ..Default::default() },
        (Reply::Delegated, _) => reply_of(Verdict::Delegated, 0),
        // Another request was applied first. The next attempt gets a verdict that accounts for it.
        (Reply::Refused(FsError::WouldBlock), Ok(Verdict::Free | Verdict::Delegated)) => {
            locks.notify(owner.session, pb::LockNotice { ready: vec![inode.raw()], ..Default::default() });
            reply_of(Verdict::Pending, ticket)
        }
        (Reply::Refused(FsError::WouldBlock), verdict) => reply_of(verdict?, ticket),
        (Reply::Refused(error), _) => return Err((*error).into()),
        (response, _) => return Err(mismatched(response)),
    };
    Ok(reply.encode_to_vec())
}

/// Builds the reply to an `AcknowledgeRevocationRequest`.
pub(super) fn revocations(state: &MetaState, session: SessionId) -> Vec<u8> {
    let revoked =
        state.session_table().locks().revoked(session).take(REVOKED_MAX).map(InodeId::raw).collect();
    pb::AcknowledgeRevocationReply { revoked }.encode_to_vec()
}
