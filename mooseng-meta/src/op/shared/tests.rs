//! Tests of the versions that local commands make.

mod histories;
mod resolution;

use bytes::Bytes;
use mooseng_types::{CellId, FileKind, FormatVersion, FsError, InodeId, SetAttr, SetTime, TimeNs};

use super::{apply_attributes, attributes_of};
use crate::check::check;
use crate::command::{
    AttrCommand, ClusterCommand, ContentCommand, DeferredChange, NameCommand, RenameMode, RepairCommand,
    XattrMode,
};
use crate::crdt::{Actor, Dot, PathHash, PathKey, is_conflict_name};
use crate::key::shared as keys;
use crate::members::Members;
use crate::op::links;
use crate::shared::{self, PathRow, RENAMED_ENTRIES_MAX, SharedCounts, XATTR_BYTES_MAX};
use crate::testing::World;

const CELL: CellId = CellId::from_raw(3);
const ROOT: InodeId = CELL.root();

fn member() -> World {
    member_of_format(FormatVersion::RESILIENCE)
}

fn member_of_format(level: FormatVersion) -> World {
    let mut world = World::of(CELL);
    world.done(ClusterCommand::RaiseLevel { level });
    world.state.tables.cells_mut().put_members(Members::default());
    world
}

fn path(text: &str) -> PathKey {
    let mut names: Vec<_> = text.split('/').map(World::name).collect();
    let name = names.pop().unwrap();
    PathKey { parent: names.iter().fold(PathHash::ROOT, PathHash::child), name }
}

fn row(world: &World, text: &str) -> PathRow {
    world.state.path_table().path_row(&path(text))
}

fn write(inode: InodeId) -> ContentCommand {
    ContentCommand::WriteInline { inode, offset: 0, append: true, data: Bytes::from_static(b"x") }
}

fn set(inode: InodeId, change: SetAttr) -> AttrCommand {
    AttrCommand::SetAttr { inode, change, session: None }
}

fn set_xattr(inode: InodeId, name: &'static str, bytes: usize) -> AttrCommand {
    AttrCommand::SetXattr { inode, name: name.into(), value: vec![1; bytes].into(), mode: XattrMode::Any }
}

fn rename(from: (InodeId, &str), to: (InodeId, &str), mode: RenameMode) -> NameCommand {
    let (name, new_name) = (World::name(from.1), World::name(to.1));
    NameCommand::Rename { parent: from.0, name, new_parent: to.0, new_name, mode }
}

fn finish_moves(world: &mut World) {
    while world.state.path_table().is_moving_paths() {
        world.done(crate::MergeCommand::MovePaths);
    }
}

/// Does what a merge does for a removal by another member. A directory must be empty.
fn supersede(world: &mut World, inode: InodeId) {
    finish_moves(world);
    let t = &mut world.state.tables;
    let key = t.path_table().path_of(inode).unwrap();
    let (mut path, actor) = (t.path_table().path_row(&key), Actor { cell: CellId::from_raw(9), epoch: 1 });
    let dot = Dot { actor, counter: path.entry.seen().get(actor) + 1 };
    let mut name = key.name.clone();
    if let Some(file) = path.held_by(inode).cloned() {
        name = file.name(&key).clone();
        path.entry.remove(file.dot, dot);
        path.files.retain(|other| *other != file);
    } else {
        path.entry.remove_directory(dot);
        path.directory = None;
    }
    links::unlink(t, t.path_table().directory_at(key.parent).unwrap(), &name, inode);
    t.rows.delete(&crate::key::install::unnamed(inode));
    let row = crate::inode::InodeRow { nlink: 0, ..t.inode(inode).unwrap() };
    t.put_inode(inode, &row);
    t.add_orphan(inode);
    if row.is_file() {
        t.path_table_mut().displace(inode, &key);
    }
    t.path_table_mut().put_path_row(&key, &path);
    crate::op::usage::settle(t);
}

