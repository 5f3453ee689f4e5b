//! Changes to the cell map, with the pins of its directories, and to a cell's own state.
//!
//! The *cell map* lists all cells and their *junctions*, the directories of the root cell at which they are attached. A
//! junction and its ancestors are *pinned*: they cannot be renamed or removed.

use mooseng_types::region::check_name;
use mooseng_types::{
    CellId, FileKind, FileName, FormatVersion, FsError, InodeFlags, InodeId, NewObject, TimeNs,
};

use super::{class, create};
use crate::cells::{
    CELL_VOTERS_MAX, CELLS_MAX, Cell, CellPhase, CellState, JUNCTION_DEPTH_MAX, Junction, JunctionKind,
    MirrorSettings, PathComponent, SLOT_SHIFT,
};
use crate::codec::v1::row::Number;
use crate::inode::InodeRow;
use crate::key;
use crate::reply::Reply;
use crate::tables::{Cells, CellsMut, Tables};

/// Versions of the map skipped on forced recovery; more than lost entries can have used.
const VERSIONS_SKIPPED: u64 = 1 << 32;

/// Adds a junction and its first cell. `path` leads from the root to the junction, and gives each name with its
/// directory.
pub(crate) fn create(
    tables: &mut Tables,
    stamp: TimeNs,
    path: &[(InodeId, FileName)],
    region: &str,
    voters: &[u64],
    after: CellId,
) -> Result<Reply, FsError> {
    if tables.format_version < FormatVersion::CELLS || tables.cell != CellId::ROOT {
        return Err(FsError::NotSupported);
    }
    check_voters(voters)?;
    if !region.is_empty() {
        check_name(region).map_err(|_| FsError::Invalid)?;
    }
    if tables.cell_map.cells.len() >= CELLS_MAX {
        return Err(FsError::NoSpace);
    }
    let id = tables.cell_map.next_id(after).ok_or(FsError::NoSpace)?;
    if path.len() > JUNCTION_DEPTH_MAX {
        return Err(FsError::Invalid);
    }
    let ((parent, name), above) = path.split_last().ok_or(FsError::Invalid)?;
    let mut components = resolve(tables, above, *parent)?;
    let inode = empty_directory(tables, stamp, *parent, name)?;

    components.push(PathComponent { name: name.clone(), inode });
    let kind = JunctionKind::Local;
    let junction = Junction { id, inode, components, kind, primary: Some(id), generation: 1, next_slot: 1 };
    for directory in junction.pinned() {
        set_flag(tables, stamp, directory, InodeFlags::PINNED, true);
    }
    tables.cell_map.last_id = id.raw();
    tables.cells_mut().put_junction(junction);
    let region = region.to_owned();
    let voters = voters.to_vec();
    tables.cells_mut().put_cell(Cell {
        id,
        junction: id,
        slot: 0,
        region,
        voters,
        phase: CellPhase::Creating,
        settings: MirrorSettings::default(),
    });
    Ok(tables.inode(inode).map_or(Reply::Done, |row| Reply::Attr(row.attr(inode))))
}

pub(super) fn check_voters(voters: &[u64]) -> Result<(), FsError> {
    let is_valid = (1..=CELL_VOTERS_MAX).contains(&voters.len()) && voters.is_sorted_by(|a, b| a < b);
    if is_valid { Ok(()) } else { Err(FsError::Invalid) }
}

/// Checks that the names still lead from the root to `end`, and returns the directories.
fn resolve(
    tables: &Tables,
    path: &[(InodeId, FileName)],
    end: InodeId,
) -> Result<Vec<PathComponent>, FsError> {
    let mut at = InodeId::ROOT;
    let mut components = Vec::new();
    for (parent, name) in path {
        if at != *parent {
            return Err(FsError::Stale);
        }
        at = tables.dentry(at, name).ok_or(FsError::Stale)?.inode;
        components.push(PathComponent { name: name.clone(), inode: at });
    }
    if at == end { Ok(components) } else { Err(FsError::Stale) }
}

/// Returns the empty directory with this name, which is created if it is missing.
fn empty_directory(
    tables: &mut Tables,
    stamp: TimeNs,
    parent: InodeId,
    name: &FileName,
) -> Result<InodeId, FsError> {
    let InodeRow { mode, uid, gid, .. } = tables.need_live_dir(parent)?;
    if let Some(dentry) = tables.dentry(parent, name) {
        let is_empty = tables.need_live_dir(dentry.inode)?.size == 0;
        return if is_empty { Ok(dentry.inode) } else { Err(FsError::NotEmpty) };
    }
    let new = NewObject { kind: FileKind::Directory, mode, uid, gid, rdev: 0, target_bytes: 0 };
    match create::create(tables, stamp, parent, name, &new, create::Options::default())? {
        Reply::Attr(attr) => Ok(attr.inode),
        _ => Err(FsError::Io),
    }
}

fn set_flag(tables: &mut Tables, stamp: TimeNs, inode: InodeId, flag: InodeFlags, is_set: bool) {
    if let Some(row) = tables.inode(inode).filter(|row| row.flags.has(flag) != is_set) {
        tables.put_inode(inode, &InodeRow { flags: row.flags.with(flag, is_set), ctime: stamp, ..row });
    }
}

