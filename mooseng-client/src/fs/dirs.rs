//! Directory listings and file system statistics.

use mooseng_types::InodeId;

use super::{DirPage, FsStats};
use crate::Result;
use crate::client::Client;
use crate::session::Asked;

/// A page of a directory listing that is not cached yet.
#[derive(Debug)]
pub(crate) struct ToldPage {
    page: DirPage,
    asked: Asked,
    /// Set if the page came from the masters: the cookie that it follows.
    is_news_after: Option<u64>,
}

impl ToldPage {
    /// Returns the earliest request time of the attributes.
    pub(crate) fn asked(&self) -> Asked {
        self.asked
    }

    /// Returns the cookie for the next page, if there is one.
    pub(crate) fn next(&self) -> Option<u64> {
        self.page.entries.last().filter(|_| !self.page.end).map(|last| last.cookie)
    }
}

impl Client {
    /// Up to `entries_max` entries of a directory after `cookie` (0: from the start); with attributes if `plus`.
    pub fn readdir(&self, inode: InodeId, cookie: u64, entries_max: u32, plus: bool) -> Result<DirPage> {
        let told = self.ask_page(inode, cookie, entries_max, plus)?;
        Ok(self.learn_page(inode, told).0)
    }

    fn ask_page(&self, inode: InodeId, cookie: u64, entries_max: u32, plus: bool) -> Result<ToldPage> {
        let asked = self.beliefs.ask();
        let page = self.masters.readdir(inode, cookie, entries_max, plus)?;
        Ok(ToldPage { page, asked, is_news_after: Some(cookie) })
    }

    /// Returns a page for callers that cache the result, from the metadata cache if possible.
    pub(crate) fn page_believed(
        &self,
        inode: InodeId,
        cookie: u64,
        entries_max: u32,
        plus: bool,
    ) -> Result<ToldPage> {
        let asked = self.beliefs.ask();
        let known = self.beliefs.enter().list(inode, cookie, entries_max as usize, plus, asked.at);
        let Some((mut page, stamps)) = known else {
            return self.ask_page(inode, cookie, entries_max, plus);
        };
        for (entry, stamp) in page.entries.iter_mut().zip(&stamps) {
            entry.attr = entry.attr.map(|attr| self.seen(attr, *stamp));
        }
        let stamp = stamps.into_iter().fold(asked.stamp, u64::min);
        Ok(ToldPage { page, asked: Asked { stamp, ..asked }, is_news_after: None })
    }

    /// Caches a page and returns it with its request time. Pages of a listing must be passed in order.
    pub(crate) fn learn_page(&self, inode: InodeId, told: ToldPage) -> (DirPage, Asked) {
        let ToldPage { mut page, asked, is_news_after } = told;
        if let Some(cookie) = is_news_after {
            let now = self.beliefs.ask();
            self.beliefs.enter().listed(inode, cookie, &page, asked, now.stamp, now.at);
            for entry in &mut page.entries {
                entry.attr = entry.attr.map(|attr| self.seen(attr, asked.stamp));
            }
        }
        (page, asked)
    }

    /// Makes every change of names before the call durable. Fails once if the masters rejected a delegated operation.
    pub fn sync_names(&self) -> Result<()> {
        self.masters.tell_changes()?;
        self.masters.teller().check_rejections(None)
    }

    /// Returns the file system statistics.
    pub fn statfs(&self) -> Result<FsStats> {
        self.masters.stat_fs()
    }
}
