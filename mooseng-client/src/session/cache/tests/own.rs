//! Tests of when a client may make delegated operations.

use mooseng_types::{FileKind, FileName, NewObject, SetAttr, TimeNs};

use super::*;
use crate::session::{OwnChange, OwnChanges, What, When};

const HOUR_NS: i64 = 3_600_000_000_000;

/// Returns a cache whose client has created a delegated directory.
fn left_directory() -> Test {
    let mut test = Test::leasing();
    let begun = test.ask();
    let mut made = told(DIR, 2, true);
    (made.attr.kind, made.attr.ctime, made.delegated) =
        (FileKind::Directory, TimeNs::from_raw(HOUR_NS), true);
    let now = test.ask();
    test.cache.changed(made.attr.inode, Some(&made), begun, now.stamp, now.at);
    test.cache.made_empty(made.attr.inode);
    test
}

fn make(test: &mut Test, name: &str, wall_ns: i64) -> Option<Attr> {
    let new = NewObject { kind: FileKind::File, mode: 0o644, uid: 0, gid: 0, rdev: 0, target_bytes: 0 };
    let (name, inode) = (FileName::parse(name.as_bytes()).unwrap(), InodeId::from_raw(100 + test.stamp));
    let when = When { asked: test.ask(), wall: TimeNs::from_raw(wall_ns) };
    test.cache.make((InodeId::from_raw(DIR), &name), &new, inode, when)
}

#[test]
fn a_name_is_given_once_and_no_change_is_older_than_the_last_one() {
    let mut test = left_directory();
    let file = make(&mut test, "f", HOUR_NS - 1).unwrap();
    assert_eq!((file.ctime, test.lookup("g")), (TimeNs::from_raw(HOUR_NS), Looked::Absent));
    assert!(matches!(test.lookup("f"), Looked::Found(known) if known.attr == file && known.is_leased()));
    assert_eq!(make(&mut test, "f", HOUR_NS), None);
}

#[test]
fn a_directory_that_was_taken_back_or_is_not_used_is_changed_by_the_masters() {
    let mut test = left_directory();
    test.forget(DIR);
    assert_eq!(make(&mut test, "f", HOUR_NS), None);
    let mut test = left_directory();
    test.now += TERM;
    assert_eq!(make(&mut test, "f", HOUR_NS), None, "its read leases are over");
    test.renew();
    assert!(make(&mut test, "f", HOUR_NS).is_some());
    test.now += Duration::from_secs(60);
    test.renew();
    assert_eq!(make(&mut test, "g", HOUR_NS), None, "the next leader would not know of it");
}

#[test]
fn what_the_masters_say_of_a_change_lengthens_the_right_to_a_directory_or_ends_it() {
    let mut test = left_directory();
    test.now += Duration::from_secs(50);
    test.cache.told(InodeId::from_raw(DIR), true, test.now);
    test.now += Duration::from_secs(50);
    test.renew();
    assert!(make(&mut test, "f", HOUR_NS).is_some());
    test.cache.told(InodeId::from_raw(DIR), false, test.now);
    assert_eq!(make(&mut test, "g", HOUR_NS), None);
    test.cache.told(InodeId::from_raw(DIR), true, test.now);
    assert_eq!(make(&mut test, "g", HOUR_NS), None, "that answer was late");
}

#[test]
fn a_client_whose_clock_is_far_behind_changes_nothing_by_itself() {
    let mut test = left_directory();
    assert_eq!(make(&mut test, "f", HOUR_NS - 61_000_000_000), None);
    assert!(make(&mut test, "f", HOUR_NS - 59_000_000_000).is_some());
}

/// Changes the mode locally if allowed; returns whether that revokes rights.
fn set_mode(test: &mut Test, object: InodeId, mode: u16) -> Option<bool> {
    let when = When { asked: test.ask(), wall: TimeNs::from_raw(HOUR_NS) };
    let change = SetAttr { mode: Some(mode), ..SetAttr::default() };
    let (attr, takes_rights_away) = test.cache.set_attributes(object, &change, when)?;
    assert_eq!(attr.mode, mode);
    Some(takes_rights_away)
}

#[test]
fn attributes_of_a_file_are_changed_here_for_a_second_after_the_masters_have_left_it() {
    let mut test = Test::leasing();
    let file = InodeId::from_raw(FILE);
    assert!(!test.cache.wants_to_own(file, test.now), "nothing is known of it");
    let told = |delegated| ToldAttr { delegated, ..told(FILE, 1, true) };
    let asked = test.ask();
    test.learn(&told(false), asked);
    assert!(test.cache.wants_to_own(file, test.now));
    assert_eq!(set_mode(&mut test, file, 0o644), None);
    let left = |test: &mut Test, delegated| {
        let (asked, now) = (test.ask(), test.ask());
        test.cache.left_object(&told(delegated), asked, now.stamp, now.at);
    };
    left(&mut test, true);
    assert_eq!([0o666, 0o600].map(|mode| set_mode(&mut test, file, mode)), [Some(false), Some(true)]);
    test.now += Duration::from_secs(1);
    assert_eq!(set_mode(&mut test, file, 0o666), None);
    left(&mut test, false);
    assert!(!test.cache.wants_to_own(file, test.now), "not for a while");
    test.renew();
    test.now += Duration::from_secs(1);
    assert!(test.cache.wants_to_own(file, test.now));
}

#[test]
fn the_masters_are_not_asked_for_a_file_of_which_they_lack_a_change() {
    let mut test = Test::leasing();
    let (file, asked) = (InodeId::from_raw(FILE), test.ask());
    test.learn(&told(FILE, 1, true), asked);
    let mut own = OwnChanges::<()>::new(20 * MS);
    assert!(own.want_to_own(&mut test.cache, file, test.now));
    let places = [1, 2].map(|directory| (InodeId::from_raw(directory), FileName::parse(b"f").unwrap()));
    let [from, to] = places;
    let what = What::Move { from, to, replaced: Some(file) };
    own.changed(OwnChange { inode: InodeId::from_raw(8), made: TimeNs::from_raw(1), what }, test.now);
    assert!(!own.want_to_own(&mut test.cache, file, test.now));
    assert!(
        !OwnChanges::<()>::new(Duration::ZERO).want_to_own(&mut test.cache, file, test.now),
        "switched off"
    );
}

#[test]
fn files_with_more_names_are_the_masters_business() {
    let mut test = left_directory();
    let file = make(&mut test, "f", HOUR_NS).unwrap();
    let directory = InodeId::from_raw(DIR);
    let set = [(directory, 0o664), (directory, 0o600), (file.inode, 0o664)];
    assert_eq!(set.map(|(inode, mode)| set_mode(&mut test, inode, mode)), [Some(false), Some(true), None]);
    let linked = ToldAttr { attr: Attr { nlink: 2, ..file }, leased: true, delegated: false };
    let (begun, now) = (test.ask(), test.ask());
    test.cache.changed(file.inode, Some(&linked), begun, now.stamp, now.at);
    let name = FileName::parse(b"f").unwrap();
    let when = When { asked: test.ask(), wall: TimeNs::from_raw(HOUR_NS) };
    assert_eq!(test.cache.remove_name((directory, &name), false, when), None);
}
