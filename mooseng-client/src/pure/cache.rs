//! The metadata cache: names and attributes that the client can serve without a request. Pure.
//!
//! An entry is valid either under a read lease, until the masters invalidate it (docs/design/leases.md), or for the
//! kernel's cache timeout, counted from the request. No entry is valid if this client has changed the object since the
//! request, so all programs on the mount see a local change at once.
//!
//! A *stamp* is a value of the client's counter of requests and changes, and orders them. An *epoch* is a generation of
//! the read leases: starting a new one gives them all up. A *kernel lease* is the kernel's right to cache, which the
//! mount derives from a read lease.

mod acls;
mod changes;
mod delegated;
mod entry;
pub(crate) mod inline;
mod invalidate;
mod kernel;
mod listing;
mod local;
mod name_change;
pub(crate) mod neighbours;
pub(crate) mod prefetch;
mod query;

use std::time::Duration;

use ahash::HashMap;
use bytes::Bytes;
use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{Attributes, InodeId, invariant};

use self::changes::Changes;
pub use self::changes::RequestStamp;
pub use self::delegated::{AppliedOp, OpTime};
pub use self::entry::{AttrReply, CachedAttr, Dentry, LookupResult, PostOpAttrs, Target};
pub use self::invalidate::Invalidation;
pub use self::kernel::{EndedLease, IN_FLIGHT, KernelLease};
use self::listing::Listing;
#[doc(hidden)]
pub use self::name_change::{NameChange, OldName};
use crate::common::types::DirPage;
use crate::pure::lease::{Buffered, InodeLease};

/// Maximum number of cached objects and names. On overflow the whole cache is dropped.
const ENTRIES_MAX: usize = 1 << 18;
/// A cache with room for more objects is not validated, because every recall would scan it.
const VALIDATED_MAX: usize = 256;
/// Changes are tracked for at least this long; a slower reply is not cached under a read lease.
const CHANGES_FOR: Duration = Duration::from_secs(2);
/// Read leases that are in use are renewed when they end within this time.
const RENEW: Duration = Duration::from_millis(1200);

/// The expiry of an entry, in microseconds to save memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Until(u64);

impl Until {
    /// Valid as long as the read lease on the object.
    const LEASE: Self = Self(u64::MAX);
    /// Never valid.
    const NEVER: Self = Self(0);

    fn at(time: Duration) -> Self {
        Self(u64::try_from(time.as_micros()).unwrap_or(u64::MAX - 1))
    }

    fn time(self) -> Duration {
        Duration::from_micros(self.0)
    }
}

#[derive(Clone, Copy, Debug)]
struct CacheEntry<T> {
    value: T,
    /// The client's stamp of the request.
    requested_at: u64,
    until: Until,
}

#[derive(Debug, Default)]
struct Object {
    lease: InodeLease,
    /// When the kernel last got a kernel lease on it; zero if never.
    kernel_leased_at: Duration,
    /// The same for the attributes of a directory.
    attrs_kernel_leased_at: Duration,
    attr: Option<CacheEntry<Attributes>>,
    acls: Option<Box<acls::Acls>>,
    directory: Option<Box<Directory>>,
}

/// The cached entries of a directory.
#[derive(Debug, Default)]
struct Directory {
    /// `None` is a name that does not exist, or, with `Until::NEVER`, one whose target is unknown.
    names: HashMap<Box<[u8]>, CacheEntry<Option<InodeId>>>,
    /// How much of the listing is cached under the read lease.
    listed: Listed,
    /// The listing in order; dropped at the next change.
    in_order: Option<Listing>,
}

