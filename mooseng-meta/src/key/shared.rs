//! The keys of table `M`, the map of a shared directory. A path is the 16-byte hash of its parent and its name.
//!
//! ```text
//! Me path     entry and local inodes       Mi inode   path of an inode       Mh hash   path of a directory
//! Mc path     has conflict files           Mt path    is a tombstone         Mp path   has outdated names
//! Mk          known vector                 Mn         sizes of Mc and Mt     Mo inode  path of a displaced orphan
//! Mr inode    renamed directory            Ms         top of the stack of Mr
//! ```

use mooseng_types::{FileName, InodeId};

use crate::crdt::{PathHash, PathKey};

pub(crate) const PATHS: &[u8] = b"Me";
pub(crate) const BINDINGS: &[u8] = b"Mi";
pub(crate) const HASHES: &[u8] = b"Mh";
pub(crate) const CONFLICTS: &[u8] = b"Mc";
pub(crate) const TOMBSTONES: &[u8] = b"Mt";
pub(crate) const PENDING: &[u8] = b"Mp";
pub(crate) const KNOWN: &[u8] = b"Mk";
pub(crate) const COUNTS: &[u8] = b"Mn";
pub(crate) const DISPLACED: &[u8] = b"Mo";
pub(crate) const MOVES: &[u8] = b"Mr";
pub(crate) const NEXT_MOVE: &[u8] = b"Ms";

/// Returns a path's key in a table.
pub(crate) fn path(table: &[u8], key: &PathKey) -> Vec<u8> {
    [table, &key.parent.0, key.name.as_bytes()].concat()
}

/// Returns the prefix of a directory's paths in a table, or its key in [`HASHES`].
pub(crate) fn below(table: &[u8], directory: PathHash) -> Vec<u8> {
    [table, &directory.0].concat()
}

/// Parses a key created by [`path`].
pub(crate) fn parse_path(key: &[u8]) -> Option<PathKey> {
    let (parent, name) = key.get(2..)?.split_first_chunk()?;
    Some(PathKey { parent: PathHash(*parent), name: FileName::parse(name).ok()? })
}

pub(crate) fn binding(inode: InodeId) -> Vec<u8> {
    [BINDINGS, &inode.raw().to_be_bytes()].concat()
}

pub(crate) fn displaced(inode: InodeId) -> Vec<u8> {
    [DISPLACED, &inode.raw().to_be_bytes()].concat()
}

pub(crate) fn moved(directory: InodeId) -> Vec<u8> {
    [MOVES, &directory.raw().to_be_bytes()].concat()
}

/// Returns the inode in a key of [`binding`], [`moved`] or [`displaced`].
pub(crate) fn inode_at(key: &[u8]) -> InodeId {
    InodeId::from_raw(super::number_at(key, 2))
}