/// Gives the versions of the marked paths their visible names.
fn materialize(world: &mut World) {
    finish_moves(world);
    let t = &mut world.state.tables;
    for key in t.path_table().paths_in(keys::PENDING, None, usize::MAX) {
        let (mut path, parent) =
            (t.path_table().path_row(&key), t.path_table().directory_at(key.parent).unwrap());
        path.files.iter().for_each(|file| links::unlink(t, parent, file.name(&key), file.inode));
        for visible in path.entry.visible(&key.name, path.directory.is_some()).files {
            let file = path.files.iter_mut().find(|file| file.dot == visible.version.dot).unwrap();
            links::link(t, parent, &visible.name, file.inode);
            file.conflict_name = visible.is_conflict.then_some(visible.name);
        }
        t.path_table_mut().put_path_row(&key, &path);
    }
    crate::op::usage::settle(t);
}

/// Makes `f` in a directory, with a conflict file. Returns the winner, the loser and the loser's name.
fn conflict(world: &mut World, directory: InodeId) -> (InodeId, InodeId, String) {
    let winner = world.make(directory, "f", FileKind::File);
    supersede(world, winner);
    let loser = world.make(directory, "f", FileKind::File);
    world.attr(write(winner));
    materialize(world);
    assert_eq!(world.lookup(directory, "f").unwrap().inode, winner);
    let row = world.state.path_table().path_row(&world.state.path_table().path_of(loser).unwrap());
    let name = row.held_by(loser).unwrap().conflict_name.clone().unwrap();
    (winner, loser, String::from_utf8(name.as_bytes().to_vec()).unwrap())
}

#[test]
fn plain_cell_has_no_map() {
    let mut world = World::of(CELL);
    world.make(ROOT, "f.conflict-c1e1n1", FileKind::File);
    assert!(world.rows().0.keys().all(|key| !key.starts_with(b"Me") && key != keys::KNOWN));
}

#[test]
fn edits_make_versions_and_attributes_do_not() {
    let mut world = member();
    let file = world.make(ROOT, "f", FileKind::File);
    let created = row(&world, "f").files[0].dot;
    world.attr(set(file, SetAttr { mode: Some(0o600), ..SetAttr::default() }));
    let entry = row(&world, "f").entry;
    assert_eq!(entry.attributes(entry.version(created).unwrap()).mode, 0o600);
    world.attr(write(file));
    assert!(row(&world, "f").entry.version(created).is_none());
    world.done(World::unlink(ROOT, "f"));
    assert_eq!(world.state.path_table().tombstone_paths(None, 9), [path("f")]);

    // A file that this member has removed stays removed.
    let known = world.state.path_table().known_vector();
    assert_eq!(world.attr(write(file)).nlink, 0);
    assert_eq!(world.state.path_table().known_vector(), known);
}

#[test]
fn access_times_make_no_change() {
    let mut world = member();
    let (directory, atime) = (world.make(ROOT, "d", FileKind::Directory), TimeNs::from_raw(99));
    let file = world.make(directory, "f", FileKind::File);
    let known = world.state.path_table().known_vector();
    for inode in [directory, file] {
        let previous = world.state.namespace().attributes(inode).unwrap().atime;
        world.done(AttrCommand::SetAccessTime { inode, previous, atime });
        world.attr(set(inode, SetAttr { atime: Some(SetTime::Now), ..SetAttr::default() }));
    }
    assert_eq!(world.state.path_table().known_vector(), known);
}

#[test]
fn only_a_grant_of_committed_data_makes_a_version() {
    let mut world = member();
    let file = world.make(ROOT, "f", FileKind::File);
    let created = row(&world, "f");
    let grant = world.grant(file, 0);
    assert_eq!(row(&world, "f"), created);
    world.attr(world.commit(file, 9000, 0, &grant, true));
    let committed = row(&world, "f");
    assert_ne!(committed.files, created.files);
    world.grant(file, 0);
    assert_ne!(row(&world, "f").files, committed.files);
}

