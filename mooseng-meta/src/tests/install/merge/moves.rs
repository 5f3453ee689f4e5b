//! Renames that take several log entries, and removals of conflicting versions.

use mooseng_types::{FileKind, FsError, InodeId};

use super::super::pair::{assert_clean, find, restart, write};
use super::trio::{Trio, id};
use super::{paths, rename, with_files};
use crate::command::{InstallCommand, InstallStep, MergeCommand, NameCommand, RenameMode, SnapshotCommand};
use crate::mirror::InboundPhase;
use crate::shared::{MOVED_PATHS_MAX, RENAMED_ENTRIES_MAX};
use crate::testing::World;

fn size(world: &World, path: &str) -> u64 {
    world.state.namespace().attributes(find(world, path).unwrap()).unwrap().size
}

/// Makes `d/NAME` in the first member, with files that are named by their numbers.
fn make_tree(trio: &mut Trio, name: &str, files: usize) -> Vec<InodeId> {
    let first = &mut trio.members[0];
    let directory = first.make(find(first, "d").unwrap(), name, FileKind::Directory);
    (0..files).map(|number| first.make(directory, &number.to_string(), FileKind::File)).collect()
}

#[test]
fn a_large_rename_takes_bounded_steps_and_survives_restarts() {
    let (mut trio, _) = with_files();
    make_tree(&mut trio, "old", RENAMED_ENTRIES_MAX + 1);
    let first = &mut trio.members[0];
    rename(first, "old", "new", RenameMode::Replace);
    assert_eq!(find(first, "d/old"), Err(FsError::NotFound));
    for step in 1..=RENAMED_ENTRIES_MAX / MOVED_PATHS_MAX {
        assert_eq!(first.state.path_table().shared_counts().tombstones, (step * MOVED_PATHS_MAX + 1) as u64);
        restart(first);
        let cut = SnapshotCommand::Cut { subscribers: vec![(id(1), None)], key_limit: u64::MAX };
        first.refused(FsError::WouldBlock, cut);
        first.done(MergeCommand::MovePaths);
    }
    assert!(!first.state.path_table().is_moving_paths());
    assert_clean(first);
}

#[test]
fn edits_that_arrive_during_a_rename_are_kept() {
    let (mut trio, _) = with_files();
    make_tree(&mut trio, "old", 6);
    trio.settle();
    for number in 0..6 {
        let second = &mut trio.members[1];
        write(second, find(second, &format!("d/old/{number}")).unwrap(), 0, 7);
    }
    trio.run_to((0, 1), Some(InboundPhase::Installing));
    let first = &mut trio.members[0];
    first.state.limit_moved_paths(2);
    rename(first, "old", "new", RenameMode::Replace);
    first.done(InstallCommand { source: id(1), step: InstallStep::Install });
    assert_clean(first);
    trio.settle();
    for number in 0..6 {
        let sizes = ["old", "new"].map(|name| size(&trio.members[2], &format!("d/{name}/{number}")));
        assert_eq!(sizes, [7, 0]);
    }
}

#[test]
fn exchanged_trees_show_no_conflict_and_move_no_chunk() {
    let (mut trio, _) = with_files();
    for (name, length) in [("a", 1), ("b", 2)] {
        for file in make_tree(&mut trio, name, 4) {
            write(&mut trio.members[0], file, 0, length);
        }
    }
    trio.settle();
    trio.transfers = (0, 0);
    let first = &mut trio.members[0];
    first.state.limit_moved_paths(1);
    rename(first, "a", "b", RenameMode::Exchange);
    while first.state.path_table().is_moving_paths() {
        assert_eq!(first.state.path_table().shared_counts().conflicts, 0);
        assert_clean(first);
        first.done(MergeCommand::MovePaths);
    }
    trio.settle();
    assert_eq!(["d/a/3", "d/b/3"].map(|path| size(&trio.members[2], path)), [2, 1]);
    assert_eq!(trio.transfers, (0, 0));
}

#[test]
fn regions_that_remove_different_versions_keep_what_they_chose() {
    for moves_aside in [false, true] {
        let (mut trio, files) = with_files();
        (0..2).for_each(|member| write(&mut trio.members[member], files[member], 0, 200));
        trio.settle();
        for (world, own) in trio.members.iter_mut().zip(files).take(2) {
            let conflict =
                world.state.path_table().conflict(&world.state.path_table().key_at(b"d/f").unwrap()).unwrap();
            let mut name = conflict.versions.into_iter().find(|it| it.2.inode != own).unwrap().1;
            if moves_aside {
                rename(world, str::from_utf8(name.as_bytes()).unwrap(), "aside", RenameMode::Replace);
                name = World::name("aside");
            }
            world.done(NameCommand::Unlink { parent: conflict.parent, name });
        }
        assert_eq!(paths(&mut trio), ["", "/d", "/d/f", "/d/f.conflict", "/d/g"]);
    }
}
