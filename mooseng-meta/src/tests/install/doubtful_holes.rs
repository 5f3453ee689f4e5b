//! Follows the holes of a thin image whose writer has died: in the file, in its snapshots and at a mirror.

use std::ops::Range;

use mooseng_types::allocation::BlockChanges;
use mooseng_types::{
    BLOCK_SIZE, ByteRanges, CHUNK_SIZE, ChunkId, ChunkIndex, FileKind, FormatVersion, InodeId, ServerId,
};

use super::pair::{PRIMARY, Pair, assert_clean};
use super::trees::{create, enable};
use crate::Fallocate;
use crate::command::{ClusterCommand, CommittedChunk, ContentCommand, RepairCommand, TreeCommand};
use crate::testing::{World, committed};
use crate::tree_snapshot::Origin;

const FIRST: ChunkIndex = ChunkIndex::from_raw(0);
const BLOCKS: u32 = 1024;

fn blocks(range: Range<u32>) -> ByteRanges {
    ByteRanges::from_iter(Some(range.start * BLOCK_SIZE as u32..range.end * BLOCK_SIZE as u32))
}

/// Returns the blocks that programs see as data, and how many the file counts as allocated.
fn allocation(world: &World, file: InodeId) -> (Vec<Range<u64>>, u64) {
    assert_clean(world);
    let map = world.state.namespace().map_data(file, FIRST).unwrap();
    let data = map.data.iter().map(|range| range.start / BLOCK_SIZE..range.end / BLOCK_SIZE).collect();
    let attr = world.state.namespace().attributes(file).unwrap();
    (data, attr.allocated().unwrap_or(attr.size) / BLOCK_SIZE)
}

fn everything() -> Vec<Range<u64>> {
    Vec::from_iter(Some(0..BLOCKS.into()))
}

/// A file of one chunk, with data in the blocks 5 and 6.
struct Image {
    pair: Pair,
    file: InodeId,
}

impl Image {
    fn new(level: FormatVersion) -> Self {
        let mut pair = Pair::new();
        for world in [&mut pair.primary, &mut pair.mirror] {
            enable(world);
            world.done(ClusterCommand::RaiseLevel { level });
        }
        pair.primary.session = pair.primary.open(9);
        let file = pair.primary.make(PRIMARY.root(), "f", FileKind::File);
        let mut image = Self { pair, file };
        image.write(5..7);
        image
    }

    fn write(&mut self, written: Range<u32>) {
        let world = &mut self.pair.primary;
        let grant = world.grant(self.file, 0);
        let chunk = CommittedChunk {
            written: blocks(written.clone()),
            blocks: Some(BlockChanges::new(blocks(written), ByteRanges::new())),
            ..committed(FIRST, grant.chunk, grant.version, true)
        };
        world.attr(ContentCommand::CommitWrite {
            session: world.session,
            inode: self.file,
            size_at_least: CHUNK_SIZE,
            mtime: None,
            chunks: vec![chunk],
        });
    }

    /// Lets a writer lease the chunk and lapse.
    fn lapse(&mut self) -> ChunkId {
        let world = &mut self.pair.primary;
        let session = world.open(2);
        let grant = world.granted(World::grant_by(session, self.file, 0, &[]));
        world.done(ClusterCommand::LapseSession { session });
        grant.chunk
    }

    /// Like `lapse`, and ends the session.
    fn crash(&mut self) -> ChunkId {
        let chunk = self.lapse();
        let world = &mut self.pair.primary;
        let session = world.state.chunk(chunk).unwrap().lease.unwrap();
        world.done(ClusterCommand::CloseSession { session });
        chunk
    }

    /// Reconciles a chunk in whose block 9 the writer has left data.
    fn reconcile(&mut self, chunk: ChunkId) {
        let world = &mut self.pair.primary;
        let granted = world.state.chunk(chunk).unwrap().granted;
        world.done(RepairCommand::BeginSettle { chunk, granted });
        let zeros = &blocks(0..9) | &blocks(10..BLOCKS);
        world.done(RepairCommand::EndSettleSparse { chunk, version: granted.next(), zeros });
    }

    /// Returns the file in a new snapshot.
    fn snapshot(&mut self) -> InodeId {
        let world = &mut self.pair.primary;
        world.done(create(PRIMARY.root(), &world.state.applied_index().to_string(), Origin::Manual));
        let (_, snapshot) = world.state.trees().tree_snapshots().last_key_value().unwrap();
        snapshot.shown(self.file).unwrap()
    }

    fn allocation(&self) -> (Vec<Range<u64>>, u64) {
        allocation(&self.pair.primary, self.file)
    }
}