#[test]
fn restrictions_change_nothing() {
    let mut world = member();
    let (_, loser, name) = conflict(&mut world, ROOT);
    let reserved = "g.conflict-c1e1n1";
    let link = NameCommand::Link { inode: loser, new_parent: ROOT, new_name: World::name("g") };
    world.refused(FsError::NotPermitted, link);
    world.refused(FsError::Invalid, World::create(ROOT, reserved, FileKind::Directory));
    world.refused(FsError::Invalid, rename((ROOT, "f"), (ROOT, reserved), RenameMode::Replace));
    world.refused(FsError::Invalid, rename((ROOT, &name), (ROOT, "f"), RenameMode::Exchange));
    world.done(set_xattr(loser, "user.a", XATTR_BYTES_MAX / 2));
    world.done(set_xattr(loser, "user.a", XATTR_BYTES_MAX / 2));
    world.refused(FsError::NoSpace, set_xattr(loser, "user.b", XATTR_BYTES_MAX / 2));
    world.make(ROOT, "g.conflict-notes", FileKind::File);
}

#[test]
fn rename_in_an_older_format_moves_a_tree_up_to_the_limit() {
    let mut world = member_of_format(FormatVersion::CELLS);
    let top = world.make(ROOT, "a", FileKind::Directory);
    let inner = world.make(top, "d", FileKind::Directory);
    for number in 1..RENAMED_ENTRIES_MAX {
        world.make(inner, &number.to_string(), FileKind::File);
    }
    world.done(rename((ROOT, "a"), (ROOT, "b"), RenameMode::Replace));
    assert!(row(&world, "a/d/7").entry.is_tombstone());
    assert_eq!(row(&world, "b/d/7").files[0].inode, world.lookup(inner, "7").unwrap().inode);
    assert_eq!(check(&world.state), []);
    world.make(top, "more", FileKind::File);
    world.make(ROOT, "f", FileKind::File);
    world.refused(FsError::CrossDevice, rename((ROOT, "b"), (ROOT, "a"), RenameMode::Replace));
    world.refused(FsError::CrossDevice, rename((ROOT, "f"), (ROOT, "b"), RenameMode::Exchange));
}

#[test]
fn conflict_files_change_alone() {
    let mut world = member();
    let directory = world.make(ROOT, "a", FileKind::Directory);
    let (winner, loser, name) = conflict(&mut world, directory);
    let won = row(&world, "a/f").held_by(winner).cloned();
    world.attr(write(loser));
    assert_eq!(row(&world, "a/f").held_by(winner).cloned(), won);
    assert_eq!(world.state.path_table().paths_to_materialize(None, 9), []);
    assert_eq!(world.state.path_table().conflict_paths(None, 9), [path("a/f")]);

    world.done(World::unlink(directory, "f"));
    assert_eq!(world.lookup(directory, &name).unwrap().inode, loser);
    assert_eq!(world.state.path_table().paths_to_materialize(None, 9), [path("a/f")]);
    world.done(rename((directory, &name), (directory, "f"), RenameMode::Replace));
    assert_eq!(world.state.path_table().paths_to_materialize(None, 9), []);
    assert_eq!(world.state.path_table().shared_counts(), SharedCounts::default());
    assert_eq!(check(&world.state), []);
}

#[test]
fn moved_conflict_keeps_its_winner() {
    let mut world = member();
    let directory = world.make(ROOT, "a", FileKind::Directory);
    let (winner, ..) = conflict(&mut world, directory);
    world.done(rename((ROOT, "a"), (ROOT, "b"), RenameMode::Replace));
    materialize(&mut world);
    assert_eq!(world.lookup(directory, "f").unwrap().inode, winner);
    assert_eq!(world.state.path_table().conflict_paths(None, 9), [path("b/f")]);
}

