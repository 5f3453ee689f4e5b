//! File locks, their delegation to a client, and their revocation.
//!
//! The leader orders the waiters. These functions only ensure that no two conflicting locks are held.
//!
//! A revocation *fences* a session: the masters refuse the changes that it sends before the client has acknowledged the
//! revocation. A chunk is *unfenced* while a holder that has lost its write lease may still write to it under the old
//! version.

use bytes::Bytes;
use mooseng_types::lock::{FILE_LOCKS_MAX, LOCKS_MAX, Lock, LockTable};
use mooseng_types::{ChunkId, ChunkVersion, FsError, InodeId, RequestId, SessionId};

use super::lease;
use crate::codec::Writer;
use crate::codec::v1::FORMAT;
use crate::codec::v1::row::Number;
use crate::key;
use crate::locks::FileLocks;
use crate::reply::Reply;
use crate::tables::Tables;

/// Changes what a session holds on a file, and stores the result.
fn change(tables: &mut Tables, inode: InodeId, session: SessionId, with: impl FnOnce(&mut FileLocks)) {
    let file = tables.locks.files.entry(inode).or_default();
    with(file);
    let held: Vec<Lock> = file.table.of_session(session).collect();
    let holds = !held.is_empty() || file.delegate == Some(session);
    if *file == FileLocks::default() {
        tables.locks.files.remove(&inode);
    }
    if holds {
        let mut w = Writer::new(FORMAT, 2 + 32 * held.len());
        w.list(&held, Writer::lock);
        tables.rows.put(&key::lock_holding(inode, session), w.finish().into());
    } else if tables.locks.holds(session, inode) {
        tables.rows.delete(&key::lock_holding(inode, session));
    }
    tables.locks.count(session, inode, holds.then_some(held.len()));
}

/// Removes a session's locks on a file, or its delegation.
fn remove(tables: &mut Tables, inode: InodeId, session: SessionId) {
    change(tables, inode, session, |file| {
        file.table.remove_session(session);
        if file.delegate == Some(session) {
            file.delegate = None;
        }
    });
}

/// Sets a lock, or with `unlock` removes its range.
pub(crate) fn set(tables: &mut Tables, inode: InodeId, lock: Lock, unlock: bool) -> Result<Reply, FsError> {
    let Lock { owner, range, mode, .. } = lock;
    let empty = FileLocks::default();
    tables.need_session(owner.session)?;
    let file = tables.locks.file(inode).unwrap_or(&empty);
    if file.delegate == Some(owner.session) {
        return Ok(Reply::Delegated);
    }
    if !unlock {
        tables.need(inode)?;
        if file.delegate.is_some() || file.table.conflict(&lock).is_some() {
            return Err(FsError::WouldBlock);
        }
    }
    // The limits apply only if the number of locks grows. An unlock can make it grow too, by splitting a range.
    if let Ok(growth @ 1..) = usize::try_from(file.table.growth(owner, range, (!unlock).then_some(mode))) {
        let here = file.table.of_session(owner.session).count();
        if here + growth > FILE_LOCKS_MAX || tables.locks.usage(owner.session).locks + growth > LOCKS_MAX {
            return Err(FsError::NoLocks);
        }
    }

    if unlock {
        change(tables, inode, owner.session, |file| file.table.unlock(owner, range));
    } else {
        forget_unfenced(tables, inode);
        change(tables, inode, owner.session, |file| file.table.set(lock));
    }
    Ok(Reply::Done)
}

/// Delegates a file on which no other session holds anything. The client knows the locks that it has there.
pub(crate) fn delegate(tables: &mut Tables, inode: InodeId, session: SessionId) -> Result<Reply, FsError> {
    tables.need_session(session)?;
    tables.need(inode)?;
    if tables.locks.file(inode).is_some_and(|file| file.holders().iter().any(|holder| *holder != session)) {
        return Err(FsError::WouldBlock);
    }

    forget_unfenced(tables, inode);
    change(tables, inode, session, |file| {
        (file.table, file.delegate) = (LockTable::default(), Some(session))
    });
    Ok(Reply::Delegated)
}

/// Ends delegations, and takes over their locks. The session's limit does not apply, because programs hold them already.
pub(crate) fn take_back(tables: &mut Tables, session: SessionId, files: &[(InodeId, Vec<Lock>)]) -> Reply {
    for (inode, locks) in files {
        if tables.locks.delegate(*inode) == Some(session) {
            let table = locks.iter().copied().collect();
            change(tables, *inode, session, |file| (file.table, file.delegate) = (table, None));
        }
    }
    Reply::Done
}

