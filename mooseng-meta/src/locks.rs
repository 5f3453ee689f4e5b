//! The file locks of a cell in memory. They mirror the rows of table `L`, so that no other command pays for a lookup.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use mooseng_types::lock::{Lock, LockTable};
use mooseng_types::{ChunkId, ChunkVersion, InodeId, SessionId};

use crate::codec::v1::row::{Number, RowValue as _};
use crate::codec::{CodecError, v1};
use crate::key;
use crate::overlay::Overlay;

/// The lock state of one file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FileLocks {
    /// The locks; none while the file is delegated.
    pub table: LockTable,
    /// The session whose client keeps the file's locks.
    pub delegate: Option<SessionId>,
    /// Chunks whose write lease was taken from a lock holder, with the version under which it may still try to write.
    pub unfenced: BTreeMap<ChunkId, ChunkVersion>,
}

/// How much a session, or a whole cell, holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LockUsage {
    /// Locks that the masters keep.
    pub locks: usize,
    /// Delegated files.
    pub delegations: usize,
}

/// All lock state of a cell.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Locks {
    pub(crate) files: BTreeMap<InodeId, FileLocks>,
    /// The number of a session's locks on a file; 0 stands for the delegation.
    pub(crate) lock_counts: BTreeMap<(SessionId, InodeId), usize>,
    usage: BTreeMap<SessionId, LockUsage>,
    /// Revocations that the session has not acknowledged.
    pub(crate) revoked: BTreeSet<(SessionId, InodeId)>,
    /// The request number of each session's last acknowledgement of a revocation. Requests with lower numbers are
    /// refused.
    pub(crate) fences: BTreeMap<SessionId, u64>,
}

fn of_session(session: SessionId) -> std::ops::RangeInclusive<(SessionId, InodeId)> {
    (session, InodeId::from_raw(0))..=(session, InodeId::from_raw(u64::MAX))
}

/// Decodes the row of a session's locks on a file. An empty list means that the file's locks are delegated to the
/// session.
fn decode_holding(session: SessionId, value: &[u8]) -> Result<Vec<Lock>, CodecError> {
    let mut r = v1::open(value)?;
    let locks = r.list(|r| r.lock(session))?;
    r.finish(locks)
}

impl Locks {
    /// Reads the rows. Returns the key of a row that cannot be decoded, with the error.
    pub(crate) fn load(rows: &Overlay) -> Result<Self, (String, CodecError)> {
        let mut locks = Self::default();
        let loaded = rows.collect(key::LOCKS, &[], usize::MAX, |key, value| (key.to_vec(), value.to_vec()));
        for (key, value) in loaded {
            locks.load_row(&key, &value).map_err(|error| (key.escape_ascii().to_string(), error))?;
        }
        Ok(locks)
    }

    fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), CodecError> {
        // A key is `L`, the letter of its table, and one or two ids of 8 bytes. The `key` module lists the tables.
        let first = key::number_at(key, 2);
        let second = key::number_at(key, 10);
        match (key.get(1), key.len()) {
            (Some(b'h'), 18) => {
                let inode = InodeId::from_raw(first);
                let session = SessionId::from_raw(second);
                let held = decode_holding(session, value)?;
                let file = self.files.entry(inode).or_default();
                file.delegate = file.delegate.or(held.is_empty().then_some(session));
                for lock in &held {
                    file.table.set(*lock);
                }
                self.count(session, inode, Some(held.len()));
            }
            (Some(b'u'), 18) => {
                let version =
                    u32::try_from(Number::decode(value)?.0).map_err(|_| CodecError::Value("number"))?;
                let file = self.files.entry(InodeId::from_raw(first)).or_default();
                file.unfenced.insert(ChunkId::from_raw(second), ChunkVersion::from_raw(version));
            }
            (Some(b'r'), 18) => {
                self.revoked.insert((SessionId::from_raw(first), InodeId::from_raw(second)));
            }
            (Some(b'f'), 10) => {
                self.fences.insert(SessionId::from_raw(first), Number::decode(value)?.0);
            }
            _ => return Err(CodecError::Value("key")),
        }
        Ok(())
    }

    /// Records how many locks a session has on a file: `None` for nothing, 0 for the delegation.
    pub(crate) fn count(&mut self, session: SessionId, inode: InodeId, new: Option<usize>) {
        let old = match new {
            Some(count) => self.lock_counts.insert((session, inode), count),
            None => self.lock_counts.remove(&(session, inode)),
        };
        let usage = self.usage.entry(session).or_default();
        usage.locks = usage.locks + new.unwrap_or(0) - old.unwrap_or(0);
        usage.delegations = usage.delegations + usize::from(new == Some(0)) - usize::from(old == Some(0));
        if *usage == LockUsage::default() {
            self.usage.remove(&session);
        }
    }

    /// Returns the state of a file, if it has any.
    #[must_use]
    pub fn file(&self, inode: InodeId) -> Option<&FileLocks> {
        self.files.get(&inode)
    }

    /// Returns the files with a higher number than `after`, in order.
    pub fn files_after(&self, after: InodeId) -> impl Iterator<Item = (InodeId, &FileLocks)> {
        self.files.range((Bound::Excluded(after), Bound::Unbounded)).map(|(inode, file)| (*inode, file))
    }

    /// Returns the session to which a file is delegated.
    #[must_use]
    pub fn delegate(&self, inode: InodeId) -> Option<SessionId> {
        self.file(inode)?.delegate
    }

    /// Whether the session has locks on the file, or its delegation.
    #[must_use]
    pub fn holds(&self, session: SessionId, inode: InodeId) -> bool {
        self.lock_counts.contains_key(&(session, inode))
    }

    /// Returns the files for which [`Locks::holds`] is true.
    pub fn held_by(&self, session: SessionId) -> impl Iterator<Item = InodeId> {
        self.lock_counts.range(of_session(session)).map(|((_, inode), _)| *inode)
    }

    /// Returns how much a session holds.
    #[must_use]
    pub fn usage(&self, session: SessionId) -> LockUsage {
        self.usage.get(&session).copied().unwrap_or_default()
    }

    /// Returns how much all sessions hold.
    #[must_use]
    pub fn total(&self) -> LockUsage {
        self.usage.values().fold(LockUsage::default(), |sum, usage| LockUsage {
            locks: sum.locks + usage.locks,
            delegations: sum.delegations + usage.delegations,
        })
    }

    /// Returns the files whose revocation the session has not acknowledged.
    pub fn revoked(&self, session: SessionId) -> impl Iterator<Item = InodeId> {
        self.revoked.range(of_session(session)).map(|(_, inode)| *inode)
    }

    /// Whether the session has yet to acknowledge a revocation.
    #[must_use]
    pub fn is_revoked(&self, session: SessionId) -> bool {
        self.revoked(session).next().is_some()
    }
}

impl FileLocks {
    /// Returns the sessions that have locks on the file, or its delegation.
    #[must_use]
    pub fn holders(&self) -> BTreeSet<SessionId> {
        self.table.owners().map(|owner| owner.session).chain(self.delegate).collect()
    }
}
