//! File locks, their delegation to a client, and their revocation.
//!
//! The leader orders the waiters. These functions only ensure that no two conflicting locks are held.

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
fn change(t: &mut Tables, inode: InodeId, session: SessionId, with: impl FnOnce(&mut FileLocks)) {
    let file = t.locks.files.entry(inode).or_default();
    with(file);
    let held: Vec<Lock> = file.table.of_session(session).collect();
    let holds = !held.is_empty() || file.delegate == Some(session);
    if *file == FileLocks::default() {
        t.locks.files.remove(&inode);
    }
    if holds {
        let mut w = Writer::new(FORMAT, 2 + 32 * held.len());
        w.list(&held, Writer::lock);
        t.rows.put(&key::lock_holding(inode, session), w.finish().into());
    } else if t.locks.holds(session, inode) {
        t.rows.delete(&key::lock_holding(inode, session));
    }
    t.locks.count(session, inode, holds.then_some(held.len()));
}

/// Removes a session's locks on a file, or its delegation.
fn remove(t: &mut Tables, inode: InodeId, session: SessionId) {
    change(t, inode, session, |file| {
        file.table.remove_session(session);
        file.delegate.take_if(|delegate| *delegate == session);
    });
}

/// Sets a lock, or with `unlock` removes its range.
pub(crate) fn set(t: &mut Tables, inode: InodeId, lock: Lock, unlock: bool) -> Result<Reply, FsError> {
    let Lock { owner, range, mode, .. } = lock;
    let empty = FileLocks::default();
    t.need_session(owner.session)?;
    let file = t.locks.file(inode).unwrap_or(&empty);
    if file.delegate == Some(owner.session) {
        return Ok(Reply::Delegated);
    }
    if !unlock {
        t.need(inode)?;
        if file.delegate.is_some() || file.table.conflict(&lock).is_some() {
            return Err(FsError::WouldBlock);
        }
    }
    if let Ok(growth @ 1..) = usize::try_from(file.table.growth(owner, range, (!unlock).then_some(mode))) {
        let here = file.table.of_session(owner.session).count();
        if here + growth > FILE_LOCKS_MAX || t.locks.usage(owner.session).locks + growth > LOCKS_MAX {
            return Err(FsError::NoLocks);
        }
    }

    if unlock {
        change(t, inode, owner.session, |file| file.table.unlock(owner, range));
    } else {
        forget_unfenced(t, inode);
        change(t, inode, owner.session, |file| file.table.set(lock));
    }
    Ok(Reply::Done)
}

/// Delegates a file on which no other session holds anything. The client knows the locks that it has there.
pub(crate) fn delegate(t: &mut Tables, inode: InodeId, session: SessionId) -> Result<Reply, FsError> {
    t.need_session(session)?;
    t.need(inode)?;
    if t.locks.file(inode).is_some_and(|file| file.holders().iter().any(|holder| *holder != session)) {
        return Err(FsError::WouldBlock);
    }

    forget_unfenced(t, inode);
    change(t, inode, session, |file| (file.table, file.delegate) = (LockTable::default(), Some(session)));
    Ok(Reply::Delegated)
}

/// Ends delegations, and takes over their locks. The session's limit does not apply, because programs hold them already.
pub(crate) fn take_back(t: &mut Tables, session: SessionId, files: &[(InodeId, Vec<Lock>)]) -> Reply {
    for (inode, locks) in files {
        if t.locks.delegate(*inode) == Some(session) {
            let table = locks.iter().copied().collect();
            change(t, *inode, session, |file| (file.table, file.delegate) = (table, None));
        }
    }
    Reply::Done
}

