//! Queries on a cell's sources.

use std::collections::BTreeSet;

use mooseng_types::{CellId, InodeId};

use crate::command::INSTALL_ROWS_MAX;
use crate::crdt::{PathKey, VersionVector};
use crate::mirror::Source;
use crate::op::{install, local};
use crate::staged_chunks::{Position, WantedExtent};
use crate::state::MetaState;

impl MetaState {
    /// Returns the state of replication from a cell; `None` if nothing of it is installed or staged.
    #[must_use]
    pub fn source(&self, source: CellId) -> Option<Source> {
        self.tables.source(source)
    }

    /// Returns all sources, by id.
    #[must_use]
    pub fn sources(&self) -> Vec<(CellId, Source)> {
        self.tables.sources()
    }

    /// Returns up to `limit` extents of the staged records whose files lack their data, in order of position and
    /// following `after`. Those that already have a staged chunk are included.
    #[must_use]
    pub fn wanted_extents(&self, source: CellId, after: Option<Position>, limit: usize) -> Vec<WantedExtent> {
        install::wanted_extents(&self.tables, source, after, limit)
    }

    /// Whether a source's current round leaves out the file of a wanted extent.
    #[must_use]
    #[doc(hidden)]
    pub fn is_omitted(&self, source: CellId, wanted: &WantedExtent) -> bool {
        self.tables.is_omitted(source, wanted.inode)
    }

    /// Returns the existing files and directories that the next `Install` may change in a shared directory. The result
    /// holds until another entry is applied.
    #[must_use]
    pub fn merge_touches(&self, source: CellId) -> Vec<InodeId> {
        install::merge::touched_by_next(&self.tables, source, INSTALL_ROWS_MAX)
    }

    /// Returns the files and directories that [`Materialize`](crate::MergeCommand::Materialize) may change.
    #[must_use]
    pub fn materialize_touches(&self, paths: &[PathKey]) -> Vec<InodeId> {
        let inodes = paths.iter().flat_map(|key| install::merge::tree::touched_by(&self.tables, key));
        inodes.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns a member's known vector in its last round that was merged completely.
    #[must_use]
    pub fn acknowledged(&self, source: CellId) -> Option<VersionVector> {
        self.tables.acknowledged(source)
    }

    /// Whether a round has staged this object. Such an orphan is not reaped.
    #[must_use]
    pub fn is_expected_by_round(&self, inode: InodeId) -> bool {
        install::is_expected(&self.tables, inode)
    }

    /// Whether this is a directory that exists only in this cell and that rounds leave alone.
    #[must_use]
    pub fn is_local_only(&self, directory: InodeId) -> bool {
        local::is_local(&self.tables, directory)
    }
}
