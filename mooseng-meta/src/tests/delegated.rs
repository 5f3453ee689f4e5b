//! Tests of delegated operations and their inode number reservations.

use mooseng_types::{FileKind, FormatVersion, FsError, InodeId, SetAttr, TimeNs};

use crate::command::{
    AttrCommand, ClusterCommand, Command, CommandBatch, DelegatedOp, NameCommand, RenameMode, XattrMode,
};
use crate::op::reserve::RESERVED_INODES;
use crate::reply::Reply;
use crate::testing::World;

const TIMESTAMP: TimeNs = TimeNs::from_raw(5_000);

/// Returns a fixture with a reservation, and the first reserved number.
fn world() -> (World, InodeId) {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::DELEGATED_OPS });
    let first = reserve(&mut world);
    (world, first)
}

fn reserve(world: &mut World) -> InodeId {
    match world.run(ClusterCommand::ReserveInodes) {
        Reply::Inodes(first) => first,
        other => panic!("{other:?}"),
    }
}

fn after(first: InodeId, count: u64) -> InodeId {
    InodeId::from_raw(first.raw() + count)
}

fn deferred(parent: InodeId, name: &str, kind: FileKind, inode: InodeId) -> DelegatedOp {
    delegated(World::create(parent, name, kind), inode, None)
}

fn delegated(change: impl Into<Command>, inode: InodeId, replaced: Option<InodeId>) -> DelegatedOp {
    DelegatedOp::new(change.into(), (inode, replaced), TIMESTAMP).unwrap()
}

fn unlink(name: &str) -> NameCommand {
    NameCommand::Unlink { parent: InodeId::ROOT, name: World::name(name) }
}

fn rename(from: &str, to: &str) -> NameCommand {
    NameCommand::Rename {
        parent: InodeId::ROOT,
        name: World::name(from),
        new_parent: InodeId::ROOT,
        new_name: World::name(to),
        mode: RenameMode::Replace,
    }
}

#[test]
fn delegated_unlink_is_idempotent_and_spares_new_target() {
    let (mut world, _) = world();
    let file = world.make(InodeId::ROOT, "f", FileKind::File);
    let remove = delegated(unlink("f"), file, None);
    world.done(remove.clone());
    assert_eq!(world.state.namespace().attributes(InodeId::ROOT).unwrap().mtime, TIMESTAMP);
    let other = world.make(InodeId::ROOT, "f", FileKind::File);
    world.done(remove);
    assert_eq!(world.state.namespace().attributes_at(InodeId::ROOT, &World::name("f")).unwrap().inode, other);
}

#[test]
fn delegated_rename_is_idempotent_and_replaces_only_seen_target() {
    let (mut world, _) = world();
    let [a, b] = ["a", "b"].map(|name| world.make(InodeId::ROOT, name, FileKind::File));
    world.refused(FsError::Stale, delegated(rename("a", "b"), a, None));
    let moved = delegated(rename("a", "b"), a, Some(b));
    world.done(moved.clone());
    let again = world.make(InodeId::ROOT, "a", FileKind::File);
    world.done(moved);
    let target_of = |world: &World, name| {
        world.state.namespace().attributes_at(InodeId::ROOT, &World::name(name)).unwrap().inode
    };
    assert_eq!([target_of(&world, "a"), target_of(&world, "b")], [again, a]);
}

#[test]
fn delegated_setattr_keeps_newer_attributes() {
    let (mut world, first) = world();
    let dir = world.attr(deferred(InodeId::ROOT, "d", FileKind::Directory, first)).inode;
    let mode = |mode| AttrCommand::SetAttr {
        inode: dir,
        change: SetAttr { mode: Some(mode), ..SetAttr::default() },
        session: None,
    };
    assert_eq!(world.attr(delegated(mode(0o700), dir, None)).mode, 0o700);
    let entry = crate::command::Entry {
        stamp: TimeNs::from_raw(TIMESTAMP.raw() + 1),
        request: None,
        command: mode(0o711).into(),
    };
    let index = world.state.applied_index() + 1;
    world.state.apply_entry(index, &entry);
    assert_eq!(world.attr(delegated(mode(0o755), dir, None)).mode, 0o711);
}

