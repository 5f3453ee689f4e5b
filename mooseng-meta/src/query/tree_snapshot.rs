//! Queries on the snapshots of trees.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mooseng_types::permission::CAPABILITIES;
use mooseng_types::{Attributes, FileName, FsError, InodeId, TimeNs};

use crate::codec::v1::row::decode;
use crate::inode::InodeRow;
use crate::key;
use crate::lease_conflict::LeaseConflict;
use crate::pin::CutBlocker;
use crate::tables::Trees;
use crate::tree_snapshot::{NewSnapshot, Schedule, SnapshotsDir, TEMPORARY_S, TreeSnapshot};

/// The images that one page of changes reads.
const CHANGES_PAGE: usize = 1024;

impl<'a> Trees<'a> {
    /// Returns the snapshots by their numbers.
    #[must_use]
    #[doc(hidden)]
    pub fn tree_snapshots(self) -> &'a BTreeMap<u64, TreeSnapshot> {
        &self.tables.rows.trees.snapshots
    }

    /// Returns the schedules by their directories.
    #[must_use]
    #[doc(hidden)]
    pub fn snapshot_schedules(self) -> &'a BTreeMap<InodeId, Schedule> {
        &self.tables.rows.trees.schedules
    }

    /// Returns the removed snapshots that await their sweep.
    #[must_use]
    #[doc(hidden)]
    pub fn removed_snapshots(self) -> &'a BTreeSet<u64> {
        &self.tables.rows.trees.removed
    }

    /// Whether an inode number belongs to an existing snapshot or `.snapshots`.
    #[must_use]
    #[doc(hidden)]
    pub fn is_in_snapshot(self, inode: InodeId) -> bool {
        self.tables.rows.trees.shows(inode)
    }

    /// For an object in a snapshot, returns the number of the snapshot and the inode of the live object that it shows.
    #[must_use]
    #[doc(hidden)]
    pub fn original(self, shown: InodeId) -> Option<(u64, InodeId)> {
        self.tables.rows.trees.original(shown)
    }

    /// Returns a snapshot of a directory, with its number.
    #[must_use]
    #[doc(hidden)]
    pub fn snapshot_named(self, root: InodeId, name: &FileName) -> Option<(u64, &'a TreeSnapshot)> {
        self.tables.rows.trees.named(root, name)
    }

    /// Returns a temporary snapshot that has expired by this steady time.
    #[must_use]
    #[doc(hidden)]
    pub fn expired_snapshot(self, now: TimeNs) -> Option<u64> {
        let trees = &self.tables.rows.trees;
        trees
            .temporary
            .iter()
            .copied()
            .filter(|number| now.seconds_since(trees.snapshots[number].renewed) > TEMPORARY_S)
            .find(|number| !trees.is_in_use(*number))
    }

    /// Checks that a snapshot could be taken, apart from leases.
    #[doc(hidden)]
    pub fn check_snapshot(self, new: &NewSnapshot) -> Result<(), FsError> {
        self.admit_snapshot(new).map(drop)
    }

    /// Returns up to `limit` leases that prevent a snapshot.
    #[must_use]
    #[doc(hidden)]
    pub fn snapshot_blockers(self, root: InodeId, limit: usize) -> Vec<CutBlocker> {
        let leases = self.blocking_chunks(root).take(limit);
        leases
            .filter_map(|(chunk, row)| {
                Some(CutBlocker { lease: LeaseConflict::of(&row, None)?, chunk, version: row.granted })
            })
            .collect()
    }

    /// Returns up to `limit` leases of lapsed sessions whose chunks need a *stand-in*, a copy that a snapshot gets
    /// instead of the leased chunk.
    #[must_use]
    #[doc(hidden)]
    pub fn missing_stand_ins(self, root: InodeId, limit: usize) -> Vec<LeaseConflict> {
        self.chunks_lacking_stand_in(root)
            .take(limit)
            .filter_map(|row| LeaseConflict::of(&row, None))
            .collect()
    }

    /// Returns a directory's `.snapshots`. That of an export's root `inherits` the snapshots of the ancestors.
    #[doc(hidden)]
    pub fn snapshot_directory(self, directory: InodeId, inherits: bool) -> Result<Attributes, FsError> {
        self.tables.namespace().attributes(
            self.tables.rows.trees.inode_of(SnapshotsDir { inherits, directory }).ok_or(FsError::NotFound)?,
        )
    }

    /// Returns the mode and the capabilities that a file in a snapshot does not show.
    #[must_use]
    #[doc(hidden)]
    pub fn hidden_privileges(self, shown: InodeId) -> Option<(u16, Option<Bytes>)> {
        let rows = &self.tables.rows;
        let (number, original) = rows.trees.original(shown)?;
        let row: InodeRow = decode(&key::inode(original), &rows.get_in(number, &key::inode(original))?);
        Some((row.mode, rows.get_in(number, &key::xattr(original, CAPABILITIES))))
    }

    /// Returns the objects in the snapshot of `from` that may differ in `to`, which is in another snapshot or live:
    /// files with other chunks, and the directories above any changed object. Also returns the cursor of the next page,
    /// which is empty at the end.
    #[doc(hidden)]
    pub fn snapshot_changes(
        self,
        from: InodeId,
        to: InodeId,
        cursor: &[u8],
    ) -> Result<(BTreeSet<InodeId>, Vec<u8>), FsError> {
        self.changes_between((from, to), cursor, CHANGES_PAGE, |_| false)
    }
}
