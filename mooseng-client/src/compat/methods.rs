//! Former names of public methods.

use std::ops::DerefMut;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::BufferPool;
use mooseng_protocol::recall::{Recall, Recalled};
use mooseng_types::{Attr, FileName, InodeId, ServerId, TimeNs};

use crate::pure::cache::{
    AttrReply, CachedAttr, Dentry, EndedLease, Invalidation, KernelLease, MetaCache, RequestStamp,
};
use crate::pure::chunk::Opened;
use crate::pure::file::{
    ErrorCursor, Event, EventTime, File, HedgePolicy, KeptLosses, RangeRead, ReadReply, Split, Syscall,
};
use crate::pure::lease::{OpenFiles, Recalls};
use crate::pure::rpc::LeaderHint;
use crate::pure::writeback::{DirtyFiles, OpQueue, OpResult, RejectedOp};
use crate::{Client, ClientConfig, ClientError};

#[doc(hidden)]
impl Client {
    #[deprecated(note = "use `getattr_cached`")]
    pub fn getattr_believed(&self, inode: InodeId) -> crate::Result<(Attr, Duration)> {
        self.getattr_cached(inode)
    }

    #[deprecated(note = "use `lookup_cached`")]
    pub fn lookup_believed(&self, parent: InodeId, name: &FileName) -> crate::Result<(Attr, Duration)> {
        self.lookup_cached(parent, name)
    }
}

#[doc(hidden)]
impl ClientConfig {
    #[deprecated(note = "use `cache_ttl`")]
    pub fn believed(&self) -> Duration {
        self.cache_ttl()
    }
}

#[doc(hidden)]
impl File {
    #[deprecated(note = "use `set_buffer_pool`")]
    pub fn grow_in(&mut self, pool: Arc<BufferPool>) {
        self.set_buffer_pool(pool)
    }

    #[deprecated(note = "use `is_evictable`")]
    pub fn may_be_forgotten(&self) -> bool {
        self.is_evictable()
    }

    #[deprecated(note = "use `take_wakeup`")]
    pub fn take_news(&mut self) -> bool {
        self.take_wakeup()
    }

    #[deprecated(note = "use `has_unreported_losses`")]
    pub fn has_untold_losses(&self) -> bool {
        self.has_unreported_losses()
    }

    #[deprecated(note = "use `error_cursor`")]
    pub fn begin_told(&self) -> ErrorCursor {
        self.error_cursor()
    }

    #[deprecated(note = "use `report_error`")]
    pub fn tell(&mut self, cursor: &mut ErrorCursor, syscall: Syscall) -> Result<(), ClientError> {
        self.report_error(cursor, syscall)
    }

    #[deprecated(note = "use `is_unpublished`")]
    pub fn is_untold(&self) -> bool {
        self.is_unpublished()
    }

    #[deprecated(note = "use `fits_inline`")]
    pub fn goes_inline(&self) -> bool {
        self.fits_inline()
    }

    #[deprecated(note = "use `apply`")]
    pub fn happened(&mut self, event: Event, at: EventTime) -> Result<(), ClientError> {
        self.apply(event, at)
    }

    #[deprecated(note = "use `apply_attr`")]
    pub fn learn(&mut self, attr: Attr, request_stamp: u64, reply_stamp: u64) {
        self.apply_attr(attr, request_stamp, reply_stamp)
    }

    #[deprecated(note = "use `apply_opened`")]
    pub fn learn_opened(&mut self, opened: Opened, request_stamp: u64, reply_stamp: u64) {
        self.apply_opened(opened, request_stamp, reply_stamp)
    }

    #[deprecated(note = "use `visible`")]
    pub fn seen(&self) -> Option<Attr> {
        self.visible()
    }
}

#[doc(hidden)]
impl KeptLosses {
    #[deprecated(note = "use `restore`")]
    pub fn give_back(&mut self, file: &mut File) {
        self.restore(file)
    }
}

