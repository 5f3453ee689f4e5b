//! Tests of the cell map, its pins, slots and seals.

use std::sync::Arc;

use mooseng_types::{CellId, FileKind, FormatVersion, FsError, InodeFlags, InodeId, TimeNs};

use crate::cells::{CELLS_MAX, Cell, CellMap, CellPhase, CellState, Junction, SLOT_SHIFT};
use crate::check::check;
use crate::codec::CodecError;
use crate::codec::v1::row::RowValue as _;
use crate::command::{CellCommand, ClusterCommand, Command, DelegatedOp, Entry, NameCommand, RenameMode};
use crate::inode::InodeRow;
use crate::membership::Membership;
use crate::state::MetaState;
use crate::store::MetaStore;
use crate::testing::World;

const ROOT: InodeId = InodeId::ROOT;
const ONE: CellId = CellId::from_raw(1);
const TWO: CellId = CellId::from_raw(2);

fn world_of(cell: CellId) -> World {
    let mut world = World::of(cell);
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::CELLS });
    world
}

fn creation(path: &[(InodeId, &str)]) -> CellCommand {
    let path = path.iter().map(|(parent, name)| (*parent, World::name(name))).collect();
    CellCommand::Create { path, region: "east".into(), voters: vec![1, 3], after: CellId::ROOT }
}

fn removal(cell: CellId) -> CellCommand {
    CellCommand::Remove { cell, only_if_creating: false }
}

fn rename(parent: InodeId, name: &str, new_parent: InodeId, new: &str, mode: RenameMode) -> NameCommand {
    NameCommand::Rename { parent, name: World::name(name), new_parent, new_name: World::name(new), mode }
}

/// Returns a root cell with cell 1 at `/a/j`, and these two directories.
fn with_junction() -> (World, InodeId, InodeId) {
    let mut world = world_of(CellId::ROOT);
    let above = world.make(ROOT, "a", FileKind::Directory);
    let junction = world.attr(creation(&[(ROOT, "a"), (above, "j")])).inode;
    (world, above, junction)
}

fn reopened(world: &mut World) -> MetaState {
    world.flush();
    MetaState::open(Arc::clone(&world.store) as Arc<dyn MetaStore>, world.state.cell()).unwrap()
}

#[test]
fn junction_is_linked_last_and_pins_end_with_the_last_cell() {
    let (mut world, above, junction) = with_junction();
    let flags = |world: &World| {
        [ROOT, above, junction].map(|inode| world.state.namespace().attributes(inode).unwrap().flags())
    };
    let (none, pinned) = (InodeFlags::NONE, InodeFlags::PINNED);
    assert_eq!((flags(&world), check(&world.state)), ([pinned; 3], Vec::new()));
    world.refused(FsError::Stale, CellCommand::SetVoters { cell: ONE, voters: vec![2] });
    world.done(CellCommand::Activate { cell: ONE });
    world.done(CellCommand::SetVoters { cell: ONE, voters: vec![2] });
    assert_eq!(flags(&world)[2], pinned | InodeFlags::JUNCTION);
    assert_eq!(world.state.namespace().attributes(junction).unwrap().rdev, 1);
    assert_eq!(world.state.cell_map().junction_of(ONE).unwrap().path(), b"/a/j");
    world.attr(creation(&[(ROOT, "a"), (above, "k")]));

    world.refused(FsError::Stale, CellCommand::Remove { cell: ONE, only_if_creating: true });
    world.done(removal(ONE));
    assert_eq!((flags(&world), check(&world.state)), ([pinned, pinned, none], Vec::new()));
    assert_eq!(&reopened(&mut world).cell_map().clone(), world.state.cell_map());
    world.done(removal(TWO));
    assert_eq!((flags(&world), check(&world.state)), ([none; 3], Vec::new()));
    assert!(
        world.state.cell_map().was_removed(TWO) && !world.state.cell_map().was_removed(CellId::from_raw(3))
    );
    world.make(junction, "file", FileKind::File);
}

