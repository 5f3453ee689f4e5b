//! The directory that a front end shows as its root, which can move to another cell of its junction.

use mooseng_types::{CellId, InodeId};

use crate::pure::cell_map::CellMap;

/// The root directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Root(pub(crate) InodeId);

impl Root {
    /// Returns the junction in whose other cells this directory has the same count. The members of a shared directory
    /// number their inodes independently, so a directory below its root stays in one member.
    pub(crate) fn junction_to_follow(self, map: &CellMap) -> Option<u32> {
        let cell = self.0.cell();
        let junction = map.junction_of(cell)?;
        if map.is_shared(cell) && self.0 != cell.root() { None } else { Some(junction.id) }
    }

    /// Returns the same directory in another cell of its junction.
    pub(crate) fn in_cell(self, cell: CellId) -> Self {
        InodeId::of_cell(cell, self.0.count()).map_or(self, Self)
    }
}
