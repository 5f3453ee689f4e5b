//! Tests that a command which broke an invariant would be detected.

use mooseng_types::{CellId, ChunkId, ChunkVersion, FileKind, FormatVersion, InodeId, SessionId, TimeNs};

use super::lock::byte;
use super::protection::{grant, ids, stretched};
use crate::chunk::ChunkRow;
use crate::command::{ClusterCommand, SnapshotCommand};
use crate::layout::{Layout, Stripe};
use crate::snapshot::KEY_LIMIT_DEFAULT;
use crate::state::step::Step;
use crate::tables::Tables;
use crate::testing::World;

const CHUNK: ChunkId = ChunkId::from_raw(1);
const HOLDER: SessionId = SessionId::from_raw(1);
const UNKNOWN: SessionId = SessionId::from_raw(99);

/// Returns a protected cluster in which [`CHUNK`] is committed in two regions.
fn written(release: bool) -> World {
    let (mut world, file) = stretched();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
    let grant = world.granted(grant(&world, file, &[1, 3], &[]));
    world.attr(world.commit(file, 8, 0, &grant, release));
    world
}

#[track_caller]
fn detects(mut world: World, what: &str, bug: impl FnOnce(&mut Tables)) {
    let t = &mut world.state.tables;
    let step = Step::begin(t);
    bug(t);
    let violation = step.validate(t, false).unwrap_err();
    assert!(violation.0.contains(what), "{violation}");
}

fn editing(edit: impl FnOnce(&mut Tables, &mut ChunkRow)) -> impl FnOnce(&mut Tables) {
    |t| {
        let mut row = t.chunk(CHUNK).unwrap();
        edit(t, &mut row);
        t.put_chunk(CHUNK, &row);
    }
}

#[test]
fn misused_versions_are_detected() {
    detects(written(true), "not granted", editing(|_, row| row.committed = row.granted.next()));
    detects(written(true), "fell", editing(|_, row| row.committed = ChunkVersion::from_raw(0)));
    detects(written(true), "old version", editing(|t, row| t.set_lease(CHUNK, row, Some(HOLDER))));
    detects(written(true), "would not end", editing(|_, row| row.lease = Some(HOLDER)));
}

#[test]
fn unsafe_layouts_are_detected() {
    let copies = |servers| Layout::Copies(ids(servers));
    let shards = Layout::Striped(Stripe::new(2, 1, ids(&[1, 3, 5])).unwrap());
    for (release, layout, what) in [
        (true, copies(&[]), "on no server"),
        (true, copies(&[1, 2]), "one region"),
        (false, copies(&[1, 4]), "the chain"),
        (true, shards.clone(), "the code"),
        (false, shards, "committed shards"),
    ] {
        detects(written(release), what, editing(|_, row| row.layout = layout));
    }
}

#[test]
fn loss_of_needed_bytes_is_detected() {
    detects(written(true), "its file has it", |t| t.kill_row(CHUNK, t.chunk(CHUNK).unwrap()));
    let (mut world, subscribers) = (written(true), vec![(CellId::from_raw(1), None)]);
    world.done(SnapshotCommand::Cut { subscribers, key_limit: KEY_LIMIT_DEFAULT });
    let grant = editing(|t, row| {
        row.granted = row.granted.next();
        t.set_lease(CHUNK, row, Some(HOLDER));
    });
    detects(world, "a snapshot pins it", grant);
}

#[test]
fn foreign_and_reused_ids_are_detected() {
    let foreign = CellId::from_raw(1).root();
    detects(World::new(), "another cell", |t| t.put_inode(foreign, &t.need(InodeId::ROOT).unwrap()));
    detects(written(true), "not issued", |t| t.put_chunk(ChunkId::from_raw(2), &t.chunk(CHUNK).unwrap()));
    detects(written(true), "issued again", |t| t.counters.next_chunk -= 1);
    detects(written(true), "format version", |t| t.format_version = FormatVersion::FIRST);
}

#[test]
fn conflicting_locks_are_detected() {
    detects(World::new(), "conflicting", |t| {
        let file = t.locks.files.entry(InodeId::ROOT).or_default();
        file.table.set(byte(HOLDER, 0));
        file.table.set(byte(UNKNOWN, 0));
    });
    detects(World::new(), "delegated", |t| {
        let file = t.locks.files.entry(InodeId::ROOT).or_default();
        file.table.set(byte(HOLDER, 0));
        file.delegate = Some(UNKNOWN);
    });
}

#[test]
fn refusal_that_changed_a_row_is_detected() {
    let t = &mut World::new().state.tables;
    let step = Step::begin(t);
    t.add_orphan(InodeId::ROOT);
    let violation = step.validate(t, true).unwrap_err();
    assert!(violation.0.contains("refused"), "{violation}");
}

#[test]
#[cfg_attr(debug_assertions, should_panic(expected = "left state behind"))]
fn only_debug_builds_validate_commands() {
    let mut world = World::new();
    world.state.tables.lapsed.insert(UNKNOWN, TimeNs::default());
    world.make(InodeId::ROOT, "f", FileKind::File);
}
