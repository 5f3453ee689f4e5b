//! Tests of listing and resolving conflicts.

use mooseng_types::{FileKind, FsError, InodeId};

use super::{ROOT, conflict, materialize, member, path, rename, row, supersede, write};
use crate::check::check;
use crate::command::{NameCommand, RenameMode};
use crate::conflict::Resolution;
use crate::testing::World;

fn keeping(world: &World, keep: InodeId, discard: &[InodeId]) -> NameCommand {
    let version = |inode: InodeId| (row(world, "f").held_by(inode).unwrap().dot, inode);
    let discard = discard.iter().copied().map(version).collect();
    NameCommand::Resolve(Box::new(Resolution {
        parent: ROOT,
        name: World::name("f"),
        keep: Some(version(keep)),
        discard,
    }))
}

#[test]
fn conflict_is_found_by_its_path_or_its_conflict_file() {
    let mut world = member();
    let directory = world.make(ROOT, "a", FileKind::Directory);
    let (winner, loser, name) = conflict(&mut world, directory);
    for typed in ["/a/f".to_owned(), format!("a//{name}")] {
        assert_eq!(world.state.path_table().key_at(typed.as_bytes()), Some(path("a/f")));
    }
    let found = world.state.path_table().conflict(&path("a/f")).unwrap();
    assert_eq!((&found.path[..], found.parent), (&b"/a/f"[..], directory));
    assert_eq!(found.versions.iter().map(|it| it.2.inode).collect::<Vec<_>>(), [winner, loser]);
    assert_eq!(
        (world.state.path_table().conflict(&path("a")), world.state.path_table().key_at(b"/")),
        (None, None)
    );
}

#[test]
fn regions_that_keep_different_versions_lose_neither() {
    let resolved = |keeps_winner: bool| {
        let mut world = member();
        let (winner, loser, _) = conflict(&mut world, ROOT);
        let (keep, discard) = if keeps_winner { (winner, loser) } else { (loser, winner) };
        let before = world.state.path_table().known_vector();
        world.done(keeping(&world, keep, &[discard]));
        assert_eq!(world.lookup(ROOT, "f").unwrap().inode, keep);
        assert!(world.state.namespace().is_orphan(discard));
        assert_eq!(
            (
                world.state.path_table().shared_counts().conflicts,
                world.state.path_table().paths_to_materialize(None, 9)
            ),
            (0, vec![])
        );
        assert_eq!(check(&world.state), []);
        // No other region has seen this dot, so none can have removed it.
        !before.covers(row(&world, "f").files[0].dot)
    };
    assert_eq!([true, false].map(resolved), [true, true]);
}

#[test]
fn rename_over_a_conflict_file_edits_only_that_version() {
    let mut world = member();
    let (winner, loser, name) = conflict(&mut world, ROOT);
    let (before, saved) = (row(&world, "f"), world.make(ROOT, "tmp", FileKind::File));
    world.done(rename((ROOT, "tmp"), (ROOT, &name), RenameMode::Replace));
    let after = row(&world, "f");
    assert_eq!(after.held_by(winner), before.held_by(winner));
    assert!(after.entry.version(before.held_by(loser).unwrap().dot).is_none());
    assert_eq!(after.held_by(saved).unwrap().name(&path("f")), &World::name(&name));
    assert!(
        row(&world, "tmp").entry.is_tombstone()
            && world.state.path_table().paths_to_materialize(None, 9).is_empty()
    );
    assert_eq!(check(&world.state), []);

    world.done(rename((ROOT, "f"), (ROOT, &name), RenameMode::Replace));
    materialize(&mut world);
    assert_eq!(row(&world, "f").inodes().collect::<Vec<_>>(), [winner]);
    assert_eq!(check(&world.state), []);
}

#[test]
fn changed_or_repeated_version_refuses_the_whole_resolution() {
    let mut world = member();
    let (winner, loser, _) = conflict(&mut world, ROOT);
    world.refused(FsError::Invalid, keeping(&world, loser, &[winner, loser]));
    let listed = keeping(&world, loser, &[winner]);
    world.attr(write(winner));
    world.refused(FsError::Stale, listed);
}

#[test]
fn version_that_arrives_meanwhile_stays() {
    let mut world = member();
    let late = world.make(ROOT, "f", FileKind::File);
    supersede(&mut world, late);
    let (winner, loser, _) = conflict(&mut world, ROOT);
    let listed = keeping(&world, loser, &[winner]);
    world.attr(write(late));
    materialize(&mut world);
    world.done(listed);
    materialize(&mut world);
    let mut left: Vec<InodeId> = row(&world, "f").inodes().collect();
    left.sort();
    assert_eq!(left, [late, loser]);
    assert_eq!(check(&world.state), []);
}
