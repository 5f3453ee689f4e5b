//! Tests of staged chunks.

use mooseng_types::{ByteRanges, CellId, ChunkId, ChunkIndex, ClassId, FileKind, InodeId, ServerId};

use crate::staged_chunks::WantedExtent;
use crate::testing::World;
use crate::{ContentTag, StageCommand, StageStep, check};

const SOURCE: CellId = CellId::from_raw(7);
const SERVERS: [ServerId; 2] = [ServerId::from_raw(1), ServerId::from_raw(2)];

fn extent(inode: InodeId, change: u64) -> WantedExtent {
    let tag = ContentTag { chunk: ChunkId::of_cell(SOURCE, 5).unwrap(), change };
    WantedExtent {
        inode,
        index: ChunkIndex::from_raw(0),
        tag,
        valid_length: 100,
        class: ClassId::from_raw(0),
    }
}

fn with_file() -> (World, InodeId) {
    let cell = CellId::from_raw(1);
    let mut world = World::of(cell);
    let file = world.make(cell.root(), "f", FileKind::File);
    (world, file)
}

fn step(world: &mut World, step: StageStep) {
    world.done(StageCommand { source: SOURCE, steps: vec![step] });
    assert_eq!(check(&world.state), []);
}

fn allocate(world: &mut World, wanted: WantedExtent) -> ChunkId {
    step(world, StageStep::Allocate(wanted, SERVERS.into()));
    world.state.imports().staged_for(SOURCE, &wanted).unwrap().0
}

#[test]
fn staged_chunk_is_ready_after_its_commit_and_found_by_tag() {
    let (mut world, file) = with_file();
    let wanted = extent(file, 1);
    let chunk = allocate(&mut world, wanted);
    assert_eq!(world.state.tables.imports_mut().attach_staged(SOURCE, &wanted, ByteRanges::new()), None);
    assert_eq!(world.state.imports().chunks_with(&wanted), []);
    step(&mut world, StageStep::Commit(wanted.position(), chunk, vec![SERVERS[1], ServerId::from_raw(9)]));
    assert_eq!(world.state.chunk(chunk).unwrap().layout.copies().unwrap(), [SERVERS[1]]);

    let longer = WantedExtent { valid_length: 101, ..wanted };
    let is_staged =
        [wanted, longer, extent(file, 2)].map(|it| world.state.tables.imports().is_staged(SOURCE, &it));
    assert_eq!(is_staged, [true, false, false]);
    assert_eq!([wanted, longer].map(|it| world.state.imports().chunks_with(&it).len()), [1, 0]);

    assert_eq!(
        world.state.tables.imports_mut().attach_staged(SOURCE, &wanted, ByteRanges::new()),
        Some(chunk)
    );
    assert_eq!(check(&world.state), []);
    assert_eq!(
        (world.state.imports().staged_chunks(None, 9), world.state.imports().chunks_with(&wanted).len()),
        (vec![], 1)
    );
    world.grant(file, 0);
    assert_eq!(world.state.imports().chunks_with(&wanted), [], "a writer may have changed it");
}

#[test]
fn base_is_an_earlier_import_or_the_chunk_at_the_position() {
    let (mut world, file) = with_file();
    let old = allocate(&mut world, extent(file, 1));
    step(&mut world, StageStep::Commit(extent(file, 1).position(), old, SERVERS.into()));
    world.state.tables.imports_mut().attach_staged(SOURCE, &extent(file, 1), ByteRanges::new());
    let moved = extent(InodeId::from_raw(file.raw() + 1), 2);
    allocate(&mut world, moved);
    let tag = ContentTag { chunk: ChunkId::of_cell(SOURCE, 6).unwrap(), change: 1 };
    let wanted = [moved, WantedExtent { tag, ..extent(file, 1) }, WantedExtent { tag, ..moved }];
    let bases =
        wanted.map(|it| world.state.imports().bases_for(SOURCE, &it).first().map(|(chunk, _)| *chunk));
    assert_eq!(bases, [Some(old), Some(old), None]);
}

#[test]
fn position_keeps_one_staged_chunk_until_it_is_discarded() {
    let (mut world, file) = with_file();
    let (old, new) = (allocate(&mut world, extent(file, 1)), allocate(&mut world, extent(file, 2)));
    assert!(world.state.chunk_table().is_dead(old));
    let position = extent(file, 1).position();
    step(&mut world, StageStep::Commit(position, old, SERVERS.into()));
    step(&mut world, StageStep::Drop(position, old));
    assert!(world.state.chunk(new).unwrap().is_uncommitted(), "late steps do not affect the new chunk");

    allocate(&mut world, extent(InodeId::from_raw(file.raw() + 1), 2));
    assert!(world.state.tables.imports_mut().discard_staged(CellId::from_raw(8), 1));
    assert_eq!(
        [1, 1].map(|limit| world.state.tables.imports_mut().discard_staged(SOURCE, limit)),
        [false, true]
    );
    assert!(world.state.chunk_table().is_dead(new));
    assert_eq!(check(&world.state), []);
}
