//! Changes to the cell map, with the pins of its directories, and to a cell's own state.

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
use crate::tables::Tables;

/// Versions of the map skipped on forced recovery; more than lost entries can have used.
const VERSIONS_SKIPPED: u64 = 1 << 32;

/// Adds a junction and its first cell.
pub(crate) fn create(
    t: &mut Tables,
    stamp: TimeNs,
    path: &[(InodeId, FileName)],
    region: &str,
    voters: &[u64],
    after: CellId,
) -> Result<Reply, FsError> {
    if t.format_version < FormatVersion::CELLS || t.cell != CellId::ROOT {
        return Err(FsError::NotSupported);
    }
    check_voters(voters)?;
    if !region.is_empty() {
        check_name(region).map_err(|_| FsError::Invalid)?;
    }
    let id =
        t.cell_map.next_id(after).filter(|_| t.cell_map.cells.len() < CELLS_MAX).ok_or(FsError::NoSpace)?;
    let ((parent, name), above) =
        path.split_last().filter(|_| path.len() <= JUNCTION_DEPTH_MAX).ok_or(FsError::Invalid)?;
    let mut components = resolve(t, above, *parent)?;
    let inode = empty_directory(t, stamp, *parent, name)?;

    components.push(PathComponent { name: name.clone(), inode });
    let kind = JunctionKind::Local;
    let junction = Junction { id, inode, components, kind, primary: Some(id), generation: 1, next_slot: 1 };
    for directory in junction.pinned() {
        set_flag(t, stamp, directory, InodeFlags::PINNED, true);
    }
    t.cell_map.last_id = id.raw();
    t.put_junction(junction);
    let region = region.to_owned();
    let voters = voters.to_vec();
    t.put_cell(Cell {
        id,
        junction: id,
        slot: 0,
        region,
        voters,
        phase: CellPhase::Creating,
        settings: MirrorSettings::default(),
    });
    Ok(t.inode(inode).map_or(Reply::Done, |row| Reply::Attr(row.attr(inode))))
}

pub(super) fn check_voters(voters: &[u64]) -> Result<(), FsError> {
    let is_valid = (1..=CELL_VOTERS_MAX).contains(&voters.len()) && voters.is_sorted_by(|a, b| a < b);
    if is_valid { Ok(()) } else { Err(FsError::Invalid) }
}

/// Checks that the names still lead from the root to `end`, and returns the directories.
fn resolve(t: &Tables, path: &[(InodeId, FileName)], end: InodeId) -> Result<Vec<PathComponent>, FsError> {
    let mut at = InodeId::ROOT;
    let mut components = Vec::new();
    for (parent, name) in path {
        at = t.dentry(at, name).filter(|_| at == *parent).ok_or(FsError::Stale)?.inode;
        components.push(PathComponent { name: name.clone(), inode: at });
    }
    if at == end { Ok(components) } else { Err(FsError::Stale) }
}

/// Returns the empty directory with this name, which is created if it is missing.
fn empty_directory(
    t: &mut Tables,
    stamp: TimeNs,
    parent: InodeId,
    name: &FileName,
) -> Result<InodeId, FsError> {
    let InodeRow { mode, uid, gid, .. } = t.need_live_dir(parent)?;
    if let Some(dentry) = t.dentry(parent, name) {
        let is_empty = t.need_live_dir(dentry.inode)?.size == 0;
        return if is_empty { Ok(dentry.inode) } else { Err(FsError::NotEmpty) };
    }
    let new = NewObject { kind: FileKind::Directory, mode, uid, gid, rdev: 0, target_bytes: 0 };
    match create::create(t, stamp, parent, name, &new, create::Options::default())? {
        Reply::Attr(attr) => Ok(attr.inode),
        _ => Err(FsError::Io),
    }
}

fn set_flag(t: &mut Tables, stamp: TimeNs, inode: InodeId, flag: InodeFlags, is_set: bool) {
    if let Some(row) = t.inode(inode).filter(|row| row.flags.has(flag) != is_set) {
        t.put_inode(inode, &InodeRow { flags: row.flags.with(flag, is_set), ctime: stamp, ..row });
    }
}

