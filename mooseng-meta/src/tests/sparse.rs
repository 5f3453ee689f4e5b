//! Tests of the allocation of sparse files.

use std::ops::Range;

use bytes::Bytes;
use mooseng_types::allocation::BlockChanges;
use mooseng_types::{
    Attributes, BLOCK_SIZE, ByteRanges, CHUNK_SIZE, ChunkId, ChunkIndex, ChunkVersion, FileKind,
    FormatVersion, FsError, InodeId, ServerId, SessionId, TimeNs,
};

use crate::check::check;
use crate::command::{ClusterCommand, CommittedChunk, ContentCommand, RepairCommand};
use crate::layout::{Layout, Stripe};
use crate::reply::WriteGrant;
use crate::testing::{World, committed};
use crate::{ChunkRow, Entry, Fallocate, Reply};

const BLOCK: u64 = BLOCK_SIZE;
const SIZE: u64 = 3 * CHUNK_SIZE;

fn world() -> (World, InodeId) {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::POSIX });
    let file = world.make(InodeId::ROOT, "f", FileKind::File);
    (world, file)
}

fn blocks(range: Range<u32>) -> ByteRanges {
    let bytes = range.start * BLOCK as u32..range.end * BLOCK as u32;
    Some(bytes).into_iter().filter(|bytes| !bytes.is_empty()).collect()
}

/// Commits the written and punched blocks of a chunk, in a file of `SIZE` bytes.
fn change(
    world: &mut World,
    inode: InodeId,
    index: u32,
    written: Range<u32>,
    punched: Range<u32>,
) -> WriteGrant {
    let (grant, session) = (world.grant(inode, index), world.session);
    let chunk = CommittedChunk {
        written: &blocks(written.clone()) | &blocks(punched.clone()),
        blocks: Some(BlockChanges::new(blocks(written), blocks(punched))),
        ..committed(ChunkIndex::from_raw(index), grant.chunk, grant.version, true)
    };
    let chunks = vec![chunk];
    world.attr(ContentCommand::CommitWrite { session, inode, size_at_least: SIZE, mtime: None, chunks });
    grant
}

fn punch(session: SessionId, inode: InodeId, range: Range<u64>) -> ContentCommand {
    let (offset, length) = (range.start, range.end - range.start);
    ContentCommand::Fallocate(Fallocate { session, inode, offset, length, keep_size: true, punch: true })
}

/// Checks the file's ranges of data, in blocks, and that it counts exactly those as allocated.
#[track_caller]
fn expect(world: &World, file: InodeId, expected: &[(u64, u64)]) {
    assert_eq!(check(&world.state), []);
    let map = world.state.namespace().map_data(file, ChunkIndex::from_raw(0)).unwrap();
    let found: Vec<_> = map.data.iter().map(|data| (data.start / BLOCK, data.end / BLOCK)).collect();
    assert_eq!(found, expected);
    let bytes = expected.iter().map(|(from, to)| (to - from) * BLOCK).sum();
    assert_eq!(world.state.namespace().attributes(file).unwrap().allocated(), Some(bytes));
}

#[test]
fn commits_and_truncations_keep_the_sum() {
    let (mut world, file) = world();
    world.attr(World::truncate(file, SIZE, None));
    expect(&world, file, &[]);
    change(&mut world, file, 0, 1020..1024, 0..0);
    change(&mut world, file, 1, 0..10, 0..0);
    expect(&world, file, &[(1020, 1034)]);
    change(&mut world, file, 1, 20..21, 2..4);
    expect(&world, file, &[(1020, 1026), (1028, 1034), (1044, 1045)]);
    world.attr(World::truncate(file, 1030 * BLOCK, None));
    world.attr(World::truncate(file, SIZE, None));
    change(&mut world, file, 1, 30..31, 0..0);
    expect(&world, file, &[(1020, 1026), (1028, 1030), (1054, 1055)]);
    assert_eq!(world.attr(World::truncate(file, 0, None)).allocated(), None);
}

#[test]
fn punch_drops_covered_chunks_and_waits_for_leases() {
    let (mut world, file) = world();
    let chunks = [0, 1, 2].map(|index| change(&mut world, file, index, 5..9, 0..0).chunk);
    let other = world.open(2);
    world.granted(World::grant_by(other, file, 2, &[]));
    world.refused(FsError::LeaseHeld, punch(world.session, file, 0..SIZE));
    world.attr(punch(world.session, file, 6 * BLOCK..CHUNK_SIZE + 9 * BLOCK));
    assert_eq!(chunks.map(|chunk| world.state.chunk_table().is_dead(chunk)), [false, true, false]);
    expect(&world, file, &[(5, 9), (2053, 2057)]);
    world.refused(FsError::FileTooLarge, punch(other, file, 1..u64::MAX));
    world.refused(FsError::IsDirectory, punch(other, InodeId::ROOT, 0..1));
}

#[test]
fn chunk_of_dead_writer_has_no_holes() {
    let (mut world, file) = world();
    change(&mut world, file, 1, 5..9, 0..0);
    let session = world.open(2);
    world.granted(World::grant_by(session, file, 1, &[]));
    world.done(ClusterCommand::CloseSession { session });
    expect(&world, file, &[(1024, 2048)]);
}

