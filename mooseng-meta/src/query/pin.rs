//! Queries on pins, clones and the leases that prevent a cut.

use mooseng_types::ChunkId;

use crate::chunk::ChunkRow;
use crate::codec::v1::row::decode;
use crate::key;
use crate::lease_conflict::LeaseConflict;
use crate::pin::{CutBlocker, ExtentId, PendingClone, PinnedExtent};
use crate::snapshot::{ContentTag, SnapshotId};
use crate::state::MetaState;

impl MetaState {
    /// Returns the tag of a committed chunk's bytes.
    #[must_use]
    pub fn content_tag(&self, chunk: ChunkId, row: &ChunkRow) -> ContentTag {
        self.tables.content_tag(chunk, row)
    }

    /// Returns up to `limit` leases that prevent a cut: those on committed chunks and on patches.
    #[must_use]
    pub fn cut_blockers(&self, limit: usize) -> Vec<CutBlocker> {
        let blocker = |(chunk, row): (ChunkId, ChunkRow)| {
            Some(CutBlocker { lease: LeaseConflict::of(&row, None)?, chunk, version: row.granted })
        };
        self.tables.leases_blocking_cut(limit).into_iter().filter_map(blocker).collect()
    }

    /// Returns where the bytes of an extent are as of a snapshot, or `None` if it is not open or they are gone.
    #[must_use]
    pub fn pinned_extent(&self, snapshot: SnapshotId, at: ExtentId) -> Option<PinnedExtent> {
        self.snapshots().is_open(snapshot).then(|| self.tables.pinned_extent(snapshot, at)).flatten()
    }

    /// Returns the chunks of a pinned extent, the highest first, as they were at the cut. Without a snapshot, they must
    /// still be in their file.
    #[must_use]
    #[doc(hidden)]
    pub fn pinned_stack(
        &self,
        snapshot: Option<SnapshotId>,
        at: ExtentId,
        extent: &PinnedExtent,
    ) -> Option<Vec<(ChunkId, ChunkRow)>> {
        self.tables.pinned_stack(snapshot, at, extent)
    }

    /// Returns the bytes that must be cloned before the extent may be written, if any.
    #[must_use]
    pub fn extent_to_clone(&self, at: ExtentId) -> Option<PinnedExtent> {
        self.tables.longest_pin(at)
    }

    /// Whether a grant, with or without servers for a new chunk, must wait for a clone of the extent.
    #[must_use]
    #[doc(hidden)]
    pub fn awaits_clone(&self, at: ExtentId, has_servers: bool) -> bool {
        self.tables.awaits_clone(at, has_servers)
    }

    /// Returns the snapshots that keep an extent from being written.
    #[must_use]
    pub fn snapshots_pinning(&self, at: ExtentId) -> Vec<SnapshotId> {
        let found = self.tables.chunk_at(at.0, at.1);
        found.iter().flat_map(|(chunk, row)| self.tables.pins_on(*chunk, row)).map(|pin| pin.0).collect()
    }

    /// Whether apply would refuse to encode, decode or merge the chunk.
    #[must_use]
    pub fn is_layout_pinned(&self, row: &ChunkRow) -> bool {
        self.tables.is_layout_pinned(row)
    }

    /// Returns the clone that is being made of an extent.
    #[must_use]
    pub fn pending_clone(&self, at: ExtentId) -> Option<PendingClone> {
        self.tables.row(&key::pin::pending_clone(at))
    }

    /// Returns up to `limit` clones that are being made.
    #[must_use]
    pub fn pending_clones(&self, limit: usize) -> Vec<(ExtentId, PendingClone)> {
        self.tables
            .rows
            .collect(key::pin::CLONES, &[], limit, |key, value| (key::pin::extent(key), decode(key, value)))
    }

    /// Returns the bytes that only a snapshot keeps in existence, not counting redundancy.
    #[must_use]
    pub fn preserved_bytes(&self, snapshot: SnapshotId) -> u64 {
        self.tables.preserved_bytes(snapshot)
    }

    /// Whether [`crate::PinCommand::Sweep`] has work.
    #[must_use]
    pub fn has_pins_to_sweep(&self) -> bool {
        self.tables.snapshot_to_sweep().is_some()
    }
}
