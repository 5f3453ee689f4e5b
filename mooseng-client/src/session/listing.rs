//! The names of a directory in the order in which the masters list them. Pure.

use bytes::{Bytes, BytesMut};
use mooseng_types::{FileKind, InodeId};

use crate::fs::{DirEntry, DirPage};

/// The names of larger directories are not kept in order.
const NAMES_MAX: usize = 1 << 14;

#[derive(Debug, PartialEq, Eq)]
struct Place {
    cookie: u64,
    inode: InodeId,
    kind: FileKind,
    name: Bytes,
}

/// The entries listed so far.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Listing {
    parent: InodeId,
    /// Sorted by cookie.
    places: Vec<Place>,
    is_whole: bool,
}

impl Listing {
    /// Starts a listing with its first page.
    pub(super) fn begin(page: &DirPage) -> Option<Self> {
        Self { parent: page.parent, places: Vec::new(), is_whole: false }.go_on(0, page)
    }

    /// Appends the page that follows `cookie`. Returns `None` if it does not continue this listing or exceeds the
    /// limit.
    pub(super) fn go_on(mut self, cookie: u64, page: &DirPage) -> Option<Self> {
        let end = self.places.last().map_or(0, |last| last.cookie);
        if self.is_whole || cookie != end || self.places.len() + page.entries.len() > NAMES_MAX {
            return None;
        }
        // Copy the names: the page's buffer would keep all its attributes in memory too.
        let mut names = BytesMut::with_capacity(page.entries.iter().map(|entry| entry.name.len()).sum());
        page.entries.iter().for_each(|entry| names.extend_from_slice(&entry.name));
        let mut names = names.freeze();
        self.places.extend(page.entries.iter().map(|entry| Place {
            cookie: entry.cookie,
            inode: entry.inode,
            kind: entry.kind,
            name: names.split_to(entry.name.len()),
        }));
        self.is_whole = page.end;
        Some(self)
    }

    /// Returns about `entries_max` entries after `cookie`, if the listing is complete. Entries that share a cookie are
    /// never split.
    pub(super) fn page(&self, cookie: u64, entries_max: usize) -> Option<DirPage> {
        if !self.is_whole {
            return None;
        }
        let behind = self.places.get(self.places.partition_point(|place| place.cookie <= cookie)..)?;
        let last = behind.get(..entries_max).and_then(<[_]>::last).map_or(u64::MAX, |last| last.cookie);
        let entry = |place: &Place| DirEntry {
            inode: place.inode,
            name: place.name.clone(),
            kind: place.kind,
            cookie: place.cookie,
            attr: None,
            leased: true,
        };
        let entries: Vec<_> = behind.iter().take_while(|place| place.cookie <= last).map(entry).collect();
        Some(DirPage { end: entries.len() == behind.len(), entries, parent: self.parent, leased: true })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(cookies: &[u64], end: bool) -> DirPage {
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
    fn a_list_is_given_again_as_it_came_whatever_the_pages() {
        let (first, second) = (page(&[10, 20, 20], false), page(&[30, 40], true));
        let begun = Listing::begin(&first).unwrap();
        assert_eq!(begun.page(0, 9), None, "the rest is not known");
        let whole = begun.go_on(20, &second).unwrap();
        assert_eq!(whole.page(0, 9), Some(page(&[10, 20, 20, 30, 40], true)));
        assert_eq!(whole.page(0, 2), Some(page(&[10, 20, 20], false)), "one cookie, one page");
        assert_eq!(whole.page(20, 2), Some(page(&[30, 40], true)));
        assert_eq!(whole.page(40, 2), Some(page(&[], true)));
        assert_eq!(whole.go_on(40, &page(&[50], true)), None, "nothing follows the end");
    }

    #[test]
    fn a_page_from_elsewhere_ends_the_list_and_so_does_one_too_many() {
        let begun = || Listing::begin(&page(&[10], false)).unwrap();
        assert_eq!(begun().go_on(9, &page(&[11], true)), None);
        let many: Vec<u64> = (11..11 + NAMES_MAX as u64).collect();
        assert_eq!(begun().go_on(10, &page(&many, true)), None);
        assert_eq!(Listing::begin(&page(&[], true)).unwrap().page(0, 9), Some(page(&[], true)));
    }
}