/// Turns a junction's directory into a link to its cells, or back into an ordinary directory.
fn set_linked(t: &mut Tables, stamp: TimeNs, junction: &Junction, is_linked: bool) {
    let Some(row) = t.inode(junction.inode) else { return };
    let rdev = if is_linked { junction.id.raw().into() } else { 0 };
    let flags = row.flags.with(InodeFlags::JUNCTION, is_linked);
    // The cell's root has taken over the class, which the hidden directory must not keep in use.
    let class = if is_linked { class::DEFAULT } else { row.class };
    t.leave_class(row.class);
    t.join_class(class);
    t.put_inode(junction.inode, &InodeRow { flags, rdev, class, ctime: stamp, ..row });
    // The name now leads to another directory, so cached lookups must end.
    let parent = row.parent;
    t.touched.inodes.push(parent);
    t.touched.names.extend(junction.components.last().map(|last| (parent, last.name.clone())));
}

pub(super) fn need_cell(t: &Tables, id: CellId) -> Result<Cell, FsError> {
    t.cell_map.cell(id).cloned().ok_or(FsError::NotFound)
}

/// Makes a new cell active, with the cells that were created together with it.
pub(crate) fn activate(t: &mut Tables, stamp: TimeNs, id: CellId) -> Result<Reply, FsError> {
    let cell = need_cell(t, id)?;
    let junction = t.cell_map.junction_of(id).cloned().ok_or(FsError::NotFound)?;
    if cell.phase == CellPhase::Creating {
        if !t.cell_map.is_linked(junction.id) {
            set_linked(t, stamp, &junction, true);
        }
        for id in t.cell_map.created_with(&cell) {
            t.put_cell(Cell { phase: CellPhase::Active, ..need_cell(t, id)? });
        }
    }
    Ok(Reply::Done)
}

/// Records a cell's voters. Those of a new cell are fixed, because all of them must bootstrap the same group.
pub(crate) fn set_voters(t: &mut Tables, id: CellId, voters: &[u64]) -> Result<Reply, FsError> {
    let cell = need_cell(t, id)?;
    check_voters(voters)?;
    if cell.phase == CellPhase::Creating {
        return Err(FsError::Stale);
    }
    t.put_cell(Cell { voters: voters.to_vec(), ..cell });
    Ok(Reply::Done)
}

/// Starts an attempt at removal, unless one is under way.
pub(crate) fn begin_removal(t: &mut Tables, id: CellId) -> Result<Reply, FsError> {
    let cell = need_cell(t, id)?;
    check_removable(t, &cell)?;
    match cell.phase {
        CellPhase::Creating => return Err(FsError::Stale),
        CellPhase::Removing { .. } => {}
        // Two members that left at once could each rely on the other to keep its changes.
        CellPhase::Active
            if t.cell_map.siblings(id).any(|sibling| matches!(sibling.phase, CellPhase::Removing { .. })) =>
        {
            return Err(FsError::Stale);
        }
        CellPhase::Active => {
            t.put_cell(Cell { phase: CellPhase::Removing { attempt: t.cell_map.version + 1 }, ..cell });
        }
    }
    Ok(Reply::Done)
}

/// Ends this attempt at removal.
pub(crate) fn cancel_removal(t: &mut Tables, id: CellId, attempt: u64) -> Result<Reply, FsError> {
    let cell = need_cell(t, id)?;
    if cell.phase != (CellPhase::Removing { attempt }) {
        return Err(FsError::Stale);
    }
    t.put_cell(Cell { phase: CellPhase::Active, ..cell });
    Ok(Reply::Done)
}

/// A junction's primary is the last of its cells to go. A shared directory is never left with new members only.
fn check_removable(t: &Tables, cell: &Cell) -> Result<(), FsError> {
    let is_primary =
        t.cell_map.junction_of(cell.id).is_some_and(|junction| junction.primary == Some(cell.id));
    let is_only_active = t.cell_map.is_member(cell.id)
        && cell.phase != CellPhase::Creating
        && t.cell_map.siblings(cell.id).all(|sibling| sibling.phase == CellPhase::Creating);
    if (is_primary || is_only_active) && t.cell_map.cells_of(cell.junction).count() > 1 {
        Err(FsError::InUse)
    } else {
        Ok(())
    }
}

