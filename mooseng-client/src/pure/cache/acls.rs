//! Cached ACLs. They are kept only under a read lease, and let the client create objects in a delegated directory that
//! has a default ACL.

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::{Acl, AclKind, Attributes, InodeId};

use super::{MetaCache, RequestStamp};

/// The known ACLs of an object, indexed by [`AclKind`]. The mode supersedes part of the access ACL.
pub(super) type Acls = [Option<Arc<Acl>>; 2];

impl MetaCache {
    /// Returns an ACL of an object, if it is cached.
    pub(crate) fn acl(&self, inode: InodeId, kind: AclKind, now: Duration) -> Option<Arc<Acl>> {
        let acls = self.objects.get(&inode)?.acls.as_ref()?;
        if !self.are_leased(now) {
            return None;
        }
        acls[kind as usize].clone()
    }

    /// Caches an ACL from the leader's reply to a request made at `requested_at`.
    pub(crate) fn insert_acl(
        &mut self,
        inode: InodeId,
        kind: AclKind,
        acl: Arc<Acl>,
        requested_at: RequestStamp,
        now: Duration,
    ) {
        if !self.changes.is_since(inode, requested_at, now)
            && let Some(object) = self.objects.get_mut(&inode)
            && object.lease.covers(requested_at.stamp)
        {
            object.acls.get_or_insert_default()[kind as usize] = Some(acl);
        }
    }

    /// Returns the attributes and ACLs that the masters will give a new object in this directory, or `None` if the
    /// directory has a default ACL that is not cached. A default ACL overrides the umask, so it restores `umasked`, the
    /// bits that the umask has removed.
    pub(super) fn inherited(
        &self,
        directory: &Attributes,
        new: Attributes,
        umasked: u16,
        now: Duration,
    ) -> Option<(Attributes, Option<Box<Acls>>)> {
        if !directory.flags().has(AclKind::Default.flag()) {
            return Some((new, None));
        }
        let acl = self.acl(directory.inode, AclKind::Default, now)?;
        let attr = acl.passed_to(new.with(|attr| attr.mode = new.mode | umasked));
        let acls = AclKind::ALL.map(|kind| attr.flags().has(kind.flag()).then(|| Arc::clone(&acl)));
        Some((attr, Some(Box::new(acls))))
    }
}