impl Object {
    fn names(&self) -> usize {
        self.directory.as_ref().map_or(0, |directory| directory.names.len())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Listed {
    #[default]
    Unknown,
    /// Up to this cookie.
    To(u64),
    Complete,
}

/// The metadata cache.
#[derive(Debug)]
pub struct MetaCache {
    /// The timeout of entries without a read lease.
    cache_ttl: Duration,
    objects: HashMap<InodeId, Object>,
    /// The number of cached objects and names.
    entry_count: usize,
    contention: invalidate::Contention,
    changes: Changes,
    /// Incremented when all read leases are given up.
    epoch: u64,
    /// The stamp at which the masters accepted the epoch; `None` until then. Only later requests get read leases.
    since: Option<u64>,
    /// When the read leases expire, unless they are renewed.
    until: Duration,
    /// Whether the cache was used since the last renewal.
    used: bool,
    /// Whether the masters grant read leases, as far as is known.
    are_given: bool,
    /// No attribute delegation is requested before this time.
    next_delegation_request: Duration,
    /// The number of objects with a kernel lease.
    kernel_leases: usize,
    /// Objects whose kernel lease has ended, awaiting invalidation in the kernel.
    ended: Vec<EndedLease>,
    /// The number of objects and names in `ended`.
    ended_entries: usize,
}

impl MetaCache {
    /// The epoch of a new client.
    pub const FIRST_EPOCH: u64 = 1;

    /// Creates an empty cache. Without a read lease, a reply is valid for `cache_ttl`.
    pub fn new(cache_ttl: Duration) -> Self {
        Self {
            cache_ttl,
            objects: HashMap::default(),
            entry_count: 0,
            contention: invalidate::Contention::default(),
            changes: Changes::new(cache_ttl.max(CHANGES_FOR)),
            epoch: Self::FIRST_EPOCH,
            since: None,
            until: Duration::ZERO,
            used: false,
            are_given: true,
            next_delegation_request: Duration::ZERO,
            kernel_leases: 0,
            ended: Vec::new(),
            ended_entries: 0,
        }
    }

    /// Returns the epoch of the read leases.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether the read leases are valid.
    #[must_use]
    pub fn are_leased(&self, now: Duration) -> bool {
        self.since.is_some() && now < self.until
    }

    /// Whether the masters may grant no read lease until the next keep-alive.
    pub(crate) fn have_expired(&self, now: Duration) -> bool {
        self.are_given && !self.are_leased(now)
    }

    /// Marks the read leases as needed even though the cache is idle.
    pub fn need_leases(&mut self) {
        self.used = true;
    }

    /// Whether a keep-alive is due: the client's or the kernel's cache is in use, and the read leases are about to end.
    pub fn wants_renewal(&self, now: Duration) -> bool {
        (self.used || self.kernel_leases > 0) && self.are_given && self.until < now + RENEW
    }

    /// Applies the reply to a resume of this epoch: read leases are valid for `term` after `sent`. Returns whether a
    /// new epoch has begun, which must be reported to the masters.
    pub fn renewed(&mut self, epoch: u64, sent: Duration, term: Option<Duration>, stamp: u64) -> bool {
        if epoch != self.epoch {
            return false;
        }
        self.used = false;
        self.are_given = term.is_some();
        match term {
            Some(term) if !term.is_zero() => {
                self.since.get_or_insert(stamp);
                self.until = self.until.max(sent + term);
                false
            }
            // A term of zero means that the masters do not renew this epoch's leases.
            Some(_) => {
                self.new_epoch();
                true
            }
            // The masters grant no read leases.
            None => {
                self.end();
                false
            }
        }
    }

    /// Gives up all read leases and starts a new epoch.
    pub fn new_epoch(&mut self) {
        self.end();
        self.epoch += 1;
    }

    fn end(&mut self) {
        self.since = None;
        self.until = Duration::ZERO;
        let objects = std::mem::take(&mut self.objects);
        self.entry_count = 0;
        if self.kernel_leases > 0 {
            for (inode, object) in objects {
                self.end_kernel_lease(inode, object);
            }
        }
    }

    fn evict_if_full(&mut self) {
        if self.entry_count >= ENTRIES_MAX {
            self.new_epoch();
            // Report the new epoch to the masters soon.
            self.used = true;
        }
    }

    /// Ends a file's delegation before the client reports that it has no pending data for it.
    pub fn undelegate(&mut self, inode: InodeId) {
        if let Some(object) = self.objects.get_mut(&inode) {
            object.lease.revoke_buffer(Buffered::Content);
        }
    }

    /// Whether the object may have been changed locally or invalidated since the request.
    pub fn is_changed_since(&self, inode: InodeId, requested_at: RequestStamp, now: Duration) -> bool {
        self.changes.is_since(inode, requested_at, now)
    }

    /// Whether a read lease granted in reply to this request is valid.
    fn may_lease(&self, requested_at: RequestStamp) -> bool {
        self.since.is_some_and(|since| since < requested_at.stamp)
    }

    /// Caches an object's attributes from a reply to a request made at `requested_at`.
    #[doc(hidden)]
    pub fn insert_attributes(
        &mut self,
        reply: &AttrReply<Attributes>,
        requested_at: RequestStamp,
        stamp: u64,
        now: Duration,
    ) {
        self.evict_if_full();
        if !self.changes.is_since(reply.attr.inode, requested_at, now) {
            self.put(reply, requested_at, stamp, now);
        }
    }

    fn put(&mut self, reply: &AttrReply<Attributes>, requested_at: RequestStamp, stamp: u64, now: Duration) {
        let leased = reply.leased && self.may_lease(requested_at);
        let until = if leased { Until::LEASE } else { Until::at(requested_at.at + self.cache_ttl) };
        if until.time() <= now {
            return;
        }
        let object = self.object(reply.attr.inode);
        if leased {
            object.lease.grant_cache(stamp);
        }
        if object.attr.is_none_or(|known| known.requested_at < requested_at.stamp) {
            object.attr = Some(CacheEntry { value: reply.attr, requested_at: requested_at.stamp, until });
        }
    }

    fn object(&mut self, inode: InodeId) -> &mut Object {
        self.entry_count += usize::from(!self.objects.contains_key(&inode));
        self.objects.entry(inode).or_default()
    }

    /// Caches a lookup result. With `leased`, the masters will report changes to it.
    pub fn insert_name(
        &mut self,
        name: Dentry,
        leased: bool,
        requested_at: RequestStamp,
        stamp: u64,
        now: Duration,
    ) {
        self.evict_if_full();
        let (directory, name, target) = name;
        if !self.changes.is_since(directory, requested_at, now)
            && let Some(until) = self.until_of_names(directory, leased, requested_at, stamp, now)
        {
            self.put_name(directory, name, target, requested_at.stamp, until);
        }
    }

    /// Caches the names of a page, for a directory that this client has not changed meanwhile.
    fn insert_names(
        &mut self,
        directory: InodeId,
        page: &DirPage<Attributes>,
        requested_at: RequestStamp,
        stamp: u64,
        now: Duration,
    ) {
        self.evict_if_full();
        let Some(until) = self.until_of_names(directory, page.leased, requested_at, stamp, now) else {
            return;
        };
        let object = self.object(directory);
        // A directory's size is its number of names.
        let most = object.attr.map_or(0, |cached| cached.value.size.min(ENTRIES_MAX as u64) as usize);
        let names = &mut object.directory.get_or_insert_default().names;
        let known = names.len();
        names.reserve(page.entries.len().max(most.saturating_sub(known)));
        for entry in &page.entries {
            let cached = CacheEntry { value: Some(entry.inode), requested_at: requested_at.stamp, until };
            names.insert(entry.name[..].into(), cached);
        }
        self.entry_count += names.len() - known;
    }

    /// Returns the expiry of a directory's names requested at `requested_at`; `None` if they are not valid.
    fn until_of_names(
        &mut self,
        directory: InodeId,
        leased: bool,
        requested_at: RequestStamp,
        stamp: u64,
        now: Duration,
    ) -> Option<Until> {
        let leased = leased && self.may_lease(requested_at);
        let object = self.object(directory);
        if leased {
            object.lease.grant_cache(stamp);
        }
        let is_covered = leased || object.lease.covers(requested_at.stamp);
        let until = if is_covered { Until::LEASE } else { Until::at(requested_at.at + self.cache_ttl) };
        (until.time() > now).then_some(until)
    }

    /// Caches a dentry. Negative ones are cached only under a read lease, because they rarely stay true for long.
    fn put_name(&mut self, directory: InodeId, name: Bytes, target: Target, requested_at: u64, until: Until) {
        let Some(object) = self.objects.get_mut(&directory) else { return };
        let directory = object.directory.get_or_insert_default();
        let (value, until) = match target {
            Target::To(inode) => (Some(inode), until),
            Target::Nowhere if until == Until::LEASE => (None, until),
            Target::Nowhere => {
                self.entry_count -= usize::from(directory.names.remove(&name[..]).is_some());
                directory.listed = Listed::Unknown;
                return;
            }
            // The kernel has cached the object that it moved to this name. The name is therefore kept, as an entry that
            // is never valid, so that it can be invalidated in the kernel.
            Target::Somewhere => {
                directory.listed = Listed::Unknown;
                (None, Until::NEVER)
            }
        };
        let cached = CacheEntry { value, requested_at, until };
        self.entry_count += usize::from(directory.names.insert(name[..].into(), cached).is_none());
    }

    /// Caches the page of a directory that follows `cookie`, with its attributes.
    pub(crate) fn insert_listing(
        &mut self,
        directory: InodeId,
        cookie: u64,
        page: &DirPage<Attributes>,
        requested_at: RequestStamp,
        stamp: u64,
        now: Duration,
    ) {
        if self.changes.is_since(directory, requested_at, now) {
            return;
        }
        for entry in &page.entries {
            if let Some(attr) = entry.attr {
                self.insert_attributes(
                    &AttrReply { attr, leased: entry.leased, delegated: false },
                    requested_at,
                    stamp,
                    now,
                );
            }
        }
        self.insert_names(directory, page, requested_at, stamp, now);
        if !page.leased || !self.may_lease(requested_at) {
            return;
        }
        let object = self.object(directory);
        object.lease.grant_cache(stamp);
        let directory = object.directory.get_or_insert_default();
        let continues = cookie == 0 || directory.listed == Listed::To(cookie);
        let next = page.entries.last().map(|last| last.cookie);
        directory.in_order = match directory.in_order.take() {
            _ if cookie == 0 => Listing::begin(page),
            begun => begun.and_then(|begun| begun.resume(cookie, page)),
        };
        if directory.listed != Listed::Complete && continues {
            directory.listed = match next {
                _ if page.end => Listed::Complete,
                Some(next) => Listed::To(next),
                None => Listed::Unknown,
            };
        }
    }

    /// Invalidates a changed object.
    pub fn invalidate(&mut self, inode: InodeId, stamp: u64, now: Duration) {
        self.changes.note(inode, stamp, now);
        self.remove(inode);
    }

    fn remove(&mut self, inode: InodeId) {
        if let Some(object) = self.objects.remove(&inode) {
            self.entry_count -= 1 + object.names();
            self.end_kernel_lease(inode, object);
        }
    }
}

impl Validate for MetaCache {
    fn validate(&self) -> Result<(), Violation> {
        if self.objects.capacity() > VALIDATED_MAX {
            return Ok(());
        }
        let entries: usize = self.objects.values().map(|object| 1 + object.names()).sum();
        invariant!(
            entries == self.entry_count,
            "{entries} entries are cached, but {} counted",
            self.entry_count
        );
        // If the count missed a kernel lease, `end` could leave it in the kernel beyond the end of the epoch.
        let leases = self.objects.values().filter(|object| !object.kernel_leased_at.is_zero()).count();
        invariant!(
            leases == self.kernel_leases,
            "{leases} kernel leases exist, but {} are counted",
            self.kernel_leases
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests;
