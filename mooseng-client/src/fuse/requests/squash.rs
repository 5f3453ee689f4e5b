//! What an export's squash means for the kernel's requests and for its cache of names (docs/design/exports.md).

use mooseng_types::permission::{Actor, SEARCH};
use mooseng_types::{Accessor, Acl, AclKind, InodeFlags, InodeId, Squash};

use crate::fuse::serving::caller::Ids;
use crate::fuse::{FuseFs, Router};

impl Router {
    /// Returns the ids as which a request's caller acts. If the kernel checks nothing, all callers stay squashed
    /// whatever the export becomes.
    pub(crate) fn ids(&self, request: &fuser::Request) -> Ids {
        let ids = Ids::new(crate::fuse::serving::caller::thread(request), request.uid(), request.gid());
        self.namespace.export().map_or(ids, |export| ids.squashed(&export, !self.kernel_checks))
    }
}

impl FuseFs {
    /// Whether the kernel may cache the names in a directory. A cached name is resolved without a request, so the
    /// anonymous identity must be known to have search permission. Never waits.
    pub(crate) fn may_cache_names(&self, directory: InodeId) -> bool {
        let is_squashed = |squash| squash != Squash::None || !self.features.kernel_checks;
        let Some(export) = self.client.export().filter(|export| is_squashed(export.squash)) else {
            return true;
        };
        let mut cache = self.client.meta_cache.enter();
        let now = self.client.meta_cache.now();
        let Some(attr) = cache.attributes(directory, now).map(|cached| cached.attr) else { return false };
        let acl = cache.acl(directory, AclKind::Access, now).map(|acl| Acl::clone(&acl).with_mode(attr.mode));
        let anonymous = Actor::One(Accessor { uid: export.anon_uid, groups: &[export.anon_gid] });
        acl.is_some() == attr.flags().has(InodeFlags::ACCESS_ACL)
            && anonymous.permits(&attr, acl.as_ref(), SEARCH)
    }

    /// Ends the kernel's lease on a directory's names if it may no longer cache them: after a change of the directory's
    /// permissions, or when a cached name has moved into it.
    pub(crate) fn revoke_names(&self, directory: InodeId) {
        if !self.may_cache_names(directory) {
            self.client.meta_cache.invalidate([directory]);
        }
    }
}
