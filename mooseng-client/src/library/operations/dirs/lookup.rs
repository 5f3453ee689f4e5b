//! Lookups, and the prefetch of a directory in which they come in series.

use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{Attributes, FileName, FsError, InodeId};

use super::Directories;
use crate::common::types::is_unlisted;
use crate::pure::cache::prefetch::Wanted;
use crate::pure::cache::{LookupResult, Target};
use crate::{ClientError, Result};

/// Lookups in a directory within this time count as one series.
const SERIES_WINDOW: Duration = Duration::from_secs(1);

impl Directories {
    /// Implements [`Client::lookup`](crate::Client::lookup).
    pub(crate) fn lookup(&self, parent: InodeId, name: &FileName) -> Result<Attributes> {
        let requested_at = self.meta_cache.stamp();
        let found = self.masters.namespace().lookup(parent, name);
        let now = self.meta_cache.stamp();
        let insert_name = |target, leased| {
            let name = (parent, bytes(name), target);
            self.meta_cache.enter().insert_name(name, leased, requested_at, now.stamp, now.at);
        };
        match found {
            Ok((reply, parent_leased)) => {
                // The cache must have only the names that a listing has, and the directory of snapshots is not listed.
                if !(is_unlisted(name) && reply.attr.is_in_snapshot()) {
                    insert_name(Target::To(reply.attr.inode), parent_leased);
                }
                self.meta_cache.insert_attr(&reply, requested_at);
                Ok(self.inodes.visible(reply.attr, requested_at.stamp))
            }
            Err(error) => {
                if error.is(FsError::NotFound) {
                    insert_name(Target::Nowhere, false);
                }
                Err(error)
            }
        }
    }

    /// Implements [`Client::lookup_cached`](crate::Client::lookup_cached).
    pub(crate) fn lookup_cached(&self, parent: InodeId, name: &FileName) -> Result<(Attributes, Duration)> {
        self.attrs.follower_lookup(parent, name)?.map_or_else(|| self.lookup_current(parent, name), Ok)
    }

    /// Like `lookup_cached`, but never from a follower. The duration is how long a cached result stays valid. It is
    /// `Duration::MAX` for a reply that the leader has just sent, and zero for a name that no listing has.
    pub(crate) fn lookup_current(&self, parent: InodeId, name: &FileName) -> Result<(Attributes, Duration)> {
        if is_unlisted(name) {
            return Ok((self.lookup(parent, name)?, Duration::ZERO));
        }
        if let Some(cached) = self.cached_lookup(parent, name) {
            self.dir_prefetch.lock().hit(parent);
            return cached;
        }
        let now = self.meta_cache.now();
        while let Some(wanted) = self.wanted_of(parent, now) {
            let page = match self.readdir_current(parent, wanted.cookie, wanted.entries_max, true) {
                Ok(page) => page,
                // The single lookup below reports the error, if there is one.
                Err(ClientError::Refused(_)) => break,
                // Do not wait a second time for masters that do not reply.
                Err(error) => return Err(error),
            };
            let next = page.next_cookie();
            let until = now + self.config.cache_ttl().max(SERIES_WINDOW);
            self.dir_prefetch.lock().fetched(parent, page.entries.len(), next, until);
            if let Some(cached) = self.cached_lookup(parent, name) {
                return cached;
            }
        }
        let found = self.lookup(parent, name);
        if found.is_ok() || found.as_ref().is_err_and(|error| error.is(FsError::NotFound)) {
            self.dir_prefetch.lock().record_lookup(
                parent,
                found.is_ok(),
                now,
                self.config.cache_ttl().max(SERIES_WINDOW),
            );
        }
        Ok((found?, Duration::MAX))
    }

    /// Returns the page of a directory worth prefetching before the next lookup in it.
    fn wanted_of(&self, parent: InodeId, now: Duration) -> Option<Wanted> {
        if self.config.cache_ttl().is_zero() && !self.meta_cache.enter().has_lease(parent, now) {
            // None of the page would be cached.
            return None;
        }
        let names = self.meta_cache.enter().names_in(parent, now);
        self.dir_prefetch.lock().wanted(parent, names, now)
    }

    fn cached_lookup(&self, parent: InodeId, name: &FileName) -> Option<Result<(Attributes, Duration)>> {
        let lookup = self.meta_cache.enter().resolve(parent, name.as_bytes(), self.meta_cache.now());
        match lookup {
            LookupResult::Found(cached) => {
                // Files that are open here may have been written to.
                let (attr, remaining) = self
                    .meta_cache
                    .attr(cached.attr.inode, |attr, requested_at| self.inodes.visible(attr, requested_at))?;
                Some(Ok((attr, remaining.min(cached.left))))
            }
            LookupResult::Absent => Some(Err(FsError::NotFound.into())),
            LookupResult::Unknown => None,
        }
    }
}

pub(crate) fn bytes(name: &FileName) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}
