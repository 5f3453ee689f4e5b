//! Tests of when a client may make delegated operations.

use mooseng_types::{Acl, AclKind, FileKind, FileName, InodeFlags, NewObject, SetAttr, TimeNs};

use super::*;
use crate::pure::cache::OpTime;
use crate::pure::writeback::{DelegatedOp, OpKind, OpQueue};

const HOUR_NS: i64 = 3_600_000_000_000;

/// Returns a cache whose client has created a delegated directory.
fn delegated_directory() -> Test {
    let mut test = Test::leasing();
    let begun = test.stamp();
    let mut created = reply(DIR, 2, true);
    (created.attr.kind, created.attr.ctime, created.delegated) =
        (FileKind::Directory, TimeNs::from_raw(HOUR_NS), true);
    let now = test.stamp();
    test.cache.changed(created.attr.inode, Some(&created), begun, now.stamp, now.at);
    test.cache.mark_empty(created.attr.inode);
    test
}

fn make(test: &mut Test, name: &str, wall_ns: i64) -> Option<Attr> {
    let new = NewObject { kind: FileKind::File, mode: 0o644, uid: 0, gid: 0, rdev: 0, target_bytes: 0 };
    let (name, inode) = (FileName::parse(name.as_bytes()).unwrap(), InodeId::from_raw(100 + test.stamp));
    let when = OpTime { asked: test.stamp(), wall: TimeNs::from_raw(wall_ns) };
    test.cache.make((InodeId::from_raw(DIR), &name), &new, inode, when)
}

#[test]
fn name_is_created_once_and_timestamps_never_decrease() {
    let mut test = delegated_directory();
    let file = make(&mut test, "f", HOUR_NS - 1).unwrap();
    assert_eq!((file.ctime, test.lookup("g")), (TimeNs::from_raw(HOUR_NS), LookupResult::Absent));
    assert!(
        matches!(test.lookup("f"), LookupResult::Found(known) if known.attr == file && known.is_leased())
    );
    assert_eq!(make(&mut test, "f", HOUR_NS), None);
}

#[test]
fn junction_gets_no_entry_and_pinned_directory_is_not_removed_locally() {
    let set_flags = |test: &mut Test, inode: InodeId, flags| {
        let attr = &mut test.cache.objects.get_mut(&inode).unwrap().attr.as_mut().unwrap().value;
        *attr = attr.with_flags(flags);
    };
    let (parent, name) = (InodeId::from_raw(DIR), FileName::parse(b"d").unwrap());
    for flags in [InodeFlags::PINNED, InodeFlags::PINNED | InodeFlags::JUNCTION] {
        let mut test = delegated_directory();
        set_flags(&mut test, parent, flags);
        assert_eq!(make(&mut test, "f", HOUR_NS), None);
    }
    for flags in [InodeFlags::NONE, InodeFlags::PINNED] {
        let mut test = delegated_directory();
        let new =
            NewObject { kind: FileKind::Directory, mode: 0o755, uid: 0, gid: 0, rdev: 0, target_bytes: 0 };
        let when = OpTime { asked: test.stamp(), wall: TimeNs::from_raw(HOUR_NS) };
        let child = test.cache.make((parent, &name), &new, InodeId::from_raw(100), when).unwrap();
        set_flags(&mut test, child.inode, flags);
        let when = OpTime { asked: test.stamp(), ..when };
        assert_eq!(test.cache.remove_name((parent, &name), true, when).is_some(), flags.is_empty());
    }
}

#[test]
fn future_mtime_does_not_stamp_later_changes() {
    let mut test = delegated_directory();
    let mtime = Some(mooseng_types::SetTime::At(TimeNs::from_raw(1000 * HOUR_NS)));
    let when = OpTime { asked: test.stamp(), wall: TimeNs::from_raw(HOUR_NS) };
    test.cache
        .set_attributes(InodeId::from_raw(DIR), &SetAttr { mtime, ..SetAttr::default() }, when)
        .unwrap();
    assert_eq!(make(&mut test, "f", HOUR_NS + 1).unwrap().mtime, TimeNs::from_raw(HOUR_NS + 1));
}