#[test]
fn crash_adds_only_what_the_writer_has_written() {
    let mut image = Image::new(FormatVersion::SITES);
    let chunk = image.crash();
    assert_eq!(image.allocation(), (everything(), 2));
    image.write(20..21);
    assert_eq!(image.allocation(), (everything(), 3));
    image.reconcile(chunk);
    assert_eq!(image.allocation(), (vec![5..7, 9..10, 20..21], 4));
}

#[test]
fn crash_counts_the_whole_chunk_in_the_earlier_format() {
    let mut image = Image::new(FormatVersion::INTEGRITY);
    image.crash();
    assert_eq!(image.allocation(), (everything(), BLOCKS.into()));
}

#[test]
fn holes_that_no_server_has_confirmed_become_data() {
    let mut image = Image::new(FormatVersion::SITES);
    let chunk = image.crash();
    let version = image.pair.primary.state.chunk(chunk).unwrap().granted;
    image.pair.primary.done(RepairCommand::EndSettle { chunk, version });
    assert_eq!(image.allocation(), (everything(), BLOCKS.into()));
}

#[test]
fn punch_keeps_a_chunk_that_may_have_data_elsewhere() {
    let mut image = Image::new(FormatVersion::SITES);
    let chunk = image.crash();
    let world = &mut image.pair.primary;
    world.attr(ContentCommand::Fallocate(Fallocate {
        session: world.session,
        inode: image.file,
        offset: 0,
        length: 8 * BLOCK_SIZE,
        keep_size: true,
        punch: true,
    }));
    assert!(!world.state.chunk_table().is_dead(chunk));
}

#[test]
fn reconciliation_reaches_snapshots_and_the_patches_over_the_chunk() {
    let mut image = Image::new(FormatVersion::SITES);
    let chunk = image.crash();
    let first = image.snapshot();
    image.write(20..21);
    let second = image.snapshot();
    image.write(30..31);
    assert_eq!(image.allocation(), (everything(), 4));
    assert_eq!(allocation(&image.pair.primary, first).0, everything());

    image.reconcile(chunk);
    assert_eq!(image.allocation(), (vec![5..7, 9..10, 20..21, 30..31], 5));
    assert_eq!(allocation(&image.pair.primary, first).0, [5..7, 9..10]);
    assert_eq!(allocation(&image.pair.primary, second).0, [5..7, 9..10, 20..21]);
}

#[test]
fn data_outside_the_ranges_of_a_patch_stays_invisible() {
    let mut image = Image::new(FormatVersion::SITES);
    image.snapshot();
    image.write(20..21);
    let patch = image.crash();
    image.reconcile(patch);
    assert_eq!(image.allocation(), (vec![5..7, 20..21], 3));
}

#[test]
fn snapshot_past_a_dead_writer_stays_thin() {
    let mut image = Image::new(FormatVersion::SITES);
    image.lapse();
    let at = (image.file, FIRST);
    image.pair.primary.done(TreeCommand::BeginStandIn(at, vec![ServerId::from_raw(1)]));
    let stand_in = image.pair.primary.state.shared_chunks().pending_stand_in(at).unwrap();
    image.pair.primary.done(TreeCommand::EndStandIn(at, stand_in, true));
    let before = image.snapshot();
    assert_eq!(allocation(&image.pair.primary, before).0, everything());

    image.reconcile(stand_in);
    let after = image.snapshot();
    for file in [before, after] {
        assert_eq!(allocation(&image.pair.primary, file).0, [5..7, 9..10]);
    }
    assert_eq!(image.allocation(), (everything(), 2));
}

#[test]
fn mirror_gets_the_holes_once_they_are_confirmed() {
    let mut image = Image::new(FormatVersion::SITES);
    let at_mirror = |image: &mut Image| {
        image.pair.round(false);
        let mirror = &image.pair.mirror;
        allocation(mirror, mirror.lookup(mirror.state.cell().root(), "f").unwrap().inode)
    };
    let chunk = image.lapse();
    assert_eq!(at_mirror(&mut image), (everything(), BLOCKS.into()));
    assert_eq!(image.allocation(), (everything(), 2), "the cut has cost the primary no space");

    let session = image.pair.primary.state.chunk(chunk).unwrap().lease.unwrap();
    image.pair.primary.done(ClusterCommand::CloseSession { session });
    assert_eq!(at_mirror(&mut image), (everything(), BLOCKS.into()));
    image.reconcile(chunk);
    assert_eq!(at_mirror(&mut image), (vec![5..7, 9..10], 3));
}
