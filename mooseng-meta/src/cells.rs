//! The cell map, which the root cell holds, and each other cell's record of itself.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use mooseng_types::{CellId, FileName, ID_COUNT_MAX, InodeId};

use crate::role::Role;

/// Maximum number of cells at one time, besides the root cell.
pub const CELLS_MAX: usize = 256;
/// Maximum number of components in the path of a junction.
pub const JUNCTION_DEPTH_MAX: usize = 16;
/// Maximum number of voters of a cell.
pub const CELL_VOTERS_MAX: usize = 16;
/// An inode id consists of a cell and a *count*. Each cell of a junction has a slot, so that no two of them allocate
/// the same count. A cell allocates from `slot << SLOT_SHIFT` up to the start of the next slot.
pub const SLOT_SHIFT: u32 = 40;

/// How the cells of a junction relate to each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JunctionKind {
    /// One cell accepts writes.
    Local,
    /// Every cell accepts writes.
    Shared,
}

/// A directory on the path to a junction, or the junction itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PathComponent {
    /// Its name in the preceding directory.
    pub name: FileName,
    /// The directory.
    pub inode: InodeId,
}

/// A directory of the root cell at which other cells are attached.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Junction {
    /// The id of its first cell; also the `rdev` of the directory.
    pub id: CellId,
    /// The directory.
    pub inode: InodeId,
    /// The directories below the root that lead to it, itself last. They are pinned, so the path never changes.
    pub components: Vec<PathComponent>,
    /// How its cells relate.
    pub kind: JunctionKind,
    /// The cell that accepts writes; `None` if the junction is shared.
    pub primary: Option<CellId>,
    /// Rises with each change of `primary`.
    pub generation: u64,
    /// The slot of the next cell that is attached. Slots are never reused.
    pub next_slot: u16,
}

impl Junction {
    /// Returns the latest primary that the map has recorded, with its generation; `None` if the junction is shared.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        Some(Role { generation: self.generation, primary: self.primary? })
    }

    /// Returns its path from the root of the namespace.
    #[must_use]
    pub fn path(&self) -> Vec<u8> {
        self.components.iter().flat_map(|component| [b"/", component.name.as_bytes()].concat()).collect()
    }

    /// Returns the root directory, the junction and the directories between them.
    pub fn pinned(&self) -> impl Iterator<Item = InodeId> {
        std::iter::once(InodeId::ROOT).chain(self.components.iter().map(|component| component.inode))
    }
}

/// The stage of a cell's life.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CellPhase {
    /// Its masters may bootstrap its group. Clients cannot reach it yet.
    Creating,
    /// It is linked into the namespace, and is never bootstrapped again.
    Active,
    /// Like `Active`, but its leader is asked to seal it if it is empty.
    Removing {
        /// Identifies this attempt; later attempts have higher numbers.
        attempt: u64,
    },
}

/// A cell other than the root cell.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cell {
    /// Its id, which is never reused.
    pub id: CellId,
    /// The id of its junction.
    pub junction: CellId,
    /// Its range of inode counts, unique within the junction.
    pub slot: u8,
    /// The region of its voters and chunks; empty for any.
    pub region: String,
    /// The node numbers of its voters, ascending: the initial ones, then those that its leader has reported.
    pub voters: Vec<u64>,
    /// Its stage.
    pub phase: CellPhase,
    /// How it pulls rounds while it is a mirror.
    pub settings: MirrorSettings,
}

/// How a cell pulls rounds from another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MirrorSettings {
    /// The limit in bytes per second, or 0 for none.
    pub bandwidth_limit: u64,
    /// The time between rounds, in whole milliseconds.
    pub interval: Duration,
}

impl Default for MirrorSettings {
    fn default() -> Self {
        Self { bandwidth_limit: 0, interval: Duration::from_secs(5) }
    }
}

impl MirrorSettings {
    /// The permitted intervals.
    pub const INTERVALS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(86_400);
    /// The lowest limit in bytes per second.
    pub const BANDWIDTH_MIN: u64 = 64 << 10;

