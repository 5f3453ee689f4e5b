//! What a shared directory refuses.

use mooseng_types::{FileKind, FileName, FsError, InodeId};

use super::attributes::xattrs_of;
use crate::crdt::is_conflict_name;
use crate::op::{acl, links, lost_found};
use crate::shared::{ACL_BYTES_MAX, RENAMED_ENTRIES_MAX, XATTR_BYTES_MAX, XATTR_OVERHEAD};
use crate::tables::Tables;

/// Refuses a new name that has the form of a conflict file's.
pub(crate) fn check_name(name: &FileName) -> Result<(), FsError> {
    if is_conflict_name(name.as_bytes()) { Err(FsError::Invalid) } else { Ok(()) }
}

/// Refuses a second name for an object.
pub(crate) fn check_link(tables: &Tables, inode: InodeId) -> Result<(), FsError> {
    if tables.need(inode)?.nlink > 0 { Err(FsError::NotPermitted) } else { Ok(()) }
}

/// Whether both names are regular files. Such a rename makes no new name, so its target may be a conflict file.
pub(crate) fn replaces_file(tables: &Tables, from: (InodeId, &FileName), to: (InodeId, &FileName)) -> bool {
    [from, to].iter().all(|(parent, name)| {
        tables.dentry(*parent, name).is_some_and(|dentry| dentry.kind == FileKind::File)
    })
}

/// Refuses to move an entry to a conflict name. Before format version 20, one log entry must move all paths below a
/// directory, so a large tree is refused too, with `EXDEV`.
pub(crate) fn check_move(
    tables: &Tables,
    (parent, name): (InodeId, &FileName),
    to: (InodeId, &FileName),
) -> Result<(), FsError> {
    let moved = tables.dentry(lost_found::resolve(tables, parent), name);
    let Some(moved) = moved else { return Ok(()) };
    if (parent, name) == to {
        return Ok(());
    }
    check_name(to.1)?;
    if tables.path_table().moves_in_steps() {
        return Ok(());
    }
    let mut directories = Vec::from_iter((moved.kind == FileKind::Directory).then_some(moved.inode));
    let mut room = RENAMED_ENTRIES_MAX;
    while let Some(directory) = directories.pop() {
        let entries = links::entries(tables, directory, room + 1);
        room = room.checked_sub(entries.len()).ok_or(FsError::CrossDevice)?;
        let subdirectories = entries.iter().filter(|(_, dentry)| dentry.kind == FileKind::Directory);
        directories.extend(subdirectories.map(|(_, dentry)| dentry.inode));
    }
    Ok(())
}

/// Refuses an ACL that does not fit into an entry, the replicated state of a path.
pub(crate) fn check_acl(value: &[u8]) -> Result<(), FsError> {
    if value.len() > ACL_BYTES_MAX { Err(FsError::NoSpace) } else { Ok(()) }
}

/// Refuses an extended attribute that does not fit into an entry together with the object's others.
pub(crate) fn check_xattr(tables: &Tables, inode: InodeId, name: &[u8], value: &[u8]) -> Result<(), FsError> {
    if acl::kind_of(tables, name).is_some() {
        return check_acl(value);
    }
    let size = |name: &[u8], value: &[u8]| XATTR_OVERHEAD + name.len() + value.len();
    let others =
        xattrs_of(tables, inode, &tables.need(inode)?).into_iter().filter(|(other, _)| other != name);
    let total = others.map(|(name, value)| size(&name, &value)).sum::<usize>() + size(name, value);
    if total > XATTR_BYTES_MAX { Err(FsError::NoSpace) } else { Ok(()) }
}
