//! Pins: the claims of open snapshots on the chunks that their subscribers have yet to fetch.
//!
//! Taking a snapshot, the *cut*, writes no pin. An extent (a file's data at one chunk index) is pinned *implicitly* if
//! it changed between the subscriber's previous snapshot and the cut, and not since. A row is written only when the
//! extent changes again, or its pin is released.

use mooseng_types::{ChunkId, ChunkIndex, ChunkVersion, InodeId};

use crate::chunk::{ChunkRow, PatchBase};
use crate::lease_conflict::LeaseConflict;
use crate::snapshot::ContentTag;

/// The maximum number of extents in one [`crate::PinCommand::Unpin`], and of rows that one sweep removes.
pub const UNPIN_MAX: usize = 1024;

/// The stored form of an extent at a cut. Servers and versions are those of the chunks' rows, which repair may change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PinnedExtent {
    /// The chunk or patch.
    pub chunk: ChunkId,
    /// The extent's valid length. A truncation may since have lowered that of the chunk.
    pub valid_length: u32,
    /// For a patch, the chunk underneath it and that chunk's valid length.
    pub below: Option<(PatchBase, u32)>,
}

impl PinnedExtent {
    /// Returns the chunk's row with the length and ranges of the cut.
    #[must_use]
    pub fn apply_to(&self, row: ChunkRow) -> ChunkRow {
        let below = self.below.as_ref().map(|(below, _)| below.clone());
        ChunkRow { valid_length: self.valid_length, below, ..row }
    }
}

/// The row of an extent in a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Pin {
    /// The subscriber has the data.
    Released,
    /// The file's chunk still holds the bytes, although its row or its tag has changed.
    Shared(PinnedExtent),
    /// A detached chunk holds the bytes.
    Preserved(PinnedExtent),
}

/// A copy of a pinned extent that a chunkserver is making.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PendingClone {
    /// The new, detached chunk.
    pub chunk: ChunkId,
    /// The extent's tag when the clone began. If it changes, the clone is worthless.
    pub tag: ContentTag,
    /// The bytes to copy.
    pub length: u32,
}

/// A write lease under which the visible data of a file may change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CutBlocker {
    /// The lease.
    pub lease: LeaseConflict,
    /// Its chunk.
    pub chunk: ChunkId,
    /// Its version.
    pub version: ChunkVersion,
}

/// A position in a file.
pub type ExtentId = (InodeId, ChunkIndex);
