//! Kernel leases: the kernel caches an entry for as long as this client has the read lease, and is invalidated when
//! that ends.
//!
//! Removing an entry from the cache for any reason ends its kernel leases, so the kernel never caches for long what the
//! client does not.

use std::time::Duration;

use mooseng_types::{Attributes, FileKind, InodeId, TimeNs};

use super::{CacheEntry, ENTRIES_MAX, LookupResult, MetaCache, Object, RequestStamp, Until};

/// The time from a reply until the kernel has applied it, on a very busy machine.
pub const IN_FLIGHT: Duration = Duration::from_secs(1);
/// A directory whose names have not changed for this long is quiet.
const QUIET_NS: i64 = 60 * 1_000_000_000;

/// What the kernel may cache until it is invalidated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KernelLease {
    /// The attributes.
    pub attributes: bool,
    /// The attributes, briefly: local programs are changing the object, and other clients' changes invalidate it.
    pub attributes_briefly: bool,
    /// The name that led to them.
    pub name: bool,
}

/// An object to invalidate in the kernel.
#[derive(Debug)]
pub struct EndedLease {
    /// The object.
    pub inode: InodeId,
    /// Whether its attributes are already invalidated.
    pub has_no_attributes: bool,
    object: Object,
}

impl EndedLease {
    /// Returns when the kernel last got a reply about it.
    #[must_use]
    pub fn last_reply_at(&self) -> Duration {
        self.object.kernel_leased_at
    }

    /// Whether names in it may have been listed.
    #[must_use]
    pub fn is_directory(&self) -> bool {
        self.object.directory.is_some()
            || self.object.attr.is_some_and(|cached| cached.value.kind == FileKind::Directory)
    }

    /// Returns its cached names.
    pub fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.object.directory.iter().flat_map(|directory| directory.names.keys().map(|name| &**name))
    }
}

impl MetaCache {
    /// Grants kernel leases for these attributes and the name that leads to them, as far as they match what is cached
    /// under a read lease.
    pub(crate) fn lease_to_kernel(
        &mut self,
        attr: &Attributes,
        name: Option<(InodeId, &[u8])>,
        now: Duration,
    ) -> KernelLease {
        // No new kernel leases are granted while too many ended ones still await their invalidation.
        if !self.are_leased(now) || self.ended_entries >= ENTRIES_MAX {
            return KernelLease::default();
        }
        let is_directory = attr.kind == FileKind::Directory;
        // A directory whose names are changing will soon have different attributes, so they get no full lease.
        let is_changing_directory = is_directory && self.changes.has(attr.inode);
        let attributes = !is_changing_directory
            && self.grant_kernel_lease(attr.inode, now, |object| {
                object.attr.is_some_and(|cached| cached.until == Until::LEASE && cached.value == *attr)
            });
        if is_directory
            && attributes
            && let Some(object) = self.objects.get_mut(&attr.inode)
        {
            object.attrs_kernel_leased_at = now;
        }
        let attributes_briefly = !attributes
            && self.grant_kernel_lease(attr.inode, now, |object| {
                let is_no_newer = |known: Attributes| {
                    known.ctime <= attr.ctime && known.content_version <= attr.content_version
                };
                object.attr.is_some_and(|cached| cached.until == Until::LEASE && is_no_newer(cached.value))
            });
        let name = name.is_some_and(|(directory, name)| {
            self.grant_kernel_lease(directory, now, |object| {
                let cached = object.directory.as_ref().and_then(|directory| directory.names.get(name));
                cached.is_some_and(|cached| cached.until == Until::LEASE && cached.value == Some(attr.inode))
            })
        });
        KernelLease { attributes, attributes_briefly, name }
    }

    /// Records a kernel lease on an object if it is cached and `is_known` accepts it. Returns whether it did.
    fn grant_kernel_lease(
        &mut self,
        inode: InodeId,
        now: Duration,
        is_known: impl Fn(&Object) -> bool,
    ) -> bool {
        let Some(object) = self.objects.get_mut(&inode).filter(|object| is_known(object)) else {
            return false;
        };
        self.kernel_leases += usize::from(object.kernel_leased_at.is_zero());
        // Zero means that the object has no kernel lease, so the time must be above it.
        object.kernel_leased_at = now.max(Duration::from_nanos(1));
        true
    }

    /// Returns whether the kernel may cache a negative entry.
    ///
    /// It may only in a directory that is quiet at the wall-clock time `wall`. While local programs change a directory,
    /// the kernel cannot invalidate a name in it (docs/design/leases.md), and would hide a file that another client has
    /// created.
    pub fn kernel_lease_negative(
        &mut self,
        directory: InodeId,
        name: &[u8],
        now: Duration,
        wall: TimeNs,
    ) -> bool {
        let is_quiet = |object: &Object| {
            object.attr.is_some_and(|cached| wall.raw().saturating_sub(cached.value.mtime.raw()) >= QUIET_NS)
        };
        let has_room = self.ended_entries < ENTRIES_MAX && self.entry_count < ENTRIES_MAX;
        if !self.are_leased(now) || !has_room || self.resolve(directory, name, now) != LookupResult::Absent {
            return false;
        }
        let is_granted = self.grant_kernel_lease(directory, now, is_quiet);
        if !is_granted {
            return false;
        }
        // The end of the lease invalidates only the names that have an entry here. A fully cached directory needs no
        // negative entries of its own, so it may lack this one.
        if let Some(known) = self.objects.get_mut(&directory).and_then(|object| object.directory.as_mut()) {
            let cached = CacheEntry { value: None, requested_at: 0, until: Until::LEASE };
            self.entry_count += usize::from(!known.names.contains_key(name));
            known.names.entry(name.into()).or_insert(cached);
        }
        true
    }