/// Turns a junction's directory into a link to its cells, or back into an ordinary directory.
fn set_linked(tables: &mut Tables, stamp: TimeNs, junction: &Junction, is_linked: bool) {
    let Some(row) = tables.inode(junction.inode) else { return };
    let rdev = if is_linked { junction.id.raw().into() } else { 0 };
    let flags = row.flags.with(InodeFlags::JUNCTION, is_linked);
    // The cell's root has taken over the class, which the hidden directory must not keep in use.
    let class = if is_linked { class::DEFAULT } else { row.class };
    tables.goals_mut().leave_class(row.class);
    tables.goals_mut().join_class(class);
    tables.put_inode(junction.inode, &InodeRow { flags, rdev, class, ctime: stamp, ..row });
    // The name now leads to another directory, so cached lookups must end.
    let parent = row.parent;
    tables.touched.inodes.push(parent);
    tables.touched.names.extend(junction.components.last().map(|last| (parent, last.name.clone())));
}

pub(super) fn need_cell(tables: &Tables, id: CellId) -> Result<Cell, FsError> {
    tables.cell_map.cell(id).cloned().ok_or(FsError::NotFound)
}

/// Makes a new cell active, with the cells that were created together with it.
pub(crate) fn activate(tables: &mut Tables, stamp: TimeNs, id: CellId) -> Result<Reply, FsError> {
    let cell = need_cell(tables, id)?;
    let junction = tables.cell_map.junction_of(id).cloned().ok_or(FsError::NotFound)?;
    if cell.phase == CellPhase::Creating {
        if !tables.cell_map.is_linked(junction.id) {
            set_linked(tables, stamp, &junction, true);
        }
        for id in tables.cell_map.created_with(&cell) {
            let cell = Cell { phase: CellPhase::Active, ..need_cell(tables, id)? };
            tables.cells_mut().put_cell(cell);
        }
    }
    Ok(Reply::Done)
}

/// Records a cell's voters. Those of a new cell are fixed, because all of them must bootstrap the same group.
pub(crate) fn set_voters(tables: &mut Tables, id: CellId, voters: &[u64]) -> Result<Reply, FsError> {
    let cell = need_cell(tables, id)?;
    check_voters(voters)?;
    if cell.phase == CellPhase::Creating {
        return Err(FsError::Stale);
    }
    tables.cells_mut().put_cell(Cell { voters: voters.to_vec(), ..cell });
    Ok(Reply::Done)
}

/// Starts an attempt at removal, unless one is under way.
pub(crate) fn begin_removal(tables: &mut Tables, id: CellId) -> Result<Reply, FsError> {
    let cell = need_cell(tables, id)?;
    check_removable(tables, &cell)?;
    match cell.phase {
        CellPhase::Creating => return Err(FsError::Stale),
        CellPhase::Removing { .. } => {}
        // Two members that left at once could each rely on the other to keep its changes.
        CellPhase::Active
            if tables
                .cell_map
                .siblings(id)
                .any(|sibling| matches!(sibling.phase, CellPhase::Removing { .. })) =>
        {
            return Err(FsError::Stale);
        }
        CellPhase::Active => {
            let cell = Cell { phase: CellPhase::Removing { attempt: tables.cell_map.version + 1 }, ..cell };
            tables.cells_mut().put_cell(cell);
        }
    }
    Ok(Reply::Done)
}

/// Ends this attempt at removal.
pub(crate) fn cancel_removal(tables: &mut Tables, id: CellId, attempt: u64) -> Result<Reply, FsError> {
    let cell = need_cell(tables, id)?;
    if cell.phase != (CellPhase::Removing { attempt }) {
        return Err(FsError::Stale);
    }
    tables.cells_mut().put_cell(Cell { phase: CellPhase::Active, ..cell });
    Ok(Reply::Done)
}

/// Refuses with `EBUSY` to remove a junction's primary before its other cells, or to leave a shared directory with only
/// members that are still being created.
fn check_removable(tables: &Tables, cell: &Cell) -> Result<(), FsError> {
    let is_primary =
        tables.cell_map.junction_of(cell.id).is_some_and(|junction| junction.primary == Some(cell.id));
    let is_only_active = tables.cell_map.is_member(cell.id)
        && cell.phase != CellPhase::Creating
        && tables.cell_map.siblings(cell.id).all(|sibling| sibling.phase == CellPhase::Creating);
    if (is_primary || is_only_active) && tables.cell_map.cells_of(cell.junction).count() > 1 {
        Err(FsError::InUse)
    } else {
        Ok(())
    }
}

