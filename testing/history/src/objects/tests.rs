//! Tests with fixed valid and invalid histories of each shared object.

use std::time::Duration;

use super::*;
use crate::linearizability::{Call, linearizable};

/// Returns a call with start and end times in milliseconds. An end of 0 means that it got no reply.
fn call<O: Object>(span: (u64, u64), op: O::Op, reply: O::Reply) -> Call<O> {
    let ms = Duration::from_millis;
    Call { invoked: ms(span.0), op, replied: (span.1 > 0).then(|| (ms(span.1), reply)), is_cached: false }
}

fn name(span: (u64, u64), op: NameOp, reply: Option<u64>) -> Call<Name> {
    call(span, op, reply)
}

fn fits<O: Object>(calls: impl IntoIterator<Item = Call<O>>) -> bool {
    linearizable(&calls.into_iter().collect::<Vec<_>>()).is_none()
}

#[test]
fn stale_read_fails_and_concurrent_read_passes() {
    let create = || name((1, 5), NameOp::Create, Some(7));
    assert!(fits([create(), name((2, 3), NameOp::Lookup, None)]));
    assert!(!fits([create(), name((6, 7), NameOp::Lookup, None)]));
    assert!(!fits([create(), name((6, 7), NameOp::Lookup, Some(8))]));
}

#[test]
fn unanswered_operation_may_apply_late_or_never() {
    let create = || name((1, 2), NameOp::Create, Some(7));
    let unlink = || name((3, 0), NameOp::Unlink, None);
    let current = || name((4, 5), NameOp::Lookup, Some(7));
    let absent = || name((6, 7), NameOp::Lookup, None);
    assert!(fits([create(), unlink(), current()]));
    assert!(fits([create(), unlink(), current(), absent()]));
    assert!(!fits([create(), unlink(), absent(), name((8, 9), NameOp::Lookup, Some(7))]));
    assert!(!fits([create(), current(), unlink(), name((1, 2), NameOp::Lookup, None), absent(), current()]));
}

#[test]
fn name_is_created_once() {
    let first = || name((1, 2), NameOp::Create, Some(7));
    let second = || name((3, 4), NameOp::Create, Some(8));
    assert!(!fits([first(), second()]));
    assert!(fits([first(), name((1, 9), NameOp::Unlink, Some(0)), second()]));
}

fn dir(span: (u64, u64), op: DirOp, reply: DirReply) -> Call<Directory> {
    call(span, op, reply)
}

fn names(names: &[(&str, u64)]) -> DirReply {
    DirReply::Names(names.iter().map(|(name, inode)| ((*name).to_owned(), *inode)).collect())
}

#[test]
fn rename_is_atomic() {
    let created = || {
        [dir((1, 2), DirOp::Create("a"), DirReply::Inode(7)), {
            dir((3, 4), DirOp::Create("b"), DirReply::Inode(8))
        }]
    };
    let rename = || dir((5, 9), DirOp::Rename("a", "b"), DirReply::Done);
    let list = |listed| dir((6, 7), DirOp::List, listed);
    let with = |listed| fits(created().into_iter().chain([rename(), list(listed)]));
    assert!(with(names(&[("a", 7), ("b", 8)])), "before");
    assert!(with(names(&[("b", 7)])), "after");
    assert!(!with(names(&[("b", 8)])), "visible under neither name");
    assert!(!with(names(&[("a", 7), ("b", 7)])), "visible under both names");
    assert!(!with(names(&[("a", 7)])), "the replaced one is gone too early");
}

#[test]
fn directory_operations_share_one_order() {
    let refused = || DirReply::Refused(FsError::NotFound);
    let a = || dir((1, 20), DirOp::Create("a"), DirReply::Inode(7));
    let b = || dir((1, 20), DirOp::Create("b"), DirReply::Inode(8));
    let a_first = || {
        [dir((2, 3), DirOp::Lookup("a"), DirReply::Inode(7)), { dir((4, 5), DirOp::Lookup("b"), refused()) }]
    };
    let b_first = || {
        [dir((6, 7), DirOp::Lookup("b"), DirReply::Inode(8)), { dir((8, 9), DirOp::Lookup("a"), refused()) }]
    };
    assert!(fits([a(), b()].into_iter().chain(a_first())));
    assert!(fits([a(), b()].into_iter().chain(b_first())));
    assert!(!fits([a(), b()].into_iter().chain(a_first()).chain(b_first())));
}