/// Revokes what a session holds on a file, and fences the session. Without `force`, one that is not lapsed keeps it.
pub(crate) fn revoke(t: &mut Tables, inode: InodeId, session: SessionId, force: bool) -> Reply {
    if !t.locks.holds(session, inode) || !(force || t.lapsed.contains_key(&session)) {
        return Reply::Changed(0);
    }
    end_write_leases(t, session, Some(inode));
    remove(t, inode, session);
    t.locks.revoked.insert((session, inode));
    t.rows.put(&key::lock_revoked(session, inode), Bytes::from_static(&[1]));
    Reply::Changed(1)
}

/// Ends a session's write leases in one of its locked files, or in all of them.
pub(super) fn end_write_leases(t: &mut Tables, session: SessionId, only: Option<InodeId>) {
    let chunk = |key: &[u8], _: &[u8]| ChunkId::from_raw(key::number_at(key, 9));
    for chunk in t.rows.collect(&key::leases(session), &[], usize::MAX, chunk) {
        let Some(mut row) = t.chunk(chunk) else { continue };
        let inode = row.inode;
        let is_locked = only.is_none_or(|only| only == inode) && t.locks.holds(session, inode);
        let Some(mut file) = t.inode(inode).filter(|_| is_locked) else { continue };
        if !row.is_uncommitted() {
            // The holder may have overwritten committed bytes, which other clients must not serve from their caches.
            file.content += 1;
            t.put_inode(inode, &file);
            note_unfenced(t, inode, chunk, row.granted);
        }
        lease::skip_version(&mut row);
        lease::end_with_session(t, chunk, row, file.size);
    }
}

/// Records that a lock holder has lost a write lease of this version.
pub(crate) fn note_unfenced(t: &mut Tables, inode: InodeId, chunk: ChunkId, version: ChunkVersion) {
    t.locks.files.entry(inode).or_default().unfenced.insert(chunk, version);
    t.rows.put(&key::lock_unfenced(inode, chunk), Number(version.raw().into()).encode().into());
}

/// Drops those records. The leader has waited for the chunks before it proposed the next lock.
fn forget_unfenced(t: &mut Tables, inode: InodeId) {
    let Some(file) = t.locks.files.get_mut(&inode) else { return };
    for chunk in std::mem::take(&mut file.unfenced).into_keys() {
        t.rows.delete(&key::lock_unfenced(inode, chunk));
    }
}

/// Records that the client has fenced these files, in its request with the number `seq`.
pub(crate) fn acknowledge(t: &mut Tables, session: SessionId, seq: u64, inodes: &[InodeId]) -> Reply {
    for &inode in inodes {
        if t.locks.revoked.remove(&(session, inode)) {
            t.rows.delete(&key::lock_revoked(session, inode));
            let fence = t.locks.fences.entry(session).or_default();
            *fence = seq.max(*fence);
            t.rows.put(&key::lock_fence(session), Number(*fence).encode().into());
        }
    }
    Reply::Done
}

/// Whether the client may have made this request without knowing of a revocation.
pub(crate) fn is_fenced(t: &Tables, id: RequestId) -> bool {
    t.locks.is_revoked(id.session) || t.locks.fences.get(&id.session).is_some_and(|fence| id.seq < *fence)
}

/// Removes all lock state of a session that ends.
pub(crate) fn end_session(t: &mut Tables, session: SessionId) {
    let held: Vec<InodeId> = t.locks.held_by(session).collect();
    if !held.is_empty() {
        end_write_leases(t, session, None);
    }
    for inode in held {
        remove(t, inode, session);
    }
    let revoked: Vec<InodeId> = t.locks.revoked(session).collect();
    acknowledge(t, session, 0, &revoked);
    if t.locks.fences.remove(&session).is_some() {
        t.rows.delete(&key::lock_fence(session));
    }
}

/// Removes all lock state of an object that is deleted.
pub(crate) fn end_file(t: &mut Tables, inode: InodeId) {
    let Some(holders) = t.locks.file(inode).map(FileLocks::holders) else { return };
    forget_unfenced(t, inode);
    for session in holders {
        remove(t, inode, session);
    }
    t.locks.files.remove(&inode);
}
