//! Directory listings: `.` and `..` at cookies 1 and 2, then the masters' entries, a page at a time.
//!
//! The kernel reads about 4 KiB per request, so a page is fetched once and served in slices. Several entries may share
//! a cookie and a slice may end between them, so the position in the page is remembered too.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use fuser::{FileHandle, INodeNo};
use mooseng_env::waits;
use mooseng_types::{Attr, FileKind, InodeId, TimeNs};

use super::FuseFs;
use super::convert::id;
use super::told::{BRIEFLY, SUBLEASED};
use crate::client::Client;
use crate::fs::{DirPage, ToldPage};
use crate::session::{Asked, Sublease};
use crate::{Result, lock};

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
/// A prefetched page that takes longer is requested directly, because the fetcher thread may be waiting for a
/// chunkserver.
const AHEAD_PATIENCE: Duration = Duration::from_millis(20);
const DOT: u64 = 1;
const DOT_DOT: u64 = 2;

/// An entry as reported to the kernel.
pub(super) struct Listed<'a> {
    pub(super) ino: INodeNo,
    pub(super) cookie: u64,
    pub(super) kind: FileKind,
    pub(super) name: &'a [u8],
    pub(super) attr: Option<Attr>,
    /// How long the name and the attributes may be cached.
    pub(super) left: Duration,
}

impl Listed<'_> {
    /// Whether it is `.` or `..`, which precede the wait for a page.
    pub(super) fn is_dot(&self) -> bool {
        self.cookie <= DOT_DOT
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
    pages: Receiver<Answer>,
}

/// A fetched page, and a time that its names are no older than.
type Answer = Result<(ToldPage, Asked)>;

#[derive(Debug)]
struct Page {
    page: DirPage,
    plus: bool,
    asked: Asked,
    listed: Asked,
    /// The cookie that the page follows.
    start: u64,
    /// The last cookie returned, and the index of the next entry.
    place: (u64, usize),
}

impl OpenDir {
    pub(super) fn new(inode: InodeId) -> Self {
        Self { inode, page: None, ahead: None }
    }
}

impl Page {
    /// Returns the index of the entry after `offset`; `None` if it is in another page.
    fn position(&self, offset: u64) -> Option<usize> {
        let entries = &self.page.entries;
        let position = if self.place.0 == offset {
            self.place.1
        } else if self.start == offset {
            0
        } else {
            entries.iter().rposition(|entry| entry.cookie == offset)? + 1
        };
        (position < entries.len() || self.page.end).then_some(position)
    }

    /// Whether entries with the last returned cookie remain, which a new page would omit.
    fn is_parted(&self, position: usize) -> bool {
        position > 0 && self.page.entries.get(position).is_some_and(|next| next.cookie == self.place.0)
    }
}