#[doc(hidden)]
impl HedgePolicy {
    #[deprecated(note = "use `responded`")]
    pub fn heard(&mut self, server: ServerId) {
        self.responded(server)
    }
}

#[doc(hidden)]
impl RangeRead {
    #[deprecated(note = "use `on_reply`")]
    pub fn answered(&mut self, position: usize, reply: ReadReply, hedging: &mut HedgePolicy, now: Duration) {
        self.on_reply(position, reply, hedging, now)
    }
}

#[doc(hidden)]
impl<'a, M: DerefMut<Target = [u8]>> Split<'a, M> {
    #[deprecated(note = "use `shard`")]
    pub fn part(&self, position: usize) -> Vec<&[u8]> {
        self.shard(position)
    }
}

#[doc(hidden)]
impl LeaderHint {
    #[deprecated(note = "use `set_masters`")]
    pub fn told_masters(&mut self, addresses: &[String]) {
        self.set_masters(addresses)
    }

    #[deprecated(note = "use `updates`")]
    pub fn news(&self) -> u64 {
        self.updates()
    }
}

#[doc(hidden)]
impl MetaCache {
    #[deprecated(note = "use `new_epoch`")]
    pub fn begin_anew(&mut self) {
        self.new_epoch()
    }

    #[deprecated(note = "use `insert_attr`")]
    pub fn learn(&mut self, reply: &AttrReply, requested_at: RequestStamp, stamp: u64, now: Duration) {
        self.insert_attr(reply, requested_at, stamp, now)
    }

    #[deprecated(note = "use `insert_name`")]
    pub fn learn_name(
        &mut self,
        name: Dentry,
        leased: bool,
        requested_at: RequestStamp,
        stamp: u64,
        now: Duration,
    ) {
        self.insert_name(name, leased, requested_at, stamp, now)
    }

    #[deprecated(note = "use `evict`")]
    pub fn let_go(&mut self, inode: InodeId, attr: Option<Attr>, stamp: u64, now: Duration) {
        self.evict(inode, attr, stamp, now)
    }

    #[deprecated(note = "use `invalidate`")]
    pub fn forget(&mut self, inode: InodeId, stamp: u64, now: Duration) {
        self.invalidate(inode, stamp, now)
    }

    #[deprecated(note = "use `is_current`")]
    pub fn still_knows(&self, known: &CachedAttr) -> bool {
        self.is_current(known)
    }

    #[deprecated(note = "use `apply_invalidation`")]
    pub fn changed_elsewhere(&mut self, change: Invalidation<'_>, stamp: u64, now: Duration) {
        self.apply_invalidation(change, stamp, now)
    }

    #[deprecated(note = "use `apply_delegation`")]
    pub fn left_object(&mut self, reply: &AttrReply, requested_at: RequestStamp, stamp: u64, now: Duration) {
        self.apply_delegation(reply, requested_at, stamp, now)
    }

    #[deprecated(note = "use `mark_empty`")]
    pub fn made_empty(&mut self, directory: InodeId) {
        self.mark_empty(directory)
    }

    #[deprecated(note = "use `update_delegation`")]
    pub fn told(&mut self, directory: InodeId, is_extended: bool, requested_at: Duration) {
        self.update_delegation(directory, is_extended, requested_at)
    }

    #[deprecated(note = "use `kernel_lease`")]
    pub fn sublease(&mut self, attr: &Attr, name: Option<(InodeId, &[u8])>, now: Duration) -> KernelLease {
        self.kernel_lease(attr, name, now)
    }

    #[deprecated(note = "use `kernel_lease_negative`")]
    pub fn sublease_absence(&mut self, directory: InodeId, name: &[u8], now: Duration, wall: TimeNs) -> bool {
        self.kernel_lease_negative(directory, name, now, wall)
    }

    #[deprecated(note = "use `kernel_lease_listing`")]
    pub fn sublease_list(&mut self, directory: InodeId, requested_at: RequestStamp, now: Duration) {
        self.kernel_lease_listing(directory, requested_at, now)
    }

