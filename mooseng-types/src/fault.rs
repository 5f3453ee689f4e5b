//! Causes of chunkserver request failures, classified by how the caller should react.

/// Why a chunkserver failed a request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChunkCause {
    /// The server has no copy, and the token does not allow creating one.
    #[error("no copy here")]
    NoCopy,
    /// The copy missed a lease and must not be used.
    #[error("the copy missed a write lease")]
    Stale,
    /// The copy has seen a newer lease than the caller's.
    #[error("the copy has seen a newer write lease")]
    Fenced,
    /// The server stopped during a write to the copy; unsynced data may be lost.
    #[error("the server stopped while the copy was written")]
    Interrupted,
    /// No disk has free space.
    #[error("no space on the server's disks")]
    Full,
    /// A transient condition; a retry may succeed.
    #[error("the server is busy")]
    Busy,
    /// Its copy is damaged; it has been moved aside and reported lost.
    #[error("the copy is damaged")]
    Damaged,
    /// The disk of its copy is out of use.
    #[error("the copy's disk has failed")]
    DiskFailed,
    /// The token has expired; the masters issue a new one.
    #[error("the chunk token has expired")]
    TokenExpired,
    /// The token is forged, or for something else.
    #[error("the chunk token does not allow this")]
    TokenInvalid,
    /// The bytes that arrived are not those that were sent.
    #[error("the data was corrupted in transit")]
    Garbled,
    /// The connection to the server failed or broke.
    #[error("the server was not reached")]
    Unreachable,
    /// The server did not reply in time.
    #[error("the server did not reply in time")]
    Silent,
    /// The server is shutting down cleanly.
    #[error("the server is stopping")]
    Stopping,
    /// The copy may lack data written before a crash, and the request excludes such copies.
    #[error("the copy is in doubt since a crash")]
    InDoubt,
}

/// Every cause with its number on the wire, never reused.
const TABLE: &[(ChunkCause, i32)] = &[
    (ChunkCause::NoCopy, 1),
    (ChunkCause::Stale, 2),
    (ChunkCause::Fenced, 3),
    (ChunkCause::Interrupted, 4),
    (ChunkCause::Full, 5),
    (ChunkCause::Busy, 6),
    (ChunkCause::Damaged, 7),
    (ChunkCause::DiskFailed, 8),
    (ChunkCause::TokenExpired, 9),
    (ChunkCause::TokenInvalid, 10),
    (ChunkCause::Garbled, 11),
    (ChunkCause::Unreachable, 12),
    (ChunkCause::Silent, 13),
    (ChunkCause::Stopping, 14),
    (ChunkCause::InDoubt, 15),
];

impl ChunkCause {
    /// The number on the wire.
    #[must_use]
    pub fn code(self) -> i32 {
        TABLE.iter().find(|(cause, _)| *cause == self).map_or(0, |(_, code)| *code)
    }

    /// Returns the cause with this code. A code from a later release maps to [`ChunkCause::Busy`], so the caller
    /// retries.
    #[must_use]
    pub fn from_code(code: i32) -> Self {
        TABLE.iter().find(|(_, known)| *known == code).map_or(Self::Busy, |(cause, _)| *cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_codes_round_trip_and_are_unique() {
        for (i, &(cause, code)) in TABLE.iter().enumerate() {
            assert_eq!(ChunkCause::from_code(code), cause);
            assert_eq!(cause.code(), code);
            assert!(code > 0 && TABLE[..i].iter().all(|row| row.0 != cause && row.1 != code));
        }
        assert_eq!(ChunkCause::from_code(9999), ChunkCause::Busy);
    }
}
