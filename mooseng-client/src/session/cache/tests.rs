//! Tests of the validity rules of the metadata cache.

mod own;
mod sublease;

use mooseng_types::{FileKind, TimeNs};

use super::*;
use crate::fs::DirEntry;

const DIR: u64 = 1;
const FILE: u64 = 7;
const MS: Duration = Duration::from_millis(1);
const BELIEVED: Duration = Duration::from_secs(1);
const TERM: Duration = Duration::from_secs(2);

/// A cache with its stamp counter.
struct Test {
    cache: MetaCache,
    stamp: u64,
    now: Duration,
}

fn told(inode: u64, nlink: u32, leased: bool) -> ToldAttr {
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
    ToldAttr { attr, leased, delegated: false }
}

fn name(name: &'static str, inode: Option<u64>) -> Name {
    (
        InodeId::from_raw(DIR),
        name.into(),
        inode.map_or(Leads::Nowhere, |inode| Leads::To(InodeId::from_raw(inode))),
    )
}

fn left(others: &[u64]) -> Left {
    let others = others.iter().copied().map(InodeId::from_raw).collect();
    Left { attrs: vec![told(DIR, 2, false).attr], others, delegated: false }
}

impl Test {
    fn new() -> Self {
        Self { cache: MetaCache::new(BELIEVED), stamp: 1, now: MS }
    }

    /// Creates a cache whose masters grant read leases.
    fn leasing() -> Self {
        let mut test = Self::new();
        test.renew();
        test
    }

    fn renew(&mut self) {
        let stamp = self.ask().stamp;
        assert!(!self.cache.renewed(self.cache.epoch(), self.now, Some(TERM), stamp));
    }

    fn ask(&mut self) -> Asked {
        self.stamp += 1;
        Asked { stamp: self.stamp, at: self.now }
    }

    fn learn(&mut self, told: &ToldAttr, asked: Asked) {
        let now = self.ask();
        self.cache.learn(told, asked, now.stamp, now.at);
    }

    fn learn_name(&mut self, name: Name, leased: bool, asked: Asked) {
        let now = self.ask();
        self.cache.learn_name(name, leased, asked, now.stamp, now.at);
    }

    fn forget(&mut self, inode: u64) {
        let now = self.ask();
        self.cache.forget(InodeId::from_raw(inode), now.stamp, now.at);
    }

    fn names_changed(&mut self, names: Vec<Name>, left: &Left, made: Option<&ToldAttr>, begun: Asked) {
        let now = self.ask();
        self.cache.names_changed(names, left, made, begun, now.stamp, now.at);
    }

    fn nlink(&mut self, inode: u64) -> Option<u32> {
        self.cache.attr(InodeId::from_raw(inode), self.now).map(|known| known.attr.nlink)
    }

    /// Returns the cached listing, and whether each entry has attributes.
    fn list(&mut self, plus: bool) -> Option<Vec<(u64, bool)>> {
        let (page, _) = self.cache.list(InodeId::from_raw(DIR), 0, 9, plus, self.now)?;
        Some(page.entries.iter().map(|entry| (entry.inode.raw(), entry.attr.is_some())).collect())
    }

    fn lookup(&mut self, name: &str) -> Looked {
        self.cache.lookup(InodeId::from_raw(DIR), name.as_bytes(), self.now)
    }
}

#[test]
fn an_answer_counts_for_a_time_or_under_a_read_lease_until_it_is_to_be_forgotten() {
    let mut test = Test::leasing();
    let asked = test.ask();
    test.learn(&told(FILE, 1, false), asked);
    test.learn(&told(8, 1, true), asked);
    test.now += BELIEVED;
    assert_eq!([FILE, 8].map(|inode| test.nlink(inode)), [None, Some(1)]);
    test.now += BELIEVED;
    assert_eq!(test.nlink(8), None, "the masters do not know whether this client lives");
    test.renew();
    assert_eq!(test.nlink(8), Some(1), "nothing has changed meanwhile");
    test.forget(8);
    assert_eq!(test.nlink(8), None);
}

#[test]
fn an_answer_that_was_on_its_way_while_something_changed_counts_for_nothing() {
    let mut test = Test::leasing();
    let asked = test.ask();
    test.forget(FILE);
    test.learn(&told(FILE, 1, true), asked);
    assert_eq!(test.nlink(FILE), None);
    let asked = test.ask();
    test.now += CHANGES_FOR;
    test.learn(&told(FILE, 1, true), asked);
    assert_eq!(test.nlink(FILE), None, "nobody knows any more what has changed since");
}