#[test]
fn commit_without_blocks_leaves_no_holes() {
    let (mut world, file) = world();
    change(&mut world, file, 1, 5..9, 0..0);
    let grant = world.grant(file, 1);
    world.attr(world.commit(file, 0, 1, &grant, true));
    expect(&world, file, &[(1024, 2048)]);
}

#[test]
fn holes_survive_encoding_patching_and_merging() {
    let (mut world, file) = world();
    let chunk = change(&mut world, file, 0, 5..9, 0..0).chunk;
    let reshape = |world: &mut World, granted: u32, layout| {
        world.done(RepairCommand::BeginSettle { chunk, granted: ChunkVersion::from_raw(granted) });
        world.done(RepairCommand::Reshape { chunk, version: ChunkVersion::from_raw(granted + 1), layout });
    };
    let servers = [1, 2, 3].map(ServerId::from_raw).to_vec();
    reshape(&mut world, 1, Layout::Striped(Stripe::new(2, 1, servers.clone()).unwrap()));
    world.grant(file, 0);
    expect(&world, file, &[(5, 9)]);
    change(&mut world, file, 0, 12..13, 6..8);
    expect(&world, file, &[(5, 6), (8, 9), (12, 13)]);
    reshape(&mut world, 2, Layout::Copies(servers));
    expect(&world, file, &[(5, 6), (8, 9), (12, 13)]);
}

#[test]
fn inline_data_is_punched_in_place_and_moves_to_block_0() {
    let (mut world, inode) = world();
    let data = Bytes::from_static(b"abcdefgh");
    let written = world.attr(ContentCommand::WriteInline { inode, offset: 0, append: false, data });
    assert_eq!(written.allocated(), None);
    world.attr(punch(world.session, inode, 1..3));
    let attr = world.attr(punch(world.session, inode, 6..100));
    assert_eq!(
        (attr.size, world.state.namespace().inline(inode)),
        (8, Some(Bytes::from_static(b"a\0\0def")))
    );
    change(&mut world, inode, 0, 3..4, 0..0);
    expect(&world, inode, &[(0, 1), (3, 4)]);
}

#[test]
fn file_from_before_the_upgrade_never_counts_too_little() {
    let mut world = World::new();
    let file = world.make(InodeId::ROOT, "f", FileKind::File);
    let grant = world.grant(file, 1);
    assert_eq!(world.attr(world.commit(file, SIZE, 1, &grant, true)).allocated(), None);
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::POSIX });
    let allocated = |attr: Attributes| attr.allocated().unwrap_or(attr.size);
    change(&mut world, file, 0, 0..1, 0..0);
    assert_eq!(world.state.namespace().attributes(file).map(allocated), Ok(SIZE));
    let Reply::Attr(attr) = world.run(punch(world.session, file, CHUNK_SIZE..SIZE)) else { panic!() };
    assert_eq!((allocated(attr), check(&world.state)), (2 * CHUNK_SIZE, Vec::new()));
}

#[test]
fn map_of_many_chunks_is_split() {
    let (mut world, file) = world();
    world.attr(World::truncate(file, 300 * CHUNK_SIZE, None));
    (0..300).for_each(|index| drop(change(&mut world, file, index, 1..2, 0..0)));
    let first = world.state.namespace().map_data(file, ChunkIndex::from_raw(0)).unwrap();
    assert_eq!((first.data.len(), first.next), (256, Some(256 * CHUNK_SIZE)));
    let rest = world.state.namespace().map_data(file, ChunkIndex::from_raw(256)).unwrap();
    assert_eq!((rest.data.len(), rest.next), (44, None));
}

#[test]
fn rows_and_commands_match_golden_bytes() {
    let (mut world, inode) = world();
    let chunk = change(&mut world, inode, 0, 1..1024, 0..0).chunk;
    let sparse = world.state.chunk(chunk).unwrap();
    let dense = ChunkRow { holes: ByteRanges::new(), ..sparse.clone() }.encode(FormatVersion::POSIX);
    let expected = [&[4], &dense[1..], &[1, 0, 0x80, 0x80, 4, 0]].concat();
    assert_eq!((dense[0], sparse.encode(FormatVersion::POSIX)), (2, expected));

    let bytes = |command: ContentCommand| {
        Entry { stamp: TimeNs::from_raw(0), request: None, command: command.into() }.encode()[10..].to_vec()
    };
    let (session, inode) = (SessionId::from_raw(2), InodeId::from_raw(3));
    assert_eq!(bytes(punch(session, inode, 4..9)), [161, 2, 3, 4, 5, 1, 1]);
    let plain = committed(ChunkIndex::from_raw(5), ChunkId::from_raw(6), ChunkVersion::from_raw(7), true);
    let chunks =
        vec![CommittedChunk { blocks: Some(BlockChanges::new(blocks(0..1), blocks(0..0))), ..plain }];
    let commit = ContentCommand::CommitWrite { session, inode, size_at_least: 4, mtime: None, chunks };
    assert_eq!(bytes(commit), [160, 2, 3, 4, 0, 1, 5, 6, 7, 1, 0, 1, 1, 0, 0x80, 0x80, 4, 0]);
}