impl FuseFs {
    /// Returns entries from `offset` on until `add` reports a full buffer or more would have to be fetched. `at` holds
    /// the calling thread, the directory and its handle.
    pub(super) fn list(
        &self,
        at: (u32, INodeNo, FileHandle),
        offset: u64,
        plus: bool,
        mut add: impl FnMut(&Listed<'_>) -> bool,
    ) -> Result<()> {
        let (thread, directory, handle) = (at.0, id(at.1), at.2);
        if !self.subleases {
            return self.list_from(&mut lock(&*self.dirs.get(handle)?), offset, plus, add);
        }
        let dir = self.lists.get(thread, directory);
        let mut dir = lock(&dir);
        let mut has_more = false;
        let listed = self.list_from(&mut dir, offset, plus, |entry| {
            has_more = true;
            add(entry)
        });
        if !has_more {
            self.lists.end(thread, directory);
        }
        // The kernel caches the listing. It is invalidated when the directory changes, or at once if there is no lease.
        if let Some(page) = &dir.page {
            self.client.beliefs.sublease_list(directory, page.listed);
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
        if offset == 0 {
            // A restarted listing (`rewinddir(3)`) shows the current entries.
            dir.page = None;
            if add(&dot(dir.inode, DOT, b".", plus)) {
                return Ok(());
            }
            offset = DOT;
        }
        if offset == DOT {
            let (page, _) = self.page(dir, DOT_DOT, plus)?;
            if add(&dot(page.page.parent, DOT_DOT, b"..", plus)) {
                return Ok(());
            }
            offset = DOT_DOT;
        }
        let directory = dir.inode;
        let (page, from) = self.page(dir, offset, plus)?;
        let age = self.client.beliefs.now().saturating_sub(page.asked.at);
        let left = self.client.config().believed().saturating_sub(age);
        for position in from..page.page.entries.len() {
            let entry = &page.page.entries[position];
            let attr = entry.attr.map(|attr| self.client.seen(attr, page.asked.stamp));
            let left = attr.map_or(left, |attr| {
                // Entries changed locally since the page was fetched must not be cached, so the kernel asks again.
                let changed = [directory, entry.inode];
                let is_old = || self.client.beliefs.is_any_changed_since(&changed, page.asked);
                match self.sublease(&attr, Some((directory, &entry.name))) {
                    Sublease { attributes: true, name: true, .. } => SUBLEASED,
                    _ if is_old() => Duration::ZERO,
                    Sublease { attributes_briefly: true, name: true, .. } => BRIEFLY,
                    _ => left,
                }
            });
            let listed = Listed {
                ino: INodeNo(entry.inode.raw()),
                cookie: entry.cookie,
                kind: entry.kind,
                name: &entry.name,
                attr,
                left,
            };
            if add(&listed) {
                break;
            }
            page.place = (entry.cookie, position + 1);
        }
        Ok(())
    }

    /// Returns the page that continues after `offset` and the position in it, fetching one if needed.
    fn page<'a>(&self, dir: &'a mut OpenDir, offset: u64, plus: bool) -> Result<(&'a mut Page, usize)> {
        let at_hand = dir.page.take().and_then(|page| {
            let position = page.position(offset)?;
            // The kernel's cached listing must be consistent, even if different callers read its pages.
            let is_kept_old =
                || self.subleases && self.client.beliefs.is_any_changed_since(&[dir.inode], page.listed);
            let fresh = self.is_fresh(&page.asked, plus) && !is_kept_old();
            let usable = (page.plus || !plus) && (fresh || page.is_parted(position));
            usable.then_some((page, position))
        });
        let (page, position) = match at_hand {
            Some(found) => found,
            None => {
                let cookie = if offset <= DOT_DOT { 0 } else { offset };
                let (told, listed) = match self.take_ahead(dir, cookie, plus) {
                    Some(come) => come,
                    None => {
                        let entries_max = if self.subleases { WAITED_FOR } else { PAGE };
                        ask(&self.client, dir.inode, cookie, plus, entries_max)?
                    }
                };
                let (page, asked) = self.client.learn_page(dir.inode, told);
                (Page { page, plus, asked, listed, start: offset, place: (offset, 0) }, 0)
            }
        };
        // Only a request that continues the listing shows whether the caller wants attributes.
        if offset > DOT_DOT && dir.ahead.is_none() && self.subleases && !page.page.end {
            let last = page.page.entries.last().map(|last| last.cookie);
            dir.ahead = last.and_then(|last| ask_ahead(&self.client, dir.inode, last, plus));
        }
        Ok((dir.page.insert(page), position))
    }

    /// Whether attributes requested at that time, if any are wanted, are still fresh.
    fn is_fresh(&self, asked: &Asked, plus: bool) -> bool {
        let at_least = if self.subleases { BRIEFLY } else { Duration::ZERO };
        !plus || self.client.beliefs.now().saturating_sub(asked.at) <= self.attr_timeout.max(at_least)
    }

    /// Returns the prefetched page and its listing time, if it is the wanted one and still current.
    fn take_ahead(&self, dir: &mut OpenDir, cookie: u64, plus: bool) -> Option<(ToldPage, Asked)> {
        let ahead = dir.ahead.take().filter(|ahead| ahead.cookie == cookie && ahead.plus == plus)?;
        waits::begin();
        let (told, listed) = ahead.pages.recv_timeout(AHEAD_PATIENCE).ok()?.ok()?;
        let is_old = self.client.beliefs.is_any_changed_since(&[dir.inode], listed);
        if is_old || !self.is_fresh(&told.asked(), plus) {
            return None;
        }
        dir.ahead = told.next().map(|cookie| Ahead { cookie, ..ahead });
        Some((told, listed))
    }
}

/// Requests the page after `cookie`. Its names are no older than the returned time.
fn ask(client: &Client, directory: InodeId, cookie: u64, plus: bool, entries_max: u32) -> Answer {
    let listed = client.beliefs.ask();
    let entries_max = match (plus, cookie) {
        (false, _) => entries_max,
        (true, 0) => FIRST_PAGE,
        (true, _) => entries_max.min(FULL_PAGE),
    };
    Ok((client.page_believed(directory, cookie, entries_max, plus)?, listed))
}

/// Prefetches that page and the following ones in sequence.
fn ask_ahead(client: &Arc<Client>, directory: InodeId, cookie: u64, plus: bool) -> Option<Ahead> {
    let (for_job, (sender, pages)) = (Arc::clone(client), sync_channel(PAGES_AHEAD));
    let is_queued = client.fetchers.try_submit(move || {
        let mut next = Some(cookie);
        for number in 1..=PAGES_AHEAD {
            let Some(cookie) = next else { return };
            let answer = ask(&for_job, directory, cookie, plus, PAGE.min(WAITED_FOR << number));
            next = answer.as_ref().ok().and_then(|(told, _)| told.next());
            if sender.send(answer).is_err() {
                // The listing was abandoned.
                return;
            }
        }
    });
    is_queued.then_some(Ahead { cookie, plus, pages })
}

/// Builds the entry for `.` or `..`. With attributes, the kernel expects no node for these two (number 0) and uses only
/// the attributes.
fn dot(inode: InodeId, cookie: u64, name: &[u8], plus: bool) -> Listed<'_> {
    let attr = plus.then(|| bare_directory(inode));
    let ino = INodeNo(if plus { 0 } else { inode.raw() });
    Listed { ino, cookie, kind: FileKind::Directory, name, attr, left: Duration::ZERO }
}