#[test]
fn pinned_directories_keep_their_names() {
    let (mut world, above, junction) = with_junction();
    world.make(ROOT, "other", FileKind::Directory);
    let file = world.make(above, "file", FileKind::File);
    let rmdir = NameCommand::Rmdir { parent: above, name: World::name("j") };
    let delegated = DelegatedOp::new(rmdir.clone().into(), (junction, None), TimeNs::from_raw(1)).unwrap();
    let busy: [Command; 10] = [
        rmdir.into(),
        delegated.into(),
        rename(ROOT, "a", ROOT, "b", RenameMode::Replace).into(),
        rename(ROOT, "other", above, "j", RenameMode::Replace).into(),
        rename(ROOT, "other", above, "j", RenameMode::Exchange).into(),
        rename(ROOT, "a", ROOT, "other", RenameMode::Exchange).into(),
        rename(above, "file", junction, "file", RenameMode::Replace).into(),
        World::create(junction, "new", FileKind::File).into(),
        NameCommand::Link { inode: file, new_parent: junction, new_name: World::name("link") }.into(),
        creation(&[(ROOT, "a"), (above, "j"), (junction, "nested")]).into(),
    ];
    for command in busy {
        world.refused(FsError::InUse, command);
    }
    world.done(rename(above, "file", ROOT, "file", RenameMode::Replace));
}

#[test]
fn creation_checks_its_path_and_the_limit() {
    let (mut world, above, _) = with_junction();
    world.make(ROOT, "file", FileKind::File);
    world.refused(FsError::InUse, creation(&[(ROOT, "a"), (above, "j")]));
    world.refused(FsError::NotEmpty, creation(&[(ROOT, "a")]));
    world.refused(FsError::NotDirectory, creation(&[(ROOT, "file")]));
    world.refused(FsError::Stale, creation(&[(ROOT, "moved"), (above, "k")]));
    world.refused(FsError::Invalid, creation(&[]));
    for number in 1..CELLS_MAX {
        world.attr(creation(&[(ROOT, &number.to_string())]));
    }
    world.refused(FsError::NoSpace, creation(&[(ROOT, "more")]));
    World::new().refused(FsError::NotSupported, creation(&[(ROOT, "a")]));
}

#[test]
fn each_attempt_at_removal_is_answered_once() {
    let (mut root, ..) = with_junction();
    root.done(CellCommand::Activate { cell: ONE });
    let begin = |root: &mut World| {
        root.done(CellCommand::BeginRemoval { cell: ONE });
        let CellPhase::Removing { attempt } = root.state.cell_map().cells[&ONE].phase else { panic!() };
        attempt
    };
    let mut cell = world_of(ONE);
    let file = cell.make(ONE.root(), "file", FileKind::File);
    cell.run(World::unlink(ONE.root(), "file"));
    let first = begin(&mut root);
    cell.done(CellCommand::Seal { cell: ONE, attempt: first });
    assert!(!cell.state.cells().cell_state().is_sealed, "the unlinked file may be open");
    root.done(CellCommand::CancelRemoval { cell: ONE, attempt: first });

    cell.run(crate::command::TrashCommand::Purge { inodes: vec![file] });
    cell.done(crate::command::RepairCommand::ReapOrphans { inodes: vec![file] });
    cell.refused(FsError::Stale, CellCommand::Seal { cell: ONE, attempt: first });
    let second = begin(&mut root);
    root.refused(FsError::Stale, CellCommand::CancelRemoval { cell: ONE, attempt: first });
    cell.done(CellCommand::Seal { cell: ONE, attempt: second });
    assert!(reopened(&mut cell).cells().cell_state().is_sealed);
    cell.refused(FsError::NotFound, World::create(ONE.root(), "late", FileKind::File));
}

#[test]
fn cell_stays_within_its_slot() {
    let mut world = world_of(ONE);
    world.state.tables.cells_mut().take_slot(2);
    assert_eq!(world.make(ONE.root(), "first", FileKind::File).count(), 2 << SLOT_SHIFT);
    world.state.tables.counters.next_inode = (3 << SLOT_SHIFT) - 1;
    world.refused(FsError::NoSpace, ClusterCommand::ReserveInodes);
    world.make(ONE.root(), "last", FileKind::File);
    world.refused(FsError::NoSpace, World::create(ONE.root(), "more", FileKind::File));
}

