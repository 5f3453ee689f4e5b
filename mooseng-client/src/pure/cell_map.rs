//! The cell map: the cells of a namespace, their junctions, and the directories that lead to them. Pure.

mod members;
pub(crate) mod roles;

use std::collections::BTreeMap;

use bytes::Bytes;
use mooseng_types::{Attr, CellId, InodeId};

/// A directory of the root cell at which other cells are attached.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Junction {
    /// The `rdev` of the directory.
    pub id: u32,
    /// The directory in the root cell.
    pub inode: InodeId,
    /// Its path from the root of the namespace.
    pub path: Bytes,
    /// The cell that accepts writes; `None` if all of them do.
    pub primary: Option<CellId>,
    /// Rises with each change of `primary`.
    pub generation: u64,
}

/// A subtree with its own Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cell {
    /// The id of its junction; 0 for the root cell.
    pub junction: u32,
    /// The region that holds its chunks; empty for any.
    pub region: String,
    /// Its masters, the last known leader first.
    pub masters: Vec<CellMaster>,
    pub(crate) reported: Option<roles::Reported>,
}

/// A member of a cell's Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CellMaster {
    /// `host:port`.
    pub address: String,
    /// Empty if it has none.
    pub region: String,
    /// Whether it counts for the majority.
    pub is_voter: bool,
}

/// The root directory, a junction, or a directory between them.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PinnedDirectory {
    /// Its attributes when the map was read.
    pub attr: Attr,
    /// The directory that contains it.
    pub parent: InodeId,
    /// Its name in `parent`; empty for the root directory.
    pub name: Bytes,
    /// The value of `system.posix_acl_access`; empty if it has none.
    pub access_acl: Bytes,
}

impl PinnedDirectory {
    pub(crate) fn attributes(&self) -> mooseng_types::Attributes {
        self.attr.into()
    }
}

/// One master's copy of the map. The default is the map of a cluster without cells.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CellMap {
    /// The epoch and the log index of the root cell that this copy reflects.
    pub(crate) version: (u64, u64),
    pub(crate) junctions: BTreeMap<u32, Junction>,
    pub(crate) cells: BTreeMap<CellId, Cell>,
    pub(crate) directories: BTreeMap<InodeId, PinnedDirectory>,
    /// The root directory in each cell's latest report, without parent and name.
    pub(crate) roots: BTreeMap<CellId, PinnedDirectory>,
    /// By shared junction, the member that this client uses.
    pub(crate) members: BTreeMap<u32, CellId>,
}

impl Cell {
    /// Whether the cell's chunks and all of its voters are in `region`.
    #[must_use]
    pub fn is_local_to(&self, region: &str) -> bool {
        let mut voters = self.masters.iter().filter(|master| master.is_voter).peekable();
        !region.is_empty()
            && self.region == region
            && voters.peek().is_some()
            && voters.all(|voter| voter.region == region)
    }
}

impl CellMap {
    /// Whether there is any cell besides the root cell.
    #[must_use]
    pub fn has_cells(&self) -> bool {
        self.cells.keys().any(|cell| *cell != CellId::ROOT)
    }

    /// Returns a cell.
    #[must_use]
    pub fn cell(&self, cell: CellId) -> Option<&Cell> {
        self.cells.get(&cell)
    }

    /// Returns all junctions.
    pub fn junctions(&self) -> impl Iterator<Item = &Junction> {
        self.junctions.values()
    }

    /// Returns the junction at which a cell is attached.
    #[must_use]
    pub fn junction_of(&self, cell: CellId) -> Option<&Junction> {
        self.junctions.get(&self.cell(cell)?.junction)
    }

    /// Returns the cell that accepts the writes of a client in `region`: the primary. Without a primary it is the cell
    /// in that region, or else the first.
    #[must_use]
    pub fn cell_for(&self, junction: u32, region: &str) -> Option<CellId> {
        self.junctions.get(&junction)?.primary.or_else(|| {
            let attached = self.cells.iter().filter(|(_, cell)| cell.junction == junction);
            // `false` sorts first, so a cell in the region is preferred.
            attached.min_by_key(|(_, cell)| cell.region != region).map(|(id, _)| *id)
        })
    }

    /// Returns a pinned directory.
    #[must_use]
    pub fn directory(&self, inode: InodeId) -> Option<&PinnedDirectory> {
        self.directories.get(&inode)
    }

    /// Returns the pinned subdirectories of a directory.
    pub fn children(&self, parent: InodeId) -> impl Iterator<Item = &PinnedDirectory> {
        self.directories.values().filter(move |child| child.parent == parent && child.attr.inode != parent)
    }

    /// Returns the pinned subdirectory with this name.
    #[must_use]
    pub fn child(&self, parent: InodeId, name: &[u8]) -> Option<&PinnedDirectory> {
        self.children(parent).find(|child| child.name == name)
    }

    /// Whether this map may replace `known`. A copy of the same version may, because leaders change without
    /// a new version.
    pub(crate) fn supersedes(&self, known: &Self) -> bool {
        self.version >= known.version
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cell(junction: u32, region: &str, masters: &[(&str, bool)]) -> Cell {
        let master = |(region, is_voter): &(&str, bool)| CellMaster {
            address: "m:1".into(),
            region: (*region).into(),
            is_voter: *is_voter,
        };
        Cell {
            junction,
            region: region.into(),
            masters: masters.iter().map(master).collect(),
            reported: None,
        }
    }

    #[test]
    fn junction_leads_to_primary_or_else_to_own_region() {
        let [east, west] = [4, 5].map(CellId::from_raw);
        let map = |primary| CellMap {
            junctions: [(
                4,
                Junction { id: 4, inode: InodeId::ROOT, path: "/a".into(), primary, generation: 1 },
            )]
            .into(),
            cells: [(east, cell(4, "east", &[])), (west, cell(4, "west", &[]))].into(),
            ..CellMap::default()
        };
        assert_eq!(map(Some(east)).cell_for(4, "west"), Some(east));
        assert_eq!(map(None).cell_for(4, "west"), Some(west));
        assert_eq!(map(None).cell_for(4, "north"), Some(east));
        assert_eq!(map(None).cell_for(5, "west"), None);
        assert!(map(None).has_cells() && !CellMap::default().has_cells());
    }

    #[test]
    fn cell_is_local_only_with_all_voters_in_the_region() {
        assert!(cell(1, "east", &[("east", true), ("west", false)]).is_local_to("east"));
        assert!(!cell(1, "east", &[("east", true), ("west", true)]).is_local_to("east"));
        assert!(!cell(1, "east", &[("east", true)]).is_local_to("west"));
        assert!(!cell(1, "", &[("", true)]).is_local_to(""));
        assert!(!cell(1, "east", &[]).is_local_to("east"));
    }

    #[test]
    fn older_copy_never_replaces_newer() {
        let at = |epoch, index| CellMap { version: (epoch, index), ..CellMap::default() };
        assert!(at(1, 9).supersedes(&at(1, 9)) && at(2, 1).supersedes(&at(1, 9)));
        assert!(!at(1, 8).supersedes(&at(1, 9)));
    }
}
