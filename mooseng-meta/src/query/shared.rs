//! Queries of a shared directory's map.

use mooseng_types::InodeId;

use crate::crdt::PathKey;
use crate::key::shared as keys;
use crate::state::MetaState;
use crate::tables::PathTable;

impl MetaState {
    /// Whether this cell is a member of a shared directory.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.tables.is_shared()
    }

    /// Makes the renames of small trees take several log entries too. Only for tests, because replicas must agree on it.
    #[doc(hidden)]
    pub fn limit_moved_paths(&mut self, per_entry: usize) {
        self.tables.moved_paths_max = per_entry;
    }
}

impl PathTable<'_> {
    /// Whether a path has children in the map, including tombstones.
    #[must_use]
    pub fn has_paths_below(self, key: &PathKey) -> bool {
        self.has_rows_below(crate::shared::hash_of(key))
    }

    /// Returns a count above those of all inodes that exist or are reserved.
    #[must_use]
    #[doc(hidden)]
    pub fn inode_horizon(self) -> u64 {
        self.tables.counters.next_inode
    }

    /// Whether an orphan is *displaced*, so that a write would link it back at the path where a merge replaced it, and
    /// already existed at this [`inode_horizon`](Self::inode_horizon).
    #[must_use]
    #[doc(hidden)]
    pub fn is_displaced_below(self, inode: InodeId, horizon: u64) -> bool {
        self.tables.is_shared() && inode.count() < horizon && self.is_displaced(inode)
    }

    /// Returns up to `limit` paths that follow `after`, including tombstones.
    #[must_use]
    pub fn shared_paths(self, after: Option<&PathKey>, limit: usize) -> Vec<PathKey> {
        self.paths_in(keys::PATHS, after, limit)
    }

    /// Returns up to `limit` paths that have conflict files and follow `after`.
    #[must_use]
    pub fn conflict_paths(self, after: Option<&PathKey>, limit: usize) -> Vec<PathKey> {
        self.paths_in(keys::CONFLICTS, after, limit)
    }

    /// Returns up to `limit` tombstones that follow `after`.
    #[must_use]
    pub fn tombstone_paths(self, after: Option<&PathKey>, limit: usize) -> Vec<PathKey> {
        self.paths_in(keys::TOMBSTONES, after, limit)
    }

    /// Returns up to `limit` paths that have outdated names and follow `after`.
    #[must_use]
    pub fn paths_to_materialize(self, after: Option<&PathKey>, limit: usize) -> Vec<PathKey> {
        self.paths_in(keys::PENDING, after, limit)
    }
}
