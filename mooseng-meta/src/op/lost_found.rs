//! The `lost+found` directory in a cell's root, where clients keep objects whose delegated create or rename was rejected.
//!
//! For a confined session the alias stands for its export's subdirectory, the only part that it can see.

use mooseng_types::{ExportId, FileKind, FileName, FormatVersion, FsError, InodeId, NewObject, TimeNs};

use super::create;
use crate::reply::Reply;
use crate::tables::Tables;

pub(super) const NAME: &[u8] = b"lost+found";

/// The directory, if it exists. The root is world-writable by default, so a `lost+found` of another user does not count: it would
/// expose files that come from private directories.
pub(crate) fn find(t: &Tables) -> Result<Option<InodeId>, FsError> {
    let root = t.cell.root();
    let Some(dentry) = t.dentry(root, &FileName::parse(NAME)?) else { return Ok(None) };
    let owner = t.need_dir(dentry.inode)?.uid;
    if owner == 0 || owner == t.need(root)?.uid { Ok(Some(dentry.inode)) } else { Err(FsError::AccessDenied) }
}

fn name_for(export: ExportId) -> Result<FileName, FsError> {
    FileName::parse(format!("export-{}", export.raw()).as_bytes())
}

/// An export's subdirectory, if it exists.
pub(crate) fn find_for(t: &Tables, export: ExportId) -> Result<Option<InodeId>, FsError> {
    let name = name_for(export)?;
    Ok(find(t)?.and_then(|directory| t.dentry(directory, &name)).map(|dentry| dentry.inode))
}

fn export_of_request(t: &Tables) -> Option<ExportId> {
    t.context.confined.map(|(_, confinement)| confinement.export)
}

/// The directory that `parent` stands for in a lookup. [`InodeId::LOST_AND_FOUND`] stays as it is if there is no such directory.
pub(crate) fn resolve(t: &Tables, parent: InodeId) -> InodeId {
    if !is_alias(t, parent) {
        return parent;
    }
    export_of_request(t)
        .map_or_else(|| find(t), |export| find_for(t, export))
        .ok()
        .flatten()
        .unwrap_or(parent)
}

/// The directory that `parent` stands for as the place of a new name. Creates it on first use.
pub(crate) fn resolve_or_create(t: &mut Tables, stamp: TimeNs, parent: InodeId) -> Result<InodeId, FsError> {
    if !is_alias(t, parent) {
        return Ok(parent);
    }
    let directory = match find(t)? {
        Some(directory) => directory,
        None => create_in(t, stamp, t.cell.root(), &FileName::parse(NAME)?)?,
    };
    let Some(export) = export_of_request(t) else { return Ok(directory) };
    find_for(t, export)?.map_or_else(|| create_in(t, stamp, directory, &name_for(export)?), Ok)
}

fn create_in(t: &mut Tables, stamp: TimeNs, parent: InodeId, name: &FileName) -> Result<InodeId, FsError> {
    let uid = t.need(t.cell.root())?.uid;
    let new = NewObject { kind: FileKind::Directory, mode: 0o700, uid, gid: 0, rdev: 0, target_bytes: 0 };
    match create::create(t, stamp, parent, name, &new, create::Options::default())? {
        Reply::Attr(attr) => Ok(attr.inode),
        _ => Err(FsError::Io),
    }
}

fn is_alias(t: &Tables, parent: InodeId) -> bool {
    parent == InodeId::LOST_AND_FOUND && t.format_version >= FormatVersion::RECLAIM
}
