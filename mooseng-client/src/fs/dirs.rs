//! Directory listings and file system statistics.

use std::time::Duration;

use mooseng_types::InodeId;

use super::Client;
use super::follower_reads::Answered;
use crate::Result;
use crate::cache::RequestStamp;
use crate::types::{DirPage, FsStats};

/// A page of a directory listing that is not cached yet.
#[derive(Debug)]
pub(crate) struct FetchedPage {
    page: DirPage,
    requested_at: RequestStamp,
    origin: Origin,
}

/// Where a page came from.
#[derive(Debug, Clone, Copy)]
enum Origin {
    Cache,
    /// The leader, which was asked for the page after this cookie.
    Leader(u64),
    /// A follower, whose answer the kernel may cache until this time.
    Follower(Duration),
}

impl FetchedPage {
    /// Returns the earliest request time of the attributes.
    pub(crate) fn requested_at(&self) -> RequestStamp {
        self.requested_at
    }

    /// For a page from a follower, returns until when the kernel may cache it.
    pub(crate) fn follower_until(&self) -> Option<Duration> {
        if let Origin::Follower(until) = self.origin { Some(until) } else { None }
    }

    /// Returns the cookie for the next page, if there is one.
    pub(crate) fn next(&self) -> Option<u64> {
        self.page.entries.last().filter(|_| !self.page.end).map(|last| last.cookie)
    }
}

impl Client {
    /// Up to `entries_max` entries of a directory after `cookie` (0: from the start); with attributes if `plus`.
    pub fn readdir(&self, inode: InodeId, cookie: u64, entries_max: u32, plus: bool) -> Result<DirPage> {
        let inode = self.rooted(inode);
        let fetched = self.fetch_page(inode, cookie, entries_max, plus)?;
        let mut page = self.insert_page(inode, fetched).0;
        for entry in &mut page.entries {
            entry.attr = entry.attr.map(|attr| self.exported(attr));
        }
        Ok(page)
    }

    /// Like `readdir`, but never from a follower.
    pub(super) fn readdir_current(
        &self,
        inode: InodeId,
        cookie: u64,
        entries_max: u32,
        plus: bool,
    ) -> Result<DirPage> {
        let fetched = self.fetch_from_leader(inode, cookie, entries_max, plus)?;
        Ok(self.insert_page(inode, fetched).0)
    }

    fn fetch_page(&self, inode: InodeId, cookie: u64, entries_max: u32, plus: bool) -> Result<FetchedPage> {
        let requested_at = self.meta_cache.stamp();
        match self.ask_follower(inode, || self.masters.follower_readdir(inode, cookie, entries_max, plus))? {
            Some(Answered { value: page, until }) => {
                Ok(FetchedPage { page, requested_at, origin: Origin::Follower(until) })
            }
            None => self.fetch_from_leader(inode, cookie, entries_max, plus),
        }
    }

    fn fetch_from_leader(
        &self,
        inode: InodeId,
        cookie: u64,
        entries_max: u32,
        plus: bool,
    ) -> Result<FetchedPage> {
        let requested_at = self.meta_cache.stamp();
        let page = self.masters.readdir(inode, cookie, entries_max, plus)?;
        Ok(FetchedPage { page, requested_at, origin: Origin::Leader(cookie) })
    }

    /// Returns a page for callers that cache the result, from the metadata cache if possible.
    pub(crate) fn page_cached(
        &self,
        inode: InodeId,
        cookie: u64,
        entries_max: u32,
        plus: bool,
    ) -> Result<FetchedPage> {
        let requested_at = self.meta_cache.stamp();
        let known = self.meta_cache.enter().list(inode, cookie, entries_max as usize, plus, requested_at.at);
        let Some((mut page, stamps)) = known else {
            return self.fetch_page(inode, cookie, entries_max, plus);
        };
        for (entry, stamp) in page.entries.iter_mut().zip(&stamps) {
            entry.attr = entry.attr.map(|attr| self.visible(attr, *stamp));
        }
        let stamp = stamps.into_iter().fold(requested_at.stamp, u64::min);
        Ok(FetchedPage { page, requested_at: RequestStamp { stamp, ..requested_at }, origin: Origin::Cache })
    }

    /// Caches a page and returns it with its request time. Pages of a listing must be passed in order.
    pub(crate) fn insert_page(&self, inode: InodeId, fetched: FetchedPage) -> (DirPage, RequestStamp) {
        let FetchedPage { mut page, requested_at, origin } = fetched;
        match origin {
            Origin::Cache => {}
            Origin::Leader(cookie) => {
                let now = self.meta_cache.stamp();
                self.meta_cache.enter().listed(inode, cookie, &page, requested_at, now.stamp, now.at);
                for entry in &mut page.entries {
                    entry.attr = entry.attr.map(|attr| self.visible(attr, requested_at.stamp));
                }
            }
            Origin::Follower(_) => {
                for entry in &mut page.entries {
                    entry.attr = entry.attr.map(|attr| self.newest(attr));
                }
            }
        }
        (page, requested_at)
    }

    /// Makes every change of names before the call durable. Fails once if the masters rejected a delegated operation.
    pub fn sync_names(&self) -> Result<()> {
        self.masters.flush_ops()?;
        self.masters.op_queue().check_rejections(None)
    }

    /// Returns the file system statistics.
    pub fn statfs(&self) -> Result<FsStats> {
        self.masters.stat_fs()
    }
}