/// Removes a cell, and its junction if that has no other.
pub(crate) fn remove(
    tables: &mut Tables,
    stamp: TimeNs,
    id: CellId,
    only_if_creating: bool,
) -> Result<Reply, FsError> {
    let cell = need_cell(tables, id)?;
    check_removable(tables, &cell)?;
    if only_if_creating && cell.phase != CellPhase::Creating {
        return Err(FsError::Stale);
    }

    for id in tables.cell_map.created_with(&cell) {
        tables.cell_map.cells.remove(&id);
        tables.rows.delete(&key::of_cell(key::CELLS, id));
        tables.cells_mut().put_removed_cell(id);
    }
    if tables.cell_map.cells_of(cell.junction).next().is_none()
        && let Some(junction) = tables.cell_map.junctions.remove(&cell.junction)
    {
        tables.rows.delete(&key::of_cell(key::JUNCTIONS, junction.id));
        set_linked(tables, stamp, &junction, false);
        let still_pinned = tables.cell_map.pinned();
        for directory in junction.pinned().filter(|directory| !still_pinned.contains(directory)) {
            set_flag(tables, stamp, directory, InodeFlags::PINNED, false);
        }
    }
    tables.cells_mut().count_map_change();
    Ok(Reply::Done)
}

/// Answers an attempt at removal, in the cell's own log. An empty cell is *sealed*, and then accepts no new object. A
/// leader with an outdated map may repeat an attempt that was refused and cancelled. That must not seal the cell, so
/// each attempt is answered only once.
pub(crate) fn seal(tables: &mut Tables, cell: CellId, attempt: u64) -> Result<Reply, FsError> {
    if tables.format_version < FormatVersion::CELLS || tables.cell == CellId::ROOT || tables.cell != cell {
        return Err(FsError::NotSupported);
    }
    if attempt <= tables.cell_state.answered_attempt {
        return Err(FsError::Stale);
    }
    // The one inode of an empty cell is its root. The count includes the trash and unlinked files that are open.
    let is_sealed = tables.counters.totals.inodes <= 1 && tables.rows.trees.snapshots.is_empty();
    let state = CellState { is_sealed, answered_attempt: attempt, ..tables.cell_state };
    tables.cells_mut().put_cell_state(state);
    Ok(Reply::Done)
}

impl CellsMut<'_> {
    /// Adds or replaces a cell of the map.
    pub(crate) fn put_cell(&mut self, cell: Cell) {
        self.tables.rows.put(&key::of_cell(key::CELLS, cell.id), cell.encode().into());
        self.tables.cell_map.cells.insert(cell.id, cell);
        self.count_map_change();
    }

    /// Adds or replaces a junction of the map.
    pub(crate) fn put_junction(&mut self, junction: Junction) {
        self.tables.rows.put(&key::of_cell(key::JUNCTIONS, junction.id), junction.encode().into());
        self.tables.cell_map.junctions.insert(junction.id, junction);
        self.count_map_change();
    }

    fn count_map_change(&mut self) {
        self.tables.cell_map.version += 1;
        self.tables.rows.put(key::CELL_MAP, self.tables.cell_map.encode().into());
    }

    /// Skips the cell ids and versions of the map that entries lost in a forced recovery may have used.
    pub(crate) fn skip_cell_ids(&mut self) {
        if self.tables.cell == CellId::ROOT && self.tables.format_version >= FormatVersion::CELLS {
            self.tables.cell_map.last_id = self.tables.cell_map.last_id.saturating_add(CELLS_MAX as u16);
            self.tables.cell_map.version += VERSIONS_SKIPPED;
            self.count_map_change();
        }
    }

    /// Leaves the tombstone that permits discarding a cell's data.
    pub(crate) fn put_removed_cell(&mut self, id: CellId) {
        self.tables.cell_map.removed.insert(id);
        self.tables.rows.put(&key::of_cell(key::REMOVED_CELLS, id), Number(id.raw().into()).encode().into());
    }

    /// Restricts a new cell to the inode counts of this *slot*, the range from which it allocates among the cells of
    /// its junction.
    pub(crate) fn take_slot(&mut self, slot: u8) {
        self.tables.counters.next_inode = self.tables.counters.next_inode.max(u64::from(slot) << SLOT_SHIFT);
        self.put_cell_state(CellState { slot: Some(slot), ..self.tables.cell_state });
    }

    pub(super) fn put_cell_state(&mut self, state: CellState) {
        self.tables.rows.put(key::CELL_STATE, state.encode().into());
        self.tables.cell_state = state;
    }
}

impl Cells<'_> {
    /// Returns the inode with this count, or `ENOSPC` if the count is beyond the cell's slot.
    pub(crate) fn own_inode(self, count: u64) -> Result<InodeId, FsError> {
        let inode = InodeId::of_cell(self.tables.cell, count);
        match inode {
            Some(inode) if count <= self.tables.cell_state.last_inode_count() => Ok(inode),
            _ => Err(FsError::NoSpace),
        }
    }

    /// Refuses new objects in a junction with `EBUSY`, and in a sealed cell with `ENOENT`, as in a removed directory.
    pub(crate) fn check_accepts_objects(self, inode: InodeId, dir: &InodeRow) -> Result<(), FsError> {
        if self.tables.cell_state.is_sealed {
            return Err(FsError::NotFound);
        }
        let is_junction =
            dir.flags.has(InodeFlags::PINNED) && self.tables.cell_map.junction_at(inode).is_some();
        if is_junction { Err(FsError::InUse) } else { Ok(()) }
    }
}
