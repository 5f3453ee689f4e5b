//! Tests of unnamed files, whiteouts, access times and the recorded directory of a file.

use mooseng_types::{Attributes, FileKind, FormatVersion, FsError, InodeFlags, InodeId, TimeNs};

use crate::check::check;
use crate::command::{AttrCommand, ClusterCommand, Command, Entry, NameCommand, RepairCommand};
use crate::testing::World;

const ROOT: InodeId = InodeId::ROOT;

fn world() -> World {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::POSIX });
    world
}

fn assert_clean(world: &World) {
    assert_eq!(check(&world.state), []);
}

fn unnamed(is_linkable: bool) -> NameCommand {
    NameCommand::CreateUnnamed { parent: ROOT, mode: 0o600, umasked: 0o22, uid: 1, gid: 2, is_linkable }
}

fn link(inode: InodeId, new_parent: InodeId, name: &str) -> NameCommand {
    NameCommand::Link { inode, new_parent, new_name: World::name(name) }
}

fn whiteout(from: &str, new_parent: InodeId, to: &str, no_replace: bool) -> NameCommand {
    let (name, new_name) = (World::name(from), World::name(to));
    NameCommand::Whiteout { parent: ROOT, name, new_parent, new_name, no_replace, uid: 5, gid: 6 }
}

#[test]
fn commands_need_format_version_16_and_keep_their_bytes() {
    let [previous, atime] = [3, 4].map(TimeNs::from_raw);
    let read = AttrCommand::SetAccessTime { inode: ROOT, previous, atime };
    let samples: [(Command, &[u8]); 3] = [
        (unnamed(true).into(), &[140, 1, 0x80, 3, 0o22, 1, 2, 1]),
        (whiteout("a", ROOT, "b", true).into(), &[141, 1, 1, b'a', 1, 1, b'b', 1, 5, 6]),
        (read.into(), &[142, 1, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]),
    ];
    for (command, bytes) in samples {
        assert_eq!(command.format_version(), FormatVersion::POSIX);
        let entry = Entry { stamp: TimeNs::default(), request: None, command };
        assert_eq!(entry.encode()[10..], *bytes);
    }
}

#[test]
fn unnamed_file_is_linked_at_most_once() {
    let mut world = world();
    let root = world.state.namespace().attributes(ROOT);
    let [linkable, exclusive, unused] = [true, false, true].map(|may| world.attr(unnamed(may)).inode);
    assert_eq!(
        (world.state.namespace().attributes(ROOT), world.state.namespace().orphans(9)),
        (root, vec![linkable, exclusive, unused])
    );
    assert_clean(&world);
    world.refused(FsError::NotFound, link(exclusive, ROOT, "name"));
    let linked = world.attr(link(linkable, ROOT, "name"));
    assert_eq!((linked.nlink, linked.mode, linked.flags()), (1, 0o600, InodeFlags::NONE));
    world.done(RepairCommand::ReapOrphans { inodes: vec![linkable, exclusive, unused] });
    assert_eq!((world.lookup(ROOT, "name"), world.state.totals().inodes), (Ok(linked), 2));
    world.done(World::unlink(ROOT, "name"));
    world.refused(FsError::NotFound, link(linkable, ROOT, "name"));
    assert_clean(&world);
}

#[test]
fn linked_file_leaves_no_orphan_row_in_store() {
    let mut world = world();
    let file = world.attr(unnamed(true)).inode;
    world.flush();
    world.attr(link(file, ROOT, "name"));
    world.done(World::unlink(ROOT, "name"));
    world.done(RepairCommand::ReapOrphans { inodes: vec![file] });
    assert_eq!(world.state.namespace().orphans(9), []);
    assert_clean(&world);
}

#[test]
fn whiteout_appears_only_if_name_moves() {
    let mut world = world();
    let [file, _] = ["a", "b"].map(|name| world.make(ROOT, name, FileKind::File));
    world.refused(FsError::Exists, whiteout("a", ROOT, "b", true));
    world.attr(link(file, ROOT, "same"));
    world.done(whiteout("a", ROOT, "same", false));
    assert_eq!(world.lookup(ROOT, "a").unwrap().inode, file);
    world.done(whiteout("a", ROOT, "b", false));
    let Attributes { kind, mode, rdev, uid, gid, .. } = world.lookup(ROOT, "a").unwrap();
    assert_eq!((kind, mode, rdev, uid, gid), (FileKind::CharDevice, 0, 0, 5, 6));
    assert_eq!(world.lookup(ROOT, "b").unwrap().inode, file);
    assert_clean(&world);
}

#[test]
fn read_changes_only_access_time_that_it_saw() {
    let mut world = world();
    let before = world.attr(World::create(ROOT, "file", FileKind::File));
    for (inode, ns) in [(before.inode, 100), (before.inode, 200), (InodeId::from_raw(99), 300)] {
        world.done(AttrCommand::SetAccessTime { inode, previous: before.atime, atime: TimeNs::from_raw(ns) });
    }
    assert_eq!(
        world.state.namespace().attributes(before.inode),
        Ok(before.with(|it| it.atime = TimeNs::from_raw(100)))
    );
}

#[test]
fn file_records_directory_of_its_only_name() {
    let mut world = World::new();
    let [old, directory] = [("old", FileKind::File), ("d", FileKind::Directory)]
        .map(|(name, kind)| world.make(ROOT, name, kind));
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::POSIX });
    let new = world.make(ROOT, "new", FileKind::File);
    assert_eq!([old, new].map(|file| world.state.namespace().directory_of(file)), [Ok(None), Ok(Some(ROOT))]);
    world.done(whiteout("old", directory, "old", true));
    world.attr(link(new, directory, "new"));
    world.done(World::unlink(ROOT, "new"));
    assert_eq!(
        [old, new].map(|file| world.state.namespace().directory_of(file)),
        [Ok(Some(directory)), Ok(None)]
    );
    assert_clean(&world);
}

#[test]
fn replacement_happens_whole_and_only_if_the_name_is_as_expected() {
    let mut world = world();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
    world.make(ROOT, "directory", FileKind::Directory);
    let [one, two] = [(); 2].map(|()| world.attr(unnamed(true)).inode);
    let absent = Some((InodeId::from_raw(0), 0));
    let replace = |name, expected, new: Option<InodeId>| {
        let new = new.map(|inode| (inode, "user.a".into(), "b".into()));
        NameCommand::Replace(Box::new(crate::Replacement {
            parent: ROOT,
            name: World::name(name),
            expected,
            new,
        }))
    };
    world.done(replace("f", absent, Some(one)));
    world.refused(FsError::Exists, replace("f", absent, Some(two)));
    world.refused(FsError::Exists, replace("f", Some((one, 7)), Some(two)));
    world.refused(FsError::IsDirectory, replace("directory", None, Some(two)));
    world.refused(FsError::Invalid, replace("f", None, Some(one)));
    world.done(NameCommand::RemoveAs { uid: 1, change: replace("f", Some((one, 0)), Some(two)).into() });
    assert_eq!(world.lookup(ROOT, "f").unwrap().inode, two);
    assert_eq!(world.state.namespace().getxattr(two, b"user.a").unwrap(), "b");
    world.refused(FsError::Exists, replace("f", Some((one, 0)), None));
    world.done(replace("f", Some((two, 0)), None));
    assert_eq!(world.lookup(ROOT, "f"), Err(FsError::NotFound));
    assert_clean(&world);
}
