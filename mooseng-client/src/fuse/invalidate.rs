//! Tracks what the kernel may have cached, and invalidates it.
//!
//! The kernel caches attributes for a time. An open must see what other clients closed before it, so attributes that
//! differ from those last sent are invalidated before the open is answered. When another client changes the content,
//! pages are dropped on a separate thread, because dropping a page waits for its readers.
//!
//! Invalidation has a cost: the kernel discards any attribute reply in flight, and a read that waits for that reply
//! ends at the old length. An open therefore raises the length by itself. Nothing lowers it, so a file that has
//! just shrunk is read with direct I/O, which ignores the cached length.

mod lowering;
pub(crate) mod notify;
pub(crate) mod pages;
mod pending;
pub(super) mod probe;
mod raising;
mod turns;

use std::collections::HashMap;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mooseng_env::{Clock, waits};
use mooseng_types::{Attributes, InodeFlags, InodeId};
use parking_lot::Mutex;

pub(super) use self::lowering::Sequel;
use self::notify::InvalidationScope;
use self::raising::Raises;
use self::turns::{Disturbance, Turns};
use super::Root;
use crate::file::Pages;
use crate::posix::STICKY;
use crate::runtime::kernel_leases::KernelCache;

/// A file counts as growing for this long.
pub(super) const GROWING: Duration = Duration::from_secs(1);
/// The replies that carry a new mode or owner without a raise. Any one of them may overlap another invalidation.
const ACCESS_REPLIES: u8 = 8;
/// The upper bound of a length that the kernel got from an earlier process, or whose record was evicted.
const UNKNOWN_LENGTH: u64 = u64::MAX;
const SHARDS: usize = 16;
/// Maximum number of tracked files per shard.
const TRACKED_MAX: usize = 8192;
/// The time, on a busy machine, from a reply until the kernel applies it, and from the kernel's last attribute check
/// until the open arrives here.
const IN_FLIGHT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Shard {
    sent: HashMap<InodeId, SentAttr>,
    /// Files invalidated after other clients' changes, and until when an open may arrive without a new attribute
    /// request.
    suspect: HashMap<InodeId, Duration>,
    /// The same deadline for all files, set when the map overflows.
    all_suspect_until: Duration,
    /// Files whose invalidation waits for a stalled read, and whether another one is due after it.
    deferred: HashMap<InodeId, bool>,
    /// Until this time the kernel may still cache attributes dropped from the map. It is zero if none were dropped.
    unknown_until: Duration,
    /// Whether an object without a record has its attributes from an earlier process. Its open may have waited for any time.
    is_inherited: bool,
    /// The threads of the mount that are touching the kernel's attributes of an object.
    disturbers: Vec<(InodeId, u32)>,
    /// The invalidations in progress, at most one for each thread, and when they began.
    pending: Vec<(InodeId, Duration)>,
}

impl Shard {
    fn change(&mut self, inode: InodeId, change: impl FnOnce(&mut SentAttr)) {
        self.sent.entry(inode).and_modify(change);
    }
}

#[derive(Debug, Clone, Copy)]
struct SentAttr {
    content_version: u64,
    size: u64,
    /// A lower bound of the length that the kernel has. Attributes never raise it, because the kernel may discard them.
    shortest: u64,
    /// Whether that bound assumes that the kernel has applied the first attributes of this record.
    is_shortest_assumed: bool,
    /// An upper bound of that length.
    longest: u64,
    /// The lower bounds that the mount has recently raised.
    raises: Raises,
    /// The last two times at which another client had extended the file.
    grown_at: [Option<Duration>; 2],
    /// The length before another client's truncation, while the kernel may still have it. Otherwise 0.
    shrunk_from: u64,
    /// Whether the kernel may have got pages since all were last dropped.
    has_pages: bool,
    /// Whether a write or a refused read may have left a page without content since then.
    has_unfilled_pages: bool,
    turns: Turns,
    /// The mode and the owners.
    access: Access,
    /// Set if another client has changed them, so that the kernel may have missed that.
    access_change: Option<AccessChange>,
    until: Duration,
    has_acl: bool,
    is_sticky: bool,
    /// The object has changed, or may have, since.
    is_distrusted: bool,
}

