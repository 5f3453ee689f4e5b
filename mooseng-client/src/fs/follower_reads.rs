//! Reads of names and attributes at the weaker consistency levels, from the nearest master.
//!
//! Its answers carry no lease and may be old, so they never enter the metadata cache or a file's state machine. Each
//! function returns `None` where the ordinary path through the cache and the leader applies: under `strong`, for what
//! the cache holds, for open files and delegated directories, and for objects that changed here during the request.

use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::convert;
use mooseng_protocol::pb;
use mooseng_protocol::pb::follower_read_request::Query;
use mooseng_types::{Attr, FileName, FsError, InodeId};
use prost::Message;

use super::Client;
use crate::Result;
use crate::cache::{LookupResult, RequestStamp};
use crate::runtime::master::{FollowerAnswer, dir_page};
use crate::types::DirPage;

/// A follower's reply, and until when the kernel may cache it.
#[derive(Debug)]
pub(crate) struct Answered<T> {
    pub(crate) value: T,
    pub(crate) until: Duration,
}

impl Client {
    /// Looks up a name. Also returns how long the kernel may cache the result.
    pub(crate) fn follower_lookup(
        &self,
        parent: InodeId,
        name: &FileName,
    ) -> Result<Option<(Attr, Duration)>> {
        if !self.may_ask_follower(parent) {
            return Ok(None);
        }
        let requested_at = self.meta_cache.stamp();
        if self.meta_cache.enter().lookup(parent, name.as_bytes(), requested_at.at) != LookupResult::Unknown {
            return Ok(None);
        }
        let name = Bytes::copy_from_slice(name.as_bytes());
        let query = Query::Lookup(pb::LookupRequest { parent: parent.raw(), name, ..Default::default() });
        let Some(found) = self.ask_follower::<pb::AttrReply>(parent, &query, requested_at)? else {
            return Ok(None);
        };
        Ok(self.unless_newer_here(convert::attr(found.value.attr)?, found.until, requested_at))
    }

    /// Returns an object's attributes, and how long the kernel may cache them.
    pub(crate) fn follower_getattr(&self, inode: InodeId) -> Result<Option<(Attr, Duration)>> {
        if !self.may_ask_follower(inode) || self.cached_attr(inode).is_some() {
            return Ok(None);
        }
        let requested_at = self.meta_cache.stamp();
        let query = Query::GetAttr(pb::GetAttrRequest { inode: inode.raw(), ..Default::default() });
        let Some(found) = self.ask_follower::<pb::AttrReply>(inode, &query, requested_at)? else {
            return Ok(None);
        };
        let attr = Some(convert::attr(found.value.attr)?).filter(|attr| attr.nlink > 0);
        Ok(attr.and_then(|attr| self.unless_newer_here(attr, found.until, requested_at)))
    }

    /// Returns a page of a directory. Its attributes must pass through [`Client::newest`].
    pub(super) fn follower_page(
        &self,
        request: pb::ReaddirRequest,
        requested_at: RequestStamp,
    ) -> Result<Option<Answered<DirPage>>> {
        let directory = InodeId::from_raw(request.inode);
        if !self.may_ask_follower(directory) {
            return Ok(None);
        }
        let Some(found) = self.ask_follower(directory, &Query::Readdir(request), requested_at)? else {
            return Ok(None);
        };
        Ok(Some(Answered { value: dir_page(found.value)?, until: found.until }))
    }

    /// Returns the reply to a query for a link target or extended attributes.
    pub(super) fn follower_value<T: Message + Default>(
        &self,
        inode: InodeId,
        query: impl FnOnce() -> Query,
    ) -> Result<Option<T>> {
        if !self.may_ask_follower(inode) {
            return Ok(None);
        }
        Ok(self.ask_follower(inode, &query(), self.meta_cache.stamp())?.map(|found| found.value))
    }

    /// Returns this client's own view of an object if it has one, and otherwise the attributes from a follower.
    pub(crate) fn newest(&self, attr: Attr) -> Attr {
        let open = self.loaded_inode(attr.inode).and_then(|inode| inode.enter(self).visible());
        open.or_else(|| Some(self.cached_attr(attr.inode)?.0)).unwrap_or(attr)
    }

    /// Whether a follower may answer for an object: the level allows it, and this client buffers no changes of it.
    fn may_ask_follower(&self, inode: InodeId) -> bool {
        self.masters.has_weak_level() && self.loaded_inode(inode).is_none() && {
            let now = self.meta_cache.now();
            !self.meta_cache.enter().is_delegated(inode, now)
        }
    }

    fn ask_follower<T: Message + Default>(
        &self,
        inode: InodeId,
        query: &Query,
        requested_at: RequestStamp,
    ) -> Result<Option<Answered<T>>> {
        let Some(FollowerAnswer { result, until }) = self.masters.follower_read(query)? else {
            return Ok(None);
        };
        match result {
            _ if self.meta_cache.is_any_changed_since(&[inode], requested_at) => Ok(None),
            Ok(value) => {
                Ok(Some(Answered { value, until: until.max(requested_at.at + self.config.cache_ttl()) }))
            }
            // The caller has got the inode from somewhere, so it may be newer than the follower's state.
            Err(FsError::NotFound) if !matches!(query, Query::Lookup(_)) => Ok(None),
            Err(refusal) => Err(refusal.into()),
        }
    }

    /// Returns the attributes to report and their remaining lifetime; `None` if only the leader can tell.
    fn unless_newer_here(
        &self,
        attr: Attr,
        until: Duration,
        requested_at: RequestStamp,
    ) -> Option<(Attr, Duration)> {
        let is_stale = self.loaded_inode(attr.inode).is_some()
            || self.meta_cache.is_any_changed_since(&[attr.inode], requested_at);
        (!is_stale).then(|| (self.newest(attr), until.saturating_sub(self.meta_cache.now())))
    }
}
