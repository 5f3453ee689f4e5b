//! Store errors, classified by how the caller reacts.

use std::io;
use std::path::PathBuf;

use mooseng_protocol::status::CallError;
use mooseng_types::{ChunkCause, ChunkVersion, ReplicaId};

/// Why a store operation failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// There is no copy, and the token does not allow creating one.
    #[error("{part}: no copy here")]
    NotFound {
        /// The copy or shard.
        part: ReplicaId,
    },
    /// The copy missed a lease and must not be used.
    #[error("{part}: the copy has version {have}, older than {need}")]
    Stale {
        /// The copy or shard.
        part: ReplicaId,
        /// The copy's version.
        have: ChunkVersion,
        /// The oldest acceptable version.
        need: ChunkVersion,
    },
    /// The shard belongs to a later layout of the chunk than the reader's.
    #[error("{part}: the shard has version {have} and belongs to another layout than version {need}")]
    OtherLayout {
        /// Which shard.
        part: ReplicaId,
        /// The shard's version.
        have: ChunkVersion,
        /// The version that the reader named.
        need: ChunkVersion,
    },
    /// The copy has seen a newer lease than the caller's, or is sealed.
    #[error("{part}: the copy has version {have}, the lease is of version {lease}")]
    Fenced {
        /// The copy or shard.
        part: ReplicaId,
        /// The copy's version.
        have: ChunkVersion,
        /// The version of the outdated lease.
        lease: ChunkVersion,
    },
    /// The server stopped while the copy was being written under this lease, and data may be lost. Only a later lease,
    /// whose holder repeats its unsynced writes, repairs the copy.
    #[error("{part}: the server stopped while it was written under version {version}")]
    Interrupted {
        /// The copy or shard.
        part: ReplicaId,
        /// The version of the lease.
        version: ChunkVersion,
    },
    /// The copy may have lost writes in a crash, and the caller required one that has not.
    #[error("{part}: the copy is in doubt since a crash")]
    InDoubt {
        /// The copy or shard.
        part: ReplicaId,
    },
    /// The disk is full up to its reserve.
    #[error("{part}: no space on the disk")]
    NoSpace {
        /// The copy or shard.
        part: ReplicaId,
    },
    /// The data was corrupted in transit.
    #[error("{part}: corrupted in transit, send it again")]
    DamagedOnTheWay {
        /// The copy or shard.
        part: ReplicaId,
    },
    /// The copy is damaged. It has been moved aside and reported lost.
    #[error("{part}: the copy is broken: {why}")]
    Broken {
        /// The copy or shard.
        part: ReplicaId,
        /// What is wrong with it.
        why: String,
    },
    /// The disk has failed and is out of service.
    #[error("{part}: the disk at {} has failed", path.display())]
    Disk {
        /// The copy or shard.
        part: ReplicaId,
        /// The disk's directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// All disks of the server are out of service.
    #[error("{part}: every disk of the server has failed")]
    NoDisk {
        /// The copy or shard.
        part: ReplicaId,
    },
    /// A transient condition; a retry may succeed.
    #[error("{part}: {why}")]
    Busy {
        /// The copy or shard.
        part: ReplicaId,
        /// The reason.
        why: &'static str,
    },
    /// A restore from quarantine would replace a copy that is at least as new.
    #[error("{part}: the copy here has version {have}, which is not older")]
    NotOlder {
        /// The copy or shard.
        part: ReplicaId,
        /// The version of the current copy.
        have: ChunkVersion,
    },
    /// No copy of this version is in quarantine.
    #[error("{part}: no copy of version {version} is in quarantine here")]
    NotKept {
        /// The copy or shard.
        part: ReplicaId,
        /// The version that was asked for.
        version: ChunkVersion,
    },
    /// The range is outside the chunk, or the request is otherwise invalid.
    #[error("{part}: {what}")]
    Invalid {
        /// The copy or shard.
        part: ReplicaId,
        /// What is wrong.
        what: &'static str,
    },
}

impl StoreError {
    /// Returns the cause to send to the caller; `None` for a request that no server would accept.
    fn cause(&self) -> Option<ChunkCause> {
        Some(match self {
            Self::NotFound { .. } => ChunkCause::NoCopy,
            Self::Stale { .. } | Self::OtherLayout { .. } => ChunkCause::Stale,
            Self::Fenced { .. } => ChunkCause::Fenced,
            Self::Interrupted { .. } => ChunkCause::Interrupted,
            Self::InDoubt { .. } => ChunkCause::InDoubt,
            Self::NoSpace { .. } => ChunkCause::Full,
            Self::DamagedOnTheWay { .. } => ChunkCause::Garbled,
            Self::Broken { .. } => ChunkCause::Damaged,
            Self::Disk { .. } | Self::NoDisk { .. } => ChunkCause::DiskFailed,
            Self::Busy { .. } => ChunkCause::Busy,
            Self::NotOlder { .. } | Self::NotKept { .. } | Self::Invalid { .. } => return None,
        })
    }
}

impl From<StoreError> for CallError {
    fn from(error: StoreError) -> Self {
        let message = error.to_string();
        match error.cause() {
            Some(cause) => Self::Chunk { server: None, cause, message },
            None => Self::Rejected { message },
        }
    }
}
