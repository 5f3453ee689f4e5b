//! Tests of what lets a restore find a file's own bytes: immutable shared chunks, successors and the deletion guard.

use mooseng_types::{ChunkId, ChunkIndex, FileKind, FormatVersion, InodeId, ServerId};

use super::pair::{PRIMARY, Pair, assert_clean, reap, write};
use super::trees::{create, enable};
use crate::command::{ClusterCommand, ContentCommand, TreeCommand};
use crate::testing::World;
use crate::tree_snapshot::Origin;
use crate::{ChunkRow, Membership, ShareChunks};

const FIRST: ChunkIndex = ChunkIndex::from_raw(0);
const LENGTH: u64 = 9000;

fn servers() -> Vec<ServerId> {
    vec![ServerId::from_raw(1)]
}

/// Returns a world with the files `a` and `b`, which share a chunk.
fn with_clone(level: FormatVersion) -> (World, [InodeId; 2]) {
    let mut world = Pair::new().primary;
    enable(&mut world);
    if level > FormatVersion::RESILIENCE {
        world.done(ClusterCommand::RaiseLevel { level });
    }
    let [a, b] = ["a", "b"].map(|name| world.make(PRIMARY.root(), name, FileKind::File));
    write(&mut world, a, 0, LENGTH);
    world.attr(ContentCommand::Share(ShareChunks { from: (a, FIRST), to: (b, FIRST), length: LENGTH }));
    (world, [a, b])
}

fn remove(world: &mut World, name: &str) {
    world.done(World::unlink(PRIMARY.root(), name));
    reap(world);
}

fn placed(world: &World, file: InodeId) -> (ChunkId, ChunkRow) {
    world.state.tables.chunk_at(file, FIRST).unwrap()
}

/// Returns a world in which `a` has a patch over a chunk that nothing else holds.
fn with_mergeable_patch() -> (World, InodeId) {
    let (mut world, [a, _]) = with_clone(FormatVersion::INTEGRITY);
    write(&mut world, a, 0, LENGTH);
    remove(&mut world, "b");
    (world, a)
}

fn merge(world: &mut World, file: InodeId, is_complete: bool) {
    world.done(TreeCommand::BeginMerge((file, FIRST), servers()));
    let chunk = world.state.shared_chunks().pending_copy((file, FIRST)).unwrap().0.chunk;
    world.done(TreeCommand::EndCopy((file, FIRST), chunk, is_complete));
    assert_clean(world);
}

#[test]
fn last_holder_does_not_write_into_a_chunk_that_was_shared() {
    for (level, is_in_place) in [(FormatVersion::RESILIENCE, true), (FormatVersion::INTEGRITY, false)] {
        let (mut world, [_, b]) = with_clone(level);
        let (shared, _) = placed(&world, b);
        remove(&mut world, "a");
        write(&mut world, b, 0, LENGTH);
        assert_eq!(placed(&world, b).0 == shared, is_in_place, "{level}");
        assert_clean(&world);
    }
}

#[test]
fn restored_patch_follows_only_a_merge_from_after_its_backup() {
    let ((mut lost, file), (mut restored, _)) = (with_mergeable_patch(), with_mergeable_patch());
    let (patch, row) = placed(&lost, file);
    [&mut lost, &mut restored].into_iter().for_each(|world| merge(world, file, false));
    let leftover = lost.state.tables.shared_chunks().last_merge(patch).unwrap();
    merge(&mut lost, file, true);
    let (merged, merged_row) = placed(&lost, file);

    restored.state.restore_backup(9, Membership { epoch: 1, members: Vec::new() });
    let (successor, versions) = restored.state.shared_chunks().lost_merge(patch, &row).unwrap();
    assert_eq!(
        (successor, versions.contains(&merged_row.committed), versions.contains(&leftover)),
        (merged, true, false)
    );
    restored.done(TreeCommand::FollowMerge(patch, servers()));
    assert_eq!((placed(&restored, file).0, restored.state.timelines().is_changed_file(file)), (merged, true));
    assert_clean(&restored);
}

