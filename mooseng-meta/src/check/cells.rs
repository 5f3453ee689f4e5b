//! Checks the cell map against the directories, and a cell against its own state.

use mooseng_types::{InodeFlags, InodeId};

use super::Findings;
use crate::cells::Junction;

pub(super) fn check(findings: &mut Findings<'_>) {
    let map = findings.state.cell_map();
    for cell in map.cells.values() {
        let id = cell.id;
        let is_attached =
            map.junction_of(id).is_some_and(|junction| u16::from(cell.slot) < junction.next_slot);
        findings
            .require(is_attached, || format!("{id} has no junction, or its slot would be assigned again"));
        let is_alone = map.cells_of(cell.junction).all(|other| other.id == id || other.slot != cell.slot);
        findings.require(is_alone, || format!("{id} shares its slot with another cell"));
        let is_issued = id.raw() <= map.last_id && !map.was_removed(id);
        findings
            .require(is_issued, || format!("{id} is recorded as removed, or its id would be issued again"));
    }
    for junction in map.junctions.values() {
        check_junction(findings, junction);
    }
    // A sealed cell must have only its root. The exception is a member that has left a shared directory, which is
    // sealed with its files.
    let must_be_empty = findings.state.cells().cell_state().is_sealed && findings.state.members().is_none();
    findings.require(!must_be_empty || findings.inodes.count() <= 1, || {
        "the cell is sealed but not empty".to_owned()
    });
}

/// Checks an object's flags against the cell map. `is_pinned` tells whether the map has it on the path of a junction.
pub(super) fn check_object(findings: &mut Findings<'_>, inode: InodeId, flags: InodeFlags, is_pinned: bool) {
    let map = findings.state.cell_map();
    let is_junction = is_pinned && map.junction_at(inode).is_some_and(|junction| map.is_linked(junction.id));
    let agrees = flags.has(InodeFlags::PINNED) == is_pinned && flags.has(InodeFlags::JUNCTION) == is_junction;
    findings.require(agrees, || format!("the flags of {inode} and the cell map disagree"));
}

fn check_junction(findings: &mut Findings<'_>, junction: &Junction) {
    let tables = &findings.state.tables;
    let id = junction.id.raw();
    let leads_there = junction.pinned().zip(&junction.components).all(|(parent, component)| {
        tables.dentry(parent, &component.name).is_some_and(|dentry| dentry.inode == component.inode)
    });
    findings
        .require(leads_there, || format!("the path of junction {id} does not lead to {}", junction.inode));
    // Once clients can enter a junction, its directory stores the junction's id in `rdev`.
    let rdev = if tables.cell_map.is_linked(junction.id) { id.into() } else { 0 };
    let is_intact =
        tables.inode(junction.inode).is_some_and(|row| row.is_dir() && row.size == 0 && row.rdev == rdev);
    findings.require(is_intact, || format!("{} is not the empty directory of junction {id}", junction.inode));
    // A shared directory names no primary, because every member accepts writes.
    let has_primary = tables
        .cell_map
        .cells_of(junction.id)
        .any(|cell| junction.primary.is_none_or(|primary| primary == cell.id));
    findings.require(has_primary, || format!("junction {id} has no cell that accepts writes"));
}
