//! Tests that the check detects each kind of corruption.

use std::sync::Arc;

use bytes::Bytes;
use mooseng_types::{
    CellId, ChunkId, ClassId, FileKind, FormatVersion, InodeId, ReplicaId, ServerId, SessionId,
};

use super::{CheckReport, check, check_view};
use crate::codec::v1::row::chunk::DeadChunk;
use crate::command::ClusterCommand;
use crate::key;
use crate::settings::Totals;
use crate::store::MetaStore as _;
use crate::testing::World;

/// Damages a sample namespace and asserts that a reported violation contains `expected`.
fn found(expected: &str, damage: impl FnOnce(&mut World, InodeId)) {
    let mut world = World::new();
    let dir = world.make(InodeId::ROOT, "dir", FileKind::Directory);
    let file = world.make(dir, "file", FileKind::File);
    world.make(dir, "link", FileKind::Symlink);
    world.grant(file, 0);
    assert_eq!(check(&world.state), []);
    damage(&mut world, file);
    let violations = check(&world.state);
    assert!(
        violations.iter().any(|v| v.to_string().contains(expected)),
        "{expected:?} not in {violations:?}"
    );
}

#[test]
fn detects_dangling_dentry() {
    found("is None", |world, file| world.state.tables.rows.delete(&key::inode(file)));
}

#[test]
fn detects_file_without_dentry() {
    found("0 entries", |world, file| {
        let dir = world.lookup(InodeId::ROOT, "dir").unwrap().inode;
        let _ = file;
        world.state.tables.rows.delete(&key::dentry(dir, &World::name("file")));
    });
}

#[test]
fn detects_wrong_link_count() {
    found("has 2 links", |world, file| {
        let mut row = world.state.tables.inode(file).unwrap();
        row.nlink = 2;
        world.state.tables.put_inode(file, &row);
    });
}

#[test]
fn detects_directory_cycle() {
    found("cannot be reached", |world, _| {
        let dir = world.lookup(InodeId::ROOT, "dir").unwrap().inode;
        let mut row = world.state.tables.inode(dir).unwrap();
        row.parent = dir;
        world.state.tables.put_inode(dir, &row);
    });
}

#[test]
fn detects_chunk_both_dead_and_live() {
    found("both dead and live", |world, _| {
        let dead = DeadChunk(Vec::new()).encode(FormatVersion::FIRST);
        world.state.tables.rows.put(&key::dead_chunk(ChunkId::from_raw(1)), dead.into());
    });
}

#[test]
fn detects_lease_table_mismatch() {
    let chunk = ChunkId::from_raw(1);
    found("is not listed", |world, _| {
        let session = world.session;
        world.state.tables.rows.delete(&key::lease(session, chunk));
    });
    found("does not hold", |world, _| {
        let key = key::lease(SessionId::from_raw(99), chunk);
        world.state.tables.rows.put(&key, Bytes::from_static(&[1]));
    });
}

#[test]
fn detects_replica_index_mismatch() {
    let held =
        |server| key::server_replica(ServerId::from_raw(server), ReplicaId::full_copy(ChunkId::from_raw(1)));
    let index = ClusterCommand::IndexChunks { from: ChunkId::from_raw(0), count: 9 };
    found("but no chunk has it", |world, _| {
        world.state.tables.rows.put(&held(1), Bytes::from_static(&[1]));
    });
    found("but no chunk has it", |world, _| {
        world.done(ClusterCommand::RaiseLevel { level: FormatVersion::IDENTITY });
        world.state.tables.rows.put(&held(4), Bytes::from_static(&[1]));
    });
    found("c1 is missing from the index of s2", |world, _| {
        world.done(ClusterCommand::RaiseLevel { level: FormatVersion::IDENTITY });
        world.done(index);
        assert_eq!(check(&world.state), []);
        world.state.tables.rows.delete(&held(2));
    });
}

#[test]
fn detects_missing_file_chunk_row() {
    found("is not in", |world, file| {
        let place = key::file_chunk(file, mooseng_types::ChunkIndex::from_raw(0));
        world.state.tables.rows.delete(&place);
    });
}

#[test]
fn detects_wrong_totals() {
    found("but the counter is", |world, _| world.state.tables.counters.totals.inodes += 1);
    found("but the counter is", |world, _| world.state.tables.counters.totals.chunks += 1);
    found("but the counter is", |world, _| world.state.tables.counters.totals.used_bytes += 1);
}

