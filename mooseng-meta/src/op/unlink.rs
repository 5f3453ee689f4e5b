//! Removes directory entries.

use mooseng_types::{FileKind, FileName, FsError, InodeId, TimeNs};

use super::Place;
use super::places;
use super::{DirChange, change_dir, trash};
use crate::inode::{Dentry, InodeRow};
use crate::reply::Reply;
use crate::tables::Tables;

/// Returns an entry, if its directory permits removing it.
fn need_dentry(tables: &Tables, parent: InodeId, name: &FileName) -> Result<Dentry, FsError> {
    let dir = tables.need_dir(parent)?;
    let dentry = tables.dentry(parent, name).ok_or(FsError::NotFound)?;
    dir.flags.check_unrestricted()?;
    Ok(dentry)
}

/// Removes a name of anything but a directory.
pub(crate) fn unlink(
    tables: &mut Tables,
    stamp: TimeNs,
    parent: InodeId,
    name: &FileName,
) -> Result<Reply, FsError> {
    let dentry = need_dentry(tables, parent, name)?;
    if dentry.kind == FileKind::Directory {
        return Err(FsError::IsDirectory);
    }
    let row = tables.need(dentry.inode)?;
    row.flags.check_unrestricted()?;

    tables.delete_dentry(parent, name);
    drop_name(tables, stamp, dentry.inode, row, Place { dir: parent, name });
    change_dir(tables, stamp, parent, DirChange { entries: -1, subdirs: 0 });
    places::unlinked(tables, dentry.inode);
    Ok(Reply::Done)
}

/// Removes an empty directory.
pub(crate) fn rmdir(
    tables: &mut Tables,
    stamp: TimeNs,
    parent: InodeId,
    name: &FileName,
) -> Result<Reply, FsError> {
    let dentry = need_dentry(tables, parent, name)?;
    let row = tables.need_dir(dentry.inode)?;
    row.check_removable()?;
    if row.size > 0 {
        return Err(FsError::NotEmpty);
    }

    tables.delete_dentry(parent, name);
    drop_name(tables, stamp, dentry.inode, row, Place { dir: parent, name });
    change_dir(tables, stamp, parent, DirChange { entries: -1, subdirs: -1 });
    Ok(Reply::Done)
}

/// Removes one link from an object. After the last link, it stays in the trash for its class's retention, and then
/// becomes an orphan that is reaped once no client has it open.
pub(super) fn drop_name(
    tables: &mut Tables,
    stamp: TimeNs,
    inode: InodeId,
    mut row: InodeRow,
    name: Place<'_>,
) {
    row.nlink = if row.is_dir() { 0 } else { row.nlink - 1 };
    row.ctime = stamp;
    tables.put_inode(inode, &row);
    if row.nlink == 0 {
        places::deleted(tables, inode, name.dir);
        if !trash::take(tables, stamp, inode, &row, name) {
            tables.add_orphan(inode);
        }
    }
}
