//! Tests of delegated operations and their inode number reservations.

use mooseng_types::{FileKind, FsError, InodeId, Level, SetAttr, TimeNs};

use crate::command::{
    AttrCommand, ClusterCommand, Command, CommandBatch, NameCommand, OwnChange, RenameMode, XattrMode,
};
use crate::op::reserve::RESERVED_INODES;
use crate::response::Response;
use crate::testing::World;

const MADE: TimeNs = TimeNs::from_raw(5_000);

/// Returns a fixture with a reservation, and the first reserved number.
fn world() -> (World, InodeId) {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: Level::OWN_CHANGES });
    let first = reserve(&mut world);
    (world, first)
}

fn reserve(world: &mut World) -> InodeId {
    match world.run(ClusterCommand::ReserveInodes) {
        Response::Inodes(first) => first,
        other => panic!("{other:?}"),
    }
}

fn after(first: InodeId, count: u64) -> InodeId {
    InodeId::from_raw(first.raw() + count)
}

fn late(parent: InodeId, name: &str, kind: FileKind, inode: InodeId) -> OwnChange {
    own(World::create(parent, name, kind), inode, None)
}

fn own(change: impl Into<Command>, inode: InodeId, replaced: Option<InodeId>) -> OwnChange {
    OwnChange::new(change.into(), (inode, replaced), MADE).unwrap()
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
fn what_was_removed_is_removed_once_and_never_what_has_its_name_now() {
    let (mut world, _) = world();
    let file = world.make(InodeId::ROOT, "f", FileKind::File);
    let remove = own(unlink("f"), file, None);
    world.done(remove.clone());
    assert_eq!(world.state.getattr(InodeId::ROOT).unwrap().mtime, MADE);
    let other = world.make(InodeId::ROOT, "f", FileKind::File);
    world.done(remove);
    assert_eq!(world.state.lookup(InodeId::ROOT, &World::name("f")).unwrap().inode, other);
}

#[test]
fn what_was_moved_is_moved_once_and_replaces_only_what_its_client_has_seen() {
    let (mut world, _) = world();
    let [a, b] = ["a", "b"].map(|name| world.make(InodeId::ROOT, name, FileKind::File));
    world.refused(FsError::Stale, own(rename("a", "b"), a, None));
    let moved = own(rename("a", "b"), a, Some(b));
    world.done(moved.clone());
    let again = world.make(InodeId::ROOT, "a", FileKind::File);
    world.done(moved);
    let leads_to = |world: &World, name| world.state.lookup(InodeId::ROOT, &World::name(name)).unwrap().inode;
    assert_eq!([leads_to(&world, "a"), leads_to(&world, "b")], [again, a]);
}

#[test]
fn attributes_that_somebody_else_has_changed_since_stay() {
    let (mut world, first) = world();
    let dir = world.attr(late(InodeId::ROOT, "d", FileKind::Directory, first)).inode;
    let mode = |mode| AttrCommand::SetAttr {
        inode: dir,
        change: SetAttr { mode: Some(mode), ..SetAttr::default() },
        session: None,
    };
    assert_eq!(world.attr(own(mode(0o700), dir, None)).mode, 0o700);
    let entry = crate::command::Entry {
        stamp: TimeNs::from_raw(MADE.raw() + 1),
        request: None,
        command: mode(0o711).into(),
    };
    let index = world.state.applied_index() + 1;
    world.state.apply(index, &entry);
    assert_eq!(world.attr(own(mode(0o755), dir, None)).mode, 0o711);
}

#[test]
fn what_a_client_has_made_is_as_if_the_masters_had_made_it_then() {
    let (mut world, first) = world();
    let dir = world.attr(late(InodeId::ROOT, "d", FileKind::Directory, first));
    let link = world.attr(late(first, "l", FileKind::Symlink, after(first, 1)));
    assert_eq!((dir.inode, dir.btime, link.inode, link.size), (first, MADE, after(first, 1), 6));
    let above = world.state.getattr(InodeId::ROOT).unwrap();
    assert_eq!((above.nlink, above.size, above.mtime), (3, 1, MADE));
    assert_eq!(world.state.totals().inodes, 3);
    assert!(
        world.make(first, "f", FileKind::File) >= after(first, RESERVED_INODES),
        "no number is given twice"
    );
}

#[test]
fn an_object_is_made_once_however_often_it_is_told() {
    let (mut world, first) = world();
    let file = late(InodeId::ROOT, "f", FileKind::File, first);
    let made = world.attr(file.clone());
    assert_eq!(world.attr(file.clone()), made);
    let other = late(InodeId::ROOT, "f", FileKind::File, after(first, 1));
    world.refused(FsError::Exists, other.clone());
    world.done(NameCommand::Unlink { parent: InodeId::ROOT, name: World::name("f") });
    world.refused(FsError::Stale, file);
    assert_eq!(world.attr(other).inode, after(first, 1), "its number was not used");
}

#[test]
fn a_number_that_is_not_reserved_any_more_is_refused() {
    let (mut world, first) = world();
    world.refused(FsError::Stale, late(InodeId::ROOT, "f", FileKind::File, after(first, RESERVED_INODES)));
    world.attr(late(InodeId::ROOT, "last", FileKind::File, after(first, RESERVED_INODES - 1)));
    world.refused(FsError::Stale, late(InodeId::ROOT, "f", FileKind::File, after(first, 5)));
    let second = reserve(&mut world);
    assert_eq!((second.raw() % RESERVED_INODES, second > first), (0, true));
    let day_ns = 24 * 3600 * 1_000_000_000;
    let entry = |stamp| crate::command::Entry {
        stamp: TimeNs::from_raw(stamp),
        request: None,
        command: ClusterCommand::ReserveInodes.into(),
    };
    let index = world.state.applied_index();
    world.state.apply(index + 1, &entry(day_ns));
    world.state.apply(index + 2, &entry(2 * day_ns));
    world.refused(FsError::Stale, late(InodeId::ROOT, "old", FileKind::File, second));
}

#[test]
fn only_some_changes_are_made_by_clients_and_no_earlier_release_is_sent_any() {
    let inode = InodeId::from_raw(9);
    let cut = SetAttr { size: Some(0), ..SetAttr::default() };
    let link = NameCommand::Link { inode, new_parent: InodeId::ROOT, new_name: World::name("f") };
    let cut = AttrCommand::SetAttr { inode, change: cut, session: None };
    for change in [link.into(), cut.into(), Command::from(ClusterCommand::ReserveInodes)] {
        assert_eq!(OwnChange::new(change, (inode, None), MADE), Err(FsError::Invalid));
    }
    let batch = CommandBatch::new(vec![late(InodeId::ROOT, "f", FileKind::File, inode).into()]);
    assert_eq!(Command::from(batch.unwrap()).level(), Level::OWN_CHANGES);
    assert_eq!(Command::from(ClusterCommand::ReserveInodes).level(), Level::OWN_CHANGES);
}

#[test]
fn a_command_says_which_objects_and_names_it_is_about() {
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
