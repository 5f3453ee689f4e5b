//! Queries on pins, clones and the leases that prevent a cut.
//!
//! A *cut* takes the snapshot that a round sends to other cells. The snapshot *pins* the extents that they have yet to
//! fetch. A *clone* is a copy that preserves a pinned extent, so that its file can be written.

use mooseng_types::ChunkId;

use crate::chunk::ChunkRow;
use crate::codec::v1::row::decode;
use crate::key;
use crate::lease_conflict::LeaseConflict;
use crate::pin::{CutBlocker, ExtentId, PendingClone, PinnedExtent};
use crate::snapshot::SnapshotId;
use crate::tables::Cuts;

impl Cuts<'_> {
    /// Returns up to `limit` leases that prevent a cut: those on committed chunks and on patches.
    #[must_use]
    pub fn cut_blockers(self, limit: usize) -> Vec<CutBlocker> {
        let blocker = |(chunk, row): (ChunkId, ChunkRow)| {
            Some(CutBlocker { lease: LeaseConflict::of(&row, None)?, chunk, version: row.granted })
        };
        self.leases_blocking_cut(limit).into_iter().filter_map(blocker).collect()
    }

    /// Returns where the bytes of an extent are as of a snapshot, or `None` if it is not open or they are gone.
    #[must_use]
    pub fn pinned_extent(self, snapshot: SnapshotId, at: ExtentId) -> Option<PinnedExtent> {
        if self.snapshots().is_open(snapshot) { self.extent_pinned_by(snapshot, at) } else { None }
    }

    /// Returns the snapshots that keep an extent from being written.
    #[must_use]
    pub fn snapshots_pinning(self, at: ExtentId) -> Vec<SnapshotId> {
        let found = self.tables.chunk_at(at.0, at.1);
        found
            .iter()
            .flat_map(|(chunk, row)| self.pins_on(*chunk, row))
            .map(|(snapshot, _)| snapshot)
            .collect()
    }

    /// Returns the clone that is being made of an extent.
    #[must_use]
    pub fn pending_clone(self, at: ExtentId) -> Option<PendingClone> {
        self.tables.row(&key::pin::pending_clone(at))
    }

    /// Returns up to `limit` clones that are being made.
    #[must_use]
    pub fn pending_clones(self, limit: usize) -> Vec<(ExtentId, PendingClone)> {
        self.tables
            .rows
            .collect(key::pin::CLONES, &[], limit, |key, value| (key::pin::extent(key), decode(key, value)))
    }

    /// Whether [`crate::PinCommand::Sweep`] has work.
    #[must_use]
    pub fn has_pins_to_sweep(self) -> bool {
        self.snapshot_to_sweep().is_some()
    }
}
