//! Tests of the validity rules of the metadata cache.

mod delegated;
mod kernel;

use mooseng_types::{Attr, FileKind, TimeNs};

use super::*;
use crate::common::types::DirEntry;

const DIR: u64 = 1;
const FILE: u64 = 7;
const MS: Duration = Duration::from_millis(1);
const CACHE_TTL: Duration = Duration::from_secs(1);
const TERM: Duration = Duration::from_secs(2);

/// A cache with its stamp counter.
struct Test {
    cache: MetaCache,
    stamp: u64,
    now: Duration,
}

fn reply(inode: u64, nlink: u32, leased: bool) -> AttrReply {
    let time = TimeNs::from_raw(1);
    let attr = Attr {
        inode: InodeId::from_raw(inode),
        generation: 1,
        kind: FileKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
        nlink,
        rdev: 0,
        size: 0,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        content_version: 0,
        bare: false,
    };
    AttrReply { attr, leased, delegated: false }
}

fn name(name: &'static str, inode: Option<u64>) -> Dentry {
    (
        InodeId::from_raw(DIR),
        name.into(),
        inode.map_or(Target::Nowhere, |inode| Target::To(InodeId::from_raw(inode))),
    )
}

fn post_op(others: &[u64]) -> PostOpAttrs {
    let others = others.iter().copied().map(InodeId::from_raw).collect();
    PostOpAttrs { attrs: vec![reply(DIR, 2, false).attr], others, delegated: false }
}

impl Test {
    fn new() -> Self {
        Self { cache: MetaCache::new(CACHE_TTL), stamp: 1, now: MS }
    }

    /// Creates a cache whose masters grant read leases.
    fn leasing() -> Self {
        let mut test = Self::new();
        test.renew();
        test
    }

    fn renew(&mut self) {
        let stamp = self.stamp().stamp;
        assert!(!self.cache.renewed(self.cache.epoch(), self.now, Some(TERM), stamp));
    }

    fn stamp(&mut self) -> RequestStamp {
        self.stamp += 1;
        RequestStamp { stamp: self.stamp, at: self.now }
    }

    fn insert_attr(&mut self, reply: &AttrReply, requested_at: RequestStamp) {
        let now = self.stamp();
        self.cache.insert_attr(reply, requested_at, now.stamp, now.at);
    }

    fn insert_name(&mut self, name: Dentry, leased: bool, requested_at: RequestStamp) {
        let now = self.stamp();
        self.cache.insert_name(name, leased, requested_at, now.stamp, now.at);
    }

    fn invalidate(&mut self, inode: u64) {
        let now = self.stamp();
        self.cache.invalidate(InodeId::from_raw(inode), now.stamp, now.at);
    }

    fn names_changed(
        &mut self,
        names: Vec<Dentry>,
        post_op: &PostOpAttrs,
        created: Option<&AttrReply>,
        begun: RequestStamp,
    ) {
        let now = self.stamp();
        self.cache.names_changed(names, post_op, created, begun, now.stamp, now.at);
    }

    fn nlink(&mut self, inode: u64) -> Option<u32> {
        self.cache.attr(InodeId::from_raw(inode), self.now).map(|known| known.attr.nlink)
    }

    /// Returns the cached listing, and whether each entry has attributes.
    fn list(&mut self, plus: bool) -> Option<Vec<(u64, bool)>> {
        let (page, _) = self.cache.list(InodeId::from_raw(DIR), 0, 9, plus, self.now)?;
        Some(page.entries.iter().map(|entry| (entry.inode.raw(), entry.attr.is_some())).collect())
    }

    fn lookup(&mut self, name: &str) -> LookupResult {
        self.cache.lookup(InodeId::from_raw(DIR), name.as_bytes(), self.now)
    }
}

#[test]
fn entry_is_valid_until_timeout_or_invalidation() {
    let mut test = Test::leasing();
    let requested_at = test.stamp();
    test.insert_attr(&reply(FILE, 1, false), requested_at);
    test.insert_attr(&reply(8, 1, true), requested_at);
    test.now += CACHE_TTL;
    assert_eq!([FILE, 8].map(|inode| test.nlink(inode)), [None, Some(1)]);
    test.now += CACHE_TTL;
    assert_eq!(test.nlink(8), None, "the leases have expired");
    test.renew();
    assert_eq!(test.nlink(8), Some(1), "nothing has changed meanwhile");
    test.invalidate(8);
    assert_eq!(test.nlink(8), None);
}