#[test]
fn detects_inline_directory_and_missing_symlink_target() {
    found("not a small file", |world, _| {
        world.state.tables.rows.put(&key::inline(InodeId::ROOT), Bytes::from_static(b"x"));
    });
    found("targets do not match", |world, _| {
        let link = world.state.tables.counters.next_inode - 1;
        world.state.tables.rows.delete(&key::target(InodeId::from_raw(link)));
    });
}

#[test]
fn detects_orphan_with_name() {
    found("has names", |world, file| {
        world.state.tables.rows.put(&key::orphan(file), Bytes::from_static(&[1]));
    });
}

#[test]
fn view_is_checked_as_of_its_creation() {
    let mut world = World::new();
    let dir = world.make(InodeId::ROOT, "dir", FileKind::Directory);
    let file = world.make(dir, "file", FileKind::File);
    world.grant(file, 0);
    let flush = |world: &mut World| {
        let batch = world.state.freeze().unwrap();
        world.store.write(&batch);
        world.state.flushed();
        Arc::from(world.store.view())
    };
    let whole = flush(&mut world);
    world.make(dir, "other", FileKind::File);
    world.state.tables.rows.delete(&key::inode(file));
    let damaged = flush(&mut world);
    let totals = |inodes| Totals { inodes, chunks: 1, ..Totals::default() };
    assert_eq!(
        check_view(whole, CellId::ROOT),
        Ok(CheckReport { violations: Vec::new(), totals: totals(3) })
    );
    let found = check_view(damaged, CellId::ROOT).unwrap();
    assert_eq!(found.totals, totals(4));
    assert_eq!(found.violations, check(&world.state));
    assert!(!found.violations.is_empty());
}

#[test]
fn detects_missing_class_and_wrong_count() {
    let raise = |world: &mut World| world.done(ClusterCommand::RaiseLevel { level: FormatVersion::CLASSES });
    found("has class9, which does not exist", |world, file| {
        raise(world);
        let mut row = world.state.tables.inode(file).unwrap();
        row.class = ClassId::from_raw(9);
        world.state.tables.put_inode(file, &row);
    });
    found("objects per class are {}", |world, _| {
        raise(world);
        world.state.tables.goals_mut().join_class(ClassId::from_raw(1));
    });
    found("there is no default class", |world, _| {
        raise(world);
        world.state.tables.rows.delete(&key::class(ClassId::from_raw(0)));
    });
}

/// Returns a namespace of 20 directories, each with 100 files of one chunk.
fn populated() -> (World, Vec<InodeId>) {
    let (mut world, mut files) = (World::new(), Vec::new());
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::IDENTITY });
    world.done(ClusterCommand::IndexChunks { from: ChunkId::from_raw(0), count: 9 });
    for dir in 0..20 {
        let dir = world.make(InodeId::ROOT, &dir.to_string(), FileKind::Directory);
        files.extend((0..100).map(|name| world.make(dir, &name.to_string(), FileKind::File)));
    }
    files.iter().for_each(|file| drop(world.grant(*file, 0)));
    (world, files)
}

#[test]
fn faults_that_cancel_in_every_count_are_found_among_many_objects() {
    let (mut world, files) = populated();
    assert_eq!(check(&world.state), []);
    let (rows, first) = (&mut world.state.tables.rows, mooseng_types::ChunkIndex::from_raw(0));
    let mut swap = |one: &[u8], other: &[u8]| {
        let [of_one, of_other] = [one, other].map(|key| rows.get(key).unwrap());
        rows.put(one, of_other);
        rows.put(other, of_one);
    };
    swap(&key::file_chunk(files[7], first), &key::file_chunk(files[8], first));
    for file in [files[99], files[1900]] {
        let mut row = world.state.tables.inode(file).unwrap();
        row.parent = InodeId::ROOT;
        world.state.tables.put_inode(file, &row);
    }
    let violations = check(&world.state);
    let count = |text| violations.iter().filter(|it| it.0.contains(text)).count();
    let counts = ["belongs elsewhere", "is not in", "another directory", ""].map(count);
    assert_eq!(counts, [2, 2, 2, 6], "{violations:?}");
}

#[test]
fn violations_beyond_the_limit_are_counted() {
    let (mut world, files) = populated();
    files.iter().for_each(|file| world.state.tables.rows.put(&key::xattr(*file, b"a"), Bytes::new()));
    let violations = check(&world.state);
    assert_eq!((violations.len(), &*violations[1000].0), (1001, "and 1000 more"));
}
