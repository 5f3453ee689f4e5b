//! POSIX ACLs. The kernel reads them as extended attributes, caches them and checks access against them.

use bytes::Bytes;
use mooseng_types::{AclKind, Attr, FileKind, FsError, InodeFlags, InodeId};

use super::FuseFs;
use super::caller::Ids;
use crate::Result;

impl FuseFs {
    /// Returns the value of an ACL's attribute.
    pub(super) fn get_acl(&self, inode: InodeId, kind: AclKind) -> Result<Vec<u8>> {
        self.need_acls()?;
        let attr = match self.client.known_attr(inode) {
            Some(attr) => Ok(attr),
            // The kernel asks whenever it has refreshed attributes, so for an uncached directory on every access.
            None if self.kernel.knows_of_no_acl(inode, self.now()) => Err(FsError::NoAttribute.into()),
            None => self.client.getattr_cached(inode).map(|(attr, _)| attr),
        };
        match attr.and_then(|attr| self.client.acl(&attr, kind)) {
            Ok(acl) => Ok(acl.ok_or(FsError::NoAttribute)?.encode()),
            // Another client has replaced the object. Only one with an ACL needs another lookup.
            Err(error) if error.is(FsError::NotFound) && !self.kernel.had_acl(inode) => {
                Err(FsError::NoAttribute.into())
            }
            Err(error) => Err(error),
        }
    }

    /// Whether the kernel may have cached another ACL than the object has. It drops cached ACLs when it refreshes
    /// attributes, but not when they arrive with a new name of an inode that it knows.
    pub(super) fn may_cache_old_acl(&self, attr: &Attr) -> bool {
        self.features.checks_acls && (attr.flags().has(InodeFlags::ACLS) || self.kernel.had_acl(attr.inode))
    }

    /// Sets an ACL, or removes it if `value` is empty. The kernel has checked that the caller may.
    pub(super) fn set_acl(&self, inode: InodeId, kind: AclKind, value: &[u8], ids: Ids) -> Result<()> {
        self.need_acls()?;
        self.check_set_xattr(ids, inode, kind.attribute(), value.is_empty())?;
        let changed = self.client.set_acl((inode, kind), value, |gid| {
            let caller = ids.credentials();
            // On a directory the bit confers no privilege, so a caller with unknown groups keeps it.
            let is_directory =
                || self.client.current_attr(inode).is_ok_and(|attr| attr.kind == FileKind::Directory);
            caller.keeps_set_id || caller.groups.contains(&gid) || ids.is_hidden() && is_directory()
        });
        self.kernel.distrust_sent(inode);
        self.revoke_names(inode);
        changed
    }

    /// Returns the names of an object's extended attributes. A mount without ACLs hides those of other mounts. The
    /// kernel guards the values of trusted attributes, but leaves their names to the file system.
    pub(super) fn list_xattrs(&self, inode: InodeId, ids: Ids) -> Result<Vec<Bytes>> {
        let mut names = self.client.listxattr(inode)?;
        names.retain(|name| self.features.checks_acls || AclKind::of_attribute(name).is_none());
        let is_trusted = |name: &Bytes| name.starts_with(b"trusted.");
        if names.iter().any(is_trusted) && !ids.credentials().sees_trusted {
            names.retain(|name| !is_trusted(name));
        }
        Ok(names)
    }

    fn need_acls(&self) -> Result<()> {
        if self.features.checks_acls { Ok(()) } else { Err(FsError::NotSupported.into()) }
    }
}
