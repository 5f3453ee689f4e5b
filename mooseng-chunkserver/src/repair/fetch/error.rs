//! The errors of a fetch, and how they are reported to the leader.

use mooseng_protocol::status::CallError;
use mooseng_types::ChunkCause;

use crate::copy_events::FetchReason;
use crate::store::StoreError;

/// Why a copy was not fetched.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FetchError {
    /// The local store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The source failed the read.
    #[error("from {address}")]
    Source {
        /// The source's address.
        address: String,
        /// The source's error, or the transport error.
        source: CallError,
    },
    /// The source has another version, so the result would mix versions.
    #[error("the source has version {found}, expected {wanted}")]
    Version {
        /// The version at the source.
        found: u32,
        /// The version in the command.
        wanted: u32,
    },
    /// The source sent less data than its copy's length.
    #[error("the source sent fewer bytes than its copy holds")]
    Short,
    /// The command is invalid.
    #[error("the command has an invalid erasure code or shard list")]
    Code,
}

impl FetchError {
    /// Returns the reason to report to the leader.
    pub(super) fn reason(&self) -> FetchReason {
        match self {
            Self::Store(StoreError::NoSpace { .. }) => FetchReason::NoSpace,
            Self::Version { found, wanted } if found < wanted => FetchReason::Older,
            Self::Store(_) | Self::Version { .. } | Self::Short | Self::Code => FetchReason::Other,
            Self::Source { source, .. } => match source {
                CallError::Transport(_) => FetchReason::Unreachable,
                CallError::Chunk { cause, .. } => match cause {
                    ChunkCause::Damaged => FetchReason::Damaged,
                    ChunkCause::Stale => FetchReason::Older,
                    ChunkCause::Stopping | ChunkCause::Silent | ChunkCause::Unreachable => {
                        FetchReason::Unreachable
                    }
                    _ => FetchReason::Other,
                },
                _ => FetchReason::Other,
            },
        }
    }
}
