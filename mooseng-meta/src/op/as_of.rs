//! Typed rows as of an open snapshot.
//!
//! A snapshot is *open* while a round ships it to a subscriber, which is another cell. The round has the changes since
//! the subscriber's *base*, or everything if it has none.

use mooseng_types::{CellId, ChunkId, ChunkIndex, InodeId};

use super::suspension::SUSPENDED;
use crate::chunk::ChunkRow;
use crate::codec::v1::row::{Number, RowValue, decode};
use crate::inode::InodeRow;
use crate::key;
use crate::shared::PathRow;
use crate::sharing::{Holder, Reference};
use crate::snapshot::{ContentTag, ObjectId, SnapshotId, Subscriber, TrashRecord};
use crate::stack::PATCHES_MAX;
use crate::tables::Cuts;
use crate::trash_row::TrashRow;

impl Cuts<'_> {
    /// Returns a row as of a snapshot, or `None` if the snapshot is not open.
    pub(crate) fn row_as_of<T: RowValue>(self, snapshot: SnapshotId, key: &[u8]) -> Option<T> {
        if !self.tables.rows.snapshots().is_open(snapshot) {
            return None;
        }
        self.tables.rows.get_as_of(snapshot, key).map(|value| decode(key, &value))
    }

    /// Returns an object that rounds ship: it had a name at the snapshot, or was in a mirrored trash.
    pub(crate) fn inode_as_of(self, snapshot: SnapshotId, inode: InodeId) -> Option<InodeRow> {
        self.row_as_of::<InodeRow>(snapshot, &key::inode(inode))
            .filter(|row| row.nlink > 0 || self.trashed_as_of(snapshot, inode).is_some())
    }

    /// Returns an object's place in a mirrored trash at the snapshot.
    pub(crate) fn trashed_as_of(self, snapshot: SnapshotId, inode: InodeId) -> Option<TrashRecord> {
        if !self.tables.namespace().is_trash_mirrored() {
            return None;
        }
        let row: TrashRow = self.row_as_of(snapshot, &key::trashed(inode))?;
        // The clock may have been set back since the cut, so the cut's time is limited to the latest time.
        let cut = self
            .tables
            .clock
            .steady(self.tables.rows.snapshots().cut_at(snapshot)?.min(self.tables.clock.last));
        let left_s = u32::try_from(row.due().seconds_since(cut).min(row.retention_s())).unwrap_or(u32::MAX);
        let object = ObjectId::of(inode);
        let parent = ObjectId::of(row.parent);
        Some(TrashRecord { object, parent, name: row.name, deleted: row.deleted, end: row.end, left_s })
    }

    /// Returns a chunk's row at the snapshot. Its layout and versions may be outdated.
    pub(crate) fn chunk_as_of(self, snapshot: SnapshotId, chunk: ChunkId) -> Option<ChunkRow> {
        self.row_as_of(snapshot, &key::chunk(chunk))
    }

    /// Returns the committed chunk or patch at an index of a file, with its row at the cut of an open snapshot.
    #[must_use]
    pub fn extent_as_of(
        self,
        snapshot: SnapshotId,
        inode: InodeId,
        index: ChunkIndex,
    ) -> Option<(ChunkId, ChunkRow)> {
        let placed = self.row_as_of::<Number>(snapshot, &key::file_chunk(inode, index))?;
        self.committed_as_of(snapshot, placed.chunk(), (inode, index))
    }

    /// Returns what readers saw of a placed chunk: until its first commit, the chunk underneath it or nothing.
    pub(crate) fn committed_as_of(
        self,
        snapshot: SnapshotId,
        placed: ChunkId,
        at: (InodeId, ChunkIndex),
    ) -> Option<(ChunkId, ChunkRow)> {
        let view = |chunk| match self.chunk_as_of(snapshot, chunk)? {
            row if row.is_shared() => {
                Some(self.row_as_of::<Reference>(snapshot, &Holder::file(at).key(chunk))?.view(row, at))
            }
            row => Some(row),
        };
        let row = view(placed)?;
        if !row.is_uncommitted() {
            return Some((placed, row));
        }
        let below = row.below?.chunk;
        Some((below, view(below)?))
    }

    /// Like `has_doubtful_holes`, for a chunk that had this row and tag at the snapshot.
    pub(crate) fn had_doubtful_holes(self, snapshot: SnapshotId, row: &ChunkRow, tag: ContentTag) -> bool {
        if !self.tables.chunk_table().keeps_doubtful_holes() || row.holes.is_empty() {
            return false;
        }
        let is_suspended = row.lease.is_some() && tag.change & SUSPENDED != 0;
        let base_of = |patch: &ChunkRow| self.chunk_as_of(snapshot, patch.below.as_ref()?.chunk);
        let mut stack = std::iter::successors(Some(row.clone()), base_of).take(PATCHES_MAX + 2);
        is_suspended || stack.any(|chunk| chunk.differs)
    }

    /// Whether the open round to another member of a shared directory has this object: its entry has changed, and that
    /// member did not make its version. The member may lack even the chunks that have not changed.
    pub(crate) fn ships_to_member(self, member: CellId, inode: InodeId) -> bool {
        let Some(Subscriber { base, open: Some(open), .. }) = self.tables.rows.snapshots().subscriber(member)
        else {
            return false;
        };
        let Some(path) = self.row_as_of(open, &key::shared::binding(inode)) else { return false };
        let key = key::shared::path(key::shared::PATHS, &path);
        // An image in a table before `open` means that the row changed between the base and the open snapshot.
        let is_changed =
            |base| self.tables.rows.first_image(base, &key).is_some_and(|(table, _)| table < open);
        let row: PathRow = self.row_as_of(open, &key).unwrap_or_default();
        // A round without a base is a full one, and has every file of the map.
        row.held_by(inode)
            .is_some_and(|file| base.is_none_or(|base| file.dot.actor.cell != member && is_changed(base)))
    }

    /// Returns the open snapshots, oldest first, for which some round exports this object with its extents.
    #[must_use]
    pub fn snapshots_shipping(self, inode: InodeId) -> Vec<SnapshotId> {
        let all = self.tables.rows.snapshots();
        let key = key::inode(inode);
        // An image in a table before `open` means that the inode changed between the base and the open snapshot.
        let differs =
            |base, open| self.tables.rows.first_image(base, &key).is_some_and(|(table, _)| table < open);
        let is_exported = |open: SnapshotId| {
            let mut rounds = all.subscribers.values().filter(|subscriber| subscriber.open == Some(open));
            rounds.any(|round| round.base.is_none_or(|base| differs(base, open)))
        };
        all.open().filter(|&open| is_exported(open) && self.inode_as_of(open, inode).is_some()).collect()
    }
}
