//! File system errors, with one table that maps them to errno values and wire codes.

/// Why an operation was refused. The error is final, is the same on every replica, and means that nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FsError {
    /// No such object or entry.
    #[error("no such file or directory")]
    NotFound,
    /// The name is taken.
    #[error("file exists")]
    Exists,
    /// A directory was needed.
    #[error("not a directory")]
    NotDirectory,
    /// Anything but a directory was needed.
    #[error("is a directory")]
    IsDirectory,
    /// The directory has entries.
    #[error("directory not empty")]
    NotEmpty,
    /// A bad argument.
    #[error("invalid argument")]
    Invalid,
    /// The caller is not permitted to do this.
    #[error("operation not permitted")]
    NotPermitted,
    /// The permission bits forbid it.
    #[error("permission denied")]
    AccessDenied,
    /// A name above 255 bytes or a target above 4095.
    #[error("file name too long")]
    NameTooLong,
    /// Beyond the largest file.
    #[error("file too large")]
    FileTooLarge,
    /// No chunkserver has free space, or ids are exhausted.
    #[error("no space left on device")]
    NoSpace,
    /// A quota is used up.
    #[error("disk quota exceeded")]
    QuotaExceeded,
    /// Too many names for one object.
    #[error("too many links")]
    TooManyLinks,
    /// No such extended attribute.
    #[error("no such attribute")]
    NoAttribute,
    /// The extended attribute's value is too big.
    #[error("attribute value too large")]
    AttributeTooBig,
    /// The handle's object is gone.
    #[error("stale file handle")]
    Stale,
    /// The object is in use; a lease of another session is being recalled, try again shortly.
    #[error("busy: another client holds the lease")]
    LeaseHeld,
    /// The request's lease has ended or been replaced.
    #[error("the write lease is no longer held")]
    LeaseLost,
    /// The session is not known: it has expired.
    #[error("the session has expired")]
    SessionExpired,
    /// Not supported for this object.
    #[error("operation not supported")]
    NotSupported,
    /// No copy is readable, or a copy failed permanently.
    #[error("input/output error")]
    Io,
    /// The file system is mounted or exported read-only.
    #[error("read-only file system")]
    ReadOnly,
    /// The object is in use.
    #[error("in use")]
    InUse,
    /// Another owner holds a conflicting file lock.
    #[error("the file is locked")]
    WouldBlock,
    /// Waiting for a file lock would never end.
    #[error("waiting for the lock would deadlock")]
    Deadlock,
    /// A limit on file locks or on their waiters is reached.
    #[error("too many locks")]
    NoLocks,
    /// File locks of the session were revoked, and its client had not acknowledged that when it made the request.
    #[error("a lock of this client was revoked")]
    LocksRevoked,
    /// The object would change its directory quota, or is too large to rename in a shared directory; it must be copied.
    #[error(
        "the target has another quota, or the directory is too large to rename in a shared directory: copy it"
    )]
    CrossDevice,
}

/// Every error with its wire code (never reused) and errno.
const TABLE: &[(FsError, u32, i32)] = &[
    (FsError::NotFound, 1, 2),
    (FsError::Exists, 2, 17),
    (FsError::NotDirectory, 3, 20),
    (FsError::IsDirectory, 4, 21),
    (FsError::NotEmpty, 5, 39),
    (FsError::Invalid, 6, 22),
    (FsError::NotPermitted, 7, 1),
    (FsError::AccessDenied, 8, 13),
    (FsError::NameTooLong, 9, 36),
    (FsError::FileTooLarge, 10, 27),
    (FsError::NoSpace, 11, 28),
    (FsError::QuotaExceeded, 12, 122),
    (FsError::TooManyLinks, 13, 31),
    (FsError::NoAttribute, 14, 61),
    (FsError::AttributeTooBig, 15, 7),
    (FsError::Stale, 16, 116),
    (FsError::LeaseHeld, 17, 16),
    (FsError::LeaseLost, 18, 116),
    (FsError::SessionExpired, 19, 5),
    (FsError::NotSupported, 20, 95),
    (FsError::Io, 21, 5),
    (FsError::ReadOnly, 22, 30),
    (FsError::InUse, 23, 16),
    (FsError::CrossDevice, 24, 18),
    (FsError::WouldBlock, 40, 11),
    (FsError::Deadlock, 41, 35),
    (FsError::NoLocks, 42, 37),
    (FsError::LocksRevoked, 43, 5),
];

impl FsError {
    fn row(self) -> (FsError, u32, i32) {
        TABLE.iter().copied().find(|(error, ..)| *error == self).unwrap_or((FsError::Io, 21, 5))
    }

    /// The `errno` that a program sees (Linux numbers).
    #[must_use]
    pub fn errno(self) -> i32 {
        let (_, _, errno) = self.row();
        errno
    }

    /// Returns the code used on the wire and in stored replies.
    #[must_use]
    pub fn code(self) -> u32 {
        let (_, code, _) = self.row();
        code
    }

    /// Returns the error with this code; a code from a later release maps to [`FsError::Io`].
    #[must_use]
    pub fn from_code(code: u32) -> Self {
        TABLE.iter().find(|(_, known, _)| *known == code).map_or(FsError::Io, |(error, ..)| *error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_codes_round_trip_and_are_unique() {
        for (i, &(error, code, errno)) in TABLE.iter().enumerate() {
            assert_eq!(FsError::from_code(code), error);
            assert_eq!(error.code(), code);
            assert!(errno > 0);
            assert!(TABLE[..i].iter().all(|row| row.0 != error && row.1 != code));
        }
        assert_eq!(FsError::from_code(9999), FsError::Io);
    }
}
