//! Changes that other clients make between the steps of a restore.

use super::*;
use crate::tree_job::{FrameKind, Phase};

/// Starts a restore, and advances it until it is in this state.
fn restore_until(world: &mut World, (top, source): (InodeId, InodeId), is_there: fn(&Job) -> bool) -> u64 {
    let (safety, _) = snapshot(world, top);
    let token = start(world, 0, top, Task::Restore { source, safety });
    while !is_there(world.state.trees().job(token).unwrap()) {
        assert_eq!(world.state.trees().job(token).unwrap().outcome(), None);
        world.run(TreeCommand::AdvanceJob(token));
    }
    token
}

#[test]
fn staged_file_yields_to_one_that_has_taken_its_name() {
    let world = &mut pair().primary;
    let top = large_tree(world);
    let (_, source) = snapshot(world, top);
    world.done(World::unlink(top, "image"));
    let is_staging = |job: &Job| job.stack.iter().any(|it| matches!(it.kind, FrameKind::File { .. }));
    let token = restore_until(world, (top, source), is_staging);
    let newer = world.make(top, "image", FILE);
    assert_eq!(complete(world, token).left, 1);
    assert_eq!((find(world, "top/image"), names(world, top), trashed(world)), (Ok(newer), 7, 1));
}

#[test]
fn trash_keeps_what_is_written_to_a_replaced_or_pruned_file() {
    let world = &mut pair().primary;
    let top = world.make(ROOT, "top", DIR);
    let replaced = world.make(top, "replaced", FILE);
    let (_, source) = snapshot(world, top);
    write(world, replaced, 0, 5);
    let added = world.make(top, "added", FILE);
    restore(world, top, source);
    for inode in [replaced, added] {
        write(world, inode, 0, 9);
        assert!(world.state.tables.trashed(inode).is_some());
    }
    assert_eq!((names(world, top), trashed(world)), (1, 2));
}

#[test]
fn restore_fails_if_a_directory_is_renamed_while_it_is_pruned() {
    let world = &mut pair().primary;
    let top = world.make(ROOT, "top", DIR);
    let directory = world.make(top, "a", DIR);
    let (_, source) = snapshot(world, top);
    (0..900).for_each(|number| _ = world.make(directory, &number.to_string(), FILE));
    let token = restore_until(world, (top, source), |job| job.phase == Phase::Prune && job.stack.len() > 1);
    rename(world, (top, "a"), (top, "b"));
    assert_eq!(complete(world, token).outcome(), Some(Outcome::Failed));
}