#[test]
fn delegated_create_matches_ordinary_create() {
    let (mut world, first) = world();
    let dir = world.attr(deferred(InodeId::ROOT, "d", FileKind::Directory, first));
    let link = world.attr(deferred(first, "l", FileKind::Symlink, after(first, 1)));
    assert_eq!((dir.inode, dir.btime, link.inode, link.size), (first, TIMESTAMP, after(first, 1), 6));
    let above = world.state.namespace().attributes(InodeId::ROOT).unwrap();
    assert_eq!((above.nlink, above.size, above.mtime), (3, 1, TIMESTAMP));
    assert_eq!(world.state.totals().inodes, 3);
    assert!(
        world.make(first, "f", FileKind::File) >= after(first, RESERVED_INODES),
        "no number is allocated twice"
    );
}

#[test]
fn delegated_create_is_idempotent() {
    let (mut world, first) = world();
    let file = deferred(InodeId::ROOT, "f", FileKind::File, first);
    let created = world.attr(file.clone());
    assert_eq!(world.attr(file.clone()), created);
    let other = deferred(InodeId::ROOT, "f", FileKind::File, after(first, 1));
    world.refused(FsError::Exists, other.clone());
    world.done(NameCommand::Unlink { parent: InodeId::ROOT, name: World::name("f") });
    world.refused(FsError::Stale, file);
    assert_eq!(world.attr(other).inode, after(first, 1), "its number was not used");
}

#[test]
fn unreserved_inode_number_is_refused() {
    let (mut world, first) = world();
    world
        .refused(FsError::Stale, deferred(InodeId::ROOT, "f", FileKind::File, after(first, RESERVED_INODES)));
    world.attr(deferred(InodeId::ROOT, "last", FileKind::File, after(first, RESERVED_INODES - 1)));
    world.refused(FsError::Stale, deferred(InodeId::ROOT, "f", FileKind::File, after(first, 5)));
    let second = reserve(&mut world);
    assert_eq!((second.raw() % RESERVED_INODES, second > first), (0, true));
    let day_ns = 24 * 3600 * 1_000_000_000;
    let entry = |stamp| crate::command::Entry {
        stamp: TimeNs::from_raw(stamp),
        request: None,
        command: ClusterCommand::ReserveInodes.into(),
    };
    let index = world.state.applied_index();
    world.state.apply_entry(index + 1, &entry(day_ns));
    world.state.apply_entry(index + 2, &entry(2 * day_ns));
    world.refused(FsError::Stale, deferred(InodeId::ROOT, "old", FileKind::File, second));
}

#[test]
fn delegation_is_limited_by_kind_and_version() {
    let inode = InodeId::from_raw(9);
    let cut = SetAttr { size: Some(0), ..SetAttr::default() };
    let link = NameCommand::Link { inode, new_parent: InodeId::ROOT, new_name: World::name("f") };
    let cut = AttrCommand::SetAttr { inode, change: cut, session: None };
    for change in [link.into(), cut.into(), Command::from(ClusterCommand::ReserveInodes)] {
        assert_eq!(DelegatedOp::new(change, (inode, None), TIMESTAMP), Err(FsError::Invalid));
    }
    let batch = CommandBatch::new(vec![deferred(InodeId::ROOT, "f", FileKind::File, inode).into()]);
    assert_eq!(Command::from(batch.unwrap()).format_version(), FormatVersion::DELEGATED_OPS);
    assert_eq!(Command::from(ClusterCommand::ReserveInodes).format_version(), FormatVersion::DELEGATED_OPS);
}

#[test]
fn command_lists_affected_objects_and_names() {
    let (a, b, name) = (InodeId::from_raw(7), InodeId::from_raw(8), World::name("n"));
    let rename = NameCommand::Rename {
        parent: a,
        name: name.clone(),
        new_parent: b,
        new_name: World::name("m"),
        mode: RenameMode::Replace,
    };
    let set = AttrCommand::SetXattr {
        inode: a,
        name: b"user.a".as_ref().into(),
        value: b"".as_ref().into(),
        mode: XattrMode::Any,
    };
    let rmdir = NameCommand::Rmdir { parent: a, name };
    let batch = CommandBatch::new(vec![rename.into(), set.into(), rmdir.into()]).unwrap().into();
    let (mut objects, mut names) = (Vec::new(), Vec::new());
    Command::each_object(&batch, &mut |inode| objects.push(inode));
    Command::each_name(&batch, &mut |dir, name| names.push((dir, name.as_bytes().to_vec())));
    assert_eq!(objects, [a, b, a, a]);
    assert_eq!(names, [(a, b"n".to_vec()), (b, b"m".to_vec()), (a, b"n".to_vec())]);
}
