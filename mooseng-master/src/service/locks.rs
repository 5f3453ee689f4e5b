//! Handlers of lock requests. No reply waits for another client: a request that cannot proceed is *pending*, and its
//! client repeats it when notified.

pub(super) mod admin;
mod notify;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{Command, LockCommand, MetaState, Response};
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::limits::{LOCK_FILES_MAX, REVOKED_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::lock::{Lock, LockOwner};
use mooseng_types::{FormatVersion, FsError, InodeId, SessionId};
use prost::Message as _;

use super::Service;
use super::dispatch::{Action, Context, at_most, decode, rejected, request, respond};
use super::metadata::changes::{ChangeRequest, inode, session};
use super::metadata::propose_change;
use super::reply::mismatched;
use crate::group::{Group, Groups, Now};
use crate::lock::{Ask, Verdict};

/// The data needed to reply to a `SetLockRequest`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockAttempt {
    inode: InodeId,
    owner: LockOwner,
    /// Its place in the queue, or the number of its probe; otherwise 0.
    ticket: u64,
    /// The leader's decision, from which the command was chosen.
    verdict: Result<Verdict, FsError>,
}

pub(super) fn dispatch(
    service: &mut Service,
    groups: &Groups,
    now: Now,
    from: &Principal,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    let change = match kind {
        pb::SetLockRequest::KIND => set(service, groups, now, from, &decode(body)?)?,
        pb::ReturnLocksRequest::KIND => take_back(&decode(body)?)?,
        pb::AcknowledgeRevocationRequest::KIND => acknowledge(&decode(body)?)?,
        pb::QueryLockRequest::KIND => return query(service, groups, now, from, &decode(body)?),
        pb::ReportLocksRequest::KIND => return admin::report(service, groups, now, from, &decode(body)?),
        _ => return rejected(format!("a master does not serve {kind:#x}")),
    };
    propose_change(service, groups, now.mono, from, change)
}

/// Whether the masters keep locks at this state's format version.
pub(super) fn are_supported(state: &MetaState) -> bool {
    state.format_version() >= FormatVersion::POSIX
}

