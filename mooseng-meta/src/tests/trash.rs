//! Tests of the trash: deletion, restoration and purging.

use mooseng_types::{
    CellId, ClassId, ClassName, ClassState, FileKind, FormatVersion, FsError, Goal, InodeId, StorageClass,
    TimeNs,
};

use crate::check::check;
use crate::command::{
    ClassCommand, ClusterCommand, Command, NameCommand, PURGE_MAX, RenameMode, RepairCommand, TrashCommand,
};
use crate::reply::Reply;
use crate::store::MetaStore as _;
use crate::testing::World;
use crate::trash::{TrashEntry, trash_in_view};

const ROOT: InodeId = InodeId::ROOT;
const DIR: FileKind = FileKind::Directory;
const FILE: FileKind = FileKind::File;
/// Test entries use their index as the timestamp in ns, so nothing expires during a test.
const RETENTION_S: u32 = 60;
const ALL_ENDED: TimeNs = TimeNs::from_raw(i64::MAX);

fn keeping() -> Box<StorageClass> {
    let trash = Some("ssd".parse().unwrap());
    let class = StorageClass::new(ClassName::parse("kept").unwrap(), Goal::any(2));
    Box::new(StorageClass { trash_retention_s: RETENTION_S, trash, ..class })
}

/// Returns a fixture with the trash enabled for everything created under the root.
pub(super) fn world() -> World {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::ADMINISTRATION });
    let Reply::Class(id) = world.run(ClassCommand::Create { class: keeping() }) else { panic!("no class") };
    world.run(ClassCommand::Set { id, inodes: vec![ROOT] });
    world
}

fn restore(inode: InodeId, parent: InodeId, name: &str) -> TrashCommand {
    TrashCommand::Restore { inode, parent, name: World::name(name) }
}

fn trash(world: &mut World) -> Vec<TrashEntry> {
    world.flush();
    trash_in_view(world.store.view().into(), CellId::ROOT, InodeId::from_raw(0), 100).unwrap()
}

fn paths(world: &mut World) -> Vec<(InodeId, String)> {
    let path = |it: TrashEntry| (it.attr.inode, String::from_utf8(it.path).unwrap());
    trash(world).into_iter().map(path).collect()
}

#[test]
fn deleted_tree_is_listed_with_paths_and_restored_top_down() {
    let mut world = world();
    let dir = world.make(ROOT, "dir", DIR);
    let sub = world.make(dir, "sub", DIR);
    let file = world.make(sub, "file", FILE);
    world.done(World::unlink(sub, "file"));
    world.done(World::rmdir(dir, "sub"));
    world.done(World::rmdir(ROOT, "dir"));
    let expected = [(dir, "/dir"), (sub, "/dir/sub"), (file, "/dir/sub/file")];
    assert_eq!(paths(&mut world), expected.map(|(inode, path)| (inode, path.to_owned())));
    let deleted: Vec<bool> = trash(&mut world).iter().map(|it| it.is_parent_deleted).collect();
    assert_eq!(deleted, [false, true, true]);
    assert_eq!(check(&world.state), []);

    world.refused(FsError::NotFound, restore(file, sub, "file"));
    for (inode, parent, name) in [(dir, ROOT, "dir"), (sub, dir, "sub"), (file, sub, "file")] {
        assert_eq!(world.attr(restore(inode, parent, name)).inode, inode);
    }
    assert_eq!(world.lookup(sub, "file").unwrap().inode, file);
    assert_eq!((world.lookup(ROOT, "dir").unwrap().nlink, world.lookup(sub, "file").unwrap().nlink), (3, 1));
    assert_eq!(paths(&mut world), []);
    assert_eq!(check(&world.state), []);
}