#[test]
fn recalled_or_expired_directory_is_not_changed_locally() {
    let mut test = delegated_directory();
    test.invalidate(DIR);
    assert_eq!(make(&mut test, "f", HOUR_NS), None);
    let mut test = delegated_directory();
    test.now += TERM;
    assert_eq!(make(&mut test, "f", HOUR_NS), None, "its read leases are over");
    test.renew();
    assert!(make(&mut test, "f", HOUR_NS).is_some());
    test.now += Duration::from_secs(60);
    test.renew();
    assert_eq!(make(&mut test, "g", HOUR_NS), None, "the next leader would not know of it");
}

#[test]
fn op_result_extends_or_ends_delegation() {
    let mut test = delegated_directory();
    test.now += Duration::from_secs(50);
    test.cache.update_delegation(InodeId::from_raw(DIR), true, test.now);
    test.now += Duration::from_secs(50);
    test.renew();
    assert!(make(&mut test, "f", HOUR_NS).is_some());
    test.cache.update_delegation(InodeId::from_raw(DIR), false, test.now);
    assert_eq!(make(&mut test, "g", HOUR_NS), None);
    test.cache.update_delegation(InodeId::from_raw(DIR), true, test.now);
    assert_eq!(make(&mut test, "g", HOUR_NS), None, "that reply was late");
}

#[test]
fn recall_of_a_new_file_counts_after_its_right_was_dropped() {
    let mut test = delegated_directory();
    let [first, second] = [FILE, FILE + 1].map(InodeId::from_raw);
    assert!(!test.cache.undelegate_if_contended(first, test.now));
    test.cache.undelegate(first);
    let recall = crate::pure::cache::Invalidation { inode: first, names: None };
    let stamp = test.stamp().stamp;
    test.cache.apply_invalidation(recall, stamp, test.now);
    assert!(test.cache.undelegate_if_contended(second, test.now));
    assert!(!test.cache.undelegate_if_contended(second, test.now + Duration::from_secs(10)));
}

#[test]
fn slow_clock_disables_delegated_ops() {
    let mut test = delegated_directory();
    assert_eq!(make(&mut test, "f", HOUR_NS - 61_000_000_000), None);
    assert!(make(&mut test, "f", HOUR_NS - 59_000_000_000).is_some());
}

/// Changes the mode locally if allowed; returns whether that revokes rights.
fn set_mode(test: &mut Test, object: InodeId, mode: u16) -> Option<bool> {
    let when = OpTime { asked: test.stamp(), wall: TimeNs::from_raw(HOUR_NS) };
    let change = SetAttr { mode: Some(mode), ..SetAttr::default() };
    let (attr, takes_rights_away) = test.cache.set_attributes(object, &change, when)?;
    assert_eq!(attr.mode, mode);
    Some(takes_rights_away)
}

#[test]
fn attribute_delegation_lasts_one_second() {
    let mut test = Test::leasing();
    let file = InodeId::from_raw(FILE);
    assert!(!test.cache.wants_delegation(file, test.now), "it is not cached");
    let reply = |delegated| AttrReply { delegated, ..reply(FILE, 1, true) };
    let requested_at = test.stamp();
    test.insert_attr(&reply(false), requested_at);
    assert!(test.cache.wants_delegation(file, test.now));
    assert_eq!(set_mode(&mut test, file, 0o644), None);
    let delegate = |test: &mut Test, delegated| {
        let (requested_at, now) = (test.stamp(), test.stamp());
        test.cache.apply_delegation(&reply(delegated), requested_at, now.stamp, now.at);
    };
    delegate(&mut test, true);
    assert_eq!([0o666, 0o600].map(|mode| set_mode(&mut test, file, mode)), [Some(false), Some(true)]);
    test.now += Duration::from_secs(1);
    assert_eq!(set_mode(&mut test, file, 0o666), None);
    delegate(&mut test, false);
    assert!(!test.cache.wants_delegation(file, test.now), "not for a while");
    test.renew();
    test.now += Duration::from_secs(1);
    assert!(test.cache.wants_delegation(file, test.now));
}