    #[deprecated(note = "use `kernel_lease_renamed`")]
    pub fn sublease_moved(&mut self, directory: InodeId, name: &[u8], now: Duration) {
        self.kernel_lease_renamed(directory, name, now)
    }

    #[deprecated(note = "use `kernel_leases_until`")]
    pub fn subleased_until(&self) -> Option<Duration> {
        self.kernel_leases_until()
    }
}

#[doc(hidden)]
impl EndedLease {
    #[deprecated(note = "use `last_reply_at`")]
    pub fn last_told(&self) -> Duration {
        self.last_reply_at()
    }
}

#[doc(hidden)]
impl<T> DirtyFiles<T> {
    #[deprecated(note = "use `expedite`")]
    pub fn hurry(&mut self, which: impl Fn(InodeId) -> bool) -> Vec<InodeId> {
        self.expedite(which)
    }

    #[deprecated(note = "use `saved`")]
    pub fn settled(&mut self, inode: InodeId) {
        self.saved(inode)
    }

    #[deprecated(note = "use `queue_ack`")]
    pub fn confirm(&mut self, number: (u64, u64), inodes: impl Iterator<Item = InodeId>, ack: T) -> bool {
        self.queue_ack(number, inodes, ack)
    }

    #[deprecated(note = "use `take_ready_acks`")]
    pub fn take_confirmed(&mut self) -> Vec<T> {
        self.take_ready_acks()
    }
}

#[doc(hidden)]
impl OpenFiles {
    #[deprecated(note = "use `begin_local`")]
    pub fn begin_untold(&mut self, inode: InodeId) -> bool {
        self.begin_local(inode)
    }

    #[deprecated(note = "use `recalled`")]
    pub fn tell(&mut self, inodes: impl IntoIterator<Item = InodeId> + Clone) -> (u64, Vec<InodeId>) {
        self.recalled(inodes)
    }

    #[deprecated(note = "use `mark_all_stale`")]
    pub fn doubt_all(&mut self) -> Vec<InodeId> {
        self.mark_all_stale()
    }

    #[deprecated(note = "use `revalidated`")]
    pub fn looked_at(&mut self, inode: InodeId, changes: u64) {
        self.revalidated(inode, changes)
    }

    #[deprecated(note = "use `end_local`")]
    pub fn end_untold(&mut self, inode: InodeId, open: bool) {
        self.end_local(inode, open)
    }
}

#[doc(hidden)]
impl<T> OpQueue<T> {
    #[deprecated(note = "use `is_sent`")]
    pub fn is_told(&self, count: u64) -> bool {
        self.is_sent(count)
    }

    #[deprecated(note = "use `is_in_flight`")]
    pub fn is_going(&self) -> bool {
        self.is_in_flight()
    }

    #[deprecated(note = "use `on_reply`")]
    pub fn answered(
        &mut self,
        cache: &mut MetaCache,
        results: &[OpResult],
        begun: RequestStamp,
        now: RequestStamp,
    ) -> Option<RejectedOp> {
        self.on_reply(cache, results, begun, now)
    }

    #[deprecated(note = "use `wants_delegation`")]
    pub fn want_to_own(&self, cache: &mut MetaCache, object: InodeId, now: Duration) -> bool {
        self.wants_delegation(cache, object, now)
    }

    #[deprecated(note = "use `queue_ack`")]
    pub fn confirm(&mut self, ack: T) {
        self.queue_ack(ack)
    }

    #[deprecated(note = "use `take_ready_acks`")]
    pub fn take_confirmed(&mut self) -> Vec<T> {
        self.take_ready_acks()
    }
}

#[doc(hidden)]
impl Recalls {
    #[deprecated(note = "use `accept`")]
    pub fn take_in(&mut self, recall: Recall) -> bool {
        self.accept(recall)
    }

    #[deprecated(note = "use `defer`")]
    pub fn put_off(&mut self, what: Recalled, now: Duration) {
        self.defer(what, now)
    }
}
