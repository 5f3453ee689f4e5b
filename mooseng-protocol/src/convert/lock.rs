//! Conversions of file locks.

use mooseng_types::SessionId;
use mooseng_types::lock::{Lock, LockKind, LockMode, LockOwner, LockRange};

use super::BadMessage;
use crate::pb;

impl From<Lock> for pb::Lock {
    fn from(Lock { owner, mode, range, pid }: Lock) -> Self {
        let kind = match owner.kind {
            LockKind::Flock => pb::LockKind::Flock,
            LockKind::Posix => pb::LockKind::Posix,
            LockKind::OpenFile => pb::LockKind::OpenFile,
        };
        Self {
            kind: kind.into(),
            owner: owner.id,
            exclusive: mode == LockMode::Exclusive,
            first: range.first(),
            last: range.last(),
            pid,
            session: owner.session.raw(),
        }
    }
}

impl pb::Lock {
    /// Returns the lock as one of this session.
    pub fn to_lock(&self, session: SessionId) -> Result<Lock, BadMessage> {
        let range = || LockRange::new(self.first, self.last).ok_or(BadMessage { field: "last" });
        let (kind, range) = match pb::LockKind::try_from(self.kind) {
            Ok(pb::LockKind::Flock) => (LockKind::Flock, LockRange::ALL),
            Ok(pb::LockKind::Posix) => (LockKind::Posix, range()?),
            Ok(pb::LockKind::OpenFile) => (LockKind::OpenFile, range()?),
            Err(_) => return Err(BadMessage { field: "kind" }),
        };
        let mode = if self.exclusive { LockMode::Exclusive } else { LockMode::Shared };
        Ok(Lock { owner: LockOwner { session, kind, id: self.owner }, mode, range, pid: self.pid })
    }
}
