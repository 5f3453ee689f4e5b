//! The names of a directory in the order in which the masters list them. Pure.
//!
//! A *cookie* is an entry's position in that order. A page has the entries after some cookie, and 0 precedes them all.

use bytes::{Bytes, BytesMut};
use mooseng_types::{Attributes, FileKind, InodeId};

use crate::common::types::{DirEntry, DirPage};

/// The names of larger directories are not kept in order.
const NAMES_MAX: usize = 1 << 14;

#[derive(Debug, PartialEq, Eq)]
struct ListedEntry {
    cookie: u64,
    inode: InodeId,
    kind: FileKind,
    name: Bytes,
}

/// The entries listed so far.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Listing {
    parent: InodeId,
    /// Sorted by cookie.
    entries: Vec<ListedEntry>,
    is_complete: bool,
}

impl Listing {
    /// Starts a listing with its first page.
    pub(crate) fn begin(page: &DirPage<Attributes>) -> Option<Self> {
        Self { parent: page.parent, entries: Vec::new(), is_complete: false }.resume(0, page)
    }

    /// Appends the page that follows `cookie`. Returns `None` if it does not continue this listing or exceeds the
    /// limit.
    pub(crate) fn resume(mut self, cookie: u64, page: &DirPage<Attributes>) -> Option<Self> {
        let end = self.entries.last().map_or(0, |last| last.cookie);
        if self.is_complete || cookie != end || self.entries.len() + page.entries.len() > NAMES_MAX {
            return None;
        }
        // Copy the names: the page's buffer would keep all its attributes in memory too.
        let mut names = BytesMut::with_capacity(page.entries.iter().map(|entry| entry.name.len()).sum());
        for entry in &page.entries {
            names.extend_from_slice(&entry.name);
        }
        let mut names = names.freeze();
        self.entries.extend(page.entries.iter().map(|entry| ListedEntry {
            cookie: entry.cookie,
            inode: entry.inode,
            kind: entry.kind,
            name: names.split_to(entry.name.len()),
        }));
        self.is_complete = page.end;
        Some(self)
    }

    /// Returns about `entries_max` entries after `cookie`, if the listing is complete. Entries that share a cookie are
    /// never split.
    pub(crate) fn page(&self, cookie: u64, entries_max: usize) -> Option<DirPage<Attributes>> {
        if !self.is_complete {
            return None;
        }
        let rest = self.entries.get(self.entries.partition_point(|listed| listed.cookie <= cookie)..)?;
        // The page ends with the cookie of entry number `entries_max`, or takes the rest if there are fewer entries.
        let last = rest.get(..entries_max).and_then(<[_]>::last).map_or(u64::MAX, |last| last.cookie);
        let entry = |listed: &ListedEntry| DirEntry {
            inode: listed.inode,
            name: listed.name.clone(),
            kind: listed.kind,
            cookie: listed.cookie,
            attr: None,
            leased: true,
        };
        let entries: Vec<_> = rest.iter().take_while(|listed| listed.cookie <= last).map(entry).collect();
        Some(DirPage { end: entries.len() == rest.len(), entries, parent: self.parent, leased: true })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(cookies: &[u64], end: bool) -> DirPage<Attributes> {
        let entry = |cookie: &u64| DirEntry {
            inode: InodeId::from_raw(100 + cookie),
            name: format!("name {cookie}").into(),
            kind: FileKind::File,
            cookie: *cookie,
            attr: None,
            leased: true,
        };
        DirPage { entries: cookies.iter().map(entry).collect(), end, parent: InodeId::ROOT, leased: true }
    }

    #[test]
    fn listing_round_trips_for_any_page_size() {
        let first = page(&[10, 20, 20], false);
        let second = page(&[30, 40], true);
        let begun = Listing::begin(&first).unwrap();
        assert_eq!(begun.page(0, 9), None, "the rest is not known");
        let whole = begun.resume(20, &second).unwrap();
        assert_eq!(whole.page(0, 9), Some(page(&[10, 20, 20, 30, 40], true)));
        assert_eq!(whole.page(0, 2), Some(page(&[10, 20, 20], false)), "one cookie, one page");
        assert_eq!(whole.page(20, 2), Some(page(&[30, 40], true)));
        assert_eq!(whole.page(40, 2), Some(page(&[], true)));
        assert_eq!(whole.resume(40, &page(&[50], true)), None, "nothing follows the end");
    }

    #[test]
    fn unrelated_or_excess_page_drops_listing() {
        let begun = || Listing::begin(&page(&[10], false)).unwrap();
        assert_eq!(begun().resume(9, &page(&[11], true)), None);
        let many: Vec<u64> = (11..11 + NAMES_MAX as u64).collect();
        assert_eq!(begun().resume(10, &page(&many, true)), None);
        assert_eq!(Listing::begin(&page(&[], true)).unwrap().page(0, 9), Some(page(&[], true)));
    }
}
