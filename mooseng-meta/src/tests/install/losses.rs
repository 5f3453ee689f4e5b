//! Rounds that omit files, and replacements for lost chunks.

use mooseng_types::{CellId, ChunkIndex, FormatVersion, InodeId, ServerId};

use super::pair::{MIRROR, PRIMARY, Pair, assert_clean, find, reap, restart, tree, write};
use super::{FILE, ROOT, chunks, rename};
use crate::command::ClusterCommand;
use crate::staged_chunks::WantedExtent;
use crate::testing::World;
use crate::{OmitCause, StageCommand, StageStep};

const FIRST: ChunkIndex = ChunkIndex::from_raw(0);

pub(super) fn upgrade(world: &mut World) {
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
}

/// Omits these files of the source from the staged round.
pub(super) fn omit(world: &mut World, source: CellId, files: &[InodeId]) {
    let mut wanted = world.state.imports().wanted_extents(source, None, usize::MAX);
    wanted.retain(|it| files.iter().any(|file| file.count() == it.inode.count()));
    let steps = wanted.iter().map(|it| StageStep::Omit(it.position(), OmitCause::Lost)).collect();
    world.done(StageCommand { source, steps });
}

fn with_file() -> (Pair, InodeId, InodeId) {
    let (mut pair, file, copy) = super::with_file();
    upgrade(&mut pair.primary);
    upgrade(&mut pair.mirror);
    (pair, file, copy)
}

fn add(pair: &mut Pair, name: &str) -> InodeId {
    let file = pair.primary.make(ROOT, name, FILE);
    write(&mut pair.primary, file, 0, 100);
    file
}

/// Runs a round, and returns the mirror's paths.
fn round_without(pair: &mut Pair, is_full: bool, files: &[InodeId]) -> String {
    let snapshot = pair.begin(is_full);
    pair.stage(4096);
    pair.fetch();
    omit(&mut pair.mirror, PRIMARY, files);
    pair.install(snapshot, 1, restart);
    reap(&mut pair.mirror);
    tree(&pair.mirror).into_keys().collect()
}

#[test]
fn omitted_file_keeps_its_older_version_while_the_others_follow() {
    for is_full in [false, true] {
        let (mut pair, file, copy) = with_file();
        let (old, base) =
            (chunks(&pair.mirror, copy), pair.mirror.state.imports().source(PRIMARY).unwrap().installed);
        write(&mut pair.primary, file, 1, 200);
        rename(&mut pair.primary, ROOT, "f", ROOT, "g");
        let [new, _] = ["new", "other"].map(|name| add(&mut pair, name));
        assert_eq!(round_without(&mut pair, is_full, &[file, new]), "/g/other");
        let source = pair.mirror.state.imports().source(PRIMARY).unwrap();
        assert_eq!((source.omitted.lost, source.installed), (2, base.filter(|_| !is_full)));
        assert!(source.is_between_cuts());

        // Neither file exists at the base or at the next cut.
        for name in ["new", "other"] {
            pair.primary.done(World::unlink(ROOT, name));
        }
        reap(&mut pair.primary);
        assert_eq!(round_without(&mut pair, false, &[file]), "/g");
        assert_eq!(
            (chunks(&pair.mirror, copy), pair.mirror.state.imports().staged_chunks(None, 9).len()),
            (old, 1)
        );

        assert_eq!(pair.round(false), 0);
        assert!(!pair.mirror.state.imports().source(PRIMARY).unwrap().is_between_cuts());
        pair.assert_equal();
    }
}

#[test]
fn omitted_file_does_not_replace_another() {
    for was_shipped in [false, true] {
        let (mut pair, _, copy) = with_file();
        let new = add(&mut pair, "tmp");
        if was_shipped {
            pair.round(false);
            write(&mut pair.primary, new, 0, 200);
        }
        rename(&mut pair.primary, ROOT, "tmp", ROOT, "f");
        assert_eq!(round_without(&mut pair, false, &[new]), if was_shipped { "/f/tmp" } else { "/f" });
        assert_eq!(find(&pair.mirror, "f"), Ok(copy));
        pair.round(false);
        pair.assert_equal();
    }
}

/// Stages a replacement and offers it to the file. Returns whether the file took it.
fn replace(world: &mut World, wanted: WantedExtent) -> bool {
    let (source, at, servers) = (world.state.cell(), wanted.position(), vec![ServerId::from_raw(1)]);
    world.done(StageCommand { source, steps: vec![StageStep::Allocate(wanted, servers.clone())] });
    let chunk = world.state.imports().staged_for(source, &wanted).unwrap().0;
    world.done(StageCommand {
        source,
        steps: vec![StageStep::Commit(at, chunk, servers), StageStep::Replace(at)],
    });
    assert_clean(world);
    world.state.imports().placed_chunk(at).unwrap().0 == chunk
}

#[test]
fn lost_chunk_is_replaced_in_either_direction_unless_it_has_changed() {
    let (mut pair, file, copy) = with_file();
    let wanted = pair.primary.state.imports().extent_to_refetch((file, FIRST)).unwrap();
    assert_eq!(pair.mirror.state.imports().replacements(&wanted, &[])[0].0.cell(), MIRROR);
    assert!(replace(&mut pair.primary, wanted));
    assert_eq!(pair.round(false), 0, "the tag stays");

    pair.mirror.state.tables.cuts_mut().void_content_tags();
    let mirrored = pair.mirror.state.imports().extent_to_refetch((copy, FIRST)).unwrap();
    assert_eq!(pair.primary.state.imports().replacements(&mirrored, &[])[0].0.cell(), PRIMARY);
    assert!(replace(&mut pair.mirror, mirrored));

    write(&mut pair.primary, file, 0, 100);
    assert!(pair.primary.state.imports().replacements(&wanted, &[]).is_empty());
    assert!(!replace(&mut pair.primary, wanted));
}

#[test]
fn lost_chunk_of_a_lapsed_writer_is_replaced_once_it_has_been_cut() {
    let (mut pair, file, _) = with_file();
    let session = pair.primary.session;
    pair.primary.grant(file, 0);
    pair.primary.done(ClusterCommand::LapseSession { session });
    assert_eq!(pair.primary.state.imports().extent_to_refetch((file, FIRST)), None);
    pair.round(false);
    let wanted = pair.primary.state.imports().extent_to_refetch((file, FIRST)).unwrap();
    assert!(!pair.mirror.state.imports().replacements(&wanted, &[]).is_empty());
    assert!(replace(&mut pair.primary, wanted));
}

#[test]
fn older_version_of_an_omitted_file_stays_out_of_the_trash() {
    let (mut pair, ..) = with_file();
    super::trash::enable(&mut pair.primary);
    let file = add(&mut pair, "edited");
    pair.round(false);
    let copy = find(&pair.mirror, "edited").unwrap();
    write(&mut pair.primary, file, 0, 200);
    pair.primary.done(World::unlink(ROOT, "edited"));
    assert_eq!(round_without(&mut pair, false, &[file]), "/f");
    assert!(pair.mirror.state.tables.trashed(copy).is_none());
    assert!(!pair.mirror.state.imports().source(PRIMARY).unwrap().is_between_cuts());
}
