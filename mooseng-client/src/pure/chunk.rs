//! Chunk types shared by the pure logic ([`crate::pure::file`]) and the runtime: copy locations, lease grants, commits and
//! chain errors. The wire format has its own types.

use std::io::ErrorKind;
use std::sync::Arc;

use bytes::Bytes;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_types::{
    Attr, ByteRanges, ChunkCause, ChunkId, ChunkIndex, ChunkVersion, Code, FsError, ServerId, TimeNs,
};

#[doc(hidden)]
#[expect(deprecated, reason = "released names")]
pub use crate::compat::aliases::{Below, GrantedParts};

/// The maximum size of one chunkserver request, and the boundary at which buffered extents are split.
pub(crate) const PIECE_SIZE: u64 = 1 << 20;

/// A chunkserver and its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    /// The server id.
    pub server: ServerId,
    /// "host:port".
    pub address: String,
}

/// Identifies a chunk in requests to its servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkRef {
    /// The chunk id.
    pub chunk: ChunkId,
    /// The version of the lease; for a reader, the oldest acceptable version.
    pub version: ChunkVersion,
    /// The capability.
    pub token: Bytes,
}

impl ChunkRef {
    /// Returns a key unique to the grant. The version alone is not enough, because every chunk starts with the same
    /// one.
    pub(crate) fn identity(&self) -> (ChunkId, ChunkVersion) {
        (self.chunk, self.version)
    }
}

/// A write lease as used in requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The chunk and the lease's version.
    pub chunk: ChunkRef,
    /// The chain, in order. For an erasure-coded chunk, the server of each shard in shard order; one without an address
    /// is no longer written.
    pub servers: Vec<Placement>,
    /// Set if the chunk is written as shards; `None` for full copies.
    pub parts: Option<GrantedShards>,
}

/// The parameters for writing a chunk's shards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GrantedShards {
    /// Their code.
    pub code: Code,
    /// The capability for each.
    pub tokens: Vec<Bytes>,
}

impl Grant {
    /// Returns the code of an erasure-coded chunk.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        self.parts.as_ref().map(|parts| parts.code)
    }

    /// Returns the servers that are still written, with their positions.
    pub fn reachable(&self) -> impl Iterator<Item = (usize, &Placement)> {
        self.servers.iter().enumerate().filter(|(_, at)| !at.address.is_empty())
    }
}

/// A write lease as granted by the masters.
#[derive(Debug, Clone)]
pub struct Granted<A = Attr> {
    /// The data needed for requests.
    pub grant: Grant,
    /// If below the chunk size, every copy must be truncated to this length before any write.
    pub valid_length: u64,
    /// The file's content so far, to be written first.
    pub inline: Option<Bytes>,
    /// No copy exists yet.
    pub fresh: bool,
    /// The file's attributes as of the grant.
    pub attr: Option<A>,
    /// Set if the chunk is a patch.
    pub below: Option<PatchBase>,
}

/// The chunk beneath a patch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PatchBase {
    /// The erasure-coded or shared chunk. It may be a patch too.
    pub chunk: Arc<Located>,
    /// The ranges stored in the patch; all others are beneath it.
    pub patched: ByteRanges,
}

/// A chunk's location and read token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Located {
    /// The chunk's index in the file.
    pub index: ChunkIndex,
    /// Its id, version and token.
    pub chunk: ChunkRef,
    /// From here on the chunk reads as zero, whatever a copy holds.
    pub valid_length: u64,
    /// Its servers, in order of preference.
    pub servers: Vec<Placement>,
    /// The number of leading servers that are nearer than the rest; 0 if none is.
    pub nearest: usize,
    /// Whether the copies may differ, so that servers must be tried strictly in order.
    pub differs: bool,
    /// The code if the servers hold shards, in shard order; `None` for full copies.
    pub code: Option<Code>,
    /// Set if the chunk is a patch.
    pub below: Option<PatchBase>,
}

impl Located {
    /// Returns this chunk and those beneath it.
    pub(crate) fn stack(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |layer| layer.below.as_ref().map(|below| &*below.chunk))
    }

    /// Whether a chunk is this one, or lies beneath it.
    pub(crate) fn includes(&self, chunk: ChunkId) -> bool {
        self.stack().any(|layer| layer.chunk.chunk == chunk)
    }
}

/// The result of opening or locating a file.
#[derive(Debug, Clone)]
pub struct Opened<A = Attr> {
    /// Its attributes.
    pub attr: A,
    /// The content of an inline file.
    pub inline: Option<Bytes>,
}

/// A chunk in a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitChunk {
    /// The chunk's index in the file.
    pub index: ChunkIndex,
    /// The chunk id.
    pub chunk: ChunkId,
    /// The version that its copies have adopted.
    pub version: ChunkVersion,
    /// For a patch, the ranges written since the last commit.
    pub written: ByteRanges,
}

/// A commit of what has been written.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Commit {
    /// The file is at least this long.
    pub size_at_least: u64,
    /// When it was written; `None` for the time of the commit.
    pub mtime: Option<TimeNs>,
    /// The chunks that were written.
    pub chunks: Vec<CommitChunk>,
    /// The leases end with the commit.
    pub release: bool,
}

/// Why a chain failed a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    /// The server at fault; `None` for the first of the chain.
    pub server: Option<ServerId>,
    /// The cause.
    pub cause: ChunkCause,
}

impl Fault {
    /// Classifies an error. The timeouts between servers are well below the client's, so a client timeout is attributed
    /// to the server that was called.
    #[must_use]
    pub fn of(error: &CallError) -> Self {
        let (server, cause) = match error {
            CallError::Chunk { server, cause, .. } => (*server, *cause),
            CallError::Transport(TransportError::TimedOut { .. }) => (None, ChunkCause::Silent),
            // The machine or the route to it is down.
            CallError::Transport(TransportError::Io { source, .. })
                if source.kind() == ErrorKind::TimedOut =>
            {
                (None, ChunkCause::Silent)
            }
            CallError::Transport(_) => (None, ChunkCause::Unreachable),
            CallError::Refused(FsError::NoSpace) => (None, ChunkCause::Full),
            CallError::Refused(_) | CallError::Rejected { .. } => (None, ChunkCause::TokenInvalid),
            // No server is at fault, so none leaves the chain. The writer turns to the masters.
            CallError::Denied { .. } => (None, ChunkCause::TokenInvalid),
            _ => (None, ChunkCause::Busy),
        };
        Self { server, cause }
    }

    /// Attributes the fault to `server` unless it already names one.
    #[must_use]
    pub fn or_of(self, server: ServerId) -> Self {
        Self { server: self.server.or(Some(server)), ..self }
    }
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.server {
            Some(server) => write!(f, "{server}: {}", self.cause),
            None => write!(f, "the first server of the chain: {}", self.cause),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_names_reported_server_or_else_the_called_one() {
        let third = Some(ServerId::from_raw(3));
        let named = CallError::Chunk { server: third, cause: ChunkCause::Full, message: String::new() };
        assert_eq!(Fault::of(&named), Fault { server: third, cause: ChunkCause::Full });
        let silent = TransportError::TimedOut { peer: "s1".into(), deadline_ms: 1 };
        assert_eq!(Fault::of(&silent.into()), Fault { server: None, cause: ChunkCause::Silent });
        let gone = TransportError::Closed { peer: "s1".into() };
        assert_eq!(Fault::of(&gone.into()).cause, ChunkCause::Unreachable);
    }
}
