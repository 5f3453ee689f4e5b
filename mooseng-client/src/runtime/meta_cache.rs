//! The metadata cache of names and attributes, shared by all threads.

pub(crate) mod kernel_leases;

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mooseng_env::{Clock, Condvar};
use mooseng_types::{Attributes, InodeId};
use parking_lot::{Mutex, MutexGuard};

use self::kernel_leases::KernelLeases;
use super::kernel_log::KernelLog;
use crate::common::ledger::Ledger;
use crate::pure::cache::{AttrReply, EndedLease, KernelLease, MetaCache, NameChange, RequestStamp};

/// Maximum wait before rechecking read lease expiry: a wait is extended while the machine is suspended, but leases are
/// not.
const EXPIRY_CHECK: Duration = Duration::from_secs(1);

/// The locked cache, and the counter that orders requests and changes.
#[derive(Debug)]
pub(crate) struct SharedCache {
    cache: Mutex<MetaCache>,
    stamps: AtomicU64,
    clock: Arc<dyn Clock>,
    /// Signalled when kernel leases have ended, and so need invalidating.
    has_ended: Condvar,
    /// Counts of invalidation passes begun and ended, both changed under the cache's lock. A pass invalidates the
    /// kernel leases that had ended when it began.
    passes_begun: AtomicU64,
    passes_ended: AtomicU64,
    pass_ended: Condvar,
    /// Set while the file system is mounted.
    kernel_leases: OnceLock<Arc<KernelLeases>>,
    closed: AtomicBool,
    pub(super) ledger: Ledger,
    /// Locked after `cache`.
    kernel_log: Mutex<KernelLog>,
}

/// A lock guard for the cache.
pub(crate) struct CacheGuard<'a> {
    cache: MutexGuard<'a, MetaCache>,
    has_ended: &'a Condvar,
}

impl Deref for CacheGuard<'_> {
    type Target = MetaCache;

    fn deref(&self) -> &MetaCache {
        &self.cache
    }
}

impl DerefMut for CacheGuard<'_> {
    fn deref_mut(&mut self) -> &mut MetaCache {
        &mut self.cache
    }
}

impl Drop for CacheGuard<'_> {
    fn drop(&mut self) {
        if self.cache.has_ended() {
            self.has_ended.notify_all();
        }
    }
}

impl SharedCache {
    /// Creates an empty cache. Replies without a read lease are cached for `cache_ttl`.
    pub(crate) fn new(cache_ttl: Duration, clock: Arc<dyn Clock>) -> Self {
        Self {
            cache: Mutex::new(MetaCache::new(cache_ttl)),
            stamps: AtomicU64::new(1),
            clock,
            has_ended: Condvar::default(),
            passes_begun: AtomicU64::new(0),
            passes_ended: AtomicU64::new(0),
            pass_ended: Condvar::default(),
            kernel_leases: OnceLock::new(),
            closed: AtomicBool::new(false),
            ledger: Ledger::default(),
            kernel_log: Mutex::new(KernelLog::new(&Ledger::default())),
        }
    }

    /// Records kernel leases and delegated operations in a ledger.
    pub(crate) fn with_ledger(self, ledger: &Ledger) -> Self {
        self.enter().continue_from(ledger.first_number());
        Self { ledger: ledger.clone(), kernel_log: Mutex::new(KernelLog::new(ledger)), ..self }
    }

    /// Enables kernel leases based on this client's read leases.
    pub(crate) fn attach_kernel(&self, kernel: KernelLeases) {
        // A client is mounted at most once.
        drop(self.kernel_leases.set(Arc::new(kernel)));
    }

    /// Returns the kernel leases, if enabled and not closed.
    pub(crate) fn kernel_leases(&self) -> Option<Arc<KernelLeases>> {
        let leases = self.kernel_leases.get()?;
        if self.closed.load(Ordering::Acquire) { None } else { Some(Arc::clone(leases)) }
    }

    /// Invalidates ended kernel leases until [`SharedCache::close`].
    pub(crate) fn run_kernel_invalidator(&self) {
        if let Some(kernel_leases) = self.kernel_leases.get() {
            kernel_leases.run_invalidator(self);
        }
    }

    /// Records that the kernel is receiving these attributes and, optionally, their name.
    pub(crate) fn kernel_lease(&self, attr: &Attributes, name: Option<(InodeId, &[u8])>) -> KernelLease {
        let now = self.now();
        let lease = self.enter().lease_to_kernel(attr, name, now);
        let mut log = self.kernel_log.lock();
        if lease.attributes || lease.attributes_briefly {
            log.push(attr.inode, b"");
        }
        if lease.name
            && let Some((directory, name)) = name
        {
            log.push(directory, name);
        }
        lease
    }

