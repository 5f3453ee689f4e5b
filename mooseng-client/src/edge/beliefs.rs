//! The metadata cache of names and attributes, shared by all threads, and its invalidation by the masters.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::{Clock, Signal};
use mooseng_protocol::pb;
use mooseng_protocol::transport::Mux;
use mooseng_types::{Attr, InodeId};
use prost::Message as _;

use super::door::TimedDoor;
use super::held_back::HeldBack;
use super::masters::MasterClient;
use super::messages::names::foreign_changes;
use super::subleases::{Forgotten, Subleases};
use super::teller::Teller;
use crate::client::Client;
use crate::lock;
use crate::session::{Asked, Ended, Left, MetaCache, Name, OpenFiles, Sublease, ToldAttr};

/// Maximum wait before rechecking read lease expiry: a wait is extended while the machine is suspended, but leases are
/// not.
const LOOK: Duration = Duration::from_secs(1);

/// The locked cache, and the counter that orders requests and changes.
#[derive(Debug)]
pub(crate) struct Beliefs {
    cache: Mutex<MetaCache>,
    stamps: AtomicU64,
    clock: Arc<dyn Clock>,
    /// Signalled when kernel leases need invalidating.
    has_ended: Signal,
    /// Counts of invalidation passes begun and ended, both changed under the cache's lock. A pass invalidates the
    /// kernel leases that had ended when it began.
    passes_begun: AtomicU64,
    passes_ended: AtomicU64,
    pass_ended: Signal,
    /// Set while the file system is mounted.
    subleases: OnceLock<Arc<Subleases>>,
    closed: AtomicBool,
}

/// A lock guard for the cache.
pub(crate) struct Entered<'a> {
    cache: MutexGuard<'a, MetaCache>,
    has_ended: &'a Signal,
}

impl Deref for Entered<'_> {
    type Target = MetaCache;

    fn deref(&self) -> &MetaCache {
        &self.cache
    }
}

impl DerefMut for Entered<'_> {
    fn deref_mut(&mut self) -> &mut MetaCache {
        &mut self.cache
    }
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        if self.cache.has_ended() {
            self.has_ended.notify_all();
        }
    }
}

impl Beliefs {
    /// Creates an empty cache. Replies without a read lease are cached for `believed`.
    pub(crate) fn new(believed: Duration, clock: Arc<dyn Clock>) -> Self {
        Self {
            cache: Mutex::new(MetaCache::new(believed)),
            stamps: AtomicU64::new(1),
            clock,
            has_ended: Signal::default(),
            passes_begun: AtomicU64::new(0),
            passes_ended: AtomicU64::new(0),
            pass_ended: Signal::default(),
            subleases: OnceLock::new(),
            closed: AtomicBool::new(false),
        }
    }

    /// Enables kernel leases based on this client's read leases.
    pub(crate) fn feed(&self, kernel: Subleases) {
        // A client is mounted at most once.
        drop(self.subleases.set(Arc::new(kernel)));
    }

    /// Returns the kernel leases, if enabled and not closed.
    fn subleases(&self) -> Option<Arc<Subleases>> {
        self.subleases.get().filter(|_| !self.closed.load(Ordering::Acquire)).cloned()
    }

    /// Invalidates ended kernel leases until [`Beliefs::close`].
    pub(crate) fn keep_kernel_current(&self) {
        if let Some(subleases) = self.subleases.get() {
            subleases.keep_current(self);
        }
    }

    /// Records that the kernel is receiving these attributes and, optionally, their name.
    pub(crate) fn sublease(&self, attr: &Attr, name: Option<(InodeId, &[u8])>) -> Sublease {
        let now = self.now();
        self.enter().sublease(attr, name, now)
    }

    /// Records a local change to a directory's names. Returns whether the kernel may be about to cache older
    /// attributes.
    pub(crate) fn may_miss_change(&self, directory: InodeId) -> bool {
        let now = self.now();
        self.enter().may_miss_change(directory, now)
    }

    /// Records that the kernel is caching a directory listing requested at `asked`.
    pub(crate) fn sublease_list(&self, directory: InodeId, asked: Asked) {
        let now = self.now();
        self.enter().sublease_list(directory, asked, now);
    }

    /// Records that the kernel is receiving a negative entry.
    pub(crate) fn sublease_absence(&self, directory: InodeId, name: &[u8]) -> bool {
        let (now, wall) = (self.now(), self.clock.wall());
        self.enter().sublease_absence(directory, name, now, wall)
    }

    /// Records that the kernel has renamed entries to these names, keeping their timeouts.
    pub(crate) fn sublease_moved(&self, names: &[(InodeId, &[u8])]) {
        let now = self.now();
        let mut cache = self.enter();
        names.iter().for_each(|(directory, name)| cache.sublease_moved(*directory, name, now));
    }