/// A mode, an owner and a group.
pub(super) type Access = (u16, u32, u32);

fn access_of(attr: &Attributes) -> Access {
    (attr.mode, attr.uid, attr.gid)
}

/// Permissions that are on their way to the kernel.
#[derive(Debug, Clone, Copy)]
struct AccessChange {
    before: Access,
    replies_left: u8,
}

impl SentAttr {
    /// Returns the last change of permissions, including one that these attributes bring.
    fn access_change_with(&self, attr: &Attributes) -> Option<AccessChange> {
        let new = AccessChange { before: self.access, replies_left: ACCESS_REPLIES };
        if self.access == access_of(attr) { self.access_change } else { Some(new) }
    }

    /// Returns the former permissions, while replies must carry the new ones.
    fn former_access(&self, attr: &Attributes) -> Option<Access> {
        self.access_change_with(attr).filter(|it| it.replies_left > 0).map(|it| it.before)
    }
}

/// What the kernel does with the attributes in a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reception {
    /// It discards them if the object was invalidated or extended since the request.
    MayDiscard,
    /// The same, for a caller that needs the length and not the new permissions.
    NeedsLength,
    /// It applies them in any case, as for `SETATTR`.
    Applies,
}

/// The tracked state of the kernel's cache.
#[derive(Debug)]
pub(crate) struct Kernel {
    device: OnceLock<OwnedFd>,
    root: Root,
    shards: [Mutex<Shard>; SHARDS],
    timeout: Duration,
    clock: Arc<dyn Clock>,
}

impl Kernel {
    pub(super) fn new(root: Root, timeout: Duration, clock: Arc<dyn Clock>) -> Self {
        Self { device: OnceLock::new(), root, shards: Default::default(), timeout, clock }
    }

    /// Sets the FUSE device; called once, after the mount.
    pub(crate) fn connect(&self, device: BorrowedFd<'_>) -> io::Result<()> {
        // A file system is mounted only once.
        drop(self.device.set(device.try_clone_to_owned()?));
        Ok(())
    }

    /// Records that an earlier process may have sent any attributes, which the kernel caches until then.
    pub(super) fn inherit(&self, until: Duration) {
        for mut shard in self.shards.iter().map(Mutex::lock) {
            (shard.unknown_until, shard.is_inherited) = (until, true);
        }
    }

    fn shard(&self, inode: InodeId) -> &Mutex<Shard> {
        &self.shards[inode.raw() as usize % SHARDS]
    }

    /// Records attributes sent to the kernel.
    pub(super) fn record_attr(&self, attr: &Attributes, now: Duration) {
        self.record_reply(attr, Reception::MayDiscard, now);
    }

    /// Like `record_attr`, for any kind of reply.
    pub(super) fn record_reply(&self, attr: &Attributes, reception: Reception, now: Duration) {
        let mut shard = self.shard(attr.inode).lock();
        if shard.sent.len() >= TRACKED_MAX {
            shard.sent.clear();
            (shard.unknown_until, shard.is_inherited) = (now + self.timeout, false);
        }
        let until = now + self.timeout;
        let (content_version, has_acl) = (attr.content_version, attr.flags().has(InodeFlags::ACLS));
        let unknown = if now < shard.unknown_until { UNKNOWN_LENGTH } else { 0 };
        // The kernel applies the attributes of an object that is new to it.
        let may_know = !shard.unknown_until.is_zero();
        let last = shard.sent.get(&attr.inode);
        let sent = SentAttr {
            content_version,
            size: attr.size,
            shortest: last.map_or(attr.size, |sent| sent.shortest.min(attr.size)),
            is_shortest_assumed: last.map_or(may_know && attr.size > 0, |sent| sent.is_shortest_assumed),
            longest: last.map_or(unknown, |sent| sent.longest).max(attr.size),
            raises: last.map(|sent| sent.raises).unwrap_or_default(),
            grown_at: last.map_or([None; 2], |sent| sent.grown_at),
            shrunk_from: last.filter(|_| reception != Reception::Applies).map_or(0, |sent| sent.shrunk_from),
            has_pages: last.is_none_or(|sent| sent.has_pages),
            has_unfilled_pages: last.is_some_and(|sent| sent.has_unfilled_pages),
            turns: last.map(|sent| sent.turns).unwrap_or_default(),
            access: access_of(attr),
            access_change: last.and_then(|sent| sent.access_change_with(attr)).and_then(
                |it| match reception {
                    Reception::MayDiscard => {
                        Some(AccessChange { replies_left: it.replies_left.saturating_sub(1), ..it })
                    }
                    Reception::NeedsLength => Some(it),
                    Reception::Applies => None,
                },
            ),
            until,
            has_acl,
            is_sticky: attr.mode & STICKY != 0,
            is_distrusted: false,
        };
        shard.sent.insert(attr.inode, sent);
    }

