//! Directory listings.

mod ancestry;
pub(super) mod lookup;

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::{Attributes, InodeId};
use parking_lot::Mutex;

use super::attr_reader::AttrReader;
use super::attr_reader::followers::Answered;
use super::base::Base;
use super::inode_table::InodeTable;
use crate::Result;
use crate::common::config::ClientConfig;
use crate::common::types::DirPage;
use crate::pure::cache::RequestStamp;
use crate::pure::cache::prefetch::DirPrefetch;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;

/// A page of a directory listing that is not cached yet.
#[derive(Debug)]
pub(crate) struct FetchedPage {
    page: DirPage<Attributes>,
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
        self.page.next_cookie()
    }
}

/// Reads directories.
#[derive(Debug)]
pub(crate) struct Directories {
    /// Locked after everything else.
    dir_prefetch: Mutex<DirPrefetch>,
    config: Arc<ClientConfig>,
    masters: Arc<MasterClient>,
    meta_cache: Arc<SharedCache>,
    inodes: Arc<InodeTable>,
    attrs: Arc<AttrReader>,
}

impl Directories {
    pub(super) fn new(base: &Base<'_>, attrs: &Arc<AttrReader>) -> Arc<Self> {
        Arc::new(Self {
            dir_prefetch: Mutex::default(),
            config: Arc::clone(&base.services.config),
            masters: Arc::clone(&base.services.masters),
            meta_cache: Arc::clone(&base.services.meta_cache),
            inodes: Arc::clone(&base.inodes),
            attrs: Arc::clone(attrs),
        })
    }

    /// Implements [`Client::readdir`](crate::Client::readdir).
    pub(crate) fn readdir(
        &self,
        inode: InodeId,
        cookie: u64,
        entries_max: u32,
        plus: bool,
    ) -> Result<DirPage<Attributes>> {
        let fetched = self.fetch_page(inode, cookie, entries_max, plus)?;
        Ok(self.insert_page(inode, fetched).0)
    }

    /// Like `readdir`, but never from a follower.
    fn readdir_current(
        &self,
        inode: InodeId,
        cookie: u64,
        entries_max: u32,
        plus: bool,
    ) -> Result<DirPage<Attributes>> {
        let fetched = self.fetch_from_leader(inode, cookie, entries_max, plus)?;
        Ok(self.insert_page(inode, fetched).0)
    }

    fn fetch_page(&self, inode: InodeId, cookie: u64, entries_max: u32, plus: bool) -> Result<FetchedPage> {
        let requested_at = self.meta_cache.stamp();
        match self
            .attrs
            .ask_follower(inode, || self.masters.followers().readdir(inode, cookie, entries_max, plus))?
        {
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
        // The C library takes `ENOENT` for the end of the listing, so a removed snapshot would look like a short
        // directory. It must fail with `ESTALE`.
        let page = self
            .masters
            .namespace()
            .readdir(inode, cookie, entries_max, plus)
            .map_err(|error| error.stale_in_snapshot(inode))?;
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
        let known =
            self.meta_cache.enter().listing(inode, cookie, entries_max as usize, plus, requested_at.at);
        let Some((mut page, stamps)) = known else {
            return self.fetch_page(inode, cookie, entries_max, plus);
        };
        // With `plus`, each entry has the stamp of the request that fetched its attributes. What this client has
        // written or learned since is added to them.
        for (entry, stamp) in page.entries.iter_mut().zip(&stamps) {
            entry.attr = entry.attr.map(|attr| self.inodes.visible(attr, *stamp));
        }
        // The page is as old as its oldest entry.
        let stamp = stamps.into_iter().fold(requested_at.stamp, u64::min);
        Ok(FetchedPage { page, requested_at: RequestStamp { stamp, ..requested_at }, origin: Origin::Cache })
    }

    /// Caches a page and returns it with its request time. Pages of a listing must be passed in order.
    pub(crate) fn insert_page(
        &self,
        inode: InodeId,
        fetched: FetchedPage,
    ) -> (DirPage<Attributes>, RequestStamp) {
        let FetchedPage { mut page, requested_at, origin } = fetched;
        match origin {
            Origin::Cache => {}
            Origin::Leader(cookie) => {
                let now = self.meta_cache.stamp();
                self.meta_cache.enter().insert_listing(inode, cookie, &page, requested_at, now.stamp, now.at);
                for entry in &mut page.entries {
                    entry.attr = entry.attr.map(|attr| self.inodes.visible(attr, requested_at.stamp));
                }
            }
            Origin::Follower(_) => {
                for entry in &mut page.entries {
                    entry.attr = entry.attr.map(|attr| self.attrs.newest(attr));
                }
            }
        }
        (page, requested_at)
    }
}
