//! Queries served from the metadata cache.

use std::time::Duration;

use mooseng_types::{Attributes, InodeId};

use super::{CacheEntry, CachedAttr, Listed, LookupResult, MetaCache, Until};
use crate::common::types::DirPage;
use crate::pure::lease::{Buffered, DelegationId};

impl MetaCache {
    /// Returns how much longer an entry is valid, if it is. Under a read lease that is `Duration::MAX`: the entry stays
    /// valid until it is invalidated, or the leases expire at `self.until`.
    pub(super) fn remaining<T>(&self, cached: &CacheEntry<T>, now: Duration) -> Option<Duration> {
        let is_leased = cached.until == Until::LEASE;
        let until = if is_leased { self.until } else { cached.until.time() };
        let remaining = until.checked_sub(now).filter(|remaining| !remaining.is_zero())?;
        Some(if is_leased { Duration::MAX } else { remaining })
    }

    /// An object's attributes.
    pub(crate) fn attributes(&mut self, inode: InodeId, now: Duration) -> Option<CachedAttr<Attributes>> {
        self.used = true;
        let cached = self.objects.get(&inode)?.attr?;
        Some(CachedAttr {
            attr: cached.value,
            asked: cached.requested_at,
            left: self.remaining(&cached, now)?,
        })
    }

    /// Looks up a name.
    pub(crate) fn resolve(
        &mut self,
        directory: InodeId,
        name: &[u8],
        now: Duration,
    ) -> LookupResult<Attributes> {
        self.used = true;
        let known = self.objects.get(&directory).and_then(|object| object.directory.as_ref());
        let Some(known) = known else { return LookupResult::Unknown };
        let is_complete = known.listed == Listed::Complete;
        let Some(cached) = known.names.get(name).copied() else {
            return if is_complete && now < self.until {
                LookupResult::Absent
            } else {
                LookupResult::Unknown
            };
        };
        match (self.remaining(&cached, now), cached.value) {
            (None, _) => LookupResult::Unknown,
            (Some(_), None) => LookupResult::Absent,
            (Some(remaining), Some(inode)) => match self.attributes(inode, now) {
                Some(known) => LookupResult::Found(CachedAttr { left: remaining.min(known.left), ..known }),
                None => LookupResult::Unknown,
            },
        }
    }

    /// Returns the entries of a directory after `cookie`, as the masters would list them now. With `plus` they have
    /// attributes, whose request stamps are returned too.
    pub(crate) fn listing(
        &mut self,
        directory: InodeId,
        cookie: u64,
        entries_max: usize,
        plus: bool,
        now: Duration,
    ) -> Option<(DirPage<Attributes>, Vec<u64>)> {
        self.used = true;
        let object =
            self.objects.get(&directory).filter(|object| object.lease.may_cache() && now < self.until)?;
        let mut page = object.directory.as_ref()?.in_order.as_ref()?.page(cookie, entries_max)?;
        let mut stamps = Vec::new();
        if plus {
            for entry in &mut page.entries {
                // The cache serves the page only if it has the attributes of every entry under a read lease.
                let known = self.attributes(entry.inode, now).filter(CachedAttr::is_leased)?;
                stamps.push(known.asked);
                entry.attr = Some(known.attr);
            }
        }
        Some((page, stamps))
    }

    /// Whether this client has a read lease on the object.
    pub fn has_lease(&self, inode: InodeId, now: Duration) -> bool {
        self.are_leased(now) && self.objects.get(&inode).is_some_and(|object| object.lease.may_cache())
    }

    /// How many names a directory has, if that is known.
    pub fn names_in(&mut self, directory: InodeId, now: Duration) -> Option<u64> {
        Some(self.attributes(directory, now)?.attr.size)
    }

    /// Whether this is still the cached state of the object.
    pub(crate) fn is_latest(&self, known: &CachedAttr<Attributes>) -> bool {
        let cached = self.objects.get(&known.attr.inode).and_then(|object| object.attr);
        cached.is_some_and(|cached| cached.requested_at == known.asked)
    }

    /// Returns the delegation of a file under any right, and how much longer it lasts.
    pub fn file_delegation(&mut self, inode: InodeId, now: Duration) -> Option<(DelegationId, Duration)> {
        self.used = true;
        let object = self.objects.get(&inode)?;
        if self.are_leased(now) { object.lease.delegation(now) } else { None }
    }

    /// Whether the file is delegated, so that other clients wait until this client has written back its data.
    pub fn is_delegated(&mut self, inode: InodeId, now: Duration) -> bool {
        self.used = true;
        self.are_leased(now)
            && self.objects.get(&inode).is_some_and(|object| object.lease.may_buffer(Buffered::Content, now))
    }
}
