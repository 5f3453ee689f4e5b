//! Directory listings: `.` and `..` at offsets 1 and 2, then the masters' entries, a page at a time.
//!
//! The kernel reads about 4 KiB per request, so a page is fetched once and served in slices. Several entries may share
//! a cookie and a slice may end between them, so the position in the page is remembered too.
//!
//! A *cookie* is the key by which the masters order a directory. `plus` means that the entries come with attributes.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use fuser::{FileHandle, INodeNo};
use mooseng_env::waits;
use mooseng_types::permission::READ;
use mooseng_types::{Attributes, FileKind, InodeFlags, InodeId, snapshot};
use parking_lot::Mutex;

use super::offsets::{self, DOT, DOT_DOT};
use super::timeouts::KERNEL_LEASE_TTL;
use super::timeouts::SHORT_TTL;
use crate::common::types::DirPage;
use crate::fuse::FuseFs;
use crate::fuse::convert::is_cell_root;
use crate::fuse::serving::caller::Ids;
use crate::library::operations::{Client, FetchedPage};
use crate::library::posix::blank_directory;
use crate::pure::cache::{KernelLease, RequestStamp};
use crate::{DirEntry, Result};

/// Entries per page.
const PAGE: u32 = 1024;
/// Entries per page with attributes.
const FULL_PAGE: u32 = 400;
/// Entries in the first page, for which the kernel requests attributes whether or not the program needs them.
const FIRST_PAGE: u32 = 64;
/// Entries in a page that a caller waits for while more are prefetched. Each later page is twice as large.
const WAITED_FOR: u32 = 256;
/// The number of pages prefetched in sequence.
const PAGES_AHEAD: usize = 8;
/// The offset of the entry `.snapshots`, which is listed only while the kernel searches for its name to resolve a file
/// handle. No ordinary listing reaches this offset, so the kernel caches none that contains the entry.
const UNLISTED: u64 = i64::MAX as u64;

/// An entry as reported to the kernel.
pub(crate) struct Listed<'a> {
    pub(crate) ino: INodeNo,
    /// Where the listing continues.
    pub(crate) offset: u64,
    pub(crate) kind: FileKind,
    pub(crate) name: &'a [u8],
    pub(crate) attr: Option<Attributes>,
    /// How long the name and the attributes may be cached.
    pub(crate) ttl: Duration,
}

impl Listed<'_> {
    /// Whether it is `.` or `..`, which precede the wait for a page.
    pub(crate) fn is_dot(&self) -> bool {
        self.offset <= DOT_DOT
    }
}

/// A directory that is being listed.
#[derive(Debug)]
pub(crate) struct OpenDir {
    inode: InodeId,
    page: Option<Page>,
    ahead: Option<Ahead>,
}

/// The next pages, prefetched while the current one is served.
#[derive(Debug)]
struct Ahead {
    /// The cookie that the first of them follows.
    cookie: u64,
    plus: bool,
    pages: Receiver<FetchResult>,
}

/// A fetched page, and a time that its names are no older than.
type FetchResult = Result<(FetchedPage, RequestStamp)>;

#[derive(Debug)]
struct Page {
    page: DirPage<Attributes>,
    plus: bool,
    /// The attributes in the page are no older than this.
    requested_at: RequestStamp,
    /// The names in the page are no older than this.
    listed: RequestStamp,
    /// For a page from a follower, until when the kernel may cache its entries.
    follower_until: Option<Duration>,
    /// The offset that the page follows.
    start: u64,
    /// The last offset returned, and the index of the next entry.
    place: (u64, usize),
}

impl OpenDir {
    pub(crate) fn new(inode: InodeId) -> Self {
        Self { inode, page: None, ahead: None }
    }
}