#[test]
fn restored_chunk_is_not_shared_before_the_confirmation() {
    let (mut world, file) = with_mergeable_patch();
    let to = (world.make(PRIMARY.root(), "copy", FileKind::File), FIRST);
    world.state.restore_backup(9, Membership { epoch: 1, members: Vec::new() });
    let share = ContentCommand::Share(ShareChunks { from: (file, FIRST), to, length: LENGTH });
    world.refused(mooseng_types::FsError::NotSupported, share);
}

#[test]
fn snapshot_after_a_restore_has_no_inode_number_of_a_lost_one() {
    let ((lost, file), (mut restored, _)) = (with_mergeable_patch(), with_mergeable_patch());
    restored.state.restore_backup(9, Membership { epoch: 1, members: Vec::new() });
    let [old, new] = [lost, restored].map(|mut world| {
        world.done(create(PRIMARY.root(), "s", Origin::Manual));
        assert_clean(&world);
        let snapshots_dir = world.state.trees().snapshot_directory(PRIMARY.root(), false).unwrap().inode;
        [snapshots_dir, world.state.trees().tree_snapshots()[&1].shown(file).unwrap()]
    });
    assert!(old.iter().all(|inode| !new.contains(inode)), "{old:?} and {new:?}");
}

#[test]
fn holders_are_listed_in_pages() {
    let (world, files) = with_clone(FormatVersion::INTEGRITY);
    let (chunk, _) = placed(&world, files[0]);
    let (first, cursor) = world.state.shared_chunks().holders_of(chunk, &[], 1);
    let (rest, end) = world.state.shared_chunks().holders_of(chunk, &cursor, 5);
    assert_eq!(([first, rest].concat(), end), (files.to_vec(), Vec::new()));
}

#[test]
fn holders_include_every_snapshot_that_shows_the_chunk() {
    let (mut world, _) = with_clone(FormatVersion::INTEGRITY);
    let file = world.make(PRIMARY.root(), "own", FileKind::File);
    let elsewhere = world.make(PRIMARY.root(), "elsewhere", FileKind::Directory);
    let snapshot = |world: &mut World, name| {
        world.done(create(elsewhere, name, Origin::Manual));
        world.done(create(PRIMARY.root(), name, Origin::Manual));
        world.state.trees().tree_snapshots().values().next_back().unwrap().shown(file).unwrap()
    };
    snapshot(&mut world, "empty");
    write(&mut world, file, 0, LENGTH);
    let ((base, _), [first, second]) = (placed(&world, file), ["1", "2"].map(|it| snapshot(&mut world, it)));
    assert_eq!(world.state.shared_chunks().holders_of(base, &[], 9).0, [file, second, first]);
    assert_eq!(world.state.shared_chunks().dependent_versions(file), [second, first]);

    write(&mut world, file, 0, LENGTH);
    let ((patch, _), third) = (placed(&world, file), snapshot(&mut world, "3"));
    assert_eq!(world.state.shared_chunks().holders_of(base, &[], 9).0, [file, third, second, first]);
    assert_eq!(world.state.shared_chunks().holders_of(patch, &[], 9).0, [file, third]);
    assert_eq!(world.state.shared_chunks().dependent_versions(file), [third]);
}

#[test]
fn chunk_that_is_still_needed_is_not_deleted() {
    let (mut world, file) = with_mergeable_patch();
    let (patch, row) = placed(&world, file);
    for chunk in [row.below.unwrap().chunk, patch] {
        let row = world.state.chunk(chunk).unwrap();
        world.state.tables.kill_row(chunk, row.clone());
        crate::op::end_entry(&mut world.state.tables);
        assert_eq!((world.state.chunk(chunk), world.state.chunk_table().is_dead(chunk)), (Some(row), false));
        assert_eq!(world.state.chunk_table().spared_chunk(), Some(chunk));
    }
}
