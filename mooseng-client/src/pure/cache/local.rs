//! Updates the metadata cache after changes that this client has made through the masters.
//!
//! In each method, `begun` is when the change was requested, and `stamp` and `now` are when its reply is recorded. A
//! reply is *late* if the object may have changed again since `begun`.

use std::time::Duration;

use mooseng_types::{Attributes, InodeId};

use super::{AttrReply, CacheEntry, Dentry, MetaCache, PostOpAttrs, RequestStamp, Until};
use crate::pure::lease::Buffered;

/// Stamps the result of a change as if it had been requested right after it.
fn after(stamp: u64, now: Duration) -> RequestStamp {
    RequestStamp { stamp: stamp + 1, at: now }
}

impl MetaCache {
    /// Caches a file's attributes after the masters have stored this client's writes.
    #[doc(hidden)]
    pub fn record_saved(&mut self, attr: Attributes, begun: RequestStamp, stamp: u64, now: Duration) {
        // A change by another client would have invalidated the lease.
        let leased = self.objects.get(&attr.inode).is_some_and(|object| object.lease.may_cache());
        self.record_change(
            attr.inode,
            Some(&AttrReply { attr, leased, delegated: false }),
            begun,
            stamp,
            now,
        );
    }

    /// Caches the reply to a local change recorded with this stamp; it is valid from then on.
    fn put_local(&mut self, reply: &AttrReply<Attributes>, begun: RequestStamp, stamp: u64, now: Duration) {
        let leased = reply.leased && self.may_lease(begun);
        self.put(&AttrReply { leased, ..*reply }, after(stamp, now), stamp, now);
        if leased && reply.delegated {
            let lease = &mut self.object(reply.attr.inode).lease;
            lease.begin_delegation(stamp, now);
            lease.grant_buffer(Buffered::Content, now);
        }
    }

    /// Records a local change of an object, and caches the new attributes if the reply has them.
    #[doc(hidden)]
    pub fn record_change(
        &mut self,
        inode: InodeId,
        reply: Option<&AttrReply<Attributes>>,
        begun: RequestStamp,
        stamp: u64,
        now: Duration,
    ) {
        self.evict_if_full();
        let is_late = self.changes.is_since(inode, begun, now);
        self.changes.note(inode, stamp, now);
        if let Some(object) = self.objects.get_mut(&inode) {
            object.attr = None;
            object.acls = None;
        }
        // The order of two concurrent changes is unknown, so a late reply is not cached.
        if !is_late && let Some(reply) = reply {
            self.put_local(reply, begun, stamp, now);
        }
    }

    /// Records a local change of these names, with the directories' post-operation attributes and any created object.
    pub(crate) fn record_names(
        &mut self,
        names: Vec<Dentry>,
        post_op: &PostOpAttrs<Attributes>,
        created: Option<&AttrReply<Attributes>>,
        begun: RequestStamp,
        stamp: u64,
        now: Duration,
    ) {
        self.evict_if_full();
        // Another client may have changed the new object before the reply arrived.
        let created = created.filter(|reply| !self.changes.is_since(reply.attr.inode, begun, now));
        for inode in &post_op.others {
            self.invalidate(*inode, stamp, now);
        }
        let is_covered = self.may_lease(begun);
        for attr in &post_op.attrs {
            let is_late = self.changes.is_since(attr.inode, begun, now);
            self.changes.note(attr.inode, stamp, now);
            if is_late {
                self.remove(attr.inode);
                continue;
            }
            let requested_at = after(stamp, now);
            let until = Until::at(now + self.cache_ttl);
            let object = self.object(attr.inode);
            if let Some(directory) = &mut object.directory {
                directory.in_order = None;
            }
            let until = if object.lease.may_cache() { Until::LEASE } else { until };
            if post_op.delegated && is_covered {
                object.lease.grant_buffer(Buffered::Content, now);
            }
            object.attr = Some(CacheEntry { value: *attr, requested_at: requested_at.stamp, until });
            for (_, name, target) in names.iter().filter(|(directory, ..)| *directory == attr.inode) {
                self.put_name(attr.inode, name.clone(), *target, requested_at.stamp, until);
            }
        }
        if let Some(reply) = created {
            self.put_local(reply, begun, stamp, now);
        }
    }

    /// Caches the final attributes of a directory that this client has removed.
    pub(crate) fn record_removal(&mut self, directory: Attributes, stamp: u64) {
        self.evict_if_full();
        let gone = directory.with(|attr| {
            attr.nlink = 0;
            attr.size = 0;
        });
        self.object(gone.inode).attr =
            Some(CacheEntry { value: gone, requested_at: stamp, until: Until::LEASE });
    }

    /// Handles the eviction of a file with these last attributes. This cache does not see local writes, so a differing
    /// entry is invalidated.
    pub(crate) fn record_eviction(
        &mut self,
        inode: InodeId,
        attr: Option<Attributes>,
        stamp: u64,
        now: Duration,
    ) {
        let known = self.objects.get(&inode).and_then(|object| object.attr);
        if known.map(|known| known.value) != attr {
            self.invalidate(inode, stamp, now);
        }
    }
}