    /// Records a local change to a directory's names. Returns whether the kernel may be about to cache older
    /// attributes.
    pub(crate) fn may_miss_change(&self, directory: InodeId) -> bool {
        let now = self.now();
        self.enter().may_miss_change(directory, now)
    }

    /// Records that the kernel is caching a directory listing requested at `requested_at`.
    pub(crate) fn kernel_lease_listing(&self, directory: InodeId, requested_at: RequestStamp) {
        let now = self.now();
        self.enter().kernel_lease_listing(directory, requested_at, now);
        self.kernel_log.lock().push(directory, b".");
    }

    /// Records that the kernel is caching a listing that no lease covers.
    pub(crate) fn forget_kernel_listing(&self, directory: InodeId) {
        let now = self.now();
        self.enter().forget_kernel_listing(directory, now);
        self.kernel_log.lock().push(directory, b".");
    }

    /// Records that the kernel is receiving a negative entry. Returns whether a lease covers it.
    pub(crate) fn kernel_lease_negative(&self, directory: InodeId, name: &[u8]) -> bool {
        let now = self.now();
        let wall = self.clock.wall();
        let is_leased = self.enter().kernel_lease_negative(directory, name, now, wall);
        if is_leased {
            self.kernel_log.lock().push(directory, name);
        }
        is_leased
    }

    /// Records that the kernel has renamed entries to these names, keeping their timeouts.
    pub(crate) fn kernel_lease_renamed(&self, names: &[(InodeId, &[u8])]) {
        let now = self.now();
        let mut cache = self.enter();
        for (directory, name) in names {
            cache.kernel_lease_renamed(*directory, name, now);
            self.kernel_log.lock().push(*directory, name);
        }
    }

    /// Waits, at most until `due`, for kernel leases to invalidate. Returns `None` after close.
    pub(crate) fn next_ended(&self, due: Option<Duration>) -> Option<Vec<EndedLease>> {
        let mut cache = self.cache.lock();
        loop {
            if self.closed.load(Ordering::Acquire) {
                return None;
            }
            let now = self.now();
            cache.lapse(now);
            self.kernel_log.lock().trim(&self.ledger, &cache, now);
            if cache.has_ended() || due.is_some_and(|due| due <= now) {
                self.passes_begun.fetch_add(1, Ordering::AcqRel);
                return Some(cache.take_ended());
            }
            let until = [due, cache.kernel_leases_until()].into_iter().flatten().min();
            let wait = until.map_or(EXPIRY_CHECK, |until| until.saturating_sub(now).min(EXPIRY_CHECK));
            self.has_ended.wait_for(&mut cache, wait);
        }
    }

    /// Records that the kernel has invalidated the last result of [`SharedCache::next_ended`].
    pub(crate) fn end_pass(&self) {
        let cache = self.cache.lock();
        self.passes_ended.fetch_add(1, Ordering::AcqRel);
        drop(cache);
        self.pass_ended.notify_all();
    }

    /// Returns the pass after which all currently ended kernel leases are invalidated.
    pub(crate) fn pass_needed(&self) -> u64 {
        let cache = self.cache.lock();
        self.passes_begun.load(Ordering::Acquire) + u64::from(cache.has_ended())
    }

    /// Whether that pass has ended.
    pub(crate) fn has_pass_ended(&self, pass: u64) -> bool {
        self.passes_ended.load(Ordering::Acquire) >= pass || self.closed.load(Ordering::Acquire)
    }

    /// Waits at most `time` for that pass to end, and returns whether it has.
    pub(crate) fn await_pass(&self, pass: u64, time: Duration) -> bool {
        self.pass_ended.wait_while_for(&mut self.cache.lock(), |_| !self.has_pass_ended(pass), time);
        self.has_pass_ended(pass)
    }

    /// Ends all kernel lease handling.
    pub(crate) fn close(&self) {
        // Set under the lock, so that a waiter either sees the flag or is woken.
        let cache = self.cache.lock();
        self.closed.store(true, Ordering::Release);
        drop(cache);
        self.has_ended.notify_all();
        if let Some(kernel_leases) = self.kernel_leases.get() {
            kernel_leases.close();
        }
    }

    /// Records the first session. Its read leases last `read_lease` from the time it was requested.
    pub(crate) fn begin(&self, read_lease: Option<Duration>, requested_at: Duration) {
        let stamp = self.next_stamp();
        self.enter().renewed(MetaCache::FIRST_EPOCH, requested_at, read_lease, stamp);
    }

