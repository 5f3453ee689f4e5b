//! Queries of a shared directory's map.

use mooseng_types::InodeId;

use crate::crdt::{PathHash, PathKey, VersionVector};
use crate::key::shared as keys;
use crate::shared::{PathRow, SharedCounts};
use crate::state::MetaState;

impl MetaState {
    /// Whether this cell is a member of a shared directory.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.tables.is_shared()
    }

    /// Whether the map lags behind the rename of a large directory. Cuts, merges and resolutions then wait for
    /// [`MovePaths`](crate::MergeCommand::MovePaths).
    #[must_use]
    #[doc(hidden)]
    pub fn is_moving_paths(&self) -> bool {
        self.tables.is_moving_paths()
    }

    /// Makes the renames of small trees take several log entries too. Only for tests, because replicas must agree on it.
    #[doc(hidden)]
    #[doc(hidden)]
    pub fn limit_moved_paths(&mut self, per_entry: usize) {
        self.tables.moved_paths_max = per_entry;
    }

    /// Returns a path's row, or the default if it has none.
    #[must_use]
    pub fn path_row(&self, key: &PathKey) -> PathRow {
        self.tables.path_row(key)
    }

    /// Whether a path has children in the map, including tombstones.
    #[must_use]
    pub fn has_paths_below(&self, key: &PathKey) -> bool {
        self.tables.has_rows_below(crate::shared::hash_of(key))
    }

    /// Returns the path of an inode that has a name.
    #[must_use]
    pub fn path_of(&self, inode: InodeId) -> Option<PathKey> {
        self.tables.path_of(inode)
    }

    /// Returns the path of the directory with this hash.
    #[must_use]
    pub fn path_by_hash(&self, hash: PathHash) -> Option<PathKey> {
        self.tables.path_by_hash(hash)
    }

    /// Returns the directory whose path has this hash.
    #[must_use]
    pub fn directory_at(&self, hash: PathHash) -> Option<InodeId> {
        self.tables.directory_at(hash)
    }

    /// Whether a write would link this orphan back.
    #[must_use]
    pub fn is_displaced(&self, inode: InodeId) -> bool {
        self.tables.is_displaced(inode)
    }

    /// Returns a count above those of all inodes that exist or are reserved.
    #[must_use]
    #[doc(hidden)]
    pub fn inode_horizon(&self) -> u64 {
        self.tables.counters.next_inode
    }

    /// Whether an orphan is displaced, and already existed at this [`inode_horizon`](Self::inode_horizon).
    #[must_use]
    #[doc(hidden)]
    pub fn is_displaced_below(&self, inode: InodeId, horizon: u64) -> bool {
        self.is_shared() && inode.count() < horizon && self.is_displaced(inode)
    }

    /// Whether an orphan must stay, because a commit will link it back.
    #[must_use]
    pub fn awaits_commit(&self, inode: InodeId) -> bool {
        self.tables.awaits_commit(inode)
    }

    /// Returns the vector of the changes that the map reflects.
    #[must_use]
    pub fn known_vector(&self) -> VersionVector {
        self.tables.known_vector()
    }

    /// Returns the numbers of conflicts and tombstones.
    #[must_use]
    pub fn shared_counts(&self) -> SharedCounts {
        self.tables.shared_counts()
    }

    /// Returns up to `limit` paths that follow `after`, including tombstones.
    #[must_use]
    pub fn shared_paths(&self, after: Option<&PathKey>, limit: usize) -> Vec<PathKey> {
        self.tables.paths_in(keys::PATHS, after, limit)
    }

    /// Returns up to `limit` paths that have conflict files and follow `after`.
    #[must_use]
    pub fn conflict_paths(&self, after: Option<&PathKey>, limit: usize) -> Vec<PathKey> {
        self.tables.paths_in(keys::CONFLICTS, after, limit)
    }

    /// Returns up to `limit` tombstones that follow `after`.
    #[must_use]
    pub fn tombstone_paths(&self, after: Option<&PathKey>, limit: usize) -> Vec<PathKey> {
        self.tables.paths_in(keys::TOMBSTONES, after, limit)
    }

    /// Returns up to `limit` paths that have outdated names and follow `after`.
    #[must_use]
    pub fn paths_to_materialize(&self, after: Option<&PathKey>, limit: usize) -> Vec<PathKey> {
        self.tables.paths_in(keys::PENDING, after, limit)
    }
}