#[test]
fn forced_recovery_skips_ids_without_declaring_them_removed() {
    let (mut world, ..) = with_junction();
    let index = world.state.applied_index() + 1;
    world.state.force_recover(index, 9, Membership { epoch: 1, members: Vec::new() });
    let map = reopened(&mut world).cell_map().clone();
    assert!(usize::from(map.next_id(CellId::ROOT).unwrap().raw()) > CELLS_MAX && !map.was_removed(TWO));
}

#[test]
fn cells_after_a_backup_count_as_removed() {
    let (mut world, ..) = with_junction();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
    world.state.restore_backup(9, Membership { epoch: 1, members: Vec::new() });
    let map = reopened(&mut world).cell_map().clone();
    let next = map.next_id(CellId::ROOT).unwrap();
    assert_eq!([CellId::ROOT, ONE, TWO, next].map(|id| map.was_removed(id)), [false, false, true, false]);
}

#[test]
fn check_finds_a_lost_pin() {
    let (mut world, above, _) = with_junction();
    let row = world.state.tables.need(above).unwrap();
    world.state.tables.put_inode(above, &InodeRow { flags: InodeFlags::NONE, ..row });
    let found: Vec<String> = check(&world.state).iter().map(ToString::to_string).collect();
    assert_eq!(found, [format!("the flags of {above} and the cell map disagree")]);
}

/// These bytes are frozen. A difference requires a new format.
#[test]
fn encodings_are_stable_and_truncation_is_detected() {
    let (mut world, ..) = with_junction();
    world.done(CellCommand::Activate { cell: ONE });
    world.done(CellCommand::BeginRemoval { cell: ONE });
    let map = world.state.cell_map();
    let state = CellState { slot: Some(3), is_sealed: true, answered_attempt: 5 };
    assert_row(&map.encode(), b"\x01\x04\x01", CellMap::decode);
    assert_row(
        &map.cells[&ONE].encode(),
        b"\x01\x01\x01\x00\x04east\x02\x01\x03\x02\x04\x00\x88\x27",
        Cell::decode,
    );
    let junction = b"\x01\x01\x02\x01a\x02\x01j\x03\x00\x01\x01\x01\x01";
    assert_row(&map.junctions[&ONE].encode(), junction, Junction::decode);
    assert_row(&state.encode(), b"\x01\x01\x03\x01\x05", CellState::decode);
    let commands: [(CellCommand, &[u8]); 7] = [
        (creation(&[(ROOT, "a")]), b"\xaa\x01\x01\x01a\x04east\x02\x01\x03\x00"),
        (CellCommand::Activate { cell: TWO }, b"\xab\x02"),
        (CellCommand::SetVoters { cell: TWO, voters: vec![7] }, b"\xac\x02\x01\x07"),
        (CellCommand::BeginRemoval { cell: TWO }, b"\xad\x02"),
        (CellCommand::CancelRemoval { cell: TWO, attempt: 9 }, b"\xae\x02\x09"),
        (removal(TWO), b"\xaf\x02\x00"),
        (CellCommand::Seal { cell: TWO, attempt: 9 }, b"\xb0\x02\x09"),
    ];
    for (command, wanted) in commands {
        let entry = Entry { stamp: TimeNs::from_raw(0), request: None, command: command.into() };
        assert_row(&entry.encode(), &[&[1, 0, 0, 0, 0, 0, 0, 0, 0, 0], wanted].concat(), Entry::decode);
    }
}

fn assert_row<T>(encoded: &[u8], wanted: &[u8], decode: fn(&[u8]) -> Result<T, CodecError>) {
    assert_eq!(encoded, wanted);
    assert!(decode(encoded).is_ok() && (0..encoded.len()).all(|length| decode(&encoded[..length]).is_err()));
}