#[test]
fn deferred_write_recreates_the_directories_of_a_displaced_file() {
    let mut world = member();
    let outer = world.make(ROOT, "a", FileKind::Directory);
    let inner = world.make(outer, "b", FileKind::Directory);
    world.attr(set(inner, SetAttr { mode: Some(0o710), ..SetAttr::default() }));
    let file = world.make(inner, "f", FileKind::File);
    for inode in [file, inner, outer] {
        supersede(&mut world, inode);
    }
    for collected in ["a/b/f", "a/b", "a"] {
        world.state.tables.path_table_mut().put_path_row(&path(collected), &PathRow::default());
    }
    let rival = world.make(ROOT, "a", FileKind::File);
    assert_eq!(world.attr(set(file, SetAttr { mode: Some(0o600), ..SetAttr::default() })).nlink, 0);

    let late = DeferredChange::new(write(file), TimeNs::from_raw(1), Some(0)).unwrap();
    assert_eq!(world.attr(late).nlink, 1);
    assert_eq!(check(&world.state), []);
    materialize(&mut world);
    let inner = world.lookup(world.lookup(ROOT, "a").unwrap().inode, "b").unwrap();
    assert_eq!((inner.mode, inner.uid), (0o710, 1));
    assert_eq!(world.lookup(inner.inode, "f").map(|it| (it.inode, it.size)), Ok((file, 1)));
    assert!(is_conflict_name(row(&world, "a").held_by(rival).unwrap().name(&path("a")).as_bytes()));
    world.done(RepairCommand::ReapOrphans { inodes: vec![file] });
    assert_eq!(check(&world.state), []);
}

#[test]
fn displaced_file_with_a_lease_outlasts_reaping_until_its_commit() {
    let mut world = member();
    let (file, idle) = (world.make(ROOT, "f", FileKind::File), world.make(ROOT, "g", FileKind::File));
    let grant = world.grant(file, 0);
    supersede(&mut world, file);
    supersede(&mut world, idle);
    world.done(RepairCommand::ReapOrphans { inodes: vec![file, idle] });
    assert_eq!(world.state.namespace().attributes(idle), Err(FsError::NotFound));
    assert_eq!(world.attr(world.commit(file, 9000, 0, &grant, true)).nlink, 1);
    assert_eq!(check(&world.state), []);
}

#[test]
fn only_displaced_files_from_before_an_election_may_have_unknown_writers() {
    let mut world = member();
    let [old, deleted] = ["f", "g"].map(|name| world.make(ROOT, name, FileKind::File));
    let horizon = world.state.path_table().inode_horizon();
    let new = world.make(ROOT, "h", FileKind::File);
    supersede(&mut world, old);
    supersede(&mut world, new);
    world.done(World::unlink(ROOT, "g"));
    assert_eq!(
        [old, deleted, new].map(|it| world.state.path_table().is_displaced_below(it, horizon)),
        [true, false, false]
    );
}

#[test]
fn directory_without_a_version_outlasts_a_local_removal_of_its_last_child() {
    let mut world = member();
    let directory = world.make(ROOT, "a", FileKind::Directory);
    world.make(directory, "f", FileKind::File);
    let (mut implicit, dot) = (row(&world, "a"), world.state.tables.path_table_mut().next_change().dot);
    implicit.entry.remove_directory(dot);
    world.state.tables.path_table_mut().put_path_row(&path("a"), &implicit);
    world.done(World::unlink(directory, "f"));
    assert!(row(&world, "a").entry.has_directory());
}

#[test]
fn attributes_of_the_root_transfer_to_another_object() {
    let mut world = member();
    let other = world.make(ROOT, "d", FileKind::Directory);
    world.done(set_xattr(other, "user.old", 1));
    world.done(set_xattr(ROOT, "user.new", 2));
    let wanted =
        world.state.path_table().path_row(&shared::root_key()).entry.directory_attributes().cloned().unwrap();
    let t = &mut world.state.tables;
    apply_attributes(t, other, &wanted);
    assert_eq!(attributes_of(t, other, &t.inode(other).unwrap()), wanted);
    crate::op::end_entry(&mut world.state.tables);
    assert_eq!(check(&world.state), []);
}

#[test]
fn check_finds_a_map_that_disagrees_with_the_tree() {
    let damages: [fn(&mut World, InodeId); 4] = [
        |world, _| world.state.tables.path_table_mut().put_path_row(&path("f"), &PathRow::default()),
        |world, file| world.state.tables.rows.delete(&keys::binding(file)),
        |world, _| world.state.tables.rows.delete(keys::KNOWN),
        |world, file| world.state.tables.path_table_mut().displace(file, &path("f")),
    ];
    for damage in damages {
        let mut world = member();
        let file = world.make(ROOT, "f", FileKind::File);
        damage(&mut world, file);
        assert_ne!(check(&world.state), []);
    }
}