    /// Whether the kernel has just received attributes that show no ACL.
    pub(super) fn knows_of_no_acl(&self, inode: InodeId, now: Duration) -> bool {
        let is_without = |sent: &SentAttr| !sent.has_acl && !sent.is_distrusted && now <= sent.until;
        self.shard(inode).lock().sent.get(&inode).is_some_and(is_without)
    }

    /// Whether the last attributes sent to the kernel showed an ACL.
    pub(super) fn had_acl(&self, inode: InodeId) -> bool {
        self.shard(inode).lock().sent.get(&inode).is_some_and(|sent| sent.has_acl)
    }

    /// Whether the kernel is known to have received the object's attributes.
    pub(super) fn has_seen(&self, inode: InodeId) -> bool {
        self.shard(inode).lock().sent.contains_key(&inode)
    }

    /// Whether the last attributes sent to the kernel may have shown the sticky bit.
    pub(super) fn may_be_sticky(&self, inode: InodeId) -> bool {
        self.shard(inode).lock().sent.get(&inode).is_none_or(|sent| sent.is_sticky)
    }

    /// Whether the kernel may take the file for shorter than it is.
    pub(super) fn may_have_shorter(&self, attr: &Attributes) -> bool {
        let is_shorter = |sent: &SentAttr| sent.size.min(sent.shortest) < attr.size;
        self.shard(attr.inode).lock().sent.get(&attr.inode).is_some_and(is_shorter)
    }

    /// Whether the kernel may take the file for longer than it is.
    pub(super) fn may_have_longer(&self, attr: &Attributes) -> bool {
        self.shard(attr.inode).lock().sent.get(&attr.inode).is_none_or(|sent| sent.longest > attr.size)
    }

    /// Records that a program's call extends the kernel's file to this length. Returns whether the file may have been shorter.
    pub(super) fn record_length(&self, inode: InodeId, length: u64) -> bool {
        self.shard(inode).lock().sent.get_mut(&inode).is_none_or(|sent| {
            (sent.shortest, sent.longest) = (sent.shortest.max(length), sent.longest.max(length));
            // The call has the kernel's lock on the file, so no truncation is on its way.
            sent.raises.settle(length);
            sent.size < length
        })
    }

    /// Forgets the lower bound of the kernel's length after a failed write, for which the kernel does not extend the file.
    pub(super) fn doubt_length(&self, inode: InodeId) {
        if let Some(sent) = self.shard(inode).lock().sent.get_mut(&inode) {
            sent.shortest = 0;
        }
    }

    /// Begins the record of an open file, after it was evicted or has ended with an earlier process.
    pub(super) fn adopt(&self, attr: &Attributes, now: Duration) {
        self.record_attr(attr, now);
        self.shard(attr.inode).lock().change(attr.inode, |sent| {
            (sent.shortest, sent.longest) = (0, UNKNOWN_LENGTH);
            sent.turns.note_disturbance();
        });
    }

    /// Records that another client has extended a file, if so, and returns whether it has.
    pub(super) fn note_growth(&self, attr: &Attributes, now: Duration) -> bool {
        let mut shard = self.shard(attr.inode).lock();
        let grown = shard.sent.get_mut(&attr.inode).filter(|sent| sent.size.max(sent.shortest) < attr.size);
        grown.map(|sent| sent.grown_at = [sent.grown_at[1], Some(now)]).is_some()
    }