impl Page {
    /// Returns the index of the entry after `offset`; `None` if it is in another page.
    fn position(&self, offset: u64) -> Option<usize> {
        let (last_offset, next_index) = self.place;
        let position = if last_offset == offset {
            next_index
        } else if self.start == offset {
            0
        } else {
            (0..self.ready()).rfind(|position| self.offset_after(*position) == offset)? + 1
        };
        Some(position)
    }

    /// Returns how many entries can be served. The offset of the last one depends on the next page.
    fn ready(&self) -> usize {
        if self.page.end { self.page.entries.len() } else { self.page.entries.len().saturating_sub(1) }
    }

    /// Whether the listing needs the next page to continue at this position.
    fn is_exhausted(&self, position: usize) -> bool {
        !self.page.end && position >= self.ready()
    }

    fn offset_after(&self, position: usize) -> u64 {
        let entries = &self.page.entries;
        offsets::after(entries[position].cookie, entries.get(position + 1).map(|next| next.cookie))
    }

    /// Whether entries with the last returned cookie remain, which a new page would omit.
    fn splits_cookie(&self, position: usize) -> bool {
        let entries = &self.page.entries;
        position > 0 && entries.get(position).is_some_and(|next| next.cookie == entries[position - 1].cookie)
    }
}

impl FuseFs {
    /// Passes the entries from `offset` on to `add`, until that returns `true` for a full buffer or more would have to
    /// be fetched. `at` holds the caller, the directory and its handle.
    pub(crate) fn list(
        &self,
        at: (Ids, INodeNo, FileHandle),
        offset: u64,
        plus: bool,
        mut add: impl FnMut(&Listed<'_>) -> bool,
    ) -> Result<()> {
        let (ids, node, handle) = at;
        let thread = ids.thread;
        let directory = self.id(node);
        if node == INodeNo::ROOT {
            // Anyone may open the mount's root.
            self.posix.check_access(ids, directory, READ)?;
        }
        if offset == 0 {
            self.client.access_times.record_read(directory);
        }
        if let Some(snapshots) = self.unlisted.take(thread, directory, self.now())
            && offset == 0
        {
            // The kernel lists this directory only to find the name of its `.snapshots`, and stops at that entry.
            let (attr, _) = self.client.attrs.getattr_current(snapshots)?;
            let name = snapshot::DIRECTORY.as_bytes();
            add(&Listed { attr: plus.then_some(attr), ..dot(snapshots, UNLISTED, name, false) });
            self.client.meta_cache.forget_kernel_listing(directory);
            return Ok(());
        }
        let offset = if offset == UNLISTED { 0 } else { offset };
        if !self.features.kernel_leases {
            // The state is created at the first read, so the mount's next process needs no record of the handle.
            let dir = self.dirs.get_or_insert(handle, || Mutex::new(OpenDir::new(directory)));
            return self.list_from(&mut dir.lock(), offset, plus, add);
        }
        // With kernel leases a directory has no handle of its own, so the state is kept by thread. A request that gets
        // no entry ends the listing.
        let dir = self.listings.get(thread, directory);
        let mut dir = dir.lock();
        let mut has_more = false;
        let listed = self.list_from(&mut dir, offset, plus, |entry| {
            has_more = true;
            add(entry)
        });
        if !has_more {
            self.listings.end(thread, directory);
        }
        // The kernel caches the listing. It is invalidated when the directory changes, or at once if there is no lease.
        match &dir.page {
            Some(Page { follower_until: Some(_), .. }) => {
                self.client.meta_cache.forget_kernel_listing(directory);
            }
            Some(page) => self.client.meta_cache.kernel_lease_listing(directory, page.listed),
            None => {}
        }
        listed
    }

    fn list_from(
        &self,
        dir: &mut OpenDir,
        mut offset: u64,
        plus: bool,
        mut add: impl FnMut(&Listed<'_>) -> bool,
    ) -> Result<()> {
        if dir.inode.cell() != self.client.cell() {
            // The mount's root has moved to another cell, whose offsets differ.
            if offset != 0 {
                return Err(mooseng_types::FsError::Stale.into());
            }
            *dir = OpenDir::new(self.root.0);
        }
        if offset == 0 {
            // A restarted listing (`rewinddir(3)`) shows the current entries.
            dir.page = None;
            if add(&dot(dir.inode, DOT, b".", plus)) {
                return Ok(());
            }
            offset = DOT;
        }
        if offset == DOT {
            let is_root = dir.inode == self.root.0;
            let above =
                if is_cell_root(dir.inode) { self.junctions.parent_of(dir.inode.cell()) } else { None };
            let (page, _) = self.page(dir, DOT_DOT, plus)?;
            let parent =
                if is_root { self.root.0 } else { above.map_or(page.page.parent, |above| above.inode) };
            if add(&dot(parent, DOT_DOT, b"..", plus)) {
                return Ok(());
            }
            offset = DOT_DOT;
        }
        let directory = dir.inode;
        let (page, from) = self.page(dir, offset, plus)?;
        let until = page.follower_until.unwrap_or(page.requested_at.at + self.client.config().cache_ttl());
        let ttl = until.saturating_sub(self.client.meta_cache.now());
        let may_cache = !plus || self.cache_policy().may_cache_names(directory);
        for position in from..page.ready() {
            let entry = &page.page.entries[position];
            // The page already includes local writes, but more may have followed it.
            let attr = entry.attr.map(|attr| match page.follower_until {
                Some(_) => self.client.attrs.newest(attr),
                None => self.client.inodes.still_visible(attr),
            });
            let ttl = match &attr {
                Some(attr) if may_cache => self.listed_timeout(page, (directory, entry), attr, ttl),
                Some(_) => Duration::ZERO,
                None => ttl,
            };
            // A junction is listed as the root of its cell. Until the cell map has the junction, the directory under it
            // is listed, and a lookup finds the cell. `is_junction` is `None` for an entry without attributes.
            let is_junction = attr.map(|attr| attr.flags().has(InodeFlags::JUNCTION));
            let may_cross = is_junction.unwrap_or(entry.kind == FileKind::Directory);
            let root = if may_cross { self.junctions.listed(entry.inode) } else { None };
            let (attr, ttl) = match is_junction {
                Some(true) => (root.or(attr), Duration::ZERO),
                _ => (attr, ttl),
            };
            let listed = Listed {
                ino: INodeNo(root.map_or(entry.inode, |root| root.inode).raw()),
                offset: page.offset_after(position),
                kind: entry.kind,
                name: &entry.name,
                attr,
                ttl,
            };
            if add(&listed) {
                break;
            }
            page.place = (listed.offset, position + 1);
        }
        Ok(())
    }

    /// Returns how long the kernel may cache a listed entry. `ttl` is the remaining validity of its page.
    fn listed_timeout(
        &self,
        page: &Page,
        (directory, entry): (InodeId, &DirEntry<Attributes>),
        attr: &Attributes,
        ttl: Duration,
    ) -> Duration {
        // Entries changed locally since the page was fetched must not be cached, so the kernel asks again.
        let changed = [directory, entry.inode];
        let is_old = || self.client.meta_cache.is_any_changed_since(&changed, page.requested_at);
        match self.cache_policy().kernel_lease(attr, Some((directory, &entry.name))) {
            KernelLease { attributes: true, name: true, .. } => KERNEL_LEASE_TTL,
            _ if is_old() => Duration::ZERO,
            _ if page.follower_until.is_some() => self.unless_open(attr, ttl),
            KernelLease { attributes_briefly: true, name: true, .. } => SHORT_TTL,
            _ => ttl,
        }
    }

    /// Returns the timeout for an entry from a follower. The attributes of an open file are this client's own, and their
    /// age is unknown.
    fn unless_open(&self, attr: &Attributes, ttl: Duration) -> Duration {
        if self.client.inodes.get(attr.inode).is_some() { Duration::ZERO } else { ttl }
    }

    /// Returns the page that continues after `offset` and the position in it, fetching one if needed.
    fn page<'a>(&self, dir: &'a mut OpenDir, offset: u64, plus: bool) -> Result<(&'a mut Page, usize)> {
        let (mut page, mut position) = match self.take_page(dir, offset, plus) {
            Some(found) => found,
            None => (self.fetch(dir, offsets::cookie(offset), offset, plus)?, 0),
        };
        // The offset of a page's last entry depends on the next cookie, so that entry is served with the next page.
        while page.is_exhausted(position) {
            let Some(mut last) = page.page.entries.pop() else { break };
            let listed = page.listed;
            page = self.fetch(dir, last.cookie, offset, plus)?;
            if self.client.meta_cache.is_any_changed_since(&[dir.inode], listed) {
                // The name may have gone during the fetch, and the kernel must not keep it.
                page.listed = listed;
            }
            // The entry moves to the new page. Its attributes are older than that page, so it goes without them.
            last.attr = None;
            page.page.entries.insert(0, last);
            position = 0;
        }
        // Only a request that continues the listing shows whether the caller wants attributes.
        if offset > DOT_DOT && dir.ahead.is_none() && self.features.kernel_leases && !page.page.end {
            let last = page.page.entries.last().map(|last| last.cookie);
            dir.ahead = last.and_then(|last| prefetch_pages(&self.client, dir.inode, last, plus));
        }
        Ok((dir.page.insert(page), position))
    }

    /// Takes the current page and the position of `offset` in it, if the listing can continue there.
    fn take_page(&self, dir: &mut OpenDir, offset: u64, plus: bool) -> Option<(Page, usize)> {
        let page = dir.page.take()?;
        let position = page.position(offset)?;
        // The kernel's cached listing must be consistent, even if different callers read its pages.
        let has_old_names = self.features.kernel_leases
            && self.client.meta_cache.is_any_changed_since(&[dir.inode], page.listed);
        let lacks_attributes = plus && !page.plus;
        // An exhausted page supplies only its last entry, which goes without attributes.
        let attributes_suffice =
            page.is_exhausted(position) || (!lacks_attributes && self.is_fresh(&page.requested_at, plus));
        let is_usable = (attributes_suffice && !has_old_names) || page.splits_cookie(position);
        is_usable.then_some((page, position))
    }

    /// Returns the page after a cookie, for a listing that stands at `offset`.
    fn fetch(&self, dir: &mut OpenDir, cookie: u64, offset: u64, plus: bool) -> Result<Page> {
        let (fetched, listed) = match self.take_prefetched(dir, cookie, plus) {
            Some(prefetched) => prefetched,
            None => {
                let entries_max = if self.features.kernel_leases { WAITED_FOR } else { PAGE };
                fetch_page(&self.client, dir.inode, cookie, plus, entries_max)?
            }
        };
        let follower_until = fetched.follower_until();
        let (page, requested_at) = self.client.dirs.insert_page(dir.inode, fetched);
        Ok(Page { page, plus, requested_at, listed, follower_until, start: offset, place: (offset, 0) })
    }

    /// Whether attributes requested at that time, if any are wanted, are still fresh.
    fn is_fresh(&self, requested_at: &RequestStamp, plus: bool) -> bool {
        let at_least = if self.features.kernel_leases { SHORT_TTL } else { Duration::ZERO };
        !plus
            || self.client.meta_cache.now().saturating_sub(requested_at.at) <= self.attr_timeout.max(at_least)
    }

    /// Returns the prefetched page and its listing time, if it is the wanted one and still current.
    fn take_prefetched(
        &self,
        dir: &mut OpenDir,
        cookie: u64,
        plus: bool,
    ) -> Option<(FetchedPage, RequestStamp)> {
        let ahead = dir.ahead.take().filter(|ahead| ahead.cookie == cookie && ahead.plus == plus)?;
        waits::begin();
        let (fetched, listed) =
            ahead.pages.recv_timeout(self.client.masters.timers().prefetched_page()).ok()?.ok()?;
        let is_old = self.client.meta_cache.is_any_changed_since(&[dir.inode], listed);
        if is_old || !self.is_fresh(&fetched.requested_at(), plus) {
            return None;
        }
        dir.ahead = fetched.next().map(|cookie| Ahead { cookie, ..ahead });
        Some((fetched, listed))
    }
}

/// Requests the page after `cookie`. Its names are no older than the returned time.
fn fetch_page(client: &Client, directory: InodeId, cookie: u64, plus: bool, entries_max: u32) -> FetchResult {
    let listed = client.meta_cache.stamp();
    let entries_max = match (plus, cookie) {
        (false, _) => entries_max,
        (true, 0) => FIRST_PAGE,
        (true, _) => entries_max.min(FULL_PAGE),
    };
    Ok((client.dirs.page_cached(directory, cookie, entries_max, plus)?, listed))
}

/// Prefetches that page and the following ones in sequence.
fn prefetch_pages(client: &Arc<Client>, directory: InodeId, cookie: u64, plus: bool) -> Option<Ahead> {
    let for_job = Arc::clone(client);
    let (sender, pages) = sync_channel(PAGES_AHEAD);
    let is_queued = client.queues.fetchers.workers.try_submit(move || {
        let mut next = Some(cookie);
        for number in 1..=PAGES_AHEAD {
            let Some(cookie) = next else { return };
            let result = fetch_page(&for_job, directory, cookie, plus, PAGE.min(WAITED_FOR << number));
            next = result.as_ref().ok().and_then(|(fetched, _)| fetched.next());
            if sender.send(result).is_err() {
                // The listing was abandoned.
                return;
            }
        }
    });
    is_queued.then_some(Ahead { cookie, plus, pages })
}

/// Builds the entry for `.` or `..`. The kernel uses only the inode number among its attributes.
fn dot(inode: InodeId, offset: u64, name: &[u8], plus: bool) -> Listed<'_> {
    let attr = plus.then(|| blank_directory(inode));
    Listed { ino: INodeNo(inode.raw()), offset, kind: FileKind::Directory, name, attr, ttl: Duration::ZERO }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::types::DirEntry;