    /// Whether the masters grant read leases, which requires format version 7.
    pub(crate) fn are_leased(&self) -> bool {
        let now = self.now();
        self.enter().are_leased(now)
    }

    /// Whether the masters will send an invalidation when another client changes this object.
    pub(crate) fn is_leased(&self, inode: InodeId) -> bool {
        let now = self.now();
        self.enter().attributes(inode, now).is_some_and(|known| known.is_leased())
    }

    /// Whether the session should be renewed now.
    pub(crate) fn wants_renewal(&self) -> bool {
        let now = self.now();
        self.enter().wants_renewal(now)
    }

    /// Returns an increasing stamp.
    pub(crate) fn next_stamp(&self) -> u64 {
        self.stamps.fetch_add(1, Ordering::AcqRel)
    }

    /// Returns the time used for lease expiry. It includes suspension, because the masters do not wait for a suspended
    /// machine.
    pub(crate) fn now(&self) -> Duration {
        self.clock.unsuspended()
    }

    /// Stamps the start of a request or change.
    pub(crate) fn stamp(&self) -> RequestStamp {
        RequestStamp { stamp: self.next_stamp(), at: self.now() }
    }

    /// Locks the cache. This lock is taken last.
    pub(crate) fn enter(&self) -> CacheGuard<'_> {
        CacheGuard { cache: self.cache.lock(), has_ended: &self.has_ended }
    }

    /// Caches attributes received from the masters.
    pub(crate) fn insert_attr(&self, reply: &AttrReply<Attributes>, requested_at: RequestStamp) {
        let now = self.stamp();
        self.enter().insert_attributes(reply, requested_at, now.stamp, now.at);
    }

    /// Records whether the masters have delegated a file or directory to this client.
    pub(crate) fn apply_delegation(&self, reply: &AttrReply<Attributes>, requested_at: RequestStamp) {
        let now = self.stamp();
        self.enter().insert_delegation(reply, requested_at, now.stamp, now.at);
    }

    /// Records a local change to an object, with its new attributes if the reply has them.
    pub(crate) fn changed(&self, inode: InodeId, reply: Option<&AttrReply<Attributes>>, begun: RequestStamp) {
        let now = self.stamp();
        self.enter().record_change(inode, reply, begun, now.stamp, now.at);
    }

    /// Records a file's attributes after the masters have committed this client's writes.
    pub(crate) fn saved(&self, attr: Attributes, begun: RequestStamp) {
        let now = self.stamp();
        self.enter().record_saved(attr, begun, now.stamp, now.at);
    }

    /// Records a local change of names, which may have created an object.
    pub(crate) fn names_changed(&self, change: NameChange, begun: RequestStamp) {
        let now = self.stamp();
        change.record(&mut self.enter(), begun, now);
    }

    /// Records the local removal of a directory, with its last attributes.
    pub(crate) fn removed(&self, directory: Attributes) {
        let stamp = self.next_stamp();
        self.enter().record_removal(directory, stamp);
    }

    /// Invalidates these objects.
    pub(crate) fn invalidate(&self, inodes: impl IntoIterator<Item = InodeId>) {
        let mut cache = self.enter();
        let now = self.stamp();
        for inode in inodes {
            cache.invalidate(inode, now.stamp, now.at);
        }
    }

    /// Records a file's last attributes when its local state is dropped.
    pub(crate) fn evict(&self, inode: InodeId, attr: Option<Attributes>) {
        let now = self.stamp();
        self.enter().record_eviction(inode, attr, now.stamp, now.at);
    }

    /// Whether this client has changed any of these since `requested_at`.
    pub(crate) fn is_any_changed_since(&self, inodes: &[InodeId], requested_at: RequestStamp) -> bool {
        let cache = self.enter();
        let now = self.now();
        inodes.iter().any(|inode| cache.is_changed_since(*inode, requested_at, now))
    }

    /// Returns an object's cached attributes as adjusted by `adjust`, and their remaining lifetime. `adjust` also gets
    /// the stamp of the request that fetched them.
    pub(crate) fn attr(
        &self,
        inode: InodeId,
        adjust: impl FnOnce(Attributes, u64) -> Attributes,
    ) -> Option<(Attributes, Duration)> {
        let known = self.enter().attributes(inode, self.now())?;
        let visible = adjust(known.attr, known.asked);
        // `adjust` ran without the lock. The file's newer local state may have been dropped meanwhile, so the result
        // counts only if the cache entry is still the latest.
        self.enter().is_latest(&known).then_some((visible, known.left))
    }
}