/// Removes a cell, and its junction if that has no other.
pub(crate) fn remove(
    t: &mut Tables,
    stamp: TimeNs,
    id: CellId,
    only_if_creating: bool,
) -> Result<Reply, FsError> {
    let cell = need_cell(t, id)?;
    check_removable(t, &cell)?;
    if only_if_creating && cell.phase != CellPhase::Creating {
        return Err(FsError::Stale);
    }

    for id in t.cell_map.created_with(&cell) {
        t.cell_map.cells.remove(&id);
        t.rows.delete(&key::of_cell(key::CELLS, id));
        t.put_removed_cell(id);
    }
    if t.cell_map.cells_of(cell.junction).next().is_none()
        && let Some(junction) = t.cell_map.junctions.remove(&cell.junction)
    {
        t.rows.delete(&key::of_cell(key::JUNCTIONS, junction.id));
        set_linked(t, stamp, &junction, false);
        let still_pinned = t.cell_map.pinned();
        for directory in junction.pinned().filter(|directory| !still_pinned.contains(directory)) {
            set_flag(t, stamp, directory, InodeFlags::PINNED, false);
        }
    }
    t.count_map_change();
    Ok(Reply::Done)
}

/// Answers an attempt at removal. A leader with an outdated map may repeat an attempt that was refused and cancelled;
/// that must not seal the cell.
pub(crate) fn seal(t: &mut Tables, cell: CellId, attempt: u64) -> Result<Reply, FsError> {
    if t.format_version < FormatVersion::CELLS || t.cell == CellId::ROOT || t.cell != cell {
        return Err(FsError::NotSupported);
    }
    if attempt <= t.cell_state.answered_attempt {
        return Err(FsError::Stale);
    }
    // The count includes the trash and unlinked files that are open.
    let is_sealed = t.counters.totals.inodes <= 1 && t.rows.trees.snapshots.is_empty();
    t.put_cell_state(CellState { is_sealed, answered_attempt: attempt, ..t.cell_state });
    Ok(Reply::Done)
}

impl Tables {
    /// Adds or replaces a cell of the map.
    pub(crate) fn put_cell(&mut self, cell: Cell) {
        self.rows.put(&key::of_cell(key::CELLS, cell.id), cell.encode().into());
        self.cell_map.cells.insert(cell.id, cell);
        self.count_map_change();
    }

    /// Adds or replaces a junction of the map.
    pub(crate) fn put_junction(&mut self, junction: Junction) {
        self.rows.put(&key::of_cell(key::JUNCTIONS, junction.id), junction.encode().into());
        self.cell_map.junctions.insert(junction.id, junction);
        self.count_map_change();
    }

    fn count_map_change(&mut self) {
        self.cell_map.version += 1;
        self.rows.put(key::CELL_MAP, self.cell_map.encode().into());
    }

    /// Skips the cell ids and versions of the map that entries lost in a forced recovery may have used.
    pub(crate) fn skip_cell_ids(&mut self) {
        if self.cell == CellId::ROOT && self.format_version >= FormatVersion::CELLS {
            self.cell_map.last_id = self.cell_map.last_id.saturating_add(CELLS_MAX as u16);
            self.cell_map.version += VERSIONS_SKIPPED;
            self.count_map_change();
        }
    }

    /// Leaves the tombstone that permits discarding a cell's data.
    pub(crate) fn put_removed_cell(&mut self, id: CellId) {
        self.cell_map.removed.insert(id);
        self.rows.put(&key::of_cell(key::REMOVED_CELLS, id), Number(id.raw().into()).encode().into());
    }

    /// Restricts a new cell to the inode counts of this slot.
    pub(crate) fn take_slot(&mut self, slot: u8) {
        self.counters.next_inode = self.counters.next_inode.max(u64::from(slot) << SLOT_SHIFT);
        self.put_cell_state(CellState { slot: Some(slot), ..self.cell_state });
    }

    pub(super) fn put_cell_state(&mut self, state: CellState) {
        self.rows.put(key::CELL_STATE, state.encode().into());
        self.cell_state = state;
    }

    /// Returns the inode with this count, or `ENOSPC` if the count is beyond the cell's slot.
    pub(crate) fn own_inode(&self, count: u64) -> Result<InodeId, FsError> {
        let inode = InodeId::of_cell(self.cell, count);
        inode.filter(|_| count <= self.cell_state.last_inode_count()).ok_or(FsError::NoSpace)
    }

    /// Refuses new objects in a junction with `EBUSY`, and in a sealed cell with `ENOENT`, as in a removed directory.
    pub(crate) fn check_accepts_objects(&self, inode: InodeId, dir: &InodeRow) -> Result<(), FsError> {
        if self.cell_state.is_sealed {
            return Err(FsError::NotFound);
        }
        let is_junction = dir.flags.has(InodeFlags::PINNED) && self.cell_map.junction_at(inode).is_some();
        if is_junction { Err(FsError::InUse) } else { Ok(()) }
    }
}