    fn page(cookies: &[u64], end: bool) -> Page {
        let entry = |cookie: &u64| DirEntry {
            inode: InodeId::from_raw(7),
            name: "x".into(),
            kind: FileKind::File,
            cookie: *cookie,
            attr: None,
            leased: false,
        };
        let entries = cookies.iter().map(entry).collect();
        let page = DirPage { entries, end, parent: InodeId::ROOT, leased: false };
        let requested_at = RequestStamp { stamp: 0, at: Duration::ZERO };
        Page {
            page,
            plus: false,
            requested_at,
            listed: requested_at,
            follower_until: None,
            start: 2,
            place: (2, 0),
        }
    }

    #[test]
    fn listing_resumes_within_shared_cookie() {
        let mut page = page(&[10 << 40, 20 << 40, 20 << 40, 20 << 40, 30 << 40], false);
        assert_eq!(page.position(2), Some(0));
        page.place = (page.offset_after(1), 2);
        assert_eq!(page.position(page.offset_after(1)), Some(2));
        assert!(page.splits_cookie(2));
        assert_eq!(page.position(page.offset_after(0)), Some(1));
        assert_eq!(page.position(page.offset_after(3)), Some(4));
        assert_eq!(page.position(99), None);
    }

    #[test]
    fn last_entry_waits_for_the_next_page_unless_none_follows() {
        assert!(page(&[10, 20], false).is_exhausted(1));
        assert!(!page(&[10, 20], false).is_exhausted(0));
        assert!(!page(&[10, 20], true).is_exhausted(2));
    }
}