#[test]
fn what_was_asked_for_under_an_epoch_counts_under_no_other() {
    let mut test = Test::new();
    let asked = test.ask();
    test.renew();
    test.learn(&told(FILE, 1, true), asked);
    test.now += BELIEVED;
    assert_eq!(test.nlink(FILE), None, "the masters may have forgotten that they gave a read lease");
    let asked = test.ask();
    test.learn(&told(FILE, 1, true), asked);
    let epoch = test.cache.epoch();
    assert!(test.cache.renewed(epoch, test.now, Some(Duration::ZERO), 99));
    assert_eq!((test.nlink(FILE), test.cache.epoch()), (None, epoch + 1));
    assert!(!test.cache.renewed(epoch, test.now, Some(TERM), 100), "an answer to an old question");
    assert_eq!(test.cache.since, None);
}

#[test]
fn masters_that_give_no_read_leases_are_not_bothered() {
    let mut test = Test::leasing();
    test.now += TERM;
    assert_eq!(test.nlink(FILE), None);
    assert!(test.cache.wants_renewal(test.now));
    let stamp = test.ask().stamp;
    test.cache.renewed(test.cache.epoch(), test.now, None, stamp);
    assert_eq!(test.nlink(FILE), None);
    assert!(!test.cache.wants_renewal(test.now));
}

#[test]
fn a_directory_that_was_listed_as_a_whole_says_what_is_not_there() {
    let mut test = Test::leasing();
    let entry = |name: &'static str, inode, cookie| DirEntry {
        inode: InodeId::from_raw(inode),
        name: name.into(),
        kind: FileKind::File,
        cookie,
        attr: Some(told(inode, 1, true).attr),
        leased: true,
    };
    let page = |entries, end| DirPage { entries, end, parent: InodeId::ROOT, leased: true };
    for (cookie, page) in
        [(0, page(vec![entry("a", FILE, 3)], false)), (3, page(vec![entry("b", 8, 4)], true))]
    {
        assert_eq!(test.lookup("c"), Looked::Unknown);
        let (asked, now) = (test.ask(), test.ask());
        test.cache.listed(InodeId::from_raw(DIR), cookie, &page, asked, now.stamp, now.at);
    }
    assert_eq!(test.lookup("c"), Looked::Absent);
    assert!(matches!(test.lookup("b"), Looked::Found(known) if known.attr.inode.raw() == 8));
    assert_eq!(test.list(true), Some(vec![(FILE, true), (8, true)]));

    let begun = test.ask();
    test.names_changed(vec![name("c", Some(9))], &left(&[9]), Some(&told(9, 1, true)), begun);
    assert!(matches!(test.lookup("c"), Looked::Found(known) if known.attr.inode.raw() == 9));
    assert_eq!(test.list(false), None, "where the new name comes in the list is not known");
    let begun = test.ask();
    test.names_changed(vec![name("a", None)], &left(&[FILE]), None, begun);
    assert_eq!((test.lookup("a"), test.nlink(FILE)), (Looked::Absent, None));
    test.forget(DIR);
    assert_eq!([test.lookup("a"), test.lookup("b")], [Looked::Unknown; 2]);
}

#[test]
fn a_list_counts_as_long_as_the_read_leases_and_with_attributes_only_if_all_are_known() {
    let mut test = Test::leasing();
    let file = told(FILE, 1, true).attr;
    let entry = DirEntry {
        inode: file.inode,
        name: "a".into(),
        kind: FileKind::File,
        cookie: 3,
        attr: Some(file),
        leased: true,
    };
    let page = DirPage { entries: vec![entry], end: true, parent: InodeId::ROOT, leased: true };
    let (asked, now) = (test.ask(), test.ask());
    test.cache.listed(InodeId::from_raw(DIR), 0, &page, asked, now.stamp, now.at);
    assert_eq!(test.list(true), Some(vec![(FILE, true)]));
    test.forget(FILE);
    assert_eq!([test.list(false), test.list(true)], [Some(vec![(FILE, false)]), None]);
    test.now += TERM;
    assert_eq!(test.list(false), None, "others may have changed it");
    test.renew();
    assert_eq!(test.list(false), Some(vec![(FILE, false)]));
    test.forget(DIR);
    assert_eq!(test.list(false), None);
}

