//! Omitted files and lost chunks in a shared directory.

use mooseng_types::{ChunkIndex, FileKind};

use super::super::losses::{omit, upgrade};
use super::super::pair::{find, write};
use super::trio::id;
use super::{paths, rename, with_files};
use crate::command::RenameMode;
use crate::mirror::InboundPhase;
use crate::testing::World;

#[test]
fn omitted_file_keeps_its_older_version_and_holds_up_no_other_change() {
    let (mut trio, files) = with_files();
    trio.members.iter_mut().for_each(upgrade);
    let first = &mut trio.members[0];
    let directory = find(first, "d").unwrap();
    write(first, files[0], 2, 200);
    rename(first, "f", "moved", RenameMode::Replace);
    first.done(World::unlink(directory, "g"));
    first.make(directory, "new", FileKind::File);
    trio.run_to((1, 0), Some(InboundPhase::Staged));
    omit(&mut trio.members[1], id(0), &files[..1]);
    trio.run_to((1, 0), None);
    let found = ["d/f", "d/moved", "d/g", "d/new"].map(|path| find(&trio.members[1], path).is_ok());
    assert_eq!(found, [true, false, false, true]);
    // The source must not take the omission for a removal.
    trio.run_to((0, 1), None);
    assert_eq!(paths(&mut trio), ["", "/d", "/d/moved", "/d/new"]);
    assert!(!trio.members[1].state.imports().source(id(0)).unwrap().omitted.any());
}

#[test]
fn version_of_a_file_finds_a_lost_chunk_after_the_tags_have_changed() {
    let (mut trio, files) = with_files();
    let [source, member, _] = &mut trio.members;
    source.state.tables.cuts_mut().void_content_tags();
    let lost = member.state.imports().extent_to_refetch((files[1], ChunkIndex::from_raw(1))).unwrap();
    let version = member.state.imports().file_version(files[1]).unwrap();
    assert!(source.state.imports().replacements(&lost, &[]).is_empty());
    assert_eq!(
        source.state.imports().replacements(&lost, &version).pop(),
        source.state.imports().placed_chunk((files[0], lost.index))
    );
    write(source, files[0], 1, 100);
    assert!(source.state.imports().replacements(&lost, &version).is_empty());
}
