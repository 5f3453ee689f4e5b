//! Finds the directory of an export, in whichever cell holds it.

use anyhow::Context as _;
use mooseng_protocol::pb;
use mooseng_types::{CellId, Export, InodeId};

use super::view;
use crate::admin::{self, Cells};
use crate::output;

/// What has become of an export's directory.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// It is at the export's path.
    InPlace,
    /// It was renamed, and has this path.
    Moved(Vec<u8>),
    /// It was deleted, and can be restored.
    InTrash,
    /// It was deleted, or its cell was removed.
    Gone,
}

/// Returns the inode of the directory at a path from the file system root. Below a junction, `member` chooses the cell.
pub(crate) fn find(cells: &Cells, path: &[u8], member: Option<CellId>) -> anyhow::Result<InodeId> {
    let (cell, below) = match cells.junction_at(path) {
        None => (CellId::ROOT, path),
        Some(junction) => {
            let is_attached =
                |cell: &CellId| cells.junction(*cell).is_some_and(|other| other.id == junction.id);
            let cell = member.filter(is_attached).unwrap_or_else(|| cells.serving(junction));
            (cell, &path[junction.path.len()..])
        }
    };
    let request = pb::FindDirectoryRequest { path: below.to_vec().into() };
    let found = admin::call_leader(&cells.masters(cell), &request).with_context(|| view::path(path))?;
    Ok(InodeId::from_raw(found.inode))
}

/// Whether the export is a subdirectory of a shared directory, which only one member serves. The junction of a shared
/// directory has no primary, which the map shows as 0.
pub(super) fn is_in_one_member(cells: &Cells, export: &Export) -> bool {
    export.root != export.cell.root()
        && cells.junction_at(&export.path).is_some_and(|junction| junction.primary == 0)
}

/// Prints a note if only one member of a shared directory serves the export.
pub(super) fn note_member(cells: &Cells, export: &Export) {
    if is_in_one_member(cells, export) {
        output::note(&format!(
            "{} is inside a shared directory, so export {} always uses the member in cell {}; `mooseng export create NAME DIR --cell CELL --output FILE` chooses another",
            view::path(&export.path),
            export.name,
            export.cell.raw()
        ));
    }
}

/// What is known about an export's directory without a scan.
#[derive(Debug)]
pub(crate) enum Lookup {
    Known(State),
    /// The directory with this inode has left the export's path.
    Displaced(InodeId),
}

/// Checks whether an export's directory is at its path.
pub(crate) fn look_up(cells: &Cells, export: &Export) -> anyhow::Result<Lookup> {
    // Find the cell that serves the export. If that cell or its junction was removed, the directory is gone.
    let cell = match cells.junction_at(&export.path) {
        _ if export.cell == CellId::ROOT => CellId::ROOT,
        // Inside a shared directory, only the export's own member serves it.
        Some(_) if is_in_one_member(cells, export) && cells.info(export.cell).is_some() => export.cell,
        // Otherwise the export names its junction, and follows whichever cell serves that.
        Some(junction) if junction.id == u32::from(export.cell.raw()) && !is_in_one_member(cells, export) => {
            cells.serving(junction)
        }
        _ => return Ok(Lookup::Known(State::Gone)),
    };
    // The serving cell may not be the export's. An inode id consists of a cell and a number (its `count`), and a
    // directory has the same number in all cells of its junction.
    let root = InodeId::of_cell(cell, export.root.count()).context("invalid inode")?;
    if root == cell.root() {
        return Ok(Lookup::Known(State::InPlace));
    }
    let masters = cells.masters(cell);
    let below =
        export.path.get(cells.junction(cell).map_or(0, |junction| junction.path.len())..).unwrap_or_default();
    match admin::call_leader(&masters, &pb::FindDirectoryRequest { path: below.to_vec().into() }) {
        Ok(found) if found.inode == root.raw() => Ok(Lookup::Known(State::InPlace)),
        Err(error) if crate::exit::Exit::of(&error) == crate::exit::Exit::NoLeader => Err(error),
        Ok(_) | Err(_) => Ok(Lookup::Displaced(root)),
    }
}

/// Finds out where an export's directory is now. Only one that has left its path costs a scan.
pub(super) fn state(cells: &Cells, export: &Export) -> anyhow::Result<State> {
    let root = match look_up(cells, export)? {
        Lookup::Known(state) => return Ok(state),
        Lookup::Displaced(root) => root,
    };
    let masters = cells.masters(root.cell());
    let request = pb::FindNamesRequest { inodes: vec![root.raw()] };
    let names = admin::call_scan(&masters, &request, "finding the exported directory")?;
    let names = names.objects.first().context("the leader returned no names")?;
    Ok(match names.paths.first() {
        // An inode without links has been deleted.
        Some(path) if names.links > 0 => State::Moved(masters.full_path(path)),
        Some(_) => State::InTrash,
        None => State::Gone,
    })
}