#[test]
fn reply_racing_a_change_is_not_cached() {
    let mut test = Test::leasing();
    let requested_at = test.stamp();
    test.invalidate(FILE);
    test.insert_attr(&reply(FILE, 1, true), requested_at);
    assert_eq!(test.nlink(FILE), None);
    let requested_at = test.stamp();
    test.now += CHANGES_FOR;
    test.insert_attr(&reply(FILE, 1, true), requested_at);
    assert_eq!(test.nlink(FILE), None, "changes since then are no longer tracked");
}

#[test]
fn reply_from_older_epoch_grants_no_lease() {
    let mut test = Test::new();
    let requested_at = test.stamp();
    test.renew();
    test.insert_attr(&reply(FILE, 1, true), requested_at);
    test.now += CACHE_TTL;
    assert_eq!(test.nlink(FILE), None, "the masters may have dropped the read lease");
    let requested_at = test.stamp();
    test.insert_attr(&reply(FILE, 1, true), requested_at);
    let epoch = test.cache.epoch();
    assert!(test.cache.renewed(epoch, test.now, Some(Duration::ZERO), 99));
    assert_eq!((test.nlink(FILE), test.cache.epoch()), (None, epoch + 1));
    assert!(!test.cache.renewed(epoch, test.now, Some(TERM), 100), "a reply from an older epoch");
    assert_eq!(test.cache.since, None);
}

#[test]
fn no_renewals_if_masters_grant_no_leases() {
    let mut test = Test::leasing();
    test.now += TERM;
    assert_eq!(test.nlink(FILE), None);
    assert!(test.cache.wants_renewal(test.now));
    let stamp = test.stamp().stamp;
    test.cache.renewed(test.cache.epoch(), test.now, None, stamp);
    assert_eq!(test.nlink(FILE), None);
    assert!(!test.cache.wants_renewal(test.now));
}

#[test]
fn complete_listing_serves_negative_lookups() {
    let mut test = Test::leasing();
    let entry = |name: &'static str, inode, cookie| DirEntry {
        inode: InodeId::from_raw(inode),
        name: name.into(),
        kind: FileKind::File,
        cookie,
        attr: Some(reply(inode, 1, true).attr),
        leased: true,
    };
    let page = |entries, end| DirPage { entries, end, parent: InodeId::ROOT, leased: true };
    for (cookie, page) in
        [(0, page(vec![entry("a", FILE, 3)], false)), (3, page(vec![entry("b", 8, 4)], true))]
    {
        assert_eq!(test.lookup("c"), LookupResult::Unknown);
        let (requested_at, now) = (test.stamp(), test.stamp());
        test.cache.listed(InodeId::from_raw(DIR), cookie, &page, requested_at, now.stamp, now.at);
    }
    assert_eq!(test.lookup("c"), LookupResult::Absent);
    assert!(matches!(test.lookup("b"), LookupResult::Found(known) if known.attr.inode.raw() == 8));
    assert_eq!(test.list(true), Some(vec![(FILE, true), (8, true)]));

    let begun = test.stamp();
    test.names_changed(vec![name("c", Some(9))], &post_op(&[9]), Some(&reply(9, 1, true)), begun);
    assert!(matches!(test.lookup("c"), LookupResult::Found(known) if known.attr.inode.raw() == 9));
    assert_eq!(test.list(false), None, "where the new name comes in the list is not known");
    let begun = test.stamp();
    test.names_changed(vec![name("a", None)], &post_op(&[FILE]), None, begun);
    assert_eq!((test.lookup("a"), test.nlink(FILE)), (LookupResult::Absent, None));
    test.invalidate(DIR);
    assert_eq!([test.lookup("a"), test.lookup("b")], [LookupResult::Unknown; 2]);
}

#[test]
fn listing_needs_lease_and_all_attributes_for_plus() {
    let mut test = Test::leasing();
    let file = reply(FILE, 1, true).attr;
    let entry = DirEntry {
        inode: file.inode,
        name: "a".into(),
        kind: FileKind::File,
        cookie: 3,
        attr: Some(file),
        leased: true,
    };
    let page = DirPage { entries: vec![entry], end: true, parent: InodeId::ROOT, leased: true };
    let (requested_at, now) = (test.stamp(), test.stamp());
    test.cache.listed(InodeId::from_raw(DIR), 0, &page, requested_at, now.stamp, now.at);
    assert_eq!(test.list(true), Some(vec![(FILE, true)]));
    test.invalidate(FILE);
    assert_eq!([test.list(false), test.list(true)], [Some(vec![(FILE, false)]), None]);
    test.now += TERM;
    assert_eq!(test.list(false), None, "others may have changed it");
    test.renew();
    assert_eq!(test.list(false), Some(vec![(FILE, false)]));
    test.invalidate(DIR);
    assert_eq!(test.list(false), None);
}

