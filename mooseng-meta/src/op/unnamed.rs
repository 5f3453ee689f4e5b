//! Unnamed files (`O_TMPFILE`), which are orphans from their creation until they are linked or reaped.

use mooseng_types::{FormatVersion, FsError, InodeFlags, InodeId, NewObject, TimeNs};

use super::acl;
use super::places;
use crate::inode::InodeRow;
use crate::key;
use crate::reply::Reply;
use crate::tables::Tables;

/// Creates a file that inherits from a directory without an entry in it.
pub(crate) fn create(
    tables: &mut Tables,
    stamp: TimeNs,
    parent: InodeId,
    new: &NewObject,
    umasked: u16,
    is_linkable: bool,
) -> Result<Reply, FsError> {
    let dir = tables.need_dir(parent)?;
    tables.cells().check_accepts_objects(parent, &dir)?;
    dir.flags.check_mutable()?;

    let inode = tables.new_inode()?;
    let attr = acl::inherit(tables, (parent, &dir), new.attributes(inode, dir.mode, dir.gid, stamp), umasked);
    let flags = attr.flags().with(InodeFlags::LINKABLE, is_linkable);
    let mut row = InodeRow { nlink: 0, flags, rdev: new.rdev, ..InodeRow::new(&attr, parent, dir.class) };
    if tables.format_version >= FormatVersion::RESILIENCE {
        // The directory's quotas limit it.
        row.parent = parent;
    }
    tables.goals_mut().join_class(row.class);
    tables.put_inode(inode, &row);
    places::deleted(tables, inode, parent);
    if is_linkable {
        tables.add_linkable(inode);
    } else {
        tables.add_orphan(inode);
    }
    Ok(Reply::Attr(row.attr(inode)))
}

/// Ends a file's time as a linkable orphan, if it is one. The caller stores the row.
pub(super) fn end(tables: &mut Tables, inode: InodeId, row: &mut InodeRow) {
    if row.flags.has(InodeFlags::LINKABLE) {
        row.flags = row.flags.with(InodeFlags::LINKABLE, false);
        row.rdev = 0;
        tables.rows.delete_written_once(&key::linkable(inode));
    }
}

/// Makes a linkable file an ordinary orphan, so that it cannot get a name while it is partly reaped.
pub(super) fn abandon(tables: &mut Tables, inode: InodeId) {
    let Some(mut row) = tables.inode(inode) else { return };
    end(tables, inode, &mut row);
    tables.put_inode(inode, &row);
    tables.add_orphan(inode);
}
