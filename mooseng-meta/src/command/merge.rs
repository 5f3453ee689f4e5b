//! Commands that maintain the map of a shared directory.
//!
//! The map has an entry with the versions of each path, and is what the members exchange. To *materialize* a path is to
//! give its inodes the names that its entry implies.

use mooseng_types::{FormatVersion, FsError};

use super::tag;
use crate::codec::{CodecError, Reader, Writer};
use crate::crdt::{PathKey, VersionVector};
use crate::op::install::merge::tree;
use crate::op::shared::moves;
use crate::reply::Reply;
use crate::tables::Tables;

/// Maximum paths of one [`MergeCommand`].
pub const MERGE_PATHS_MAX: usize = 256;

/// Maintains a shared directory. It skips the paths to which it no longer applies, and gives `Invalid` for more than
/// [`MERGE_PATHS_MAX`] paths.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MergeCommand {
    /// Updates names that a local change has outdated. The leader first recalls the delegations of
    /// [`materialize_touches`](crate::MetaState::materialize_touches).
    Materialize {
        /// From [`paths_to_materialize`](crate::MetaState::paths_to_materialize).
        paths: Vec<PathKey>,
    },
    /// Deletes tombstones. It changes no inode.
    Collect {
        /// A vector that the known vectors of all members include.
        stable: VersionVector,
        /// The tombstones.
        paths: Vec<PathKey>,
    },
    /// Gives the next entries of renamed directories their new paths. It changes no inode.
    MovePaths,
}

impl MergeCommand {
    fn paths(&self) -> &[PathKey] {
        match self {
            Self::Materialize { paths } | Self::Collect { paths, .. } => paths,
            Self::MovePaths => &[],
        }
    }

    pub(super) fn format_version(&self) -> FormatVersion {
        if matches!(self, Self::MovePaths) { FormatVersion::RESILIENCE } else { FormatVersion::CELLS }
    }

    pub(super) fn run(&self, tables: &mut Tables) -> Result<Reply, FsError> {
        if !tables.is_shared() {
            return Err(FsError::NotSupported);
        }
        if self.paths().len() > MERGE_PATHS_MAX {
            return Err(FsError::Invalid);
        }
        match self {
            // The map lags behind the rename of a directory until `MovePaths` has finished, so all paths are skipped.
            Self::Materialize { .. } if tables.path_table().is_moving_paths() => {}
            Self::Materialize { paths } => paths.iter().for_each(|key| tree::materialize(tables, key)),
            Self::Collect { stable, paths } => {
                paths.iter().for_each(|key| tree::collect(tables, stable, key))
            }
            Self::MovePaths => moves::advance(tables),
        }
        Ok(Reply::Done)
    }

    /// Returns the size of the variable-length payload in bytes.
    pub(super) fn payload(&self) -> usize {
        self.paths().iter().map(|key| size_of_val(&key.parent) + key.name.as_bytes().len()).sum()
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::MovePaths => return w.u8(tag::MOVE_PATHS),
            Self::Materialize { .. } => w.u8(tag::MATERIALIZE_PATHS),
            Self::Collect { stable, .. } => {
                w.u8(tag::COLLECT_TOMBSTONES);
                w.vector(stable);
            }
        }
        w.each(self.paths(), Writer::path_key);
    }

    /// Decodes the command with this tag, which is one of this family.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match tag {
            tag::MATERIALIZE_PATHS => Self::Materialize { paths: r.list(Reader::path_key)? },
            tag::MOVE_PATHS => Self::MovePaths,
            _ => Self::Collect { stable: r.vector()?, paths: r.list(Reader::path_key)? },
        })
    }
}
