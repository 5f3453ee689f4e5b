//! Tests of truncation and extension under write leases.

use super::*;

#[test]
fn extension_waits_for_other_sessions_lease() {
    let (mut world, file) = world();
    let other = world.open(2);
    world.attr(World::truncate(file, CHUNK_SIZE + 10, None));
    world.grant(file, 0);
    world.attr(World::truncate(file, CHUNK_SIZE + 20, Some(other)));
    world.grant(file, 1);
    world.refused(FsError::LeaseHeld, World::truncate(file, 3 * CHUNK_SIZE, Some(other)));
    world.refused(FsError::LeaseHeld, World::truncate(file, CHUNK_SIZE + 21, None));
    world.attr(World::truncate(file, CHUNK_SIZE + 21, Some(world.session)));
    world.attr(World::truncate(file, CHUNK_SIZE + 21, Some(other)));
    world.done(ClusterCommand::CloseSession { session: world.session });
    world.granted(World::grant_by(other, file, 1, &[]));
    assert_eq!(check(&world.state), []);
}

#[test]
fn truncate_removes_later_chunks_and_invalidates_tail() {
    let (mut world, file) = world();
    let grants: Vec<_> = (0..3).map(|index| world.grant(file, index)).collect();
    for (index, grant) in (0..).zip(&grants) {
        world.attr(world.commit(file, 3 * CHUNK_SIZE, index, grant, true));
    }
    world.attr(World::truncate(file, CHUNK_SIZE + 5, None));
    assert_eq!(world.state.chunk(grants[0].chunk).unwrap().valid_length, FULL);
    assert_eq!(world.state.chunk(grants[1].chunk).unwrap().valid_length, 5);
    assert_eq!(world.state.chunk(grants[2].chunk), None);
    world.attr(World::truncate(file, 2 * CHUNK_SIZE, None));
    assert_eq!(world.state.chunk(grants[1].chunk).unwrap().valid_length, 5);
    world.attr(World::truncate(file, CHUNK_SIZE, None));
    assert_eq!(world.state.chunk(grants[1].chunk), None);
    let dead: Vec<_> = world
        .state
        .chunk_table()
        .dead_chunks(ChunkId::from_raw(0), 9)
        .into_iter()
        .map(|dead| dead.0)
        .collect();
    assert_eq!(dead, [grants[1].chunk, grants[2].chunk]);
    assert_eq!(world.state.totals().used_bytes, CHUNK_SIZE);
    assert_eq!(check(&world.state), []);
}

#[test]
fn truncate_waits_for_other_leases_and_ends_own() {
    let (mut world, file) = world();
    let other = world.open(2);
    let (first, second) = (world.grant(file, 0), world.grant(file, 1));
    world.attr(world.commit(file, 2 * CHUNK_SIZE, 1, &second, false));
    world.refused(FsError::LeaseHeld, World::truncate(file, CHUNK_SIZE + 1, Some(other)));
    world.refused(FsError::LeaseHeld, World::truncate(file, CHUNK_SIZE + 1, None));
    world.attr(World::truncate(file, 3 * CHUNK_SIZE, Some(other)));
    world.attr(World::truncate(file, CHUNK_SIZE + 1, Some(world.session)));
    assert_eq!(world.state.chunk(second.chunk).unwrap().lease, None);
    assert_eq!(world.state.chunk(first.chunk).unwrap().lease, Some(world.session));
    assert_eq!(check(&world.state), []);
}
