//! Queries on a cell's *sources*, the cells from which it receives rounds of changes (docs/design/mirrors.md).

use std::collections::BTreeSet;

use mooseng_types::{CellId, InodeId};

use crate::command::INSTALL_ROWS_MAX;
use crate::crdt::PathKey;
use crate::op::{install, local};
use crate::staged_chunks::{Position, WantedExtent};
use crate::tables::Imports;

impl Imports<'_> {
    /// Returns up to `limit` extents that the current round has received and whose data the local files lack, in order
    /// of position and following `after`. Those that already have a staged chunk are included.
    #[must_use]
    pub fn wanted_extents(self, source: CellId, after: Option<Position>, limit: usize) -> Vec<WantedExtent> {
        install::wanted_extents(self.tables, source, after, limit)
    }

    /// Whether a source's current round leaves out the file of a wanted extent.
    #[must_use]
    #[doc(hidden)]
    pub fn is_omitted(self, source: CellId, wanted: &WantedExtent) -> bool {
        self.is_file_omitted(source, wanted.inode)
    }

    /// Returns the existing files and directories that the next `Install` may change in a shared directory. The result
    /// holds until another entry is applied.
    #[must_use]
    pub fn merge_touches(self, source: CellId) -> Vec<InodeId> {
        install::merge::touched_by_next(self.tables, source, INSTALL_ROWS_MAX)
    }

    /// Returns the files and directories that [`Materialize`](crate::MergeCommand::Materialize) may change.
    #[must_use]
    pub fn materialize_touches(self, paths: &[PathKey]) -> Vec<InodeId> {
        let inodes = paths.iter().flat_map(|key| install::merge::tree::touched_by(self.tables, key));
        inodes.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Whether a round has staged this object. Such an orphan is not reaped.
    #[must_use]
    pub fn is_expected_by_round(self, inode: InodeId) -> bool {
        install::is_expected(self.tables, inode)
    }

    /// Whether this is a directory that exists only in this cell and that rounds leave alone.
    #[must_use]
    pub fn is_local_only(self, directory: InodeId) -> bool {
        local::is_local(self.tables, directory)
    }
}
