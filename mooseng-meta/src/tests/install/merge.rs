//! Rounds between the members of a shared directory.

mod cost;
mod encoding;
mod losses;
mod moves;
mod seams;
mod trio;

use mooseng_types::{FileKind, FsError, InodeId};
use proptest::collection::vec;
use proptest::prelude::*;

use self::trio::{LINKS, Trio, id};
use super::histories::apply;
use super::pair::{assert_clean, find, reap, restart, write};
use crate::command::{InstallCommand, InstallStep, NameCommand, RenameMode};
use crate::mirror::{InboundPhase, StagePosition};
use crate::snapshot::{ObjectId, Record};
use crate::testing::World;

fn rename(world: &mut World, from: &str, to: &str, mode: RenameMode) {
    let (parent, name, new_name) = (find(world, "d").unwrap(), World::name(from), World::name(to));
    world.run(NameCommand::Rename { parent, name, new_parent: parent, new_name, mode });
}

/// Returns members that all have the files `d/f` of three chunks and `d/g` of one, and the inodes of `d/f`.
fn with_files() -> (Trio, [InodeId; 3]) {
    let mut trio = Trio::new();
    let first = &mut trio.members[0];
    let directory = first.make(id(0).root(), "d", FileKind::Directory);
    for (name, chunks) in [("f", 3), ("g", 1)] {
        let file = first.make(directory, name, FileKind::File);
        (0..chunks).for_each(|index| write(first, file, index, 100));
    }
    trio.settle();
    trio.transfers = (0, 0);
    let files = trio.members.each_ref().map(|world| find(world, "d/f").unwrap());
    (trio, files)
}

fn paths(trio: &mut Trio) -> Vec<String> {
    trio.settle().into_keys().map(|path| path.split("-c").next().unwrap().to_owned()).collect()
}

#[test]
fn renames_keep_inodes_and_move_no_chunk() {
    let (mut trio, files) = with_files();
    rename(&mut trio.members[0], "f", "g", RenameMode::Exchange);
    trio.run_to((1, 0), None);
    assert_eq!(find(&trio.members[1], "d/g"), Ok(files[1]));
    rename(&mut trio.members[0], "g", "h", RenameMode::Replace);
    rename(&mut trio.members[0], "f", "g", RenameMode::Replace);
    trio.run_to((1, 0), None);
    trio.run_to((2, 1), None);
    assert_eq!(trio.members.each_ref().map(|world| find(world, "d/h").unwrap()), files);
    assert_eq!(paths(&mut trio), ["", "/d", "/d/g", "/d/h"]);
    assert_eq!((trio.transfers, trio.repeated), ((0, 0), 0));
}

#[test]
fn an_edit_fetches_one_chunk_and_leaves_the_open_version_unchanged() {
    let (mut trio, files) = with_files();
    let before = trio.members[1].state.tables.chunk_at(files[1], mooseng_types::ChunkIndex::from_raw(1));
    write(&mut trio.members[0], files[0], 1, 200);
    trio.run_to((1, 0), None);
    assert_eq!(trio.transfers, (1, 2));
    let second = &mut trio.members[1];
    assert_eq!(second.state.tables.chunk_at(files[1], mooseng_types::ChunkIndex::from_raw(1)), before);
    assert_ne!(find(second, "d/f"), Ok(files[1]));

    write(second, files[1], 0, 300);
    assert_eq!(paths(&mut trio), ["", "/d", "/d/f", "/d/f.conflict", "/d/g"]);
}

#[test]
fn a_version_that_two_members_bring_at_once_is_stored_once() {
    let (mut trio, files) = with_files();
    trio.raise_format();
    write(&mut trio.members[0], files[0], 1, 200);
    trio.run_to((1, 0), None);
    trio.run_to((2, 1), Some(InboundPhase::Staged));
    trio.run_to((2, 0), None);
    let state = &trio.members[2].state;
    let wanted = state.imports().wanted_extents(id(1), None, usize::MAX);
    assert_eq!(
        Vec::from_iter(wanted.iter().map(|it| state.imports().unchanged_chunk(id(1), it).is_some())),
        [true; 3]
    );
    assert_eq!(paths(&mut trio), ["", "/d", "/d/f", "/d/g"]);
}

