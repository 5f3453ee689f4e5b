//! The chunk row: position in the file, versions, lease and layout.

use mooseng_types::{
    ByteRanges, CHUNK_SIZE, ChunkId, ChunkIndex, ChunkVersion, InodeId, PATCH_RANGES_MAX, SessionId,
};

use crate::layout::Layout;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::Below;

/// [`ChunkRow::valid_length`] of a chunk whose bytes are all valid.
pub(crate) const FULL_LENGTH: u32 = CHUNK_SIZE as u32;

/// The chunk underneath a patch (see docs/design/patches.md).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PatchBase {
    /// The erasure-coded or shared chunk. A shared one may be a patch itself.
    pub chunk: ChunkId,
    /// The byte ranges stored in the patch; all other bytes are underneath it.
    pub patched: ByteRanges,
}

/// The open tail of a file: a chunk whose copies may have synced bytes beyond its valid length.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct Tail {
    /// The chunk.
    pub chunk: ChunkId,
    /// The session that has opened it. Its lease may have ended since.
    pub writer: SessionId,
    /// The index of the log entry that has opened it.
    pub opened: u64,
}

/// The masters' record of a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkRow {
    /// The file it belongs to.
    pub inode: InodeId,
    /// The chunk's index in the file.
    pub index: ChunkIndex,
    /// The last version whose bytes are part of the file, or 0 if none. A copy with a lower version is stale.
    pub committed: ChunkVersion,
    /// The last version issued with a lease.
    pub granted: ChunkVersion,
    /// The session that holds the write lease.
    pub lease: Option<SessionId>,
    /// The servers that store its copies or shards.
    pub layout: Layout,
    /// Bytes from this offset on read as zero, regardless of what a copy holds.
    pub valid_length: u32,
    /// Whether a writer's session ended while it held the lease, so that its writes may have reached only some copies.
    /// All readers must then read the same copy.
    pub differs: bool,
    /// Set if this chunk is a patch: replicated data that overlays an immutable chunk with later writes.
    pub below: Option<PatchBase>,
    /// The blocks that are known to hold no data. Those of a committed patch apply to the underlying chunk too.
    pub holes: ByteRanges,
}

/// Returns the total length of the ranges.
pub(crate) fn bytes(ranges: &ByteRanges) -> u64 {
    ranges.iter().map(|range| u64::from(range.end - range.start)).sum()
}

impl ChunkRow {
    /// Whether the chunk has never been committed.
    #[must_use]
    pub fn is_uncommitted(&self) -> bool {
        self.committed.raw() == 0
    }

    /// Whether all good copies are identical and stable: nothing was written since the last commit, and no lease is
    /// held.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.lease.is_none() && !self.differs && self.committed == self.granted
    }

    /// Whether the patch has reached its range limit. It must be merged before further writes.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.below.as_ref().is_some_and(|below| below.patched.len() >= PATCH_RANGES_MAX)
    }

    /// Returns the lease holder, unless that is `requester`.
    #[must_use]
    pub fn held_by_another(&self, requester: Option<SessionId>) -> Option<SessionId> {
        self.lease.filter(|holder| Some(*holder) != requester)
    }

    /// Returns the number of the chunk's bytes before `file_size`.
    pub(crate) fn inside(&self, file_size: u64) -> u32 {
        let inside = file_size.saturating_sub(self.index.start()).min(CHUNK_SIZE);
        u32::try_from(inside).unwrap_or(FULL_LENGTH)
    }

    /// Commits the bytes before `file_size`; any further bytes in the copies are not part of the file. For a patch,
    /// adds the `written` ranges to it.
    pub(crate) fn commit(&mut self, version: ChunkVersion, file_size: u64, written: &ByteRanges) {
        self.committed = version;
        self.valid_length = self.inside(file_size);
        if let Some(below) = &mut self.below {
            below.patched.extend(written.iter().cloned());
            below.patched.remove(self.valid_length..u32::MAX);
        }
    }

    /// Limits the valid bytes to those before `file_size`, since copy data beyond it was never part of the file. An
    /// uncommitted chunk has no valid bytes.
    pub(crate) fn invalidate_beyond(&mut self, file_size: u64) {
        let inside = if self.is_uncommitted() { 0 } else { self.inside(file_size) };
        self.valid_length = self.valid_length.min(inside);
        if let Some(below) = &mut self.below {
            below.patched.remove(self.valid_length..u32::MAX);
        }
    }
}