/// Returns the state of a session's cell, if the caller may use the session for locks now.
fn state_for<'a>(
    service: &mut Service,
    groups: &'a Groups,
    now: Duration,
    from: &Principal,
    session: SessionId,
) -> Result<&'a MetaState, CallError> {
    let group = groups.of_session(session)?;
    group.must_serve_reads(now)?;
    service.may_use(from, session)?;
    if !are_supported(group.state()) {
        return Err(FsError::NotSupported.into());
    }
    if !group.state().session_is_active(session) {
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

fn set(
    service: &mut Service,
    groups: &Groups,
    now: Now,
    from: &Principal,
    it: &pb::SetLockRequest,
) -> Result<ChangeRequest, CallError> {
    let (session, inode) = (request(it.meta.as_ref())?.id.session, inode(it.inode));
    let state = state_for(service, groups, now.mono, from, session)?;
    let lock = lock_of(it.lock.as_ref(), session)?;
    let arbiter = &mut service.cell(state.cell()).arbiter;
    let ticket = match it.ticket {
        _ if it.unlock || !it.wait => 0,
        0 => arbiter.ticket(now.wall),
        ticket => ticket,
    };
    let verdict = match ticket {
        _ if it.unlock => Ok(Verdict::Free),
        _ if state.locks().is_revoked(session) => Ok(Verdict::Pending),
        0 => arbiter.decide(state, (inode, lock), Ask::Try, now.mono),
        _ => arbiter.decide(state, (inode, lock), Ask::Wait(ticket), now.mono),
    };
    let command = match verdict {
        Ok(Verdict::Free)
            if it.delegate && !it.unlock && arbiter.may_delegate(state, inode, session, now.mono) =>
        {
            LockCommand::Delegate { inode, session }
        }
        Ok(Verdict::Free | Verdict::Delegated) => LockCommand::Set { inode, lock, unlock: it.unlock },
        _ => LockCommand::Deny,
    };
    if verdict == Ok(Verdict::Pending) {
        service.poll_lock(state, inode, now.mono);
    }
    let mut attempt = LockAttempt { inode, owner: lock.owner, ticket, verdict };
    if it.probe
        && matches!(verdict, Ok(Verdict::Conflict(_)))
        && let Some(ticket) = service.probe_holder(state, (inode, lock), it.ticket, now)
    {
        (attempt.ticket, attempt.verdict) = (ticket, Ok(Verdict::Pending));
    }
    Ok(ChangeRequest::new(it.meta, command, Context::Lock(attempt)))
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
    service: &mut Service,
    group: &Group,
    now: Duration,
    LockAttempt { inode, owner, ticket, verdict }: LockAttempt,
    response: &Response,
) -> Result<Vec<u8>, CallError> {
    if *response != Response::Refused(FsError::WouldBlock) {
        service.cell(group.cell()).arbiter.leave(inode, (ticket, owner));
        service.poll_lock(group.state(), inode, now);
    }
    let reply = match (response, verdict) {
        (Response::Done, _) => {
            pb::LockReply { outcome: pb::LockOutcome::Granted.into(), ..Default::default() }
        }
        (Response::Delegated, _) => reply_of(Verdict::Delegated, 0),
        // Another request was applied first. The next attempt gets a verdict that accounts for it.
        (Response::Refused(FsError::WouldBlock), Ok(Verdict::Free | Verdict::Delegated)) => {
            service.notify(owner.session, pb::LockNotice { ready: vec![inode.raw()], ..Default::default() });
            reply_of(Verdict::Pending, ticket)
        }
        (Response::Refused(FsError::WouldBlock), verdict) => reply_of(verdict?, ticket),
        (Response::Refused(error), _) => return Err((*error).into()),
        (response, _) => return Err(mismatched(response)),
    };
    Ok(reply.encode_to_vec())
}

fn query(
    service: &mut Service,
    groups: &Groups,
    now: Now,
    from: &Principal,
    it: &pb::QueryLockRequest,
) -> Result<Action, CallError> {
    let (session, inode) = (session(it.session), inode(it.inode));
    let state = state_for(service, groups, now.mono, from, session)?;
    let lock = lock_of(it.lock.as_ref(), session)?;
    let action = pb::LockQuery::try_from(it.action).map_err(|_| BadMessage { field: "action" })?;
    let cell = service.cell(state.cell());
    cell.sessions.touch(session, now.mono);
    let is_new = action == pb::LockQuery::Wait && it.ticket == 0;
    let ticket = if is_new { cell.arbiter.ticket(now.wall) } else { it.ticket };
    let verdict = match action {
        pb::LockQuery::Cancel => {
            cell.arbiter.leave(inode, (ticket, lock.owner));
            Verdict::Free
        }
        _ if state.locks().is_revoked(session) => return Err(FsError::LocksRevoked.into()),
        pb::LockQuery::Test => cell.arbiter.decide(state, (inode, lock), Ask::Test, now.mono)?,
        pb::LockQuery::Wait => cell.arbiter.decide(state, (inode, lock), Ask::Wait(ticket), now.mono)?,
    };
    // The sweep covers a waiter that only repeats its request.
    if action != pb::LockQuery::Wait || verdict == Verdict::Deadlock {
        service.poll_lock(state, inode, now.mono);
    }
    if it.probe
        && matches!(verdict, Verdict::Conflict(_))
        && let Some(ticket) = service.probe_holder(state, (inode, lock), ticket, now)
    {
        return respond(&reply_of(Verdict::Pending, ticket));
    }
    respond(&reply_of(verdict, ticket))
}

fn take_back(it: &pb::ReturnLocksRequest) -> Result<ChangeRequest, CallError> {
    at_most(it.files.len(), LOCK_FILES_MAX, "files")?;
    let session = request(it.meta.as_ref())?.id.session;
    let file = |file: &pb::FileLocks| Ok((inode(file.inode), locks_of(&file.locks, session)?));
    let files = it.files.iter().map(file).collect::<Result<_, BadMessage>>()?;
    Ok(ChangeRequest::new(it.meta, LockCommand::Return { session, files }, Context::Empty))
}

fn acknowledge(it: &pb::AcknowledgeRevocationRequest) -> Result<ChangeRequest, CallError> {
    at_most(it.inodes.len(), REVOKED_MAX, "inodes")?;
    let (id, inodes) = (request(it.meta.as_ref())?.id, it.inodes.iter().copied().map(inode).collect());
    let command = LockCommand::Acknowledge { session: id.session, seq: id.seq, inodes };
    Ok(ChangeRequest::new(it.meta, command, Context::Revocations(id.session)))
}

/// Builds the reply to an `AcknowledgeRevocationRequest`.
pub(super) fn revocations(state: &MetaState, session: SessionId) -> Vec<u8> {
    let revoked = state.locks().revoked(session).take(REVOKED_MAX).map(InodeId::raw).collect();
    pb::AcknowledgeRevocationReply { revoked }.encode_to_vec()
}

/// Extends a create or a batch to delegate the locks of the new files for which the client asks that.
pub(super) fn with_delegations(
    state: &MetaState,
    session: SessionId,
    command: Command,
    context: &Context,
) -> Command {
    let contexts =
        if let Context::Batch(contexts) = context { contexts } else { std::slice::from_ref(context) };
    let wants = |(_, context): &(u16, &Context)| matches!(context, Context::Creation(it) if it.wants_locks);
    let positions: Vec<u16> = (0..=u16::MAX).zip(contexts).filter(wants).map(|(at, _)| at).collect();
    if positions.is_empty() || !are_supported(state) {
        return command;
    }
    LockCommand::Create { session, positions, change: Box::new(command) }.into()
}
