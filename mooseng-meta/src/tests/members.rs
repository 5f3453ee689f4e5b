//! Tests of shared directories in the cell map, and of a member's record of its peers.

use std::sync::Arc;

use mooseng_types::{CellId, FileKind, FormatVersion, FsError, InodeId};

use crate::cells::{CellPhase, MirrorSettings};
use crate::check::check;
use crate::command::{CellCommand, ClusterCommand, InstallCommand, InstallStep, MemberCommand, RoleCommand};
use crate::members::{MemberSite, NewMember};
use crate::mirror::SourceCut;
use crate::op::members::join;
use crate::state::MetaState;
use crate::store::MetaStore;
use crate::testing::World;

const ONE: CellId = CellId::from_raw(1);
const TWO: CellId = CellId::from_raw(2);
const THREE: CellId = CellId::from_raw(3);

fn world_of(cell: CellId) -> World {
    let mut world = World::of(cell);
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::CELLS });
    world
}

fn creation(regions: &[&str]) -> CellCommand {
    let sites = regions.iter().map(|it| MemberSite { region: (*it).into(), voters: vec![1] }).collect();
    let path = vec![(InodeId::ROOT, World::name("s"))];
    CellCommand::CreateShared { path, sites, settings: MirrorSettings::default(), after: CellId::ROOT }
}

fn addition(region: &str) -> CellCommand {
    let (region, settings) = (region.into(), MirrorSettings::default());
    CellCommand::AddMirror { junction: ONE, region, voters: vec![1], settings, after: CellId::ROOT }
}

fn removal(cell: CellId) -> CellCommand {
    CellCommand::Remove { cell, only_if_creating: false }
}

fn founder() -> World {
    let mut world = world_of(ONE);
    join(&mut world.state.tables, &NewMember { peers: vec![TWO, THREE], is_founder: true });
    world
}

#[test]
fn founders_are_created_activated_and_given_up_together() {
    let mut root = world_of(CellId::ROOT);
    for regions in [&["a"][..], &["a", "a"], &["a", ""], &["a", "b", "c", "d", "e", "f", "g", "h", "i"]] {
        root.refused(FsError::Invalid, creation(regions));
    }
    root.attr(creation(&["a", "b"]));
    root.refused(FsError::Stale, addition("c"));
    root.done(removal(TWO));
    assert!(root.state.cell_map().is_empty() && root.state.cell_map().was_removed(ONE));

    root.attr(creation(&["a", "b", "c"]));
    root.done(CellCommand::Activate { cell: THREE });
    let cells = root.state.cell_map().cells.values().map(|it| (it.id.raw(), it.slot, it.phase));
    assert!(cells.eq([(3, 0), (4, 1), (5, 2)].map(|(id, slot)| (id, slot, CellPhase::Active))));
    assert_eq!(check(&root.state), []);
}

#[test]
fn members_leave_one_at_a_time_and_return_in_a_new_slot() {
    let mut root = world_of(CellId::ROOT);
    root.attr(creation(&["a", "b"]));
    root.done(CellCommand::Activate { cell: ONE });
    root.done(CellCommand::BeginRemoval { cell: ONE });
    root.refused(FsError::Stale, CellCommand::BeginRemoval { cell: TWO });
    root.refused(FsError::Stale, addition("c"));
    root.done(removal(ONE));
    root.done(addition("a"));
    assert_eq!(root.state.cell_map().cells[&THREE].slot, 2);
    root.refused(FsError::InUse, removal(TWO));
    assert_eq!(check(&root.state), []);
}

#[test]
fn evicted_cell_is_never_heard_again() {
    let mut world = founder();
    let cut = SourceCut { epoch: 1, snapshot: 1, time: mooseng_types::TimeNs::default() };
    let begin = |source| InstallCommand { source, step: InstallStep::Begin { cut, base: None } };
    world.done(MemberCommand::Evict(TWO));
    world.refused(FsError::Stale, MemberCommand::Admit(TWO));
    world.refused(FsError::NotPermitted, begin(TWO));
    world.done(begin(THREE));
    world.flush();
    let reopened = MetaState::open(Arc::clone(&world.store) as Arc<dyn MetaStore>, ONE).unwrap();
    let members = reopened.members().unwrap();
    assert_eq!((&members.peers, &members.evicted), (&[THREE].into(), &[TWO].into()));
}

#[test]
fn member_with_unmerged_changes_is_not_sealed() {
    let mut world = founder();
    world.make(ONE.root(), "only here", FileKind::File);
    world.done(MemberCommand::Leave(7));
    world.done(RoleCommand::Freeze(1));
    world.refused(FsError::ReadOnly, World::create(ONE.root(), "late", FileKind::File));
    world.done(MemberCommand::Answer(7));
    assert!(!world.state.cells().cell_state().is_sealed);
    world.refused(FsError::Stale, MemberCommand::Leave(7));
    world.make(ONE.root(), "later", FileKind::File);
}
