//! The `lost+found` directory in a cell's root, where clients keep objects whose delegated create or rename was rejected.

use bytes::Bytes;
use mooseng_types::{FileKind, FileName, FormatVersion, FsError, InodeId, NewObject, TimeNs};

use super::create;
use crate::response::Response;
use crate::tables::Tables;

const NAME: &[u8] = b"lost+found";

/// The directory, if it exists. The root is world-writable by default, so a `lost+found` of another user does not count: it would
/// expose files that come from private directories.
pub(crate) fn find(t: &Tables) -> Result<Option<InodeId>, FsError> {
    let root = t.cell.root();
    let Some(dentry) = t.dentry(root, &FileName::parse(NAME)?) else { return Ok(None) };
    let owner = t.need_dir(dentry.inode)?.uid;
    if owner == 0 || owner == t.need(root)?.uid { Ok(Some(dentry.inode)) } else { Err(FsError::AccessDenied) }
}

/// The directory that `parent` stands for in a lookup. [`InodeId::LOST_AND_FOUND`] stays as it is if there is no such directory.
pub(crate) fn resolve(t: &Tables, parent: InodeId) -> InodeId {
    if is_alias(t, parent) { find(t).ok().flatten().unwrap_or(parent) } else { parent }
}

/// The directory that `parent` stands for as the place of a new name. Creates `lost+found` on first use.
pub(crate) fn resolve_or_create(t: &mut Tables, stamp: TimeNs, parent: InodeId) -> Result<InodeId, FsError> {
    if !is_alias(t, parent) {
        return Ok(parent);
    }
    if let Some(directory) = find(t)? {
        return Ok(directory);
    }
    let root = t.cell.root();
    let uid = t.need(root)?.uid;
    let new = NewObject { kind: FileKind::Directory, mode: 0o700, uid, gid: 0, rdev: 0, target_bytes: 0 };
    match create::create(t, stamp, (root, &FileName::parse(NAME)?), (&new, &Bytes::new(), 0), None)? {
        Response::Attr(attr) => Ok(attr.inode),
        _ => Err(FsError::Io),
    }
}

fn is_alias(t: &Tables, parent: InodeId) -> bool {
    parent == InodeId::LOST_AND_FOUND && t.format_version >= FormatVersion::RECLAIM
}
