//! What is known of names and attributes, shared by all threads, and how it is forgotten when the masters say so.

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

/// Whoever waits for the end of the read leases looks at the clock after so long: a wait lasts longer where the machine sleeps meanwhile, and they do not.
const LOOK: Duration = Duration::from_secs(1);

/// The cache under its lock, and the count by which it orders questions and changes.
#[derive(Debug)]
pub(crate) struct Beliefs {
    cache: Mutex<MetaCache>,
    stamps: AtomicU64,
    clock: Arc<dyn Clock>,
    /// The kernel has to forget something.
    has_ended: Signal,
    /// A pass has the kernel forget what was over when it began. So many have begun, and ended; both change under the cache's lock.
    passes_begun: AtomicU64,
    passes_ended: AtomicU64,
    pass_ended: Signal,
    /// Set while the file system is mounted.
    subleases: OnceLock<Arc<Subleases>>,
    closed: AtomicBool,
}

/// The cache, for one thread.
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
    /// Knows nothing. What the masters tell without a read lease is believed for so long.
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

    /// The kernel goes by read leases of this client from here on.
    pub(crate) fn feed(&self, kernel: Subleases) {
        // A second mount of the same client does not exist.
        drop(self.subleases.set(Arc::new(kernel)));
    }

    /// The kernel, while it goes by something.
    fn subleases(&self) -> Option<Arc<Subleases>> {
        self.subleases.get().filter(|_| !self.closed.load(Ordering::Acquire)).cloned()
    }

    /// Has the kernel forget what is over, until [`Beliefs::close`].
    pub(crate) fn keep_kernel_current(&self) {
        if let Some(subleases) = self.subleases.get() {
            subleases.keep_current(self);
        }
    }

    /// The kernel is being told these attributes, and which name leads to them.
    pub(crate) fn sublease(&self, attr: &Attr, name: Option<(InodeId, &[u8])>) -> Sublease {
        let now = self.now();
        self.enter().sublease(attr, name, now)
    }

    /// A program here has changed names of a directory. Returns whether the kernel may be about to take in attributes of before.
    pub(crate) fn may_miss_change(&self, directory: InodeId) -> bool {
        let now = self.now();
        self.enter().may_miss_change(directory, now)
    }

    /// The kernel is being told names of a directory that were asked for then, and keeps the list.
    pub(crate) fn sublease_list(&self, directory: InodeId, asked: Asked) {
        let now = self.now();
        self.enter().sublease_list(directory, asked, now);
    }

    /// The kernel is being told that a name is not there.
    pub(crate) fn sublease_absence(&self, directory: InodeId, name: &[u8]) -> bool {
        let (now, wall) = (self.now(), self.clock.wall());
        self.enter().sublease_absence(directory, name, now, wall)
    }

    /// The kernel has moved these names to where they are now, and goes by them as long as before.
    pub(crate) fn sublease_moved(&self, names: &[(InodeId, &[u8])]) {
        let now = self.now();
        let mut cache = self.enter();
        names.iter().for_each(|(directory, name)| cache.sublease_moved(*directory, name, now));
    }

    /// What the kernel is to forget, waiting for it until `due` at most; `None` at the end.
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

    /// The kernel has forgotten what [`Beliefs::next_ended`] gave last.
    pub(super) fn end_pass(&self) {
        let cache = lock(&self.cache);
        self.passes_ended.fetch_add(1, Ordering::AcqRel);
        drop(cache);
        self.pass_ended.notify_all();
    }

    /// After so many passes the kernel has forgotten all that is over now.
    pub(super) fn pass_needed(&self) -> u64 {
        let cache = lock(&self.cache);
        self.passes_begun.load(Ordering::Acquire) + u64::from(cache.has_ended())
    }

    /// Waits for the end of that pass, for `time` at most. Returns whether it has ended.
    pub(super) fn await_pass(&self, pass: u64, time: Duration) -> bool {
        let has_ended =
            || self.passes_ended.load(Ordering::Acquire) >= pass || self.closed.load(Ordering::Acquire);
        drop(self.pass_ended.wait_timeout_while(lock(&self.cache), time, |_| !has_ended()));
        has_ended()
    }

    /// The kernel goes by nothing any more.
    pub(crate) fn close(&self) {
        // Under the lock: whoever is about to wait sees it before or is woken.
        let cache = lock(&self.cache);
        self.closed.store(true, Ordering::Release);
        drop(cache);
        self.has_ended.notify_all();
        if let Some(subleases) = self.subleases.get() {
            subleases.close();
        }
    }

    /// The first session was opened. Its read leases count for so long after it was asked for.
    pub(crate) fn begin(&self, read_lease: Option<Duration>, asked: Duration) {
        let stamp = self.next_stamp();
        self.enter().renewed(MetaCache::FIRST_EPOCH, asked, read_lease, stamp);
    }

    /// Whether the masters give read leases: they are of level 7 at least.
    pub(crate) fn are_leased(&self) -> bool {
        let now = self.now();
        self.enter().are_leased(now)
    }

    /// Whether the masters will say so when somebody else changes this object.
    pub(crate) fn is_leased(&self, inode: InodeId) -> bool {
        let now = self.now();
        self.enter().attr(inode, now).is_some_and(|known| known.is_leased())
    }

    /// Whether the masters should hear now that this client lives.
    pub(crate) fn wants_renewal(&self) -> bool {
        let now = self.now();
        self.enter().wants_renewal(now)
    }

    /// A number above all earlier ones.
    pub(crate) fn next_stamp(&self) -> u64 {
        self.stamps.fetch_add(1, Ordering::AcqRel)
    }

    /// The time by which it is told what still counts. The masters do not wait for a machine that is suspended.
    pub(crate) fn now(&self) -> Duration {
        self.clock.unsuspended()
    }

    /// Something is about to be asked for, or changed.
    pub(crate) fn ask(&self) -> Asked {
        Asked { stamp: self.next_stamp(), at: self.now() }
    }

    /// The cache. Locked after everything else.
    pub(crate) fn enter(&self) -> Entered<'_> {
        Entered { cache: lock(&self.cache), has_ended: &self.has_ended }
    }

    /// The masters have told of an object.
    pub(crate) fn learn(&self, told: &ToldAttr, asked: Asked) {
        let now = self.ask();
        self.enter().learn(told, asked, now.stamp, now.at);
    }

    /// The masters have said whether they leave a file or directory to this client.
    pub(crate) fn left_object(&self, told: &ToldAttr, asked: Asked) {
        let now = self.ask();
        self.enter().left_object(told, asked, now.stamp, now.at);
    }

    /// This client has changed an object; the answer has it as it is now, if it says so.
    pub(crate) fn changed(&self, inode: InodeId, told: Option<&ToldAttr>, begun: Asked) {
        let now = self.ask();
        self.enter().changed(inode, told, begun, now.stamp, now.at);
    }

    /// The masters have taken in what this client has written into a file, which is like this now.
    pub(crate) fn saved(&self, attr: Attr, begun: Asked) {
        let now = self.ask();
        self.enter().saved(attr, begun, now.stamp, now.at);
    }

    /// This client has changed names, and may have made an object.
    pub(crate) fn names_changed(&self, names: Vec<Name>, left: &Left, made: Option<&ToldAttr>, begun: Asked) {
        let now = self.ask();
        self.enter().names_changed(names, left, made, begun, now.stamp, now.at);
    }

    /// This client has removed a directory, which was like this.
    pub(crate) fn removed(&self, directory: Attr) {
        let stamp = self.next_stamp();
        self.enter().removed(directory, stamp);
    }

    /// Nothing is known any more of these objects.
    pub(crate) fn forget(&self, inodes: impl IntoIterator<Item = InodeId>) {
        let mut cache = self.enter();
        let now = self.ask();
        inodes.into_iter().for_each(|inode| cache.forget(inode, now.stamp, now.at));
    }

    /// A file is not known here any more otherwise; it was like this.
    pub(crate) fn let_go(&self, inode: InodeId, attr: Option<Attr>) {
        let now = self.ask();
        self.enter().let_go(inode, attr, now.stamp, now.at);
    }

    /// Whether this client has changed one of these since something was asked for.
    pub(crate) fn is_any_changed_since(&self, inodes: &[InodeId], asked: Asked) -> bool {
        let (cache, now) = (self.enter(), self.now());
        inodes.iter().any(|inode| cache.is_changed_since(*inode, asked, now))
    }

    /// The attributes of an object as `seen` makes them of what is known, and for how much longer they may be believed.
    pub(crate) fn attr(
        &self,
        inode: InodeId,
        seen: impl FnOnce(Attr, u64) -> Attr,
    ) -> Option<(Attr, Duration)> {
        let known = self.enter().attr(inode, self.now())?;
        let seen = seen(known.attr, known.asked);
        // A file that was known here better may have been let go meanwhile.
        self.enter().still_knows(&known).then_some((seen, known.left))
    }
}

/// Hears what is to be forgotten, on the thread that reads a master's connection.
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
    /// `mux` is set once the connection stands: before that no master has given any read lease over it.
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

    /// A list as it was pushed. What is not understood is not confirmed; the masters wait until the read leases are over.
    pub(crate) fn heard(&self, body: Bytes) {
        let Ok(forget) = pb::Forget::decode(body) else { return };
        let pb::Forget { session, number, read_epoch, .. } = forget;
        let inodes = || forget.inodes.iter().copied().map(InodeId::from_raw);
        let (mut cache, now) = (self.beliefs.enter(), self.beliefs.ask());
        foreign_changes(&forget).for_each(|change| cache.changed_elsewhere(change, now.stamp, now.at));
        drop(cache);
        // What is opened from here on is asked for.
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
        // Somebody waits for what is held back of these objects: content, and names.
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
