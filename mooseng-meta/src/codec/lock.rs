//! Encoding of file locks, for entries and rows. Both store the session separately.

use mooseng_types::SessionId;
use mooseng_types::lock::{Lock, LockKind, LockMode, LockOwner, LockRange};

use super::{CodecError, Reader, Writer};

impl Writer {
    pub(crate) fn lock(&mut self, lock: Lock) {
        self.u8(match lock.owner.kind {
            LockKind::Flock => 0,
            LockKind::Posix => 1,
            LockKind::OpenFile => 2,
        });
        self.var(lock.owner.id);
        self.u8(u8::from(lock.mode == LockMode::Exclusive));
        self.var(lock.range.first());
        self.var(lock.range.last());
        self.var(lock.pid.into());
    }
}

impl Reader<'_> {
    pub(crate) fn lock(&mut self, session: SessionId) -> Result<Lock, CodecError> {
        let kind = match self.u8()? {
            0 => LockKind::Flock,
            1 => LockKind::Posix,
            2 => LockKind::OpenFile,
            _ => return Err(CodecError::Value("lock kind")),
        };
        let owner = LockOwner { session, kind, id: self.var()? };
        let mode = if self.bool()? { LockMode::Exclusive } else { LockMode::Shared };
        let first = self.var()?;
        let last = self.var()?;
        // `LockRange::new` cuts off an end that is too high. Such an end is not canonical, so it is refused.
        let range = LockRange::new(first, last).filter(|range| range.last() == last);
        Ok(Lock { owner, mode, range: range.ok_or(CodecError::Value("range"))?, pid: self.narrow()? })
    }
}
