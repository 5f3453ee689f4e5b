//! Extended attributes, and the ACLs that two of them hold.

use bytes::Bytes;
use mooseng_types::permission::is_trusted_attribute;
use mooseng_types::{AclKind, Attributes, FileKind, FsError, InodeId};

use super::{CellFs, Ids, require};
use crate::Result;
use crate::common::types::XattrMode;

impl CellFs {
    pub(crate) fn get_xattr(&self, ids: Ids<'_>, inode: InodeId, name: &[u8]) -> Result<Bytes> {
        if let Some(kind) = AclKind::of_attribute(name) {
            return self.get_acl(kind, || self.client.attrs.current_attr(inode));
        }
        self.check_get_xattr(ids, inode, name)?;
        self.client.getxattr(inode, name)
    }

    /// Returns the value of an ACL's attribute, which anyone may read.
    pub(crate) fn get_acl(
        &self,
        kind: AclKind,
        object: impl FnOnce() -> Result<Attributes>,
    ) -> Result<Bytes> {
        require(self.checks.has_acls, FsError::NotSupported)?;
        Ok(self.client.attrs.acl(&object()?, kind)?.ok_or(FsError::NoAttribute)?.encode().into())
    }

    pub(crate) fn set_xattr(
        &self,
        ids: Ids<'_>,
        inode: InodeId,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
    ) -> Result<()> {
        if let Some(kind) = AclKind::of_attribute(name) {
            return self.set_acl(ids, inode, kind, value);
        }
        self.check_set_xattr(ids, inode, name, false)?;
        self.client.setxattr(inode, name, value, mode)
    }

    pub(crate) fn remove_xattr(&self, ids: Ids<'_>, inode: InodeId, name: &[u8]) -> Result<()> {
        if let Some(kind) = AclKind::of_attribute(name) {
            return self.set_acl(ids, inode, kind, &[]);
        }
        self.check_set_xattr(ids, inode, name, true)?;
        self.client.removexattr(inode, name)
    }

    /// Sets an ACL, or removes it if `value` is empty.
    pub(crate) fn set_acl(&self, ids: Ids<'_>, inode: InodeId, kind: AclKind, value: &[u8]) -> Result<()> {
        require(self.checks.has_acls, FsError::NotSupported)?;
        self.check_set_xattr(ids, inode, kind.attribute(), value.is_empty())?;
        self.client.attr_writer.set_acl(inode, kind, value, |attr| {
            let caller = ids.capabilities_over(attr);
            // Returns whether the set-group-ID bit may stay. On a directory that bit confers no privilege, so a caller
            // with unknown groups keeps it.
            caller.acts_as_member
                || caller.groups.contains(&attr.gid)
                || ids.is_hidden() && attr.kind == FileKind::Directory
        })
    }

    /// Returns the names that the caller may see. A client without ACLs hides those of other clients.
    pub(crate) fn list_xattrs(&self, ids: Ids<'_>, inode: InodeId) -> Result<Vec<Bytes>> {
        let mut names = self.client.listxattr(inode)?;
        names.retain(|name| self.checks.has_acls || AclKind::of_attribute(name).is_none());
        if names.iter().any(|name| is_trusted_attribute(name)) && !ids.capabilities().sees_trusted {
            names.retain(|name| !is_trusted_attribute(name));
        }
        Ok(names)
    }
}
