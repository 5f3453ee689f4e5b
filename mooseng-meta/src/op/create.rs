//! Creates objects and hard links.

pub(crate) mod lost_found;

use bytes::Bytes;
use mooseng_types::{FileKind, FileName, FsError, InodeFlags, InodeId, NewObject, SYMLINK_MAX, TimeNs};

use super::places;
use super::{acl, reserve, unnamed};
use crate::inode::{Dentry, InodeRow};
use crate::key;
use crate::reply::Reply;
use crate::tables::Tables;

/// Maximum links per file, as in ext4. Subdirectories are limited only by the counter's width.
pub(crate) const LINKS_MAX: u32 = 65_000;

/// Validates the link target for an object of this kind.
pub(crate) fn check(kind: FileKind, target: &Bytes) -> Result<(), FsError> {
    let is_link = kind == FileKind::Symlink;
    if target.len() > SYMLINK_MAX {
        return Err(FsError::NameTooLong);
    }
    let has_target = !target.is_empty();
    if is_link != has_target || target.contains(&0) {
        return Err(FsError::Invalid);
    }
    Ok(())
}

/// What a client may specify beyond a [`NewObject`].
#[derive(Default)]
pub(crate) struct Options {
    /// The target of a symbolic link.
    pub(crate) target: Bytes,
    /// The permission bits that the umask removed. A default ACL overrides the umask.
    pub(crate) umasked: u16,
    /// A [reserved](super::reserve) inode number to use.
    pub(crate) reserved: Option<InodeId>,
}

/// Creates an object.
pub(crate) fn create(
    tables: &mut Tables,
    stamp: TimeNs,
    parent: InodeId,
    name: &FileName,
    new: &NewObject,
    options: Options,
) -> Result<Reply, FsError> {
    let Options { target, umasked, reserved } = options;

    // All checks come first. There is no rollback, so a refusal after a change would leave half an object.
    let mut directory = tables.need_live_dir(parent)?;
    if tables.rows.contains(&key::dentry(parent, name)) {
        return Err(FsError::Exists);
    }
    directory.flags.check_mutable()?;
    check(new.kind, &target)?;
    let is_dir = new.kind == FileKind::Directory;
    if is_dir && directory.nlink == u32::MAX {
        return Err(FsError::TooManyLinks);
    }

    // With a delegation, the client has already shown programs a number from its reservation.
    let inode = match reserved {
        Some(inode) => reserve::take(tables, inode)?,
        None => tables.new_inode()?,
    };
    let requested = new.attributes(inode, directory.mode, directory.gid, stamp);
    let attr = acl::inherit(tables, (parent, &directory), requested, umasked);
    let mut row = InodeRow::new(&attr, parent, directory.class);
    row.place_in(parent, tables.format_version);
    // A class that objects use cannot be removed.
    tables.goals_mut().join_class(row.class);
    tables.put_inode(inode, &row);
    if !target.is_empty() {
        tables.rows.put(&key::target(inode), target);
    }

    tables.put_dentry(parent, name, Dentry { inode, kind: new.kind });
    // The size of a directory is the number of its entries.
    directory.size += 1;
    if is_dir {
        directory.nlink += 1;
    }
    directory.touch(stamp);
    tables.put_inode(parent, &directory);
    Ok(Reply::Attr(attr.with_class(row.class)))
}

/// Adds a hard link (`link(2)`).
pub(crate) fn link(
    tables: &mut Tables,
    stamp: TimeNs,
    inode: InodeId,
    parent: InodeId,
    name: &FileName,
) -> Result<Reply, FsError> {
    let mut row = tables.need(inode)?;
    let mut dir = tables.need_live_dir(parent)?;
    if tables.rows.contains(&key::dentry(parent, name)) {
        return Err(FsError::Exists);
    }
    dir.flags.check_mutable()?;
    row.flags.check_unrestricted()?;
    match row.nlink {
        _ if row.is_dir() => return Err(FsError::NotPermitted),
        0 if !row.flags.has(InodeFlags::LINKABLE) => return Err(FsError::NotFound),
        LINKS_MAX.. => return Err(FsError::TooManyLinks),
        _ => {}
    }

    unnamed::end(tables, inode, &mut row);
    places::linked(tables, inode, &row, parent, name);
    row.nlink += 1;
    row.place_in(parent, tables.format_version);
    row.ctime = stamp;
    tables.put_inode(inode, &row);
    tables.put_dentry(parent, name, Dentry { inode, kind: row.kind });
    dir.size += 1;
    dir.touch(stamp);
    tables.put_inode(parent, &dir);
    Ok(Reply::Attr(row.attr(inode)))
}