    /// Returns where the kernel's pages may end, if its length must be raised before it gets these attributes. A new mode
    /// or owner goes first, because raising the length would make the kernel discard it.
    pub(super) fn end_to_raise(&self, attr: &Attributes, reception: Reception) -> Option<u64> {
        let shard = self.shard(attr.inode).lock();
        let sent = shard.sent.get(&attr.inode).filter(|sent| sent.shortest < attr.size)?;
        let is_harmless = reception != Reception::MayDiscard || sent.former_access(attr).is_none();
        is_harmless.then_some(sent.size.min(sent.shortest))
    }

    /// Returns the mode and the owners that the kernel has, if other ones would keep its length from being raised.
    pub(super) fn access_before_raise(&self, attr: &Attributes) -> Option<Access> {
        let shard = self.shard(attr.inode).lock();
        let sent = shard.sent.get(&attr.inode).filter(|sent| sent.shortest < attr.size)?;
        sent.former_access(attr)
    }

    /// Whether the kernel may check an object's permissions against a former mode or owner.
    pub(super) fn may_have_old_access(&self, inode: InodeId) -> bool {
        self.shard(inode).lock().sent.get(&inode).is_some_and(|sent| sent.access_change.is_some())
    }

    /// The same for the checks before which the kernel fetches no attributes.
    pub(super) fn may_have_old_owner(&self, inode: InodeId) -> bool {
        self.shard(inode)
            .lock()
            .sent
            .get(&inode)
            .is_none_or(|sent| sent.is_distrusted || sent.access_change.is_some())
    }

    /// Whether another client keeps extending a file.
    pub(super) fn is_growing(&self, inode: InodeId, now: Duration) -> bool {
        self.shard(inode)
            .lock()
            .sent
            .get(&inode)
            .and_then(|sent| sent.grown_at[0])
            .is_some_and(|at| now < at + GROWING)
    }

    /// Records that the last attributes sent to the kernel may be outdated.
    pub(super) fn distrust_sent(&self, inode: InodeId) {
        if let Some(sent) = self.shard(inode).lock().sent.get_mut(&inode) {
            sent.is_distrusted = true;
        }
    }

    /// Handles an open with these attributes, invalidating different ones that the kernel may cache. Returns whether
    /// its cached length and pages can be trusted.
    pub(super) fn opens(&self, attr: &Attributes, pages: Pages, now: Duration) -> bool {
        let (stale, suspect) = {
            let shard = self.shard(attr.inode).lock();
            let stale = match shard.sent.get(&attr.inode) {
                Some(sent) => {
                    let same = (sent.content_version, sent.size) == (attr.content_version, attr.size);
                    !same && now <= sent.until
                }
                None => shard.is_inherited || now <= shard.unknown_until,
            };
            let until = shard.suspect.get(&attr.inode).copied().unwrap_or_default();
            (stale, now <= until.max(shard.all_suspect_until) || shard.deferred.contains_key(&attr.inode))
        };
        // Only local programs have changed the file since the kernel learnt its length.
        let is_local = pages == Pages::Right;
        if pages == Pages::Old || (stale && !is_local) {
            // This open drops the pages, but another may arrive before that is done.
            self.mark_suspect(attr.inode, now);
        }
        if stale {
            self.invalidate(attr.inode, InvalidationScope::Attributes);
        }
        if let Some(sent) =
            self.shard(attr.inode).lock().sent.get_mut(&attr.inode).filter(|_| !suspect && !stale)
        {
            sent.longest = attr.size;
        }
        !suspect && (is_local || !stale)
    }

    /// Invalidates attributes after a local change whose effect on them the kernel does not know.
    pub(super) fn invalidate_own_change(&self, inode: InodeId) {
        self.invalidate(inode, InvalidationScope::Attributes);
    }

    /// Invalidates attributes and pages after another client's change. Waits for pages that are being read.
    pub(crate) fn invalidate_content(&self, inode: InodeId) {
        self.invalidate(inode, InvalidationScope::Everything);
    }

    /// Drops the pages in a range, and waits until those that are dirty have been written here.
    pub(super) fn invalidate_pages(&self, inode: InodeId, range: std::ops::Range<u64>) {
        self.invalidate(inode, InvalidationScope::Pages { from: range.start, to: range.end });
    }

    /// Records an invalidation that has to wait. Returns whether the caller must start a thread for it.
    pub(super) fn defer(&self, inode: InodeId) -> bool {
        self.shard(inode).lock().deferred.insert(inode, true).is_none()
    }

