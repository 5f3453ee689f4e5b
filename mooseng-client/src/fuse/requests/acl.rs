//! POSIX ACLs. The kernel reads them as extended attributes, caches them and checks access against them.

use bytes::Bytes;
use mooseng_types::{AclKind, Attributes, FsError, InodeFlags, InodeId};

use crate::Result;
use crate::fuse::FuseFs;
use crate::fuse::serving::caller::Ids;

impl FuseFs {
    /// Returns the value of an ACL's attribute.
    pub(crate) fn get_acl(&self, inode: InodeId, kind: AclKind) -> Result<Bytes> {
        let attr = || match self.client.attrs.known_attr(inode) {
            Some(attr) => Ok(attr),
            // The kernel asks for the ACL whenever it has refreshed attributes, which for an uncached directory is on
            // every access. If the attributes just sent show no ACL, that saves a request to the masters.
            None if self.kernel.state(inode).sent.shows_no_acl(self.now()) => {
                Err(FsError::NoAttribute.into())
            }
            None => self.client.attrs.getattr_cached(inode).map(|(attr, _)| attr),
        };
        match self.posix.get_acl(kind, attr) {
            // Another client has replaced the object. If it had no ACL, that is still the right answer, and spares the
            // kernel another lookup.
            Err(error) if error.is(FsError::NotFound) && !self.kernel.state(inode).sent.had_acl() => {
                Err(FsError::NoAttribute.into())
            }
            result => result,
        }
    }

    /// Whether the kernel may have cached another ACL than the object has. It drops cached ACLs when it refreshes
    /// attributes, but not when they arrive with a new name of an inode that it knows.
    pub(crate) fn may_cache_old_acl(&self, attr: &Attributes) -> bool {
        self.features.checks_acls
            && (attr.flags().has(InodeFlags::ACLS) || self.kernel.state(attr.inode).sent.had_acl())
    }

    /// Sets an ACL, or removes it if `value` is empty.
    pub(crate) fn set_acl(&self, inode: InodeId, kind: AclKind, value: &[u8], ids: Ids) -> Result<()> {
        let changed = self.posix.set_acl(ids, inode, kind, value);
        self.kernel.state(inode).sent.distrust();
        self.cache_policy().revoke_names(inode);
        changed
    }
}
