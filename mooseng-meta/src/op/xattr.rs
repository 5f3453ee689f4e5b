//! Extended attributes.

use bytes::Bytes;
use mooseng_types::{FsError, InodeId, NAME_MAX, TimeNs, XATTR_NAMES_MAX, XATTR_VALUE_MAX};

use super::acl;
use crate::key;
use crate::reply::Reply;
use crate::tables::Tables;

/// Whether `setxattr(2)` may create or replace an attribute.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum XattrMode {
    /// Create or replace.
    Any,
    /// Create only (`XATTR_CREATE`).
    Create,
    /// Replace only (`XATTR_REPLACE`).
    Replace,
}

/// What to set.
pub(crate) struct Value<'a> {
    pub(crate) name: &'a Bytes,
    pub(crate) value: &'a Bytes,
    pub(crate) mode: XattrMode,
}

/// Returns the bytes that a name takes in the name list.
pub(super) fn listed(name: &Bytes) -> u32 {
    u32::try_from(name.len() + 1).unwrap_or(u32::MAX)
}

/// Validates an attribute name and value. Also called before a command is proposed.
pub(crate) fn check(name: &[u8], value: &[u8]) -> Result<(), FsError> {
    if name.len() > NAME_MAX {
        Err(FsError::NameTooLong)
    } else if name.is_empty() || name.contains(&0) {
        Err(FsError::Invalid)
    } else if value.len() > XATTR_VALUE_MAX {
        Err(FsError::AttributeTooBig)
    } else {
        Ok(())
    }
}

/// `setxattr(2)`. Returns `ENOSPC` if the name list would become too long to list.
pub(crate) fn set(
    tables: &mut Tables,
    stamp: TimeNs,
    inode: InodeId,
    new: Value<'_>,
) -> Result<Reply, FsError> {
    let mut row = tables.need(inode)?;
    check(new.name, new.value)?;
    if let Some(kind) = acl::kind_of(tables, new.name) {
        // Linux ignores `XATTR_CREATE` and `XATTR_REPLACE` for ACLs.
        return acl::set(tables, stamp, inode, kind, new.value, false).map(|_| Reply::Done);
    }
    row.flags.check_unrestricted()?;
    let place = key::xattr(inode, new.name);
    let names = match (new.mode, tables.rows.contains(&place)) {
        (XattrMode::Create, true) => return Err(FsError::Exists),
        (XattrMode::Replace, false) => return Err(FsError::NoAttribute),
        (_, true) => row.xattr_names,
        (_, false) => row.xattr_names + listed(new.name),
    };
    if names as usize > XATTR_NAMES_MAX {
        return Err(FsError::NoSpace);
    }

    tables.rows.put(&place, new.value.clone());
    row.xattr_names = names;
    row.ctime = stamp;
    tables.put_inode(inode, &row);
    Ok(Reply::Done)
}

/// `removexattr(2)`.
pub(crate) fn remove(
    tables: &mut Tables,
    stamp: TimeNs,
    inode: InodeId,
    name: &Bytes,
) -> Result<Reply, FsError> {
    let mut row = tables.need(inode)?;
    let place = key::xattr(inode, name);
    row.flags.check_unrestricted()?;
    if !tables.rows.contains(&place) {
        // An ACL has a row of another table, and an empty value removes it.
        let kind = acl::kind_of(tables, name).ok_or(FsError::NoAttribute)?;
        return acl::set(tables, stamp, inode, kind, &[], false).map(|_| Reply::Done);
    }

    tables.rows.delete(&place);
    row.xattr_names = row.xattr_names.saturating_sub(listed(name));
    row.ctime = stamp;
    tables.put_inode(inode, &row);
    Ok(Reply::Done)
}