#[test]
fn a_write_lease_survives_the_removal_of_its_tree() {
    let (mut trio, files) = with_files();
    let grant = trio.members[1].grant(files[1], 5);
    let first = &mut trio.members[0];
    let directory = find(first, "d").unwrap();
    for command in
        [World::unlink(directory, "f"), World::unlink(directory, "g"), World::rmdir(id(0).root(), "d")]
    {
        first.done(command);
    }
    trio.run_to((1, 0), None);
    let second = &mut trio.members[1];
    assert_eq!(find(second, "d/f"), Ok(files[1]));
    second.attr(second.commit(files[1], 5 * mooseng_types::CHUNK_SIZE + 1, 5, &grant, true));
    assert_eq!(paths(&mut trio), ["", "/d", "/d/f"]);
}

#[test]
fn a_round_that_skips_a_version_is_not_acknowledged() {
    let (mut trio, files) = with_files();
    rename(&mut trio.members[0], "f", "h", RenameMode::Replace);
    let logged = |trio: &Trio| {
        let state = &trio.members[1].state;
        (state.imports().source(id(0)).unwrap().published(), state.imports().acknowledged(id(0)))
    };
    trio.run_to((1, 0), Some(InboundPhase::Installing));
    let before = logged(&trio);
    write(&mut trio.members[1], files[1], 0, 300);
    trio.run_to((1, 0), None);
    assert_eq!(find(&trio.members[1], "d/h"), Err(FsError::NotFound));
    assert_eq!(logged(&trio), before);
    assert_eq!(paths(&mut trio), ["", "/d", "/d/f", "/d/g", "/d/h"]);
    assert_eq!(trio.repeated, 1);
}

#[test]
fn records_out_of_order_and_unknown_sources_are_refused() {
    let mut trio = Trio::new();
    trio.run_to((1, 0), Some(InboundPhase::Staging));
    let second = &mut trio.members[1];
    let cut = second.state.imports().source(id(0)).unwrap().round.unwrap().cut;
    let known = Record::Known(Default::default());
    let extents = Record::Extents { object: ObjectId::ROOT, extents: Vec::new() };
    for records in [vec![extents.clone()], vec![known.clone(), extents], vec![known.clone(), known]] {
        let position = StagePosition { records: records.len() as u64, ..StagePosition::default() };
        let step = InstallStep::Stage {
            snapshot: cut.snapshot,
            records_before: 0,
            records,
            position,
            is_last: true,
        };
        second.refused(FsError::Invalid, InstallCommand { source: id(0), step });
    }
    let step = InstallStep::Begin { cut, base: None };
    second.refused(FsError::NotPermitted, InstallCommand { source: id(7), step });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_history_converges_and_becomes_idle(
        events in vec((0u8..32, 0usize..6, 0u8..21, any::<[u8; 4]>()), 0..160),
        is_raised: bool,
    ) {
        let mut trio = Trio::new();
        if is_raised {
            trio.raise_format();
        }
        trio.members[0].state.limit_moved_paths(1);
        for (event, which, kind, arguments @ [a, b, c, _]) in events {
            let (member, link, budget) = (which % 3, LINKS[which], usize::from(a % 40) + 1);
            match event {
                0..=17 => apply(&mut trio.members[member], (kind, arguments)),
                18..=27 => {
                    // Often a whole round, so that the members build on each other's versions.
                    for _ in 0..if b % 2 == 0 { 200 } else { b % 12 } {
                        if !trio.step(link, budget, c % 8 == 0) || trio.phase(link).is_none() {
                            break;
                        }
                    }
                }
                28 => reap(&mut trio.members[member]),
                29 => _ = trio.materialize(member),
                30 => trio.collect(member),
                _ => restart(&mut trio.members[member]),
            }
            assert_clean(&trio.members[member]);
        }
        let tree = trio.settle();
        for member in 0..3 {
            trio.collect(member);
            reap(&mut trio.members[member]);
            prop_assert_eq!(&trio.settle(), &tree);
        }
        for world in &trio.members {
            let state = &world.state;
            // Only a directory that exists through its children keeps its tombstone.
            let tombstones = state.path_table().tombstone_paths(None, usize::MAX);
            prop_assert!(tombstones.iter().all(|key| state.path_table().path_row(key).directory.is_some()));
            prop_assert_eq!(state.imports().staged_chunks(None, 1), []);
        }
    }
}
