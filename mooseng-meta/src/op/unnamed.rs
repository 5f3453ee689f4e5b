//! Unnamed files (`O_TMPFILE`), which are orphans from their creation until they are linked or reaped.

use mooseng_types::{FormatVersion, FsError, InodeFlags, InodeId, NewObject, TimeNs};

use super::acl;
use super::create::row_of;
use super::places;
use crate::inode::InodeRow;
use crate::key;
use crate::reply::Reply;
use crate::tables::Tables;

/// Creates a file that inherits from a directory without an entry in it.
pub(crate) fn create(
    t: &mut Tables,
    stamp: TimeNs,
    parent: InodeId,
    new: &NewObject,
    umasked: u16,
    is_linkable: bool,
) -> Result<Reply, FsError> {
    let dir = t.need_dir(parent)?;
    t.check_accepts_objects(parent, &dir)?;
    dir.flags.check_mutable()?;

    let inode = t.new_inode()?;
    let attr = acl::inherit(t, (parent, &dir), new.attributes(inode, dir.mode, dir.gid, stamp), umasked);
    let flags = attr.flags().with(InodeFlags::LINKABLE, is_linkable);
    let mut row = InodeRow { nlink: 0, flags, rdev: new.rdev, ..row_of(&attr, parent, dir.class) };
    if t.format_version >= FormatVersion::RESILIENCE {
        // The directory's quotas limit it.
        row.parent = parent;
    }
    t.join_class(row.class);
    t.put_inode(inode, &row);
    places::deleted(t, inode, parent);
    if is_linkable {
        t.add_linkable(inode);
    } else {
        t.add_orphan(inode);
    }
    Ok(Reply::Attr(row.attr(inode)))
}

/// Ends a file's time as a linkable orphan, if it is one. The caller stores the row.
pub(super) fn end(t: &mut Tables, inode: InodeId, row: &mut InodeRow) {
    if row.flags.has(InodeFlags::LINKABLE) {
        row.flags = row.flags.with(InodeFlags::LINKABLE, false);
        row.rdev = 0;
        t.rows.delete_written_once(&key::linkable(inode));
    }
}

/// Makes a linkable file an ordinary orphan, so that it cannot get a name while it is partly reaped.
pub(super) fn abandon(t: &mut Tables, inode: InodeId) {
    let Some(mut row) = t.inode(inode) else { return };
    end(t, inode, &mut row);
    t.put_inode(inode, &row);
    t.add_orphan(inode);
}
