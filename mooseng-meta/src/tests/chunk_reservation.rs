//! Tests of chunk reservations and their commits.

use std::collections::BTreeSet;

use mooseng_types::{
    CellId, ChunkId, ChunkIndex, ClassId, FileKind, FormatVersion, FsError, Goal, InodeFlags, InodeId,
    Region, RegionLayout, RegionState, RequestId, ServerId, SessionId, StorageClass, TimeNs,
};
use proptest::prelude::*;

use crate::check::check;
use crate::chunk_reservation::{CHUNK_RESERVATIONS_MAX, PACKED_BYTES_MAX, ReturnedChunks};
use crate::command::{
    AttrCommand, ClassCommand, ClusterCommand, Command, CommandBatch, ContentCommand, DeferredChange,
    RegionCommand, RepairCommand, ReserveChunks, SnapshotCommand,
};
use crate::key;
use crate::membership::Membership;
use crate::reply::Reply;
use crate::role::{Role, RoleState};
use crate::server::{ServerMode, ServerPlace};
use crate::snapshot::KEY_LIMIT_DEFAULT;
use crate::testing::World;

const DEFAULT: ClassId = ClassId::from_raw(0);
const OTHER: ClassId = ClassId::from_raw(1);
const FIRST: ChunkIndex = ChunkIndex::from_raw(0);
const LENGTH: u32 = 20_000;

/// Servers 1 and 2 are in region a, and 3 is in b.
fn world_at(level: FormatVersion) -> World {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level });
    for (number, region) in (1..).zip(["a", "a", "b"]) {
        let place = Some(ServerPlace { region: region.into(), ..ServerPlace::default() });
        let (name, address) = (String::new(), format!("s{number}:1"));
        world.run(ClusterCommand::RegisterServer { uuid: [number; 16], name, address, place });
    }
    world
}

fn world() -> World {
    world_at(FormatVersion::PACKED)
}

fn request(session: SessionId, count: u32, servers: &[u32]) -> ReserveChunks {
    let servers = servers.iter().copied().map(ServerId::from_raw).collect();
    ReserveChunks { session, returned: Vec::new(), class: DEFAULT, count, servers }
}

fn returning(session: SessionId, first: ChunkId, used: u32) -> ReserveChunks {
    ReserveChunks { returned: vec![ReturnedChunks { first, used }], ..request(session, 0, &[]) }
}

fn reserve_on(world: &mut World, count: u32, servers: &[u32]) -> ChunkId {
    match world.run(request(world.session, count, servers)) {
        Reply::Chunks(first) => first,
        other => panic!("{other:?}"),
    }
}

fn reserve(world: &mut World, count: u32) -> ChunkId {
    reserve_on(world, count, &[1, 2])
}

fn nth(first: ChunkId, position: u64) -> ChunkId {
    ChunkId::from_raw(first.raw() + position)
}

fn commit(world: &World, inode: InodeId, chunk: ChunkId) -> ContentCommand {
    ContentCommand::CommitPacked { session: world.session, inode, chunk, length: LENGTH }
}

fn file(world: &mut World) -> InodeId {
    world.make(InodeId::ROOT, &format!("f{}", world.state.applied_index()), FileKind::File)
}

fn dead(world: &World) -> Vec<ChunkId> {
    world
        .state
        .chunk_table()
        .dead_chunks(ChunkId::from_raw(0), usize::MAX)
        .into_iter()
        .map(|(chunk, _)| chunk)
        .collect()
}

#[test]
fn commit_equals_grant_commit_and_release() {
    let mut world = world();
    let (packed, ordinary) = (file(&mut world), file(&mut world));
    let chunk = nth(reserve_on(&mut world, 4, &[1, 2, 3]), 3);
    let change = DeferredChange::new(commit(&world, packed, chunk), TimeNs::from_raw(2), Some(0)).unwrap();
    let batch = Command::from(CommandBatch::new(vec![change.into()]).unwrap());
    assert_eq!(batch.format_version(), FormatVersion::PACKED);
    let reply = world.run(batch);
    let attr = world.state.namespace().attributes(packed).unwrap();
    assert_eq!(reply, Reply::Batch(vec![Reply::Attr(attr)]));
    assert_eq!((attr.mtime.raw(), attr.ctime.raw()), (2, 2));

    let grant = world.grant(ordinary, 0);
    let other = world.attr(world.commit(ordinary, LENGTH.into(), 0, &grant, true));
    assert_eq!(grant.chunk, nth(chunk, 1));
    assert_eq!((attr.size, attr.content_version, attr.blocks()), (other.size, 1, other.blocks()));
    let row = world.state.chunk(chunk).unwrap();
    assert_eq!(row, crate::ChunkRow { inode: packed, ..world.state.chunk(grant.chunk).unwrap() });
    let later = world.grant(packed, 0);
    assert_eq!((later.chunk, later.base_version.raw(), later.version.raw()), (chunk, 1, 2));
    assert_eq!(check(&world.state), []);
}

