//! The `lost+found` directory in a cell's root, where clients keep objects whose delegated create or rename was rejected.
//!
//! Clients name it by an *alias*, the fixed number `InodeId::LOST_AND_FOUND`. For a confined session the alias stands
//! for its export's subdirectory, the only part that it can see.

use mooseng_types::{ExportId, FileName, FormatVersion, FsError, InodeId};

use crate::tables::Tables;

pub(super) const NAME: &[u8] = b"lost+found";

/// The directory, if it exists. The root is world-writable by default, so a `lost+found` of another user does not count: it would
/// expose files that come from private directories.
pub(crate) fn find(tables: &Tables) -> Result<Option<InodeId>, FsError> {
    let root = tables.cell.root();
    let Some(dentry) = tables.dentry(root, &FileName::parse(NAME)?) else { return Ok(None) };
    let owner = tables.need_dir(dentry.inode)?.uid;
    if owner == 0 || owner == tables.need(root)?.uid {
        Ok(Some(dentry.inode))
    } else {
        Err(FsError::AccessDenied)
    }
}

pub(super) fn name_for(export: ExportId) -> Result<FileName, FsError> {
    FileName::parse(format!("export-{}", export.raw()).as_bytes())
}

/// An export's subdirectory, if it exists.
pub(crate) fn find_for(tables: &Tables, export: ExportId) -> Result<Option<InodeId>, FsError> {
    let name = name_for(export)?;
    Ok(find(tables)?.and_then(|directory| tables.dentry(directory, &name)).map(|dentry| dentry.inode))
}

pub(super) fn export_of_request(tables: &Tables) -> Option<ExportId> {
    tables.context.confined.map(|(_, confinement)| confinement.export)
}

/// The directory that `parent` stands for in a lookup. [`InodeId::LOST_AND_FOUND`] stays as it is if there is no such directory.
pub(crate) fn resolve(tables: &Tables, parent: InodeId) -> InodeId {
    if !is_alias(tables, parent) {
        return parent;
    }
    export_of_request(tables)
        .map_or_else(|| find(tables), |export| find_for(tables, export))
        .ok()
        .flatten()
        .unwrap_or(parent)
}

pub(super) fn is_alias(tables: &Tables, parent: InodeId) -> bool {
    parent == InodeId::LOST_AND_FOUND && tables.format_version >= FormatVersion::RECLAIM
}
