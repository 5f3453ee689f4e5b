//! POSIX ACLs: setting, inheriting and deleting them.
//!
//! The mode supersedes the entries of owner, mask and others in a stored access ACL, so `chmod` changes no ACL row.

use mooseng_types::{Acl, AclKind, Attributes, FileKind, FormatVersion, FsError, InodeId, TimeNs};

use crate::inode::InodeRow;
use crate::key;
use crate::tables::Tables;

const SET_GID: u16 = 0o2000;
const PERMISSION_BITS: u16 = 0o777;

/// Returns the ACL that an extended attribute stands for. Below its format version it is an ordinary attribute.
pub(crate) fn kind_of(tables: &Tables, name: &[u8]) -> Option<AclKind> {
    if tables.format_version >= FormatVersion::POSIX { AclKind::of_attribute(name) } else { None }
}

/// Returns an object's ACL.
pub(crate) fn get(tables: &Tables, (inode, row): (InodeId, &InodeRow), kind: AclKind) -> Option<Acl> {
    if !row.flags.has(kind.flag()) {
        return None;
    }
    let value = tables.rows.get(&key::acl(inode, kind))?;
    let acl = Acl::parse(&value).ok()??;
    Some(if kind == AclKind::Access { acl.with_mode(row.mode) } else { acl })
}

/// Sets an ACL, or removes it if `value` has no entries. An access ACL also sets the mode.
pub(crate) fn set(
    tables: &mut Tables,
    stamp: TimeNs,
    inode: InodeId,
    kind: AclKind,
    value: &[u8],
    clears_set_gid: bool,
) -> Result<Attributes, FsError> {
    let mut row = tables.need(inode)?;
    let acl = Acl::parse(value)?;
    row.flags.check_unrestricted()?;
    if tables.format_version < FormatVersion::POSIX || row.kind == FileKind::Symlink {
        return Err(FsError::NotSupported);
    }
    match (&acl, kind) {
        (None, _) if !row.flags.has(kind.flag()) => return Ok(row.attr(inode)),
        (Some(_), AclKind::Default) if !row.is_dir() => return Err(FsError::AccessDenied),
        (Some(acl), AclKind::Access) => {
            row.mode = acl.applied_to_mode(row.mode) & !if clears_set_gid { SET_GID } else { 0 };
        }
        _ => {}
    }

    // A minimal access ACL says no more than the mode, so it needs no row.
    let stored = acl.filter(|acl| kind == AclKind::Default || !acl.is_minimal());
    match &stored {
        Some(acl) => tables.rows.put(&key::acl(inode, kind), acl.encode().into()),
        None if row.flags.has(kind.flag()) => tables.rows.delete(&key::acl(inode, kind)),
        None => {}
    }
    row.flags = row.flags.with(kind.flag(), stored.is_some());
    row.ctime = stamp;
    tables.put_inode(inode, &row);
    Ok(row.attr(inode))
}

/// Gives a new object the default ACL of its directory, if there is one, and returns its resulting attributes. The ACL
/// takes the place of the umask, which has removed the bits `umasked` from the mode.
pub(crate) fn inherit(
    tables: &mut Tables,
    dir: (InodeId, &InodeRow),
    new: Attributes,
    umasked: u16,
) -> Attributes {
    let Some(acl) = get(tables, dir, AclKind::Default) else { return new };
    let attr = acl.passed_to(new.with(|attr| attr.mode |= umasked & PERMISSION_BITS));
    for kind in AclKind::ALL.into_iter().filter(|kind| attr.flags().has(kind.flag())) {
        tables.rows.put(&key::acl(attr.inode, kind), acl.encode().into());
    }
    attr
}

/// Deletes the ACLs of an object that is being reaped.
pub(super) fn delete(tables: &mut Tables, inode: InodeId, row: &InodeRow) {
    for kind in AclKind::ALL.into_iter().filter(|kind| row.flags.has(kind.flag())) {
        tables.rows.delete(&key::acl(inode, kind));
    }
}
