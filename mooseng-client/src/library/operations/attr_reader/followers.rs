//! Reads of names and attributes at the weaker consistency levels, from the nearest master.
//!
//! Its answers carry no lease and may be old, so they never enter the metadata cache or a file's state machine. Each
//! function returns `None` where the ordinary path through the cache and the leader applies: under `strong`, for what
//! the cache holds, for open files and delegated directories, and for objects that changed here during the request.

use std::time::Duration;

use mooseng_types::{Attributes, FileName, FsError, InodeId};

use super::AttrReader;
use crate::Result;
use crate::pure::cache::{LookupResult, RequestStamp};
use crate::runtime::master::{FollowerAnswer, FollowerRead};

/// A follower's reply, and until when the kernel may cache it.
#[derive(Debug)]
pub(crate) struct Answered<T> {
    pub(crate) value: T,
    pub(crate) until: Duration,
}

impl AttrReader {
    /// Looks up a name. Also returns how long the kernel may cache the result.
    pub(crate) fn follower_lookup(
        &self,
        parent: InodeId,
        name: &FileName,
    ) -> Result<Option<(Attributes, Duration)>> {
        // Only the ordinary path looks up `.snapshots`.
        if crate::common::types::is_unlisted(name) {
            return Ok(None);
        }
        if !self.may_ask_follower(parent) {
            return Ok(None);
        }
        let requested_at = self.meta_cache.stamp();
        if self.meta_cache.enter().resolve(parent, name.as_bytes(), requested_at.at) != LookupResult::Unknown
        {
            return Ok(None);
        }
        match self.accept(parent, self.masters.followers().lookup(parent, name)?, requested_at) {
            Some(FollowerAnswer { result, until }) => {
                Ok(self.unless_newer_here(result?, until, requested_at))
            }
            None => Ok(None),
        }
    }

    /// Returns an object's attributes, and how long the kernel may cache them.
    pub(crate) fn follower_getattr(&self, inode: InodeId) -> Result<Option<(Attributes, Duration)>> {
        if !self.masters.has_weak_level() || self.inodes.cached_attr(inode).is_some() {
            return Ok(None);
        }
        let requested_at = self.meta_cache.stamp();
        let found = self.ask_follower(inode, || self.masters.followers().get_attr(inode))?;
        let found = found.filter(|found| found.value.nlink > 0);
        Ok(found.and_then(|found| self.unless_newer_here(found.value, found.until, requested_at)))
    }

    /// Runs a follower read of an object. Attributes in the result must pass through `newest`.
    pub(crate) fn ask_follower<T>(
        &self,
        inode: InodeId,
        read: impl FnOnce() -> FollowerRead<T>,
    ) -> Result<Option<Answered<T>>> {
        if !self.may_ask_follower(inode) {
            return Ok(None);
        }
        let requested_at = self.meta_cache.stamp();
        match self.accept(inode, read()?, requested_at) {
            // The caller knows the inode, which may have been created after the follower's state. So the follower's
            // "not found" proves nothing, and the leader decides.
            None | Some(FollowerAnswer { result: Err(FsError::NotFound), .. }) => Ok(None),
            Some(FollowerAnswer { result, until }) => Ok(Some(Answered { value: result?, until })),
        }
    }

    /// Returns this client's own view of an object if it has one, and otherwise the attributes from a follower.
    pub(crate) fn newest(&self, attr: Attributes) -> Attributes {
        self.inodes
            .loaded_attr(attr.inode)
            .or_else(|| Some(self.inodes.cached_attr(attr.inode)?.0))
            .unwrap_or(attr)
    }

    /// Whether a follower may answer for an object: the level allows it, and this client buffers no changes of it.
    fn may_ask_follower(&self, inode: InodeId) -> bool {
        if !self.masters.has_weak_level() || self.inodes.get(inode).is_some() {
            return false;
        }
        let now = self.meta_cache.now();
        !self.meta_cache.enter().is_delegated(inode, now)
    }

    /// Drops an answer about an object that has changed here meanwhile, and applies the configured cache timeouts.
    fn accept<T>(
        &self,
        inode: InodeId,
        answer: Option<FollowerAnswer<T>>,
        requested_at: RequestStamp,
    ) -> Option<FollowerAnswer<T>> {
        let answer = answer?;
        if self.meta_cache.is_any_changed_since(&[inode], requested_at) {
            return None;
        }
        Some(FollowerAnswer { until: answer.until.max(requested_at.at + self.config.cache_ttl()), ..answer })
    }

    /// Returns the attributes to report and their remaining lifetime; `None` if only the leader can tell.
    fn unless_newer_here(
        &self,
        attr: Attributes,
        until: Duration,
        requested_at: RequestStamp,
    ) -> Option<(Attributes, Duration)> {
        let is_stale = self.inodes.get(attr.inode).is_some()
            || self.meta_cache.is_any_changed_since(&[attr.inode], requested_at);
        (!is_stale).then(|| (self.newest(attr), until.saturating_sub(self.meta_cache.now())))
    }
}