#[test]
fn without_a_read_lease_on_the_directory_nobody_believes_that_a_name_is_not_there() {
    let mut test = Test::leasing();
    let asked = test.ask();
    test.learn_name(name("a", None), false, asked);
    test.learn_name(name("b", Some(FILE)), false, asked);
    test.learn(&told(FILE, 1, true), asked);
    assert_eq!(test.lookup("a"), Looked::Unknown);
    assert!(matches!(test.lookup("b"), Looked::Found(known) if known.left == BELIEVED));
    let begun = test.ask();
    test.names_changed(vec![name("b", None)], &left(&[FILE]), None, begun);
    assert_eq!(test.lookup("b"), Looked::Unknown, "another client may make it again");

    let asked = test.ask();
    test.learn(&told(DIR, 2, true), asked);
    let (before, after) = (asked, test.ask());
    test.learn_name(name("a", None), false, before);
    assert_eq!(test.lookup("a"), Looked::Unknown, "it may have been made before there was a read lease");
    test.learn_name(name("a", None), false, after);
    assert_eq!(test.lookup("a"), Looked::Absent);
}

#[test]
fn what_was_made_here_and_changed_by_others_before_the_answer_came_is_asked_for() {
    let mut test = Test::leasing();
    let begun = test.ask();
    test.forget(9);
    test.names_changed(vec![name("c", Some(9))], &left(&[9]), Some(&told(9, 1, true)), begun);
    assert_eq!(test.nlink(9), None);
}

#[test]
fn of_two_own_changes_at_once_nobody_knows_which_came_last() {
    let mut test = Test::leasing();
    let (first, second) = (test.ask(), test.ask());
    let file = InodeId::from_raw(FILE);
    let changed = |test: &mut Test, nlink, begun| {
        let now = test.ask();
        test.cache.changed(file, Some(&told(FILE, nlink, true)), begun, now.stamp, now.at);
    };
    changed(&mut test, 1, first);
    assert_eq!(test.nlink(FILE), Some(1));
    let known = test.cache.attr(file, test.now).unwrap();
    changed(&mut test, 2, second);
    assert_eq!(test.nlink(FILE), None);
    assert!(!test.cache.still_knows(&known));
    let third = test.ask();
    changed(&mut test, 3, third);
    assert_eq!(test.nlink(FILE), Some(3));
}

#[test]
fn what_is_remembered_is_bounded() {
    let mut test = Test::leasing();
    let epoch = test.cache.epoch();
    for raw in 0..=FACTS_MAX as u64 {
        let asked = test.ask();
        test.learn(&told(raw, 1, true), asked);
    }
    assert!(test.cache.facts <= FACTS_MAX && test.cache.objects.len() == test.cache.facts);
    assert_eq!(test.cache.epoch(), epoch + 1, "the masters are to forget too");
    assert!(test.cache.wants_renewal(test.now));
}

#[test]
fn a_new_file_is_delegated_for_a_minute_and_until_others_know_it_or_it_is_let_go() {
    let mut test = Test::leasing();
    let made = |test: &mut Test| {
        let (begun, now) = (test.ask(), test.ask());
        let told = ToldAttr { delegated: true, ..told(FILE, 1, true) };
        test.cache.changed(InodeId::from_raw(FILE), Some(&told), begun, now.stamp, test.now);
        test.cache.is_delegated(InodeId::from_raw(FILE), test.now)
    };
    assert!(made(&mut test));
    test.cache.undelegate(InodeId::from_raw(FILE));
    assert!(!test.cache.is_delegated(InodeId::from_raw(FILE), test.now));
    assert!(made(&mut test));
    let stamp = test.ask().stamp;
    test.cache.forget(InodeId::from_raw(FILE), stamp, test.now);
    assert!(!test.cache.is_delegated(InodeId::from_raw(FILE), test.now));
    assert!(made(&mut test));
    test.now += DELEGATED_FOR;
    test.renew();
    assert!(!test.cache.is_delegated(InodeId::from_raw(FILE), test.now), "it is no new file any more");
}

#[test]
fn a_directory_that_this_client_has_removed_has_no_links_though_everything_of_it_was_to_be_forgotten() {
    let mut test = Test::leasing();
    let (asked, now) = (test.ask(), test.now);
    test.learn(&told(FILE, 2, true), asked);
    test.forget(FILE);
    let stamp = test.ask().stamp;
    test.cache.removed(told(FILE, 2, true).attr, stamp);
    assert_eq!((test.now, test.nlink(FILE)), (now, Some(0)));
}
