//! Changes to the cell map that concern shared directories.

use std::collections::BTreeSet;

use mooseng_types::region::check_name;
use mooseng_types::{CellId, FileName, FsError, InodeId, TimeNs};

use super::cell;
use crate::cells::{CELLS_MAX, Cell, CellMap, CellPhase, Junction, JunctionKind, MirrorSettings};
use crate::members::{MEMBERS_MAX, MemberSite};
use crate::reply::Reply;
use crate::tables::Tables;

/// Adds a shared junction with all its first members.
pub(crate) fn create(
    tables: &mut Tables,
    stamp: TimeNs,
    path: &[(InodeId, FileName)],
    sites: &[MemberSite],
    settings: MirrorSettings,
    after: CellId,
) -> Result<Reply, FsError> {
    // The set has as many regions as there are sites only if all names are valid and distinct.
    let regions: BTreeSet<_> =
        sites.iter().map(|site| &site.region).filter(|region| check_name(region).is_ok()).collect();
    if !(2..=MEMBERS_MAX).contains(&sites.len()) || regions.len() != sites.len() || !settings.is_valid() {
        return Err(FsError::Invalid);
    }
    for site in sites {
        cell::check_voters(&site.voters)?;
    }
    let count = sites.len() as u16;
    let map = &tables.cell_map;
    if map.cells.len() + sites.len() > CELLS_MAX {
        return Err(FsError::NoSpace);
    }
    let first = map.next_id(after).ok_or(FsError::NoSpace)?;
    let last = first.raw().checked_add(count - 1).ok_or(FsError::NoSpace)?;
    // This creates an ordinary junction with the first cell. The rest makes it a shared one, and stores all members.
    let response = cell::create(tables, stamp, path, &sites[0].region, &sites[0].voters, after)?;

    tables.cell_map.last_id = last;
    if let Some(junction) = tables.cell_map.junctions.get(&first).cloned() {
        let kind = JunctionKind::Shared;
        tables.cells_mut().put_junction(Junction {
            kind,
            primary: None,
            generation: 0,
            next_slot: count,
            ..junction
        });
    }
    for ((id, slot), MemberSite { region, voters }) in (first.raw()..=last).zip(0..).zip(sites.to_vec()) {
        let id = CellId::from_raw(id);
        tables.cells_mut().put_cell(Cell {
            id,
            junction: first,
            slot,
            region,
            voters,
            phase: CellPhase::Creating,
            settings,
        });
    }
    Ok(response)
}

impl CellMap {
    /// Whether a cell belongs to a shared directory.
    #[must_use]
    pub fn is_member(&self, cell: CellId) -> bool {
        self.junction_of(cell).is_some_and(|junction| junction.kind == JunctionKind::Shared)
    }

    /// Returns the other cells of a cell's junction.
    pub fn siblings(&self, cell: CellId) -> impl Iterator<Item = &Cell> {
        let junction = self.cell(cell).map(|cell| cell.junction);
        self.cells.values().filter(move |other| Some(other.junction) == junction && other.id != cell)
    }

    /// Returns the cells that become active or are given up together with this one: the founders of a shared directory
    /// that is not linked yet, or else the cell alone.
    #[must_use]
    pub fn created_with(&self, cell: &Cell) -> Vec<CellId> {
        if self.is_member(cell.id) && !self.is_linked(cell.junction) {
            self.cells_of(cell.junction).map(|cell| cell.id).collect()
        } else {
            vec![cell.id]
        }
    }

    /// Whether a shared directory is linked, has room for a member, and is not about to lose one.
    pub(crate) fn accepts_member(&self, junction: CellId) -> bool {
        self.is_linked(junction)
            && self.cells_of(junction).count() < MEMBERS_MAX
            && self.cells_of(junction).all(|cell| !matches!(cell.phase, CellPhase::Removing { .. }))
    }
}