/// Revokes what a session holds on a file, and fences the session. Without `force`, one that is not lapsed keeps it.
pub(crate) fn revoke(tables: &mut Tables, inode: InodeId, session: SessionId, force: bool) -> Reply {
    let may_revoke = force || tables.lapsed.contains_key(&session);
    if !may_revoke || !tables.locks.holds(session, inode) {
        return Reply::Changed(0);
    }
    end_write_leases(tables, session, Some(inode));
    remove(tables, inode, session);
    tables.locks.revoked.insert((session, inode));
    tables.rows.put(&key::lock_revoked(session, inode), Bytes::from_static(&[1]));
    Reply::Changed(1)
}

/// Ends a session's write leases in one of its locked files, or in all of them.
pub(super) fn end_write_leases(tables: &mut Tables, session: SessionId, only: Option<InodeId>) {
    // The key of a write lease is the table byte, the session and the chunk.
    let chunk = |key: &[u8], _: &[u8]| ChunkId::from_raw(key::number_at(key, 9));
    for chunk in tables.rows.collect(&key::leases(session), &[], usize::MAX, chunk) {
        let Some(mut row) = tables.chunk(chunk) else { continue };
        let inode = row.inode;
        let is_locked = only.is_none_or(|only| only == inode) && tables.locks.holds(session, inode);
        if !is_locked {
            continue;
        }
        let Some(mut file) = tables.inode(inode) else { continue };
        if !row.is_uncommitted() {
            // The holder may have overwritten committed bytes, which other clients must not serve from their caches.
            file.content += 1;
            tables.put_inode(inode, &file);
            note_unfenced(tables, inode, chunk, row.granted);
        }
        lease::skip_version(&mut row);
        lease::end_with_session(tables, chunk, row, file.size);
    }
}

/// Records that a lock holder has lost a write lease of this version.
pub(crate) fn note_unfenced(tables: &mut Tables, inode: InodeId, chunk: ChunkId, version: ChunkVersion) {
    tables.locks.files.entry(inode).or_default().unfenced.insert(chunk, version);
    tables.rows.put(&key::lock_unfenced(inode, chunk), Number(version.raw().into()).encode().into());
}

/// Drops the records of a file's unfenced chunks. The leader has waited for them before it proposed the next lock.
fn forget_unfenced(tables: &mut Tables, inode: InodeId) {
    let Some(file) = tables.locks.files.get_mut(&inode) else { return };
    for chunk in std::mem::take(&mut file.unfenced).into_keys() {
        tables.rows.delete(&key::lock_unfenced(inode, chunk));
    }
}

/// Records that the client has fenced these files, in its request with the number `seq`.
pub(crate) fn acknowledge(tables: &mut Tables, session: SessionId, seq: u64, inodes: &[InodeId]) -> Reply {
    for &inode in inodes {
        if tables.locks.revoked.remove(&(session, inode)) {
            tables.rows.delete(&key::lock_revoked(session, inode));
            let fence = tables.locks.fences.entry(session).or_default();
            *fence = seq.max(*fence);
            tables.rows.put(&key::lock_fence(session), Number(*fence).encode().into());
        }
    }
    Reply::Done
}

/// Whether the client may have made this request without knowing of a revocation.
pub(crate) fn is_fenced(tables: &Tables, id: RequestId) -> bool {
    tables.locks.is_revoked(id.session)
        || tables.locks.fences.get(&id.session).is_some_and(|fence| id.seq < *fence)
}

/// Removes all lock state of a session that ends.
pub(crate) fn end_session(tables: &mut Tables, session: SessionId) {
    let held: Vec<InodeId> = tables.locks.held_by(session).collect();
    if !held.is_empty() {
        end_write_leases(tables, session, None);
    }
    for inode in held {
        remove(tables, inode, session);
    }
    let revoked: Vec<InodeId> = tables.locks.revoked(session).collect();
    // This deletes the records of the revocations. The fence that it sets is deleted next.
    acknowledge(tables, session, 0, &revoked);
    if tables.locks.fences.remove(&session).is_some() {
        tables.rows.delete(&key::lock_fence(session));
    }
}

/// Removes all lock state of an object that is deleted.
pub(crate) fn end_file(tables: &mut Tables, inode: InodeId) {
    let Some(holders) = tables.locks.file(inode).map(FileLocks::holders) else { return };
    forget_unfenced(tables, inode);
    for session in holders {
        remove(tables, inode, session);
    }
    tables.locks.files.remove(&inode);
}
