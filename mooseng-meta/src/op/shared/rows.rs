//! Reads and writes the rows of a shared directory's paths. Every index over them is derived here, including the
//! *bindings* from inodes to their paths.

use bytes::Bytes;
use mooseng_types::InodeId;

use crate::crdt::{Actor, Change, PathHash, PathKey, VersionVector};
use crate::key::{self, shared as keys};
use crate::shared::{self, PathRow, SharedCounts};
use crate::tables::{PathTable, PathTableMut};

/// The indexes that list a row.
#[derive(Clone, Copy, Default)]
struct Listed {
    conflict: bool,
    tombstone: bool,
    /// The inodes do not yet have the names that the path's entry gives them.
    pending: bool,
    /// The path is or was a directory, and can be looked up by its hash.
    hash: bool,
}

impl Listed {
    fn of(key: &PathKey, row: &PathRow) -> Self {
        Self {
            conflict: row.has_conflict(),
            tombstone: row.entry.is_tombstone(),
            pending: !row.is_materialized(key),
            hash: !shared::is_root(key)
                && (row.directory.is_some() || row.entry.directory_attributes().is_some()),
        }
    }
}

impl PathTable<'_> {
    /// Returns a path's row, or the default. The root always has its directory.
    #[must_use]
    pub fn path_row(self, key: &PathKey) -> PathRow {
        let mut row: PathRow = self.tables.row(&keys::path(keys::PATHS, key)).unwrap_or_default();
        if shared::is_root(key) {
            row.directory = Some(self.tables.cell.root());
        }
        row
    }

    /// Returns the path of an inode that has a name.
    #[must_use]
    pub fn path_of(self, inode: InodeId) -> Option<PathKey> {
        if inode == self.tables.cell.root() {
            Some(shared::root_key())
        } else {
            self.tables.row(&keys::binding(inode))
        }
    }

    /// Returns the path with this hash, if it is a directory or its entry records that it was one.
    #[must_use]
    pub fn path_by_hash(self, hash: PathHash) -> Option<PathKey> {
        if hash == PathHash::ROOT {
            return Some(shared::root_key());
        }
        self.tables.row(&keys::below(keys::HASHES, hash))
    }

    /// Returns the directory whose path has this hash.
    #[must_use]
    pub fn directory_at(self, hash: PathHash) -> Option<InodeId> {
        self.path_row(&self.path_by_hash(hash)?).directory
    }

    /// Whether any path in a directory has a row, even a tombstone.
    pub(crate) fn has_rows_below(self, directory: PathHash) -> bool {
        !self.tables.rows.collect(&keys::below(keys::PATHS, directory), &[], 1, |_, _| ()).is_empty()
    }

    /// Returns up to `limit` paths of a table that follow `after`.
    pub(crate) fn paths_in(self, table: &[u8], after: Option<&PathKey>, limit: usize) -> Vec<PathKey> {
        let from = after.map(|after| key::after(&keys::path(table, after))).unwrap_or_default();
        self.tables
            .rows
            .collect(table, &from, limit, |key, _| keys::parse_path(key))
            .into_iter()
            .flatten()
            .collect()
    }

    /// Returns the numbers of conflicts and tombstones.
    #[must_use]
    pub fn shared_counts(self) -> SharedCounts {
        self.tables.row(keys::COUNTS).unwrap_or_default()
    }

    /// Returns the vector of the changes that the map reflects.
    #[must_use]
    pub fn known_vector(self) -> VersionVector {
        self.tables.row(keys::KNOWN).unwrap_or_default()
    }
}

impl PathTableMut<'_> {
    /// Replaces a path's row and updates the indexes. The default row deletes it.
    pub(crate) fn put_path_row(&mut self, key: &PathKey, row: &PathRow) {
        let place = keys::path(keys::PATHS, key);
        let old = self.tables.row::<PathRow>(&place);
        let new = Some(row).filter(|row| **row != PathRow::default());
        if old.as_ref() == new {
            return;
        }
        match new {
            Some(row) => self.tables.rows.put(&place, row.encode().into()),
            None => self.tables.rows.delete(&place),
        }
        let listed = |row: Option<&PathRow>| row.map(|row| Listed::of(key, row)).unwrap_or_default();
        self.update_indexes(key, listed(old.as_ref()), listed(new));
        self.update_bindings(key, &old.unwrap_or_default(), row);
    }

    fn update_indexes(&mut self, key: &PathKey, old: Listed, new: Listed) {
        for (table, was_listed, is_listed) in [
            (keys::CONFLICTS, old.conflict, new.conflict),
            (keys::TOMBSTONES, old.tombstone, new.tombstone),
            (keys::PENDING, old.pending, new.pending),
        ] {
            match (was_listed, is_listed) {
                (false, true) => self.tables.rows.put(&keys::path(table, key), Bytes::from_static(&[1])),
                (true, false) => self.tables.rows.delete(&keys::path(table, key)),
                _ => {}
            }
        }
        match (old.hash, new.hash) {
            (false, true) => {
                self.tables.rows.put(&keys::below(keys::HASHES, key.path_hash()), key.encode_row().into());
            }
            (true, false) => self.tables.rows.delete(&keys::below(keys::HASHES, key.path_hash())),
            _ => {}
        }
        if (old.conflict, old.tombstone) != (new.conflict, new.tombstone) {
            let step = |count: u64, was: bool, is: bool| (count + u64::from(is)).saturating_sub(was.into());
            let counts = self.tables.path_table().shared_counts();
            let counts = SharedCounts {
                conflicts: step(counts.conflicts, old.conflict, new.conflict),
                tombstones: step(counts.tombstones, old.tombstone, new.tombstone),
            };
            self.tables.rows.put(keys::COUNTS, counts.encode().into());
        }
    }

    fn update_bindings(&mut self, key: &PathKey, old: &PathRow, new: &PathRow) {
        if shared::is_root(key) {
            return;
        }
        for inode in old.inodes().filter(|inode| new.inodes().all(|kept| kept != *inode)) {
            // The row of its new path may have been written first.
            if self.tables.path_table().path_of(inode).as_ref() == Some(key) {
                self.tables.rows.delete(&keys::binding(inode));
            }
        }
        for inode in new.inodes() {
            if old.inodes().all(|bound| bound != inode) {
                self.tables.rows.put(&keys::binding(inode), key.encode_row().into());
            }
            // A round that exports an entry must have the objects of all its versions.
            self.tables.rows.mark_changed(&key::inode(inode));
        }
    }

    pub(crate) fn put_known_vector(&mut self, known: &VersionVector) {
        self.tables.rows.put(keys::KNOWN, known.encode().into());
    }

    /// Takes the next dot, the unique id of a change, for the log entry that is being applied.
    pub(crate) fn next_change(&mut self) -> Change {
        let mut known = self.tables.path_table().known_vector();
        let dot = known.next_dot(Actor { cell: self.tables.cell, epoch: self.tables.context.epoch });
        self.put_known_vector(&known);
        Change { stamp: self.tables.context.stamp, dot }
    }
}
