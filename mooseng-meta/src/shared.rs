//! The rows that tie a shared directory's [map](crate::crdt) to this cell's inodes.
//!
//! After every log entry, each version of a file has one inode with one name, and each name belongs to one path. The
//! names may lag behind [`Entry::visible`], because the leader must recall the clients' delegations before it changes
//! them. A later log entry *materializes* them. The paths may lag behind the rename of a large directory
//! (`is_moving_paths`).

use bytes::Bytes;
use mooseng_types::{FileName, InodeId};

use crate::crdt::{Attributes, Dot, Entry, PathHash, PathKey};

/// Maximum entries below a directory that is renamed before format version 20, when one log entry moves them all.
pub const RENAMED_ENTRIES_MAX: usize = 1024;
/// Maximum entries of renamed directories that get their new paths in one log entry.
pub(crate) const MOVED_PATHS_MAX: usize = 256;
/// Maximum size of an object's extended attributes. Each counts with its name and [`XATTR_OVERHEAD`].
pub const XATTR_BYTES_MAX: usize = 4096;
/// The bytes that encode the lengths of an extended attribute.
pub const XATTR_OVERHEAD: usize = 4;
/// Maximum size of an ACL. It does not count towards `XATTR_BYTES_MAX`, so inheriting an ACL cannot exceed a limit.
pub const ACL_BYTES_MAX: usize = 2000;

/// The parent of the root's key. No path has this hash.
const ABOVE_ROOT: PathHash = PathHash([0xff; 16]);

/// Returns the key of the entry that holds the attributes of the cell's root.
#[must_use]
pub fn root_key() -> PathKey {
    let Ok(name) = FileName::parse(b"root") else { panic!("the name is valid") };
    PathKey { parent: ABOVE_ROOT, name }
}

/// Whether this is [`root_key`].
#[must_use]
pub fn is_root(key: &PathKey) -> bool {
    key.parent == ABOVE_ROOT
}

/// Returns the `parent` of the paths in a directory, which may be the root.
#[must_use]
pub fn hash_of(directory: &PathKey) -> PathHash {
    if is_root(directory) { PathHash::ROOT } else { directory.path_hash() }
}

/// A version that is not a directory, and its place in this cell.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlacedVersion {
    /// The version.
    pub dot: Dot,
    /// The inode that holds it.
    pub inode: InodeId,
    /// The name that it has now; `None` for the path's own name.
    pub conflict_name: Option<FileName>,
}

impl PlacedVersion {
    /// Returns the name that it has now.
    #[must_use]
    pub fn name<'a>(&'a self, key: &'a PathKey) -> &'a FileName {
        self.conflict_name.as_ref().unwrap_or(&key.name)
    }
}

/// A path's entry and its local inodes. The default stands for a path without a row.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PathRow {
    /// The replicated state.
    pub entry: Entry,
    /// The directory that has the path's name.
    pub directory: Option<InodeId>,
    /// The other objects, in any order.
    pub files: Vec<PlacedVersion>,
}

impl PathRow {
    /// Returns the place of a version.
    #[must_use]
    pub fn placed(&self, dot: Dot) -> Option<&PlacedVersion> {
        self.files.iter().find(|file| file.dot == dot)
    }

    /// Returns the version that an inode holds.
    #[must_use]
    pub fn held_by(&self, inode: InodeId) -> Option<&PlacedVersion> {
        self.files.iter().find(|file| file.inode == inode)
    }

    /// Returns the path's inodes.
    pub fn inodes(&self) -> impl Iterator<Item = InodeId> {
        self.directory.into_iter().chain(self.files.iter().map(|file| file.inode))
    }

    /// Whether the path has a conflict file.
    #[must_use]
    pub fn has_conflict(&self) -> bool {
        self.files.len() + usize::from(self.directory.is_some()) > 1
    }

    /// Whether the inodes have the names that the entry gives them.
    #[must_use]
    pub fn is_materialized(&self, key: &PathKey) -> bool {
        // This is a shortcut for the usual path, which has one file and no directory.
        if let ([version], [file], None) = (self.entry.versions(), &self.files[..], self.directory) {
            return !version.is_directory() && version.dot == file.dot && *file.name(key) == key.name;
        }
        let visible = self.entry.visible(&key.name, self.directory.is_some());
        visible.is_directory == self.directory.is_some()
            && visible.files.len() == self.files.len()
            && visible.files.iter().all(|file| {
                self.placed(file.version.dot).is_some_and(|placed| *placed.name(key) == file.name)
            })
    }
}

/// The sizes of two indexes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SharedCounts {
    /// Paths that have conflict files.
    pub conflicts: u64,
    /// Paths without a version.
    pub tombstones: u64,
}

/// A directory on the stack of those whose entries await their new paths.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Move {
    /// The next directory on the stack.
    pub(crate) below: Option<InodeId>,
    /// The key of the first entry that waits; empty for all.
    pub(crate) resume: Bytes,
}

/// The path of an orphan whose version a merge has superseded. It holds the whole path, because the directories and
/// their tombstones may go while the file is open.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Displaced {
    /// From the root downwards.
    pub(crate) directories: Vec<(FileName, Attributes)>,
    pub(crate) name: FileName,
}