#[test]
fn id_is_committed_once_and_only_by_its_session() {
    let mut world = world();
    let (first, [used, inode]) = (reserve(&mut world, 2), [(); 2].map(|()| file(&mut world)));
    let session = world.open(2);
    world.refused(
        FsError::LeaseLost,
        ContentCommand::CommitPacked { session, inode, chunk: first, length: 1 },
    );
    world.done(returning(session, first, 2));
    world.refused(FsError::LeaseLost, commit(&world, inode, nth(first, 2)));
    world.refused(FsError::LeaseLost, commit(&world, inode, nth(first, 256)));
    world.attr(commit(&world, used, first));
    world.refused(FsError::LeaseLost, commit(&world, inode, first));
    world.attr(World::truncate(used, 0, None));
    world.done(RepairCommand::ForgetDead { chunks: vec![first] });
    world.refused(FsError::LeaseLost, commit(&world, inode, first));
    assert_eq!([0, 1].map(|at| world.state.chunk_table().is_reserved(nth(first, at))), [false, true]);
}

#[test]
fn commit_needs_an_empty_writable_file() {
    let mut world = world();
    let (chunk, session) = (reserve(&mut world, 1), world.session);
    let [inode, long, leased, immutable] = [(); 4].map(|()| file(&mut world));
    for length in [0, PACKED_BYTES_MAX + 1] {
        world.refused(FsError::Invalid, ContentCommand::CommitPacked { session, inode, chunk, length });
    }
    world.attr(World::truncate(long, 1, None));
    world.grant(leased, 0);
    world.attr(AttrCommand::SetFlags { inode: immutable, flags: InodeFlags::IMMUTABLE });
    world.refused(FsError::Invalid, commit(&world, long, chunk));
    world.refused(FsError::Invalid, commit(&world, leased, chunk));
    world.refused(FsError::NotPermitted, commit(&world, immutable, chunk));
    world.refused(FsError::IsDirectory, commit(&world, InodeId::ROOT, chunk));
    let stale = DeferredChange::new(commit(&world, inode, chunk), TimeNs::from_raw(2), Some(1)).unwrap();
    world.refused(FsError::Stale, stale);

    let role = Role { generation: 1, primary: CellId::from_raw(2) };
    world.state.tables.cells_mut().put_role(RoleState { role, ..RoleState::default() });
    world.refused(FsError::ReadOnly, commit(&world, inode, chunk));
    world.done(ReserveChunks {
        count: 1,
        servers: vec![ServerId::from_raw(1)],
        ..returning(session, chunk, 1)
    });
    assert_eq!(dead(&world), [chunk]);
}

#[test]
fn commit_needs_the_class_and_servers_that_were_reserved_for() {
    let mut world = world();
    let (chunk, inode, moved) = (reserve(&mut world, 1), file(&mut world), file(&mut world));
    world.run(ClassCommand::Set { id: OTHER, inodes: vec![moved] });
    world.refused(FsError::LeaseLost, commit(&world, moved, chunk));
    world.done(ReserveChunks { class: ClassId::from_raw(99), ..request(world.session, 1, &[1]) });

    let server = ServerId::from_raw(2);
    world.done(ClusterCommand::SetServerMode { server, mode: ServerMode::Draining });
    world.refused(FsError::LeaseLost, commit(&world, inode, chunk));
    world.done(request(world.session, 1, &[1, 2]));
    world.run(ClusterCommand::IndexChunks { from: ChunkId::from_raw(0), count: 1 });
    world.done(ClusterCommand::ForgetServer { server });
    world.refused(FsError::LeaseLost, commit(&world, inode, chunk));

    let chunk = reserve_on(&mut world, 1, &[1, 3]);
    let class = StorageClass { keep: Goal::any(3), ..world.state.goals().class(DEFAULT).unwrap() };
    world.run(ClassCommand::Change { id: DEFAULT, class: Box::new(class) });
    world.refused(FsError::LeaseLost, commit(&world, inode, chunk));
}

