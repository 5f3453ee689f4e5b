//! Tests that no command makes a chunk dependent on one region while the cluster is protected.

use mooseng_types::{
    ChunkIndex, FileKind, FormatVersion, FsError, InodeId, Region, RegionLayout, RegionState, ServerId,
};

use crate::command::{ClusterCommand, ContentCommand, RegionCommand, RepairCommand};
use crate::layout::{Layout, Stripe};
use crate::reply::{Reply, WriteGrant};
use crate::server::ServerPlace;
use crate::testing::World;

pub(super) fn ids(raw: &[u32]) -> Vec<ServerId> {
    raw.iter().copied().map(ServerId::from_raw).collect()
}

/// Returns a protected cluster and a file. Servers 1 and 2 are in region a, 3 and 4 in b, 5 in c, and 6 in none.
pub(super) fn stretched() -> (World, InodeId) {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::REGIONS });
    for (number, region) in (1..).zip(["a", "a", "b", "b", "c", ""]) {
        let place = Some(ServerPlace { region: region.into(), ..ServerPlace::default() });
        let (name, address) = (String::new(), format!("s{number}:1"));
        world.run(ClusterCommand::RegisterServer { uuid: [number; 16], name, address, place });
    }
    let regions = ["a", "b", "c"].map(|name| Region { name: name.into(), holds_data: true }).into();
    let layout = RegionLayout { regions, ..RegionLayout::default() };
    world.done(RegionCommand::Configure { generation: 0, layout });
    enter(&mut world, RegionState::Protected);
    let file = world.make(InodeId::ROOT, "f", FileKind::File);
    (world, file)
}

fn enter(world: &mut World, state: RegionState) {
    world.done(RegionCommand::SetState { generation: world.state.regions().generation, state });
}

pub(super) fn grant(world: &World, inode: InodeId, candidates: &[u32], failed: &[u32]) -> ContentCommand {
    ContentCommand::GrantWrite {
        session: world.session,
        inode,
        index: ChunkIndex::from_raw(0),
        candidates: ids(candidates),
        failed: ids(failed),
        up: ids(&[1, 2, 3, 4, 5, 6]),
        nothing_written: !candidates.is_empty(),
        renew: false,
    }
}

fn written(world: &mut World, file: InodeId, servers: &[u32]) -> WriteGrant {
    let first = world.granted(grant(world, file, servers, &[]));
    world.attr(world.commit(file, 10, 0, &first, true));
    first
}

#[test]
fn new_chunk_waits_for_a_second_region() {
    let (mut world, file) = stretched();
    for servers in [&[1][..], &[1, 2], &[1, 6]] {
        world.refused(FsError::LeaseHeld, grant(&world, file, servers, &[]));
    }
    assert_eq!(world.granted(grant(&world, file, &[1, 3], &[])).servers, ids(&[1, 3]));
    let kept = world.granted(grant(&world, file, &[1, 2], &[3]));
    assert_eq!((kept.fresh, kept.servers), (false, ids(&[1, 3])));
    let replaced = world.granted(grant(&world, file, &[1, 5], &[3]));
    assert_eq!((replaced.fresh, replaced.servers), (true, ids(&[1, 5])));
}

#[test]
fn chain_shrinks_to_one_region_only_without_the_lost_one() {
    let (mut world, file) = stretched();
    written(&mut world, file, &[1, 2, 3]);
    assert_eq!(world.granted(grant(&world, file, &[], &[3])).servers, ids(&[1, 2, 3]));
    assert_eq!(world.granted(grant(&world, file, &[], &[2])).servers, ids(&[1, 3]));
    enter(&mut world, RegionState::Degraded { region: "b".into(), by_operator: false });
    assert_eq!(world.granted(grant(&world, file, &[], &[1])).servers, ids(&[1, 3]));
    assert_eq!(world.granted(grant(&world, file, &[], &[3])).servers, ids(&[1]));
}

#[test]
fn exposing_a_chunk_voids_the_end_of_a_recovery() {
    let (mut world, file) = stretched();
    written(&mut world, file, &[1, 3]);
    enter(&mut world, RegionState::Recovering);
    let generation = world.state.regions().generation;
    assert_eq!(world.granted(grant(&world, file, &[], &[3])).servers, ids(&[1]));
    world.refused(FsError::Stale, RegionCommand::SetState { generation, state: RegionState::Protected });
}

#[test]
fn repair_keeps_two_regions() {
    let (mut world, file) = stretched();
    let WriteGrant { chunk, version, .. } = written(&mut world, file, &[1, 2, 3]);
    let server = ServerId::from_raw;
    world.refused(FsError::NotPermitted, RepairCommand::RemoveReplica { chunk, server: server(3) });
    world.done(RepairCommand::RemoveReplica { chunk, server: server(2) });

    world.done(RepairCommand::BeginSettle { chunk, granted: version });
    let version = version.next();
    let reshape = |servers| RepairCommand::Reshape {
        chunk,
        version,
        layout: Layout::Striped(Stripe::new(2, 1, ids(servers)).unwrap()),
    };
    world.refused(FsError::NotPermitted, reshape(&[1, 2, 3]));
    world.done(reshape(&[1, 3, 5]));
    let move_to = |to| RepairCommand::MovePart { chunk, version, index: 3, server: server(to) };
    world.refused(FsError::NotPermitted, move_to(4));
    world.refused(FsError::LeaseHeld, grant(&world, file, &[3, 4], &[]));
    enter(&mut world, RegionState::Recovering);
    assert_eq!(world.run(move_to(4)), Reply::Done);
}

#[test]
fn goals_are_widened_to_survive_a_region() {
    let (world, _) = stretched();
    for (goal, applied) in [("ssd", "ssd,*"), ("3", "3"), ("@4+2", "@4+2"), ("@8+3", "4")] {
        assert_eq!(world.state.goals().across_regions(goal.parse().unwrap()).to_string(), applied);
        assert_eq!(World::new().state.goals().across_regions(goal.parse().unwrap()).to_string(), goal);
    }
}