#[test]
fn negative_entry_needs_directory_lease() {
    let mut test = Test::leasing();
    let requested_at = test.stamp();
    test.insert_name(name("a", None), false, requested_at);
    test.insert_name(name("b", Some(FILE)), false, requested_at);
    test.insert_attr(&reply(FILE, 1, true), requested_at);
    assert_eq!(test.lookup("a"), LookupResult::Unknown);
    assert!(matches!(test.lookup("b"), LookupResult::Found(known) if known.left == CACHE_TTL));
    let begun = test.stamp();
    test.names_changed(vec![name("b", None)], &post_op(&[FILE]), None, begun);
    assert_eq!(test.lookup("b"), LookupResult::Unknown, "another client may recreate it");

    let requested_at = test.stamp();
    test.insert_attr(&reply(DIR, 2, true), requested_at);
    let (before, after) = (requested_at, test.stamp());
    test.insert_name(name("a", None), false, before);
    assert_eq!(test.lookup("a"), LookupResult::Unknown, "it may have been created before the read lease");
    test.insert_name(name("a", None), false, after);
    assert_eq!(test.lookup("a"), LookupResult::Absent);
}

#[test]
fn create_reply_racing_invalidation_is_not_cached() {
    let mut test = Test::leasing();
    let begun = test.stamp();
    test.invalidate(9);
    test.names_changed(vec![name("c", Some(9))], &post_op(&[9]), Some(&reply(9, 1, true)), begun);
    assert_eq!(test.nlink(9), None);
}

#[test]
fn concurrent_local_changes_are_not_cached() {
    let mut test = Test::leasing();
    let (first, second) = (test.stamp(), test.stamp());
    let file = InodeId::from_raw(FILE);
    let changed = |test: &mut Test, nlink, begun| {
        let now = test.stamp();
        test.cache.changed(file, Some(&reply(FILE, nlink, true)), begun, now.stamp, now.at);
    };
    changed(&mut test, 1, first);
    assert_eq!(test.nlink(FILE), Some(1));
    let known = test.cache.attr(file, test.now).unwrap();
    changed(&mut test, 2, second);
    assert_eq!(test.nlink(FILE), None);
    assert!(!test.cache.is_current(&known));
    let third = test.stamp();
    changed(&mut test, 3, third);
    assert_eq!(test.nlink(FILE), Some(3));
}

#[test]
fn cache_size_is_bounded() {
    let mut test = Test::leasing();
    let epoch = test.cache.epoch();
    for raw in 0..=ENTRIES_MAX as u64 {
        let requested_at = test.stamp();
        test.insert_attr(&reply(raw, 1, true), requested_at);
    }
    assert!(test.cache.entry_count <= ENTRIES_MAX && test.cache.objects.len() == test.cache.entry_count);
    assert_eq!(test.cache.epoch(), epoch + 1, "the masters must drop the leases too");
    assert!(test.cache.wants_renewal(test.now));
}

#[test]
fn file_delegation_ends_on_timeout_recall_or_release() {
    let mut test = Test::leasing();
    let created = |test: &mut Test| {
        let (begun, now) = (test.stamp(), test.stamp());
        let reply = AttrReply { delegated: true, ..reply(FILE, 1, true) };
        test.cache.changed(InodeId::from_raw(FILE), Some(&reply), begun, now.stamp, test.now);
        test.cache.is_delegated(InodeId::from_raw(FILE), test.now)
    };
    assert!(created(&mut test));
    test.cache.undelegate(InodeId::from_raw(FILE));
    assert!(!test.cache.is_delegated(InodeId::from_raw(FILE), test.now));
    assert!(created(&mut test));
    let stamp = test.stamp().stamp;
    test.cache.invalidate(InodeId::from_raw(FILE), stamp, test.now);
    assert!(!test.cache.is_delegated(InodeId::from_raw(FILE), test.now));
    assert!(created(&mut test));
    test.now += Duration::from_secs(60);
    test.renew();
    assert!(!test.cache.is_delegated(InodeId::from_raw(FILE), test.now), "it is no new file any more");
}

#[test]
fn removed_directory_has_no_links_despite_invalidation() {
    let mut test = Test::leasing();
    let (requested_at, now) = (test.stamp(), test.now);
    test.insert_attr(&reply(FILE, 2, true), requested_at);
    test.invalidate(FILE);
    let stamp = test.stamp().stamp;
    test.cache.removed(reply(FILE, 2, true).attr, stamp);
    assert_eq!((test.now, test.nlink(FILE)), (now, Some(0)));
}
