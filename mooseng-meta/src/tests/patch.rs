//! Tests of patches over erasure-coded chunks.

use mooseng_types::{
    ByteRanges, CHUNK_SIZE, ChunkId, ChunkVersion, FormatVersion, FsError, InodeId, ServerId,
};

use crate::check::check;
use crate::command::{ClusterCommand, RepairCommand};
use crate::layout::{Layout, Stripe};
use crate::reply::WriteGrant;
use crate::testing::World;

const ROOT: InodeId = InodeId::ROOT;

fn servers(raw: &[u32]) -> Vec<ServerId> {
    raw.iter().copied().map(ServerId::from_raw).collect()
}

fn version(raw: u32) -> ChunkVersion {
    ChunkVersion::from_raw(raw)
}

/// Creates a 1,000-byte file whose only chunk is erasure-coded.
fn world() -> (World, InodeId, ChunkId) {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::PATCHES });
    let file = world.make(ROOT, "f", mooseng_types::FileKind::File);
    let grant = world.grant(file, 0);
    world.attr(world.commit(file, 1000, 0, &grant, true));
    let layout = Layout::Striped(Stripe::new(2, 1, servers(&[1, 2, 3])).unwrap());
    world.done(begin(grant.chunk, 1));
    world.done(RepairCommand::Reshape { chunk: grant.chunk, version: version(2), layout });
    (world, file, grant.chunk)
}

fn begin(chunk: ChunkId, granted: u32) -> RepairCommand {
    RepairCommand::BeginSettle { chunk, granted: version(granted) }
}

fn full_copy(chunk: ChunkId, raw: u32) -> RepairCommand {
    RepairCommand::Reshape { chunk, version: version(raw), layout: Layout::Copies(servers(&[4, 5])) }
}

/// Writes some bytes and releases the lease.
fn write(world: &mut World, file: InodeId, size: u64, written: &[(u32, u32)]) -> WriteGrant {
    let grant = world.grant(file, 0);
    world.attr(world.commit_written(file, size, 0, &grant, true, &ranges(written)));
    grant
}

fn ranges(list: &[(u32, u32)]) -> ByteRanges {
    list.iter().map(|(from, to)| *from..*to).collect()
}

fn patched(world: &World, patch: ChunkId) -> ByteRanges {
    world.state.chunk(patch).unwrap().below.unwrap().patched
}

/// Returns the file's chunks, beginning with the one at its start.
fn chunks(world: &World, file: InodeId) -> Vec<ChunkId> {
    assert_eq!(check(&world.state), []);
    world.state.chunk_table().chunks_of(file, mooseng_types::ChunkIndex::from_raw(0), 9).unwrap()
}

#[test]
fn write_to_encoded_chunk_creates_patch_with_ranges() {
    let (mut world, file, encoded) = world();
    let grant = world.grant(file, 0);
    assert!(grant.fresh && grant.chunk != encoded);
    assert_eq!(grant.servers, servers(&[1, 2, 3]));
    let first = ranges(&[(10, 20)]);
    world.attr(world.commit_written(file, 1000, 0, &grant, false, &first));
    let second = ranges(&[(15, 30), (900, 2000)]);
    world.attr(world.commit_written(file, 2000, 0, &grant, true, &second));
    assert_eq!(patched(&world, grant.chunk), ranges(&[(10, 30), (900, 2000)]));
    assert_eq!(chunks(&world, file), [grant.chunk, encoded]);
    assert_eq!(world.grant(file, 0).chunk, grant.chunk, "another writer reuses the patch");
}

#[test]
fn uncommitted_patch_is_dropped_with_its_lease() {
    let (mut world, file, encoded) = world();
    let patch = world.grant(file, 0).chunk;
    assert_eq!(chunks(&world, file), [patch, encoded]);
    let session = world.session;
    world.attr(World::truncate(file, 500, Some(session)));
    assert_eq!(chunks(&world, file), [encoded]);
    assert_eq!(world.state.chunk(encoded).unwrap().valid_length, 500);
    world.grant(file, 0);
    world.done(ClusterCommand::CloseSession { session });
    assert_eq!(chunks(&world, file), [encoded]);
}

#[test]
fn truncate_shortens_or_removes_patch_and_base() {
    let (mut world, file, encoded) = world();
    let patch = write(&mut world, file, 1000, &[(10, 20), (400, 1000)]).chunk;
    world.attr(World::truncate(file, 500, None));
    world.attr(World::truncate(file, 800, None));
    assert_eq!(patched(&world, patch), ranges(&[(10, 20), (400, 500)]));
    assert_eq!([patch, encoded].map(|chunk| world.state.chunk(chunk).unwrap().valid_length), [500; 2]);
    assert_eq!(chunks(&world, file), [patch, encoded]);
    world.attr(World::truncate(file, 0, None));
    assert_eq!((chunks(&world, file), world.state.totals().chunks), (vec![], 0));
    assert_eq!(world.state.chunk_table().dead_chunks(ChunkId::from_raw(0), 9).len(), 2);
}

#[test]
fn merge_replaces_patch_and_base_unless_written_meanwhile() {
    let (mut world, file, encoded) = world();
    let grant = world.grant(file, 0);
    world.refused(FsError::Stale, begin(encoded, 2));
    world.attr(world.commit_written(file, 1500, 0, &grant, true, &ranges(&[(10, 20)])));
    world.refused(FsError::Stale, full_copy(grant.chunk, 1));
    world.done(begin(encoded, 2));
    world.grant(file, 0);
    world.refused(FsError::Stale, full_copy(encoded, 3));
    let again = world.grant(file, 0);
    world.attr(world.commit_written(file, 1500, 0, &again, true, &ByteRanges::new()));
    world.refused(FsError::Stale, full_copy(encoded, 3));
    world.done(begin(encoded, 4));
    world.done(full_copy(encoded, 5));
    let row = world.state.chunk(encoded).unwrap();
    assert_eq!(
        (row.layout, row.valid_length, row.committed),
        (Layout::Copies(servers(&[4, 5])), 1500, version(5))
    );
    assert_eq!((chunks(&world, file), world.state.chunk_table().is_dead(grant.chunk)), (vec![encoded], true));
}

#[test]
fn covering_patch_drops_base_and_full_patch_blocks_writes() {
    let (mut world, file, encoded) = world();
    let patch = write(&mut world, file, 1000, &[(0, 999)]).chunk;
    assert_eq!(chunks(&world, file), [patch, encoded]);
    write(&mut world, file, 2000, &[(999, 1000), (1500, 2000)]);
    assert_eq!(chunks(&world, file), [patch, encoded], "the gap between the ranges is unwritten");
    write(&mut world, file, 2000, &[(1000, 1500)]);
    assert_eq!((chunks(&world, file), world.state.chunk_table().is_dead(encoded)), (vec![patch], true));

    let (mut world, file, _) = self::world();
    let many: Vec<_> =
        (0..mooseng_types::PATCH_RANGES_MAX as u32).map(|at| (at * 100, at * 100 + 1)).collect();
    write(&mut world, file, CHUNK_SIZE, &many[1..]);
    write(&mut world, file, CHUNK_SIZE, &many[..1]);
    world.refused(FsError::LeaseHeld, World::grant_by(world.session, file, 0, &[]));
}
