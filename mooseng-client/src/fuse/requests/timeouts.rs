//! Decides how long the kernel may cache attributes and names.

use std::time::Duration;

use mooseng_types::permission::{Actor, SEARCH};
use mooseng_types::{Accessor, Acl, AclKind, Attributes, InodeFlags, InodeId, Squash};

use super::sparse;
use super::stale::StaleRetries;
use crate::Client;
use crate::fuse::FuseFs;
use crate::fuse::features::Features;
use crate::pure::cache::KernelLease;

/// The timeout under a kernel lease, which is invalidated explicitly when it ends.
pub(crate) const KERNEL_LEASE_TTL: Duration = Duration::from_secs(3600);
/// The kernel lease timeout for attributes that local programs are changing.
pub(crate) const SHORT_TTL: Duration = Duration::from_secs(1);

/// How long the kernel may cache the two parts of an entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    pub(crate) attributes: Duration,
    pub(crate) name: Duration,
}

/// Chooses the timeouts of replies, and grants the kernel its leases.
pub(crate) struct CachePolicy<'a> {
    client: &'a Client,
    stale_retries: &'a StaleRetries,
    features: Features,
    attr_timeout: Duration,
    entry_timeout: Duration,
    is_backup: bool,
}

impl FuseFs {
    pub(crate) fn cache_policy(&self) -> CachePolicy<'_> {
        CachePolicy {
            client: &self.client,
            stale_retries: &self.stale_retries,
            features: self.features,
            attr_timeout: self.attr_timeout,
            entry_timeout: self.entry_timeout,
            is_backup: self.backup.is_some(),
        }
    }
}

impl CachePolicy<'_> {
    /// Returns the kernel's timeouts for attributes and for the name that led to them. `ttl` is their remaining
    /// validity without a lease.
    pub(crate) fn timeouts(
        &self,
        attr: &Attributes,
        name: Option<(InodeId, &[u8])>,
        ttl: Duration,
    ) -> Timeouts {
        if attr.flags().has(InodeFlags::JUNCTION) {
            return Timeouts { attributes: Duration::ZERO, name: Duration::ZERO };
        }
        if name.is_some_and(|(directory, _)| !self.may_cache_names(directory)) {
            return Timeouts { name: Duration::ZERO, ..self.timeouts(attr, None, ttl) };
        }
        let lease = if ttl.is_zero() { KernelLease::default() } else { self.kernel_lease(attr, name) };

        let mut attributes = if sparse::has_estimated_blocks(self.client, attr) {
            Duration::ZERO
        } else if lease.attributes {
            KERNEL_LEASE_TTL
        } else {
            self.attr_timeout.min(ttl)
        };
        if lease.attributes_briefly {
            attributes = attributes.max(SHORT_TTL);
        }
        let name = if lease.name { KERNEL_LEASE_TTL } else { self.entry_timeout.min(ttl) };
        Timeouts { attributes, name }
    }

    /// Grants the kernel a lease on attributes and their name, as far as this client's own leases allow.
    pub(crate) fn kernel_lease(&self, attr: &Attributes, name: Option<(InodeId, &[u8])>) -> KernelLease {
        // With cached attributes, a `stat` through a stale name would cause no request.
        if !self.features.kernel_leases || self.may_have_stale_name(attr) {
            return KernelLease::default();
        }
        // A retry accepts this object even without links. If the kernel cached the name, the thread's later calls would
        // reach the object without a lookup, and be mistaken for that retry.
        if name.is_some() && self.stale_retries.accepts(attr.inode, self.client.clock.monotonic()) {
            return self.client.meta_cache.kernel_lease(attr, None);
        }
        self.client.meta_cache.kernel_lease(attr, name)
    }

    /// Returns `ttl`, or zero on a backup mount. There only `GETATTR` and `STATX` report the original inode numbers, so
    /// the kernel must ask for each `stat`.
    pub(crate) fn attribute_timeout(&self, ttl: Duration) -> Duration {
        if self.is_backup { Duration::ZERO } else { ttl }
    }

    /// Whether the object has no links, but may still have a dentry in the kernel.
    pub(crate) fn may_have_stale_name(&self, attr: &Attributes) -> bool {
        let cache = &self.client.meta_cache;
        attr.nlink == 0 && cache.kernel_leases().is_some_and(|leases| leases.may_have_stale_names(cache))
    }

    /// Whether the kernel may cache the names in a directory. A cached name is resolved without a request, so the
    /// anonymous identity must be known to have search permission. Never waits.
    pub(crate) fn may_cache_names(&self, directory: InodeId) -> bool {
        // If nothing is squashed and the kernel checks permissions itself, that check also covers cached names.
        let is_squashed = |squash| squash != Squash::None || !self.features.kernel_checks;
        let Some(export) = self.client.export().filter(|export| is_squashed(export.squash)) else {
            return true;
        };
        let mut cache = self.client.meta_cache.enter();
        let now = self.client.meta_cache.now();
        let Some(attr) = cache.attributes(directory, now).map(|cached| cached.attr) else { return false };
        let acl = cache.acl(directory, AclKind::Access, now).map(|acl| Acl::clone(&acl).with_mode(attr.mode));
        let anonymous = Actor::One(Accessor { uid: export.anon_uid, groups: &[export.anon_gid] });
        // If the directory has an ACL that is not cached, the permission is unknown.
        let is_acl_known = acl.is_some() == attr.flags().has(InodeFlags::ACCESS_ACL);
        is_acl_known && anonymous.permits(&attr, acl.as_ref(), SEARCH)
    }

    /// Ends the kernel's lease on a directory's names if it may no longer cache them: after a change of the directory's
    /// permissions, or when a cached name has moved into it.
    pub(crate) fn revoke_names(&self, directory: InodeId) {
        if !self.may_cache_names(directory) {
            self.client.meta_cache.invalidate([directory]);
        }
    }
}