/// Returns dummy directory attributes in which only the inode number matters.
pub(super) fn bare_directory(inode: InodeId) -> Attr {
    Attr {
        inode,
        generation: 0,
        kind: FileKind::Directory,
        mode: 0o755,
        uid: 0,
        gid: 0,
        nlink: 2,
        rdev: 0,
        size: 0,
        atime: TimeNs::default(),
        mtime: TimeNs::default(),
        ctime: TimeNs::default(),
        btime: TimeNs::default(),
        content_version: 0,
        bare: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::DirEntry;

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
        let asked = Asked { stamp: 0, at: Duration::ZERO };
        Page { page, plus: false, asked, listed: asked, start: 2, place: (2, 0) }
    }

    #[test]
    fn a_list_goes_on_where_it_stopped_also_between_entries_of_one_cookie() {
        let mut page = page(&[10, 20, 20, 20, 30], false);
        assert_eq!(page.position(2), Some(0));
        page.place = (20, 2);
        assert_eq!(page.position(20), Some(2));
        assert!(page.is_parted(2));
        assert_eq!(page.position(10), Some(1));
        page.place = (30, 5);
        assert_eq!(page.position(30), None);
        assert_eq!(page.position(20), Some(4));
        assert_eq!(page.position(99), None);
    }

    #[test]
    fn the_end_of_the_last_page_needs_no_other() {
        let mut page = page(&[10], true);
        page.place = (10, 1);
        assert_eq!(page.position(10), Some(1));
    }
}