    /// Called after a local change of names in a directory. Returns whether the kernel may be about to cache older
    /// attributes as current.
    pub fn may_miss_change(&mut self, directory: InodeId, now: Duration) -> bool {
        let object = self.objects.get_mut(&directory);
        let Some(object) = object else { return false };
        // The time is reset, so that one lease causes one invalidation. Zero means that the attributes have no lease.
        let leased_at = std::mem::take(&mut object.attrs_kernel_leased_at);
        !leased_at.is_zero() && now < leased_at + IN_FLIGHT
    }

    /// Grants a kernel lease on a listing requested at `requested_at`. It ends at once if there is no read lease or the
    /// names are stale.
    pub fn kernel_lease_listing(&mut self, directory: InodeId, requested_at: RequestStamp, now: Duration) {
        let is_leased = self.are_leased(now) && !self.changes.is_since(directory, requested_at, now);
        if !self.grant_kernel_lease(directory, now, |object| is_leased && object.lease.may_cache()) {
            self.queue_kernel_invalidation(directory, None, now);
        } else if let Some(object) = self.objects.get_mut(&directory) {
            // This marks the object as a directory, so that the end of its lease also invalidates the listing.
            object.directory.get_or_insert_default();
        }
    }

    /// Invalidates a listing that the kernel is caching and that no lease covers, because a follower supplied it.
    pub(crate) fn forget_kernel_listing(&mut self, directory: InodeId, now: Duration) {
        self.queue_kernel_invalidation(directory, None, now);
    }

    /// Carries a kernel lease over to a name that the kernel has renamed into this directory. It ends at once if there
    /// is no read lease.
    pub fn kernel_lease_renamed(&mut self, directory: InodeId, name: &[u8], now: Duration) {
        let is_leased = self.are_leased(now);
        let is_held = self.grant_kernel_lease(directory, now, |object| {
            let names = object.directory.as_ref().map(|directory| &directory.names);
            is_leased && object.lease.may_cache() && names.is_some_and(|names| names.contains_key(name))
        });
        if !is_held {
            self.queue_kernel_invalidation(directory, Some(name), now);
        }
    }

    /// Queues the kernel invalidation of a directory's attributes and listing, and of these names in it.
    pub(super) fn queue_kernel_invalidation<'a>(
        &mut self,
        directory: InodeId,
        names: impl IntoIterator<Item = &'a [u8]>,
        last_reply_at: Duration,
    ) {
        let mut object = Object { kernel_leased_at: last_reply_at, ..Object::default() };
        let cached = CacheEntry { value: None, requested_at: 0, until: Until::NEVER };
        object
            .directory
            .get_or_insert_default()
            .names
            .extend(names.into_iter().map(|name| (name.into(), cached)));
        self.ended_entries += 1 + object.names();
        self.ended.push(EndedLease { inode: directory, has_no_attributes: false, object });
    }

    pub(super) fn end_kernel_lease(&mut self, inode: InodeId, object: Object) {
        if !object.kernel_leased_at.is_zero() {
            self.kernel_leases -= 1;
            self.ended_entries += 1 + object.names();
            self.ended.push(EndedLease { inode, has_no_attributes: false, object });
        }
    }

    /// Continues the epochs of an earlier process, which stayed below `epoch`.
    pub(crate) fn continue_from(&mut self, epoch: u64) {
        self.epoch += epoch;
    }

    /// Returns an upper bound on the number of objects and names that the kernel may cache.
    pub(crate) fn kernel_entries_max(&self) -> usize {
        2 * (self.kernel_leases + self.ended_entries) + self.entry_count
    }

    /// Visits everything that the kernel may cache. Each object comes once with an empty name, or with `.` if it is a
    /// directory whose listing may be cached, and then once with each name in it.
    pub(crate) fn visit_kernel_entries(&self, mut visit: impl FnMut(InodeId, &[u8])) {
        let leased = self.objects.iter().filter(|(_, object)| !object.kernel_leased_at.is_zero());
        for (inode, object) in leased.chain(self.ended.iter().map(|ended| (&ended.inode, &ended.object))) {
            visit(*inode, if object.directory.is_some() { b"." } else { b"" });
            for name in object.directory.iter().flat_map(|directory| directory.names.keys()) {
                visit(*inode, name);
            }
        }
    }

    /// Whether there is something for [`MetaCache::take_ended`].
    #[must_use]
    pub fn has_ended(&self) -> bool {
        !self.ended.is_empty()
    }

    /// Takes the objects to invalidate in the kernel.
    pub fn take_ended(&mut self) -> Vec<EndedLease> {
        self.ended_entries = 0;
        std::mem::take(&mut self.ended)
    }

    /// Returns when the kernel leases expire, if there are any.
    #[must_use]
    pub fn kernel_leases_until(&self) -> Option<Duration> {
        (self.kernel_leases > 0).then_some(self.until)
    }

    /// Ends all kernel leases if the read leases have expired: the masters have been unreachable for so long that they
    /// no longer wait for this client.
    pub fn lapse(&mut self, now: Duration) {
        if self.kernel_leases > 0 && !self.are_leased(now) {
            self.new_epoch();
            // Marking the cache as used has the new epoch reported to the masters soon.
            self.used = true;
        }
    }
}