#[test]
fn chunk_in_one_region_is_committed_only_while_the_other_is_lost() {
    let mut world = world();
    let (narrow, inode) = (reserve(&mut world, 2), file(&mut world));
    let regions = ["a", "b"].map(|name| Region { name: name.into(), holds_data: true }).into();
    let layout = RegionLayout { regions, ..RegionLayout::default() };
    world.done(RegionCommand::Configure { generation: 0, layout });
    let enter = |world: &mut World, state| {
        world.done(RegionCommand::SetState { generation: world.state.regions().generation, state });
    };
    world.refused(FsError::LeaseLost, commit(&world, inode, narrow));
    enter(&mut world, RegionState::Protected);
    world.refused(FsError::LeaseLost, commit(&world, inode, narrow));
    world.done(request(world.session, 1, &[1, 2]));
    let (wide, other) = (reserve_on(&mut world, 1, &[1, 3]), file(&mut world));
    world.attr(commit(&world, other, wide));
    enter(&mut world, RegionState::Degraded { region: "b".into(), by_operator: false });
    world.attr(commit(&world, inode, narrow));
    world.done(request(world.session, 1, &[3]));
}

#[test]
fn uncommitted_ids_die_with_their_reservation() {
    let mut world = world();
    let (session, inode) = (world.session, file(&mut world));
    let [returned, kept] = [5, 2].map(|count| reserve(&mut world, count));
    world.attr(commit(&world, inode, nth(returned, 1)));
    world.done(returning(session, returned, 3));
    assert_eq!(dead(&world), [returned, nth(returned, 2)]);
    assert!(!world.state.chunk_table().is_reserved(nth(returned, 3)));

    world.done(ClusterCommand::LapseSession { session });
    assert!(world.state.chunk_table().is_reserved(kept));
    world.done(ClusterCommand::CloseSession { session });
    assert_eq!(dead(&world)[2..], [kept, nth(kept, 1)]);
    assert!(world.rows().0.keys().all(|key| !key.starts_with(b"R")));
    assert_eq!(check(&world.state), []);
}

#[test]
fn reservation_beyond_the_limit_ends_the_oldest() {
    let mut world = world();
    let all: Vec<_> = (0..=CHUNK_RESERVATIONS_MAX).map(|_| reserve(&mut world, 1)).collect();
    assert_eq!(dead(&world), [all[0]]);
    assert!(all[1..].iter().all(|chunk| world.state.chunk_table().is_reserved(*chunk)));
    world.refused(FsError::Invalid, request(world.session, 257, &[1]));
    world.refused(FsError::Invalid, request(world.session, 1, &[1, 1]));
    world.refused(FsError::SessionExpired, request(SessionId::from_raw(9), 1, &[1]));
}

#[test]
fn forced_recovery_deletes_no_reserved_chunk() {
    let mut world = world();
    let chunk = reserve(&mut world, 1);
    let index = world.state.applied_index() + 1;
    world.state.force_recover(index, 9, Membership { epoch: 1, members: Vec::new() });
    world.done(ClusterCommand::CloseSession { session: world.session });
    assert!(!world.state.chunk_table().is_reserved(chunk) && dead(&world).is_empty());
    assert_eq!(check(&world.state), []);
}

#[test]
fn snapshot_pins_only_chunks_committed_before_it() {
    let mut world = world();
    let (first, before, after) = (reserve(&mut world, 2), file(&mut world), file(&mut world));
    world.attr(commit(&world, before, first));
    let subscribers = vec![(CellId::from_raw(1), None)];
    world.done(SnapshotCommand::Cut { subscribers, key_limit: KEY_LIMIT_DEFAULT });
    let snapshot = world.state.cuts().snapshots().open().next().unwrap();
    world.attr(commit(&world, after, nth(first, 1)));
    let as_of = |inode| world.state.cuts().extent_as_of(snapshot, inode, FIRST).map(|(chunk, _)| chunk);
    assert_eq!([before, after].map(as_of), [Some(first), None]);
    assert_eq!(
        [before, after].map(|it| world.state.cuts().extent_to_clone((it, FIRST)).is_some()),
        [true, false]
    );
    assert_eq!(world.state.tables.cuts().birth(nth(first, 1)), Some(snapshot));
    assert_eq!(check(&world.state), []);
}

#[test]
fn commit_is_an_edit_in_a_shared_directory() {
    let mut world = World::of(CellId::from_raw(3));
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::PACKED });
    world.state.tables.cells_mut().put_members(crate::members::Members::default());
    let inode = world.make(world.state.cell().root(), "f", FileKind::File);
    let path = crate::crdt::PathKey { parent: crate::crdt::PathHash::ROOT, name: World::name("f") };
    let (created, chunk) = (world.state.path_table().path_row(&path).files[0].dot, reserve(&mut world, 1));
    world.attr(DeferredChange::new(commit(&world, inode, chunk), TimeNs::from_raw(2), None).unwrap());
    assert_ne!(world.state.path_table().path_row(&path).files[0].dot, created);
}

