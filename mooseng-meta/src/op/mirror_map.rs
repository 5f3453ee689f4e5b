//! Changes to the cell map that concern mirrors.

use mooseng_types::region::check_name;
use mooseng_types::{CellId, FsError};

use super::cell::{check_voters, need_cell};
use crate::cells::{CELLS_MAX, Cell, CellPhase, Junction, JunctionKind, MirrorSettings};
use crate::reply::Reply;
use crate::role::Role;
use crate::tables::Tables;

/// Adds a cell to a junction, in a region in which it has none.
pub(crate) fn add(
    tables: &mut Tables,
    junction: CellId,
    region: &str,
    voters: &[u64],
    settings: MirrorSettings,
    after: CellId,
) -> Result<Reply, FsError> {
    let map = &tables.cell_map;
    let junction = map.junctions.get(&junction).cloned().ok_or(FsError::NotFound)?;
    check_voters(voters)?;
    if check_name(region).is_err() || !settings.is_valid() {
        return Err(FsError::Invalid);
    }
    let primary = junction.primary.and_then(|cell| map.cell(cell));
    let accepts_cell = match junction.kind {
        JunctionKind::Local => primary.is_some_and(|cell| cell.phase == CellPhase::Active),
        JunctionKind::Shared => map.accepts_member(junction.id),
    };
    if !accepts_cell || map.cells_of(junction.id).any(|cell| cell.region == region) {
        return Err(FsError::Stale);
    }
    if map.cells.len() >= CELLS_MAX {
        return Err(FsError::NoSpace);
    }
    let id = map.next_id(after).ok_or(FsError::NoSpace)?;
    let slot = u8::try_from(junction.next_slot).map_err(|_| FsError::NoSpace)?;
    // A slot is the range of inode numbers from which a cell allocates. The last slots hold the inode numbers of
    // snapshots.
    if tables.shared_chunks().shares_chunks()
        && u64::from(slot) << crate::cells::SLOT_SHIFT >= mooseng_types::snapshot::FIRST_COUNT
    {
        return Err(FsError::NoSpace);
    }

    tables.cell_map.last_id = id.raw();
    let region = region.to_owned();
    let voters = voters.to_vec();
    tables.cells_mut().put_cell(Cell {
        id,
        junction: junction.id,
        slot,
        region,
        voters,
        phase: CellPhase::Creating,
        settings,
    });
    tables.cells_mut().put_junction(Junction { next_slot: junction.next_slot + 1, ..junction });
    Ok(Reply::Done)
}

/// Replaces the settings with which a cell pulls rounds.
pub(crate) fn set(tables: &mut Tables, cell: CellId, settings: MirrorSettings) -> Result<Reply, FsError> {
    let cell = need_cell(tables, cell)?;
    if !settings.is_valid() {
        return Err(FsError::Invalid);
    }
    tables.cells_mut().put_cell(Cell { settings, ..cell });
    Ok(Reply::Done)
}

/// Records a role (a primary and its generation) that a cell has reported. Returns `ESTALE` unless the junction has a
/// role and this one is greater.
pub(crate) fn set_primary(tables: &mut Tables, role: Role) -> Result<Reply, FsError> {
    let junction = tables.cell_map.junction_of(role.primary).cloned().ok_or(FsError::NotFound)?;
    if junction.role().is_none_or(|known| known >= role) {
        return Err(FsError::Stale);
    }
    tables.cells_mut().put_junction(Junction {
        primary: Some(role.primary),
        generation: role.generation,
        ..junction
    });
    Ok(Reply::Done)
}