#[test]
fn unanswered_rename_may_apply_late() {
    let create = || dir((1, 2), DirOp::Create("a"), DirReply::Inode(7));
    let rename = || dir((3, 0), DirOp::Rename("a", "b"), DirReply::Done);
    let early = || dir((4, 5), DirOp::List, names(&[("a", 7)]));
    let late = || dir((6, 7), DirOp::List, names(&[("b", 7)]));
    assert!(fits([create(), rename(), early(), late()]));
    assert!(!fits([create(), rename(), late(), dir((8, 9), DirOp::List, names(&[("a", 7)]))]));
}

#[test]
fn unanswered_create_has_one_inode() {
    let create = || dir((1, 0), DirOp::Create("a"), DirReply::Done);
    let read = |from, inode| dir((from, from + 1), DirOp::Lookup("a"), DirReply::Inode(inode));
    assert!(fits([create(), read(2, 7), read(4, 7)]));
    assert!(!fits([create(), read(2, 7), read(4, 8)]));
}

fn file(span: (u64, u64), op: FileOp, mode: u32, size: u64, mtime: i64) -> Call<File> {
    call(span, op, Attributes { mode, size, mtime: Some(mtime) })
}

#[test]
fn attributes_are_one_register() {
    let set = || file((1, 2), FileOp::SetMode(0o600), 0o600, 0, 5);
    let cut = || file((3, 9), FileOp::SetSize(9), 0o600, 9, 6);
    assert!(fits([set(), cut(), file((4, 5), FileOp::Get, 0o600, 0, 5)]));
    assert!(fits([set(), cut(), file((4, 5), FileOp::Get, 0o600, 9, 6)]));
    assert!(!fits([set(), cut(), file((4, 5), FileOp::Get, 0o600, 9, 5)]), "half of the change");
    assert!(!fits([set(), cut(), file((4, 5), FileOp::Get, FILE_MODE, 0, 5)]), "stale");
    assert!(!fits([set(), cut(), file((10, 11), FileOp::Get, 0o600, 0, 5)]), "stale");
    let touch = || file((10, 0), FileOp::SetMtime(77), 0, 0, 0);
    assert!(fits([set(), cut(), touch(), file((11, 12), FileOp::Get, 0o600, 9, 77)]));
    assert!(!fits([set(), cut(), touch(), file((11, 12), FileOp::Get, 0o600, 9, 78)]));
}

#[test]
fn search_terminates_with_many_unanswered_operations() {
    let writer = |at: u64| file((at, 0), FileOp::SetMode(u32::try_from(at).unwrap()), 0, 0, 0);
    let mut calls: Vec<_> = (1..=8).map(writer).collect();
    calls.extend((10..60).map(|at| file((at, at + 5), FileOp::Get, FILE_MODE, 0, 1)));
    assert!(linearizable(&calls).is_none());
    calls.push(file((70, 71), FileOp::Get, 0o77, 0, 1));
    assert!(linearizable(&calls).is_some());
}

#[test]
fn cached_read_may_miss_only_unanswered_changes() {
    let set = |to| file((1, to), FileOp::SetMode(0o600), 0o600, 0, 5);
    let read = |at, is_cached, mode| Call { is_cached, ..file((at, at + 1), FileOp::Get, mode, 0, 5) };
    assert!(
        fits([set(30), read(5, false, 0o600), read(10, true, FILE_MODE)]),
        "another client has seen it already"
    );
    assert!(
        !fits([set(30), read(5, false, 0o600), read(10, false, FILE_MODE)]),
        "the masters never roll back"
    );
    assert!(!fits([set(4), read(10, true, FILE_MODE)]), "it was answered");
}
