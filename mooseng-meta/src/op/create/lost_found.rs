//! Creates [`lost+found`](crate::op::lost_found) when it gets its first entry.

use mooseng_types::{FileKind, FileName, FsError, InodeId, NewObject, TimeNs};

use super::{Options, create};
use crate::op::lost_found::{NAME, export_of_request, find, find_for, is_alias, name_for};
use crate::reply::Reply;
use crate::tables::Tables;

/// The directory that `parent` stands for as the place of a new name. Creates it on first use.
pub(crate) fn resolve_or_create(
    tables: &mut Tables,
    stamp: TimeNs,
    parent: InodeId,
) -> Result<InodeId, FsError> {
    if !is_alias(tables, parent) {
        return Ok(parent);
    }
    let directory = match find(tables)? {
        Some(directory) => directory,
        None => create_in(tables, stamp, tables.cell.root(), &FileName::parse(NAME)?)?,
    };
    let Some(export) = export_of_request(tables) else { return Ok(directory) };
    find_for(tables, export)?.map_or_else(|| create_in(tables, stamp, directory, &name_for(export)?), Ok)
}

fn create_in(
    tables: &mut Tables,
    stamp: TimeNs,
    parent: InodeId,
    name: &FileName,
) -> Result<InodeId, FsError> {
    let uid = tables.need(tables.cell.root())?.uid;
    let new = NewObject { kind: FileKind::Directory, mode: 0o700, uid, gid: 0, rdev: 0, target_bytes: 0 };
    match create(tables, stamp, parent, name, &new, Options::default())? {
        Reply::Attr(attr) => Ok(attr.inode),
        _ => Err(FsError::Io),
    }
}