#[test]
fn last_unlink_and_rename_replacement_move_to_trash() {
    let mut world = world();
    let file = world.make(ROOT, "one", FILE);
    world.attr(NameCommand::Link { inode: file, new_parent: ROOT, new_name: World::name("two") });
    world.done(World::unlink(ROOT, "one"));
    assert_eq!(paths(&mut world), []);
    world.make(ROOT, "other", FILE);
    world.run(NameCommand::Rename {
        parent: ROOT,
        name: World::name("other"),
        new_parent: ROOT,
        new_name: World::name("two"),
        mode: RenameMode::Replace,
    });
    assert_eq!(paths(&mut world), [(file, "/two".to_owned())]);
    world.refused(FsError::Exists, restore(file, ROOT, "two"));
    assert_eq!(world.attr(restore(file, ROOT, "one")).nlink, 1);
    assert_eq!(check(&world.state), []);
}

#[test]
fn purged_object_is_reapable_and_not_restorable() {
    let mut world = world();
    let file = world.make(ROOT, "file", FILE);
    world.done(World::unlink(ROOT, "file"));
    assert_eq!(world.run(RepairCommand::ReapOrphans { inodes: vec![file] }), Reply::Done);
    assert!(world.state.namespace().attributes(file).is_ok());
    world.refused(FsError::Invalid, TrashCommand::Purge { inodes: vec![file; PURGE_MAX + 1] });
    assert_eq!(world.run(TrashCommand::Purge { inodes: vec![file, file, ROOT] }), Reply::Changed(1));
    world.refused(FsError::NotFound, restore(file, ROOT, "file"));
    assert_eq!(check(&world.state), []);
    world.run(RepairCommand::ReapOrphans { inodes: vec![file] });
    assert_eq!(world.state.namespace().attributes(file), Err(FsError::NotFound));
    assert_eq!(check(&world.state), []);
}

#[test]
fn objects_expire_in_order() {
    let mut world = world();
    let [deferred, soon] = ["late", "soon"].map(|name| world.make(ROOT, name, FILE));
    world.done(World::unlink(ROOT, "soon"));
    world.done(World::unlink(ROOT, "late"));
    let end = trash(&mut world).iter().find(|it| it.attr.inode == soon).unwrap().end;
    assert_eq!(world.state.namespace().trash_ending_by(TimeNs::from_raw(end.raw() - 1), 9), []);
    assert_eq!(world.state.namespace().trash_ending_by(end, 9), [soon]);
    assert_eq!(world.state.namespace().trash_ending_by(ALL_ENDED, 9), [soon, deferred]);
    assert_eq!(world.state.namespace().trash_ending_by(ALL_ENDED, 1), [soon]);
}

#[test]
fn trash_goal_needs_minimum_retention() {
    let mut world = world();
    let file = world.make(ROOT, "file", FILE);
    let state = |world: &World| world.state.goals().class_in_use(file, TimeNs::from_raw(0)).unwrap().1;
    assert_eq!(state(&world), ClassState::Keep);
    world.done(World::unlink(ROOT, "file"));
    assert_eq!(state(&world), ClassState::Trash);
    let class = StorageClass { trash_retention_min_s: RETENTION_S + 1, ..*keeping() };
    world.run(ClassCommand::Change { id: ClassId::from_raw(3), class: Box::new(class) });
    assert_eq!(state(&world), ClassState::Keep);
}

#[test]
fn trash_is_absent_below_its_format_version() {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::CLASSES });
    assert_eq!(
        Command::from(ClassCommand::Create { class: keeping() }).format_version(),
        FormatVersion::ADMINISTRATION
    );
    world.refused(FsError::NotSupported, ClassCommand::Create { class: keeping() });
    let class = Box::new(StorageClass { trash_retention_s: 0, ..*keeping() });
    assert_eq!(
        Command::from(ClassCommand::Create { class: class.clone() }).format_version(),
        FormatVersion::CLASSES
    );
    assert_eq!(world.run(ClassCommand::Create { class }), Reply::Class(ClassId::from_raw(3)));
    world.refused(FsError::NotSupported, ClassCommand::Change { id: ClassId::from_raw(3), class: keeping() });
    let file = world.make(ROOT, "file", FILE);
    world.done(World::unlink(ROOT, "file"));
    assert!(world.state.namespace().is_orphan(file));
}
