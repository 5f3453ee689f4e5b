//! Queries on the snapshots that a cell sends to other cells in rounds. Those that users take are in `tree_snapshot`.

use mooseng_types::InodeId;

use crate::key;
use crate::snapshot::{Image, SnapshotId, Snapshots};
use crate::tables::Cuts;

impl<'a> Cuts<'a> {
    /// Returns the cell's snapshots and subscribers.
    #[must_use]
    pub fn snapshots(self) -> &'a Snapshots {
        self.tables.rows.snapshots()
    }

    /// Whether an object or a name has changed since a snapshot. True if the snapshot is no longer kept, or if a
    /// writer may be changing committed bytes.
    #[must_use]
    pub fn has_changes_since(self, base: SnapshotId) -> bool {
        !self.snapshots().is_kept(base)
            || self.snapshots().backlog(base) > 0
            || !self.leases_blocking_cut(1).is_empty()
    }

    /// Returns up to `limit` objects that were created, changed or deleted since a snapshot, in id order, starting at
    /// `from`. Returns `None` if the snapshot is no longer kept.
    #[must_use]
    pub fn objects_changed_since(
        self,
        since: SnapshotId,
        from: InodeId,
        limit: usize,
    ) -> Option<Vec<InodeId>> {
        self.snapshots().is_kept(since).then(|| {
            let page = self.tables.rows.changed_page(since, None, b"i", &key::inode(from), limit.max(1));
            page.rows.keys().take(limit).map(|key| InodeId::from_raw(key::number_at(key, 1))).collect()
        })
    }

    /// Whether an object was created since a snapshot that is still kept.
    #[must_use]
    pub fn is_created_since(self, since: SnapshotId, inode: InodeId) -> bool {
        matches!(self.tables.rows.first_image(since, &key::inode(inode)), Some((_, Image::Absent)))
    }
}