    /// Whether both settings are in their ranges. The bandwidth limit must be 0, or at least `BANDWIDTH_MIN`.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        Self::INTERVALS.contains(&self.interval) && !(1..Self::BANDWIDTH_MIN).contains(&self.bandwidth_limit)
    }

    /// Returns the interval in milliseconds.
    #[must_use]
    pub fn interval_ms(&self) -> u64 {
        u64::try_from(self.interval.as_millis()).unwrap_or(u64::MAX)
    }
}

/// The cells and junctions of a cluster. It is empty in every cell but the root cell.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CellMap {
    /// Rises with every change of the map; 0 in a cluster that never had cells.
    pub version: u64,
    /// No later cell gets this id or a lower one.
    pub last_id: u16,
    /// The cells, without the root cell.
    pub cells: BTreeMap<CellId, Cell>,
    /// The junctions, including those whose first cell is still being created.
    pub junctions: BTreeMap<CellId, Junction>,
    /// The cells that were removed.
    pub removed: BTreeSet<CellId>,
}

impl CellMap {
    /// Whether the cluster has only the root cell.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    /// Returns a cell; `None` for the root cell.
    #[must_use]
    pub fn cell(&self, id: CellId) -> Option<&Cell> {
        self.cells.get(&id)
    }

    /// Whether the cell existed and was removed. A cell that this copy of the map does not know, because it lags or
    /// because forced recovery lost entries, was not removed.
    #[must_use]
    pub fn was_removed(&self, id: CellId) -> bool {
        self.removed.contains(&id)
    }

    /// Returns the junction of a cell.
    #[must_use]
    pub fn junction_of(&self, cell: CellId) -> Option<&Junction> {
        self.junctions.get(&self.cell(cell)?.junction)
    }

    /// Returns the root directory of an export in a cell, or `None` if it is not in that cell. An object has the same
    /// inode count in all cells of a junction, so the export's root is found by its count. In a shared directory this
    /// holds only for the directory's own root.
    #[must_use]
    pub fn export_root_in(&self, export: &mooseng_types::Export, cell: CellId) -> Option<InodeId> {
        if cell == export.cell {
            return Some(export.root);
        }
        let junction = self.junction_of(cell).filter(|junction| junction.id == export.cell)?;
        let is_portable = junction.primary.is_some() || export.root == export.cell.root();
        if is_portable { InodeId::of_cell(cell, export.root.count()) } else { None }
    }

    /// Returns the junction at this directory of the root cell.
    #[must_use]
    pub fn junction_at(&self, inode: InodeId) -> Option<&Junction> {
        self.junctions.values().find(|junction| junction.inode == inode)
    }

    /// Returns the cells of a junction.
    pub fn cells_of(&self, junction: CellId) -> impl Iterator<Item = &Cell> {
        self.cells.values().filter(move |cell| cell.junction == junction)
    }

    /// Whether clients can enter the junction: one of its cells has become active.
    #[must_use]
    pub fn is_linked(&self, junction: CellId) -> bool {
        self.cells_of(junction).any(|cell| cell.phase != CellPhase::Creating)
    }

    /// Returns the id of the next cell, which is also above `after`; `None` if all ids are used.
    #[must_use]
    pub fn next_id(&self, after: CellId) -> Option<CellId> {
        self.last_id.max(after.raw()).checked_add(1).map(CellId::from_raw)
    }

    /// Returns all pinned directories.
    #[must_use]
    pub fn pinned(&self) -> BTreeSet<InodeId> {
        self.junctions.values().flat_map(Junction::pinned).collect()
    }
}

/// What a cell's own log says about the cell.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CellState {
    /// Its range of inode counts; `None` if it may use all counts, as the root cell does.
    pub slot: Option<u8>,
    /// Whether it is empty and accepts no new objects, for good.
    pub is_sealed: bool,
    /// The latest [attempt at removal](CellPhase::Removing) that it has accepted or refused; 0 if there was none.
    pub answered_attempt: u64,
}

impl CellState {
    /// Returns the highest inode count that the cell may allocate.
    pub(crate) fn last_inode_count(self) -> u64 {
        self.slot.map_or(ID_COUNT_MAX, |slot| ((u64::from(slot) + 1) << SLOT_SHIFT) - 1)
    }
}