    /// Whether an invalidation of the file's pages waits for a stalled read.
    pub(crate) fn is_deferred(&self, inode: InodeId) -> bool {
        self.shard(inode).lock().deferred.contains_key(&inode)
    }

    /// Whether a deferred invalidation is due. After `false` the thread must end.
    pub(super) fn take_deferred(&self, inode: InodeId) -> bool {
        let mut shard = self.shard(inode).lock();
        let is_due = shard.deferred.get_mut(&inode).is_some_and(std::mem::take);
        if !is_due {
            shard.deferred.remove(&inode);
        }
        is_due
    }

    /// Records that the kernel's cache of a file is being, or was just, invalidated.
    pub(crate) fn mark_suspect(&self, inode: InodeId, now: Duration) {
        let mut shard = self.shard(inode).lock();
        if shard.suspect.len() >= TRACKED_MAX {
            shard.suspect.clear();
            shard.all_suspect_until = now + IN_FLIGHT;
        }
        shard.suspect.insert(inode, now + IN_FLIGHT);
    }

    /// Returns whether the kernel knew the object.
    fn invalidate(&self, inode: InodeId, scope: InvalidationScope) -> bool {
        let Some(device) = self.device.get() else { return false };
        self.distrust_sent(inode);
        // The kernel may first wait for one of our replies.
        waits::begin();
        let is_known = |node: &_| notify::invalidate(device, *node, scope).is_ok();
        self.disturb(inode, Disturbance::Invalidation(scope), || {
            self.while_pending(inode, || self.root.nodes(inode).filter(is_known).count() > 0)
        })
    }
}

impl KernelCache for Kernel {
    fn invalidate_attributes(&self, inode: InodeId) -> bool {
        self.mark_suspect(inode, self.clock.monotonic());
        self.invalidate(inode, InvalidationScope::Attributes)
    }

    fn extend(&self, inode: InodeId, length: u64) {
        let Some(device) = self.device.get() else { return };
        if !probe::raises_length() {
            return self.invalidate_own_change(inode);
        }
        waits::begin();
        self.while_pending(inode, || {
            self.root.nodes(inode).for_each(|node| notify::extend(device, node, length))
        });
        self.record_raise(inode, length, self.clock.monotonic());
        if let Some(last) = length.checked_sub(1) {
            // That has left an empty page. Its reader would hold on to it, and see zeros if the file grew again meanwhile.
            self.invalidate_pages(inode, last..length);
        }
    }

    fn invalidate_listing(&self, directory: InodeId) {
        self.invalidate(directory, InvalidationScope::Everything);
    }