#[test]
fn earlier_format_version_has_no_reservations_and_stores_no_class() {
    for (level, stored) in [(FormatVersion::SECURITY, DEFAULT), (FormatVersion::PACKED, OTHER)] {
        let mut world = world_at(level);
        world.run(ClassCommand::Set { id: OTHER, inodes: vec![InodeId::ROOT] });
        let first = world.numbered(1, 1, World::create(InodeId::ROOT, "f", FileKind::File));
        let again =
            world.state.session_table().stored_reply(RequestId { session: world.session, seq: 1 }).unwrap();
        let (Reply::Attr(first), Reply::Attr(again)) = (first, again) else { panic!() };
        assert_eq!((first.class(), again.class()), (Some(OTHER), Some(stored)));
    }
    let mut world = world_at(FormatVersion::SECURITY);
    let inode = file(&mut world);
    world.refused(FsError::NotSupported, request(world.session, 1, &[1]));
    world.refused(FsError::NotSupported, commit(&world, inode, ChunkId::from_raw(256)));
}

#[test]
fn check_finds_a_lost_row() {
    for key in [key::chunk_reservation(ChunkId::from_raw(256)), key::session_reservations(world().session)] {
        let mut world = world();
        reserve(&mut world, 1);
        world.state.tables.rows.delete(&key);
        assert_eq!(check(&world.state).len(), 1);
    }
}

/// A difference requires a new format.
#[test]
fn encodings_are_frozen() {
    let mut world = world();
    let (first, inode, session) = (reserve(&mut world, 10), file(&mut world), world.session);
    let encoded = |command: Command| {
        crate::Entry { stamp: TimeNs::from_raw(0), request: None, command }.encode()[10..].to_vec()
    };
    assert_eq!(encoded(commit(&world, inode, first).into()), [82, 1, 2, 0x80, 2, 0xa0, 0x9c, 1]);
    let command =
        ReserveChunks { returned: returning(session, first, 3).returned, ..request(session, 7, &[2]) };
    assert_eq!(encoded(command.into()), [81, 1, 1, 0x80, 2, 3, 0, 7, 1, 2]);
    assert_eq!(Reply::Chunks(first).encode(), [1, 10, 0x80, 2]);

    world.attr(commit(&world, inode, nth(first, 9)));
    let rows = world.rows().0;
    let hash = xxhash_rust::xxh3::xxh3_64(&rows[&key::class(DEFAULT)[..]]).to_le_bytes();
    let row = [&[1, 1, 0][..], &hash, &[2, 1, 2, 10, 0, 2], &[0; 30]].concat();
    assert_eq!(rows[&b"Rc\0\0\0\0\0\0\x01\0"[..]], row);
    assert_eq!(rows[&b"Rs\0\0\0\0\0\0\0\x01"[..]], [1, 1, 0x80, 2]);
}

proptest! {
    #[test]
    fn every_used_id_is_reserved_live_or_dead(steps in prop::collection::vec(any::<(u8, u8)>(), 1..40)) {
        let mut world = world();
        let (mut ids, mut files, mut committed) = (Vec::new(), vec![file(&mut world)], BTreeSet::new());
        for (what, pick) in steps {
            let chunk = ids.get(usize::from(pick) % ids.len().max(1)).copied();
            match (what % 8, chunk) {
                (0, _) | (_, None) => {
                    let first = reserve(&mut world, 3);
                    ids.extend((0..3).map(|at| nth(first, at)));
                }
                (1, Some(chunk)) => world.done(returning(world.session, chunk, 3)),
                (2, _) => {
                    world.done(ClusterCommand::CloseSession { session: world.session });
                    world.session = world.open(1);
                }
                (3, _) => drop(world.run(World::truncate(files[usize::from(pick) % files.len()], 0, None))),
                (4, _) => world.flush(),
                (_, Some(chunk)) => {
                    let (inode, was_reserved) = (file(&mut world), world.state.chunk_table().is_reserved(chunk));
                    let is_done = matches!(world.run(commit(&world, inode, chunk)), Reply::Attr(_));
                    prop_assert_eq!(is_done, was_reserved);
                    prop_assert!(!is_done || committed.insert(chunk));
                    files.push(inode);
                }
            }
        }
        for chunk in ids {
            let state = &world.state;
            let kinds = [state.chunk_table().is_reserved(chunk), state.chunk(chunk).is_some(), state.chunk_table().is_dead(chunk)];
            prop_assert_eq!(kinds.into_iter().filter(|it| *it).count(), 1);
        }
        prop_assert_eq!(check(&world.state), []);
    }
}
