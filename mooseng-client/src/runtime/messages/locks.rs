//! Wire requests for locks, shared by the mount and the simulator.

use bytes::Bytes;
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::pb;
use mooseng_types::lock::Lock;
use mooseng_types::{InodeId, SessionId};
use prost::Message as _;

use crate::pure::locks::{Action, Job, Outcome, Query};

/// The request of a job, without its session or number.
#[derive(Clone, Debug)]
pub enum LockRequest {
    /// Sets or removes a lock.
    Set(pb::SetLockRequest),
    /// Asks about a lock.
    Query(pb::QueryLockRequest),
    /// An entry of a [`pb::ReturnLocksRequest`].
    Return(pb::FileLocks),
}

/// Builds the request of a job.
#[must_use]
pub fn request(job: &Job) -> LockRequest {
    let inode = job.inode.raw();
    let set = |lock: Lock| pb::SetLockRequest { inode, lock: Some(lock.into()), ..Default::default() };
    match job.action {
        Action::Acquire { lock, wait, ticket, delegate, .. } => {
            LockRequest::Set(pb::SetLockRequest { wait, ticket, delegate, probe: !wait, ..set(lock) })
        }
        Action::Release { lock, unlock, .. } => LockRequest::Set(pb::SetLockRequest { unlock, ..set(lock) }),
        Action::Query(query, lock, ticket) => {
            let action = match query {
                Query::Test => pb::LockQuery::Test,
                Query::Wait => pb::LockQuery::Wait,
                Query::Cancel => pb::LockQuery::Cancel,
            };
            let lock = Some(lock.into());
            let action = action.into();
            LockRequest::Query(pb::QueryLockRequest {
                session: 0,
                inode,
                lock,
                action,
                ticket,
                probe: query == Query::Test,
            })
        }
        Action::Return(ref locks) => LockRequest::Return(file_locks(job.inode, locks, &[])),
    }
}

/// Lists the held and wanted locks of a delegated file.
#[must_use]
pub fn file_locks(inode: InodeId, held: &[Lock], waiting: &[Lock]) -> pb::FileLocks {
    let convert = |locks: &[Lock]| locks.iter().copied().map(Into::into).collect();
    pb::FileLocks { inode: inode.raw(), locks: convert(held), waiting: convert(waiting) }
}

/// Decodes a pushed notice. An undecodable one counts as lost.
pub(crate) fn notice(body: Bytes) -> Option<pb::LockNotice> {
    pb::LockNotice::decode(body).ok()
}

/// Parses a reply to `session`. A lock of another session has process id 0, because its id means nothing here.
pub fn outcome(reply: pb::LockReply, session: SessionId) -> Result<Outcome, BadMessage> {
    let conflict = |held: pb::Lock| {
        let lock = held.to_lock(SessionId::from_raw(held.session))?;
        Ok(Lock { pid: if lock.owner.session == session { lock.pid } else { 0 }, ..lock })
    };
    Ok(match pb::LockOutcome::try_from(reply.outcome).map_err(|_| BadMessage { field: "outcome" })? {
        pb::LockOutcome::Pending => Outcome::Pending(reply.ticket),
        pb::LockOutcome::Granted => Outcome::Granted,
        pb::LockOutcome::Delegated => Outcome::Delegated,
        pb::LockOutcome::Conflict => Outcome::Conflict(reply.conflict.map(conflict).transpose()?),
        pb::LockOutcome::Deadlock => Outcome::Deadlock,
        pb::LockOutcome::Free => Outcome::Free(reply.ticket),
    })
}