    /// Waits, at most until `due`, for kernel leases to invalidate. Returns `None` after close.
    pub(super) fn next_ended(&self, due: Option<Duration>) -> Option<Vec<Ended>> {
        let mut cache = lock(&self.cache);
        loop {
            if self.closed.load(Ordering::Acquire) {
                return None;
            }
            let now = self.now();
            cache.lapse(now);
            if cache.has_ended() || due.is_some_and(|due| due <= now) {
                self.passes_begun.fetch_add(1, Ordering::AcqRel);
                return Some(cache.take_ended());
            }
            let until = [due, cache.subleased_until()].into_iter().flatten().min();
            let wait = until.map_or(LOOK, |until| until.saturating_sub(now).min(LOOK));
            cache = self.has_ended.wait_timeout(cache, wait).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Records that the kernel has invalidated the last result of [`Beliefs::next_ended`].
    pub(super) fn end_pass(&self) {
        let cache = lock(&self.cache);
        self.passes_ended.fetch_add(1, Ordering::AcqRel);
        drop(cache);
        self.pass_ended.notify_all();
    }

    /// Returns the pass after which all currently ended kernel leases are invalidated.
    pub(super) fn pass_needed(&self) -> u64 {
        let cache = lock(&self.cache);
        self.passes_begun.load(Ordering::Acquire) + u64::from(cache.has_ended())
    }

    /// Waits at most `time` for that pass to end, and returns whether it has.
    pub(super) fn await_pass(&self, pass: u64, time: Duration) -> bool {
        let has_ended =
            || self.passes_ended.load(Ordering::Acquire) >= pass || self.closed.load(Ordering::Acquire);
        drop(self.pass_ended.wait_timeout_while(lock(&self.cache), time, |_| !has_ended()));
        has_ended()
    }

    /// Ends all kernel lease handling.
    pub(crate) fn close(&self) {
        // Set under the lock, so that a waiter either sees the flag or is woken.
        let cache = lock(&self.cache);
        self.closed.store(true, Ordering::Release);
        drop(cache);
        self.has_ended.notify_all();
        if let Some(subleases) = self.subleases.get() {
            subleases.close();
        }
    }

    /// Records the first session. Its read leases last `read_lease` from the time it was requested.
    pub(crate) fn begin(&self, read_lease: Option<Duration>, asked: Duration) {
        let stamp = self.next_stamp();
        self.enter().renewed(MetaCache::FIRST_EPOCH, asked, read_lease, stamp);
    }

    /// Whether the masters grant read leases, which requires format level 7.
    pub(crate) fn are_leased(&self) -> bool {
        let now = self.now();
        self.enter().are_leased(now)
    }

    /// Whether the masters will send an invalidation when another client changes this object.
    pub(crate) fn is_leased(&self, inode: InodeId) -> bool {
        let now = self.now();
        self.enter().attr(inode, now).is_some_and(|known| known.is_leased())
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
    pub(crate) fn ask(&self) -> Asked {
        Asked { stamp: self.next_stamp(), at: self.now() }
    }

    /// Locks the cache. This lock is taken last.
    pub(crate) fn enter(&self) -> Entered<'_> {
        Entered { cache: lock(&self.cache), has_ended: &self.has_ended }
    }

    /// Caches attributes received from the masters.
    pub(crate) fn learn(&self, told: &ToldAttr, asked: Asked) {
        let now = self.ask();
        self.enter().learn(told, asked, now.stamp, now.at);
    }

    /// Records whether the masters have delegated a file or directory to this client.
    pub(crate) fn left_object(&self, told: &ToldAttr, asked: Asked) {
        let now = self.ask();
        self.enter().left_object(told, asked, now.stamp, now.at);
    }

    /// Records a local change to an object, with its new attributes if the reply has them.
    pub(crate) fn changed(&self, inode: InodeId, told: Option<&ToldAttr>, begun: Asked) {
        let now = self.ask();
        self.enter().changed(inode, told, begun, now.stamp, now.at);
    }

    /// Records a file's attributes after the masters have committed this client's writes.
    pub(crate) fn saved(&self, attr: Attr, begun: Asked) {
        let now = self.ask();
        self.enter().saved(attr, begun, now.stamp, now.at);
    }

    /// Records a local change of names, which may have created an object.
    pub(crate) fn names_changed(&self, names: Vec<Name>, left: &Left, made: Option<&ToldAttr>, begun: Asked) {
        let now = self.ask();
        self.enter().names_changed(names, left, made, begun, now.stamp, now.at);
    }

    /// Records the local removal of a directory, with its last attributes.
    pub(crate) fn removed(&self, directory: Attr) {
        let stamp = self.next_stamp();
        self.enter().removed(directory, stamp);
    }

    /// Invalidates these objects.
    pub(crate) fn forget(&self, inodes: impl IntoIterator<Item = InodeId>) {
        let mut cache = self.enter();
        let now = self.ask();
        inodes.into_iter().for_each(|inode| cache.forget(inode, now.stamp, now.at));
    }

    /// Records a file's last attributes when its local state is dropped.
    pub(crate) fn let_go(&self, inode: InodeId, attr: Option<Attr>) {
        let now = self.ask();
        self.enter().let_go(inode, attr, now.stamp, now.at);
    }

    /// Whether this client has changed any of these since `asked`.
    pub(crate) fn is_any_changed_since(&self, inodes: &[InodeId], asked: Asked) -> bool {
        let (cache, now) = (self.enter(), self.now());
        inodes.iter().any(|inode| cache.is_changed_since(*inode, asked, now))
    }

    /// Returns an object's cached attributes as adjusted by `seen`, and their remaining lifetime.
    pub(crate) fn attr(
        &self,
        inode: InodeId,
        seen: impl FnOnce(Attr, u64) -> Attr,
    ) -> Option<(Attr, Duration)> {
        let known = self.enter().attr(inode, self.now())?;
        let seen = seen(known.attr, known.asked);
        // The file's newer local state may have been dropped meanwhile.
        self.enter().still_knows(&known).then_some((seen, known.left))
    }
}

/// Handles invalidations on the reader thread of a master's connection.
pub(crate) struct ForgetEar {
    beliefs: Arc<Beliefs>,
    opens: Arc<Mutex<OpenFiles>>,
    held_back: Arc<HeldBack>,
    teller: Arc<Teller>,
    masters: Weak<MasterClient>,
    door: Arc<TimedDoor>,
    mux: Arc<OnceLock<Weak<Mux>>>,
}

impl ForgetEar {
    /// `mux` is set once the connection is established; no read lease is granted over it before that.
    pub(crate) fn new(client: &Client, door: Arc<TimedDoor>, mux: Arc<OnceLock<Weak<Mux>>>) -> Self {
        let (beliefs, held_back) = (Arc::clone(&client.beliefs), Arc::clone(&client.held_back));
        let teller = Arc::clone(client.masters.teller());
        Self {
            beliefs,
            opens: client.shared_opens(),
            held_back,
            teller,
            masters: Arc::downgrade(&client.masters),
            door,
            mux,
        }
    }

    /// Handles a pushed invalidation. An undecodable one is not acknowledged, so the masters wait for the read leases
    /// to expire.
    pub(crate) fn heard(&self, body: Bytes) {
        let Ok(forget) = pb::Forget::decode(body) else { return };
        let pb::Forget { session, number, read_epoch, .. } = forget;
        let inodes = || forget.inodes.iter().copied().map(InodeId::from_raw);
        let (mut cache, now) = (self.beliefs.enter(), self.beliefs.ask());
        foreign_changes(&forget).for_each(|change| cache.changed_elsewhere(change, now.stamp, now.at));
        drop(cache);
        // Later opens of these files go to the masters.
        let (open_number, open) = lock(&self.opens).tell(inodes());
        let open_inodes = open.iter().map(|inode| inode.raw()).collect();
        let Some(mux) = self.mux.get().and_then(Weak::upgrade) else { return };
        let (door, stalled) = (Arc::clone(&self.door), Arc::downgrade(&self.held_back));
        let confirm = move || {
            let still_delegated = stalled.upgrade().map(|files| files.stalled()).unwrap_or_default();
            let request = pb::AcknowledgeForgetRequest {
                session,
                number,
                read_epoch,
                open_inodes,
                open_number,
                still_delegated,
            };
            door.start(&mux, &request, |answer| {
                if let Err(error) = answer {
                    tracing::debug!(%error, "the masters were not told what is forgotten; they will ask again");
                }
            });
        };
        // Another client is waiting for these objects' dirty content and names.
        let (teller, held_back) = (Arc::clone(&self.teller), Arc::clone(&self.held_back));
        let confirm = move || teller.confirm(Box::new(confirm));
        let changed: Vec<InodeId> = inodes().collect();
        let confirm = move || held_back.confirm((read_epoch, number), changed.into_iter(), Box::new(confirm));
        let Some(kernel) = self.beliefs.subleases() else { return confirm() };
        let open = inodes().filter(|inode| lock(&self.opens).is_open(*inode)).collect();
        let masters = Weak::clone(&self.masters);
        let longest_wait =
            Box::new(move || masters.upgrade().map_or(Duration::MAX, |masters| masters.longest_wait()));
        kernel.confirm(Forgotten { inodes: inodes().collect(), open, longest_wait }, &self.beliefs, confirm);
    }
}