    fn invalidate_name(&self, directory: InodeId, name: &[u8]) {
        let Some(device) = self.device.get() else { return };
        for node in self.root.nodes(directory) {
            if let Err(error) = self.while_pending(directory, || notify::expire_name(device, node, name)) {
                // The kernel has not cached the name.
                tracing::trace!(%directory, %error, "no dentry to invalidate");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::FileKind;

    use super::*;
    use crate::fuse::short_read::PageRead;

    const SECOND: Duration = Duration::from_secs(1);

    fn attr(content_version: u64, size: u64) -> Attributes {
        Attributes::new(InodeId::from_raw(7), FileKind::File)
            .with(|it| (it.content_version, it.size) = (content_version, size))
    }

    #[test]
    fn shrunk_file_may_be_longer_until_a_trusted_open() {
        let kernel =
            Kernel::new(Root(InodeId::ROOT), 9 * SECOND, Arc::new(mooseng_env::SystemClock::default()));
        let short = attr(2, 5);
        kernel.record_attr(&attr(1, 3), SECOND);
        assert!(!kernel.may_have_longer(&short));
        kernel.record_length(short.inode, 9);
        kernel.mark_suspect(short.inode, SECOND);
        kernel.record_attr(&short, SECOND);
        assert!(!kernel.opens(&short, Pages::Right, SECOND) && kernel.may_have_longer(&short));
        assert!(kernel.opens(&short, Pages::Right, 3 * SECOND) && !kernel.may_have_longer(&short));
    }

    #[test]
    fn length_is_raised_whatever_it_has_been_before() {
        let kernel = Kernel::new(Root(InodeId::ROOT), SECOND, Arc::new(mooseng_env::SystemClock::default()));
        let (inode, end) =
            (attr(0, 0).inode, |size| kernel.end_to_raise(&attr(9, size), Reception::MayDiscard));
        kernel.record_attr(&attr(1, 900), SECOND);
        kernel.record_attr(&attr(2, 10), SECOND);
        assert_eq!((end(10), end(12)), (None, Some(10)), "after a truncation");
        assert!(kernel.note_growth(&attr(3, 12), SECOND));
        kernel.record_attr(&attr(3, 12), SECOND);
        assert_eq!(end(12), Some(10), "the kernel may have discarded the reply");
        assert!(!kernel.note_growth(&attr(3, 12), SECOND));
        kernel.record_length(inode, 12);
        assert_eq!(end(12), None);
        let short = PageRead { thread: 0, range: 0..9, returned: 4, page_size: 9 };
        assert_eq!(kernel.answer_short_read(inode, &short, || 12, drop), Sequel::Nothing);
        assert_eq!(end(6), Some(4), "after a short read");
        let private = attr(9, 20).with(|it| it.mode ^= 0o4);
        assert_eq!(kernel.end_to_raise(&private, Reception::MayDiscard), None);
        assert_eq!(kernel.end_to_raise(&private, Reception::Applies), Some(4));
        assert_eq!(kernel.end_to_raise(&private, Reception::NeedsLength), Some(4));
        kernel.record_reply(&private, Reception::NeedsLength, SECOND);
        assert_eq!(
            kernel.end_to_raise(&private, Reception::MayDiscard),
            None,
            "the raise has voided the mode"
        );
        (0..ACCESS_REPLIES).for_each(|_| kernel.record_attr(&private, SECOND));
        assert_eq!(kernel.end_to_raise(&private, Reception::MayDiscard), Some(4));
        assert!(kernel.may_have_old_access(inode));
        kernel.record_reply(&private, Reception::Applies, SECOND);
        assert!(!kernel.may_have_old_access(inode));
    }

    #[test]
    fn remotely_changed_size_is_untrusted_while_cached() {
        let kernel = Kernel::new(Root(InodeId::ROOT), SECOND, Arc::new(mooseng_env::SystemClock::default()));
        kernel.record_attr(&attr(1, 0), SECOND);
        assert!(kernel.opens(&attr(1, 0), Pages::Unknown, SECOND), "the kernel has these attributes");
        assert!(!kernel.opens(&attr(2, 9), Pages::Unknown, SECOND), "the kernel has another size");
        kernel.record_attr(&attr(2, 9), SECOND);
        assert!(
            !kernel.opens(&attr(2, 9), Pages::Right, 2 * SECOND),
            "the kernel may have discarded the reply"
        );
        assert!(kernel.opens(&attr(2, 9), Pages::Right, 3 * SECOND), "the kernel has revalidated since");
        kernel.mark_suspect(InodeId::from_raw(7), 3 * SECOND);
        assert!(!kernel.opens(&attr(2, 9), Pages::Right, 4 * SECOND), "the attributes were invalidated");
    }

    #[test]
    fn open_racing_page_invalidation_distrusts_pages() {
        let kernel = Kernel::new(Root(InodeId::ROOT), SECOND, Arc::new(mooseng_env::SystemClock::default()));
        kernel.record_attr(&attr(2, 9), SECOND);
        assert!(kernel.opens(&attr(2, 9), Pages::Old, SECOND), "the pages are dropped before any read");
        assert!(!kernel.opens(&attr(2, 9), Pages::Right, SECOND), "the pages may still be cached");
        assert!(kernel.opens(&attr(2, 9), Pages::Right, 3 * SECOND));
    }

    #[test]
    fn locally_changed_size_is_trusted() {
        let kernel = Kernel::new(Root(InodeId::ROOT), SECOND, Arc::new(mooseng_env::SystemClock::default()));
        kernel.record_attr(&attr(1, 0), SECOND);
        assert!(kernel.opens(&attr(2, 9), Pages::Right, SECOND));
        assert!(kernel.opens(&attr(2, 9), Pages::Right, SECOND), "the invalidation proves nothing");
    }
}