#[test]
fn queued_op_suppresses_delegation_request() {
    let mut test = Test::leasing();
    let (file, requested_at) = (InodeId::from_raw(FILE), test.stamp());
    test.insert_attr(&reply(FILE, 1, true), requested_at);
    let mut delegated_dir = OpQueue::<()>::new(20 * MS);
    assert!(delegated_dir.wants_delegation(&mut test.cache, file, test.now));
    let places = [1, 2].map(|directory| (InodeId::from_raw(directory), FileName::parse(b"f").unwrap()));
    let [from, to] = places;
    let what = OpKind::Move { from, to, replaced: Some(file) };
    delegated_dir
        .changed(DelegatedOp { inode: InodeId::from_raw(8), made: TimeNs::from_raw(1), what }, test.now);
    assert!(!delegated_dir.wants_delegation(&mut test.cache, file, test.now));
    assert!(
        !OpQueue::<()>::new(Duration::ZERO).wants_delegation(&mut test.cache, file, test.now),
        "switched off"
    );
}

#[test]
fn hard_linked_file_is_not_changed_locally() {
    let mut test = delegated_directory();
    let file = make(&mut test, "f", HOUR_NS).unwrap();
    let directory = InodeId::from_raw(DIR);
    let set = [(directory, 0o664), (directory, 0o600), (file.inode, 0o664)];
    assert_eq!(set.map(|(inode, mode)| set_mode(&mut test, inode, mode)), [Some(false), Some(true), None]);
    let linked = AttrReply { attr: Attr { nlink: 2, ..file }, leased: true, delegated: false };
    let (begun, now) = (test.stamp(), test.stamp());
    test.cache.changed(file.inode, Some(&linked), begun, now.stamp, now.at);
    let name = FileName::parse(b"f").unwrap();
    let when = OpTime { asked: test.stamp(), wall: TimeNs::from_raw(HOUR_NS) };
    assert_eq!(test.cache.remove_name((directory, &name), false, when), None);
}

#[test]
fn create_inherits_only_a_cached_default_acl() {
    /// `u::rwx,g::rwx,m::rwx,o::---`
    const ACL: &[u8] =
        b"\x02\0\0\0\x01\0\x07\0\0\0\0\0\x04\0\x07\0\0\0\0\0\x10\0\x07\0\0\0\0\0\x20\0\0\0\0\0\0\0";
    let (mut test, dir) = (delegated_directory(), InodeId::from_raw(DIR));
    let change = |test: &mut Test, flags| {
        let attr = test.cache.attr(dir, test.now).unwrap().attr.with_flags(flags);
        let (begun, now) = (test.stamp(), test.stamp());
        let reply = AttrReply { attr, leased: true, delegated: false };
        test.cache.changed(dir, Some(&reply), begun, now.stamp, now.at);
    };
    let acl = std::sync::Arc::new(Acl::parse(ACL).unwrap().unwrap());
    let before_change = test.stamp();
    change(&mut test, InodeFlags::DEFAULT_ACL);
    test.cache.insert_acl(dir, AclKind::Default, acl.clone(), before_change, test.now);
    assert_eq!(make(&mut test, "f", HOUR_NS), None, "that reply may have shown an older ACL");

    let requested_at = test.stamp();
    test.cache.insert_acl(dir, AclKind::Default, acl.clone(), requested_at, test.now);
    let file = make(&mut test, "f", HOUR_NS).unwrap();
    assert_eq!((file.mode, test.cache.acl(file.inode, AclKind::Access, test.now)), (0o640, Some(acl)));

    change(&mut test, InodeFlags::IMMUTABLE);
    assert_eq!(
        (test.cache.acl(dir, AclKind::Default, test.now), make(&mut test, "g", HOUR_NS)),
        (None, None)
    );
}
