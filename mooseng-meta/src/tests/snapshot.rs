//! Snapshots: cuts, the cost and size of exports, the key limit and merging.

mod tree;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use mooseng_types::{
    AclKind, CHUNK_SIZE, CellId, FileKind, FormatVersion, FsError, InodeId, ServerId, XATTR_VALUE_MAX,
};

pub(super) use self::tree::Tree;
use crate::check::check;
use crate::command::{AttrCommand, ClusterCommand, RepairCommand, SnapshotCommand, XattrMode};
use crate::key;
use crate::membership::Membership;
use crate::reply::Reply;
use crate::snapshot::{EXPORT_BYTES_MAX, ExportCursor, KEY_LIMIT_DEFAULT, ObjectId, Record, SnapshotId};
use crate::state::MetaState;
use crate::store::{Batch, MemoryStore, MetaStore, StoreView};
use crate::testing::World;

const MIRROR: CellId = CellId::from_raw(5);
const ROOT: InodeId = InodeId::ROOT;

fn world() -> World {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::CELLS });
    world
}

pub(super) fn restart(world: &mut World) {
    world.flush();
    world.state =
        MetaState::open(Arc::clone(&world.store) as Arc<dyn MetaStore>, world.state.cell()).unwrap();
}

/// Writes a chunk, if its lease is granted.
pub(super) fn try_write(world: &mut World, file: InodeId, index: u32) {
    if let Reply::Grant(grant) = world.run(World::grant_by(world.session, file, index, &[])) {
        world.attr(world.commit(file, u64::from(index) * CHUNK_SIZE + 100, index, &grant, true));
    }
}

fn files(world: &mut World, prefix: &str, count: usize) -> Vec<InodeId> {
    (0..count).map(|number| world.make(ROOT, &format!("{prefix}{number}"), FileKind::File)).collect()
}

fn set_xattr(world: &mut World, inode: InodeId, name: &[u8], value: Vec<u8>) {
    let name = Bytes::copy_from_slice(name);
    world.done(AttrCommand::SetXattr { inode, name, value: value.into(), mode: XattrMode::Any });
}

fn cut_command(base: Option<SnapshotId>, key_limit: u64) -> SnapshotCommand {
    SnapshotCommand::Cut { subscribers: vec![(MIRROR, base)], key_limit }
}

fn cut(world: &mut World, base: Option<SnapshotId>, key_limit: u64) -> SnapshotId {
    world.done(cut_command(base, key_limit));
    world.state.cuts().snapshots().subscriber(MIRROR).unwrap().open.unwrap()
}

fn base(world: &World) -> Option<SnapshotId> {
    world.state.cuts().snapshots().subscriber(MIRROR).unwrap().base
}

fn set_base(world: &mut World) -> SnapshotId {
    world.done(SnapshotCommand::SetBase { subscriber: MIRROR });
    base(world).unwrap()
}

fn export(state: &MetaState) -> Vec<Record> {
    let (mut records, mut next) = (Vec::new(), Some(ExportCursor::default()));
    while let Some(cursor) = next {
        assert_eq!(ExportCursor::from_bytes(cursor.as_bytes()).as_ref(), Some(&cursor));
        let page = state.cuts().export(MIRROR, &cursor, usize::MAX).unwrap();
        assert!(Record::encode_all(&page.records).len() < 2 * EXPORT_BYTES_MAX - 4096);
        records.extend(page.records);
        next = page.next;
    }
    records
}

/// Counts the rows that are read.
#[derive(Debug)]
pub(super) struct CountingStore(Arc<MemoryStore>, AtomicUsize);

impl CountingStore {
    pub(super) fn over(store: &Arc<MemoryStore>) -> Self {
        Self(Arc::clone(store), AtomicUsize::new(0))
    }

    /// Returns the rows that were read since the last call.
    pub(super) fn take_reads(&self) -> usize {
        self.1.swap(0, Ordering::Relaxed)
    }
}

impl MetaStore for CountingStore {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.get(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        self.0.scan(prefix, from, &mut |key, value| {
            self.1.fetch_add(1, Ordering::Relaxed);
            visit(key, value)
        });
    }

    fn write(&self, batch: &Batch) {
        self.0.write(batch);
    }

    fn view(&self) -> Box<dyn StoreView> {
        self.0.view()
    }
}

#[test]
fn difference_costs_the_same_for_any_number_of_unchanged_files() {
    let reads = |unchanged| {
        let mut world = world();
        let changed = files(&mut world, "old", unchanged)[3];
        let base = set_base(&mut world);
        try_write(&mut world, changed, 0);
        files(&mut world, "new", 3);
        cut(&mut world, Some(base), KEY_LIMIT_DEFAULT);
        world.flush();
        let store = Arc::new(CountingStore::over(&world.store));
        let state = MetaState::open(Arc::clone(&store) as Arc<dyn MetaStore>, CellId::ROOT).unwrap();
        store.take_reads();
        // The root, four files, one list of extents and three names.
        assert_eq!(export(&state).len(), 9);
        store.take_reads()
    };
    assert_eq!(reads(10), reads(2000));
}

#[test]
fn full_round_is_linear_although_its_files_were_deleted_since_the_cut() {
    let reads = |count| {
        let mut world = world();
        files(&mut world, "f", count);
        cut(&mut world, None, KEY_LIMIT_DEFAULT);
        world.flush();
        let store = Arc::new(CountingStore::over(&world.store));
        world.state = MetaState::open(Arc::clone(&store) as Arc<dyn MetaStore>, CellId::ROOT).unwrap();
        for number in 0..count {
            world.done(World::unlink(ROOT, &format!("f{number}")));
        }
        store.take_reads();
        assert_eq!(export(&world.state).len(), 1 + 2 * count);
        store.take_reads()
    };
    let small = reads(1000);
    let large = reads(10_000);
    assert!(large < 13 * small, "1,000 files read {small} rows, and 10,000 read {large}");
}

#[test]
fn large_objects_are_paged_as_of_the_cut() {
    let mut world = world();
    let file = world.make(ROOT, "large", FileKind::File);
    (0..1500).for_each(|index| try_write(&mut world, file, index));
    (0..20)
        .for_each(|number| set_xattr(&mut world, file, &[b'a' + number; 255], vec![number; XATTR_VALUE_MAX]));
    let entries = [(1u16, 7u16), (4, 5), (0x20, 0)].into_iter();
    let acl =
        entries.flat_map(|(tag, bits)| [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &[0xff; 4]].concat());
    set_xattr(&mut world, ROOT, AclKind::Default.attribute(), [2, 0, 0, 0].into_iter().chain(acl).collect());
    let at_cut = Tree::of(&world.state);
    cut(&mut world, None, KEY_LIMIT_DEFAULT);

    set_xattr(&mut world, ROOT, AclKind::Default.attribute(), Vec::new());
    set_xattr(&mut world, file, &[b'b'; 255], vec![1]);
    set_xattr(&mut world, file, b"c", vec![1]);
    world.attr(World::truncate(file, 700 * CHUNK_SIZE + 5, None));
    (1400..1600).for_each(|index| try_write(&mut world, file, index));
    let mut tree = Tree::default();
    tree.apply(&export(&world.state));
    assert!(tree == at_cut);
}

#[test]
fn difference_survives_merges_of_many_entries() {
    let mut world = world();
    let (mut tree, base) = (Tree::of(&world.state), set_base(&mut world));
    let snapshot = cut(&mut world, Some(base), KEY_LIMIT_DEFAULT);
    files(&mut world, "f", 2000);
    world.done(SnapshotCommand::Abandon { subscriber: None, snapshot });
    let at_cut = Tree::of(&world.state);
    cut(&mut world, Some(base), KEY_LIMIT_DEFAULT);
    world.done(World::unlink(ROOT, "f7"));
    assert!(world.state.cuts().snapshots().needs_merge());
    let during = export(&world.state);
    while world.state.cuts().snapshots().needs_merge() {
        restart(&mut world);
        assert_eq!(check(&world.state), []);
        world.done(SnapshotCommand::Merge);
    }
    assert!(export(&world.state) == during);
    tree.apply(&during);
    assert!(tree == at_cut);
}

#[test]
fn key_limit_drops_an_idle_base_but_spares_a_round_and_its_backlog() {
    let mut world = world();
    let full = cut(&mut world, None, 10);
    files(&mut world, "during", 50);
    world.done(SnapshotCommand::Acknowledge { subscriber: MIRROR, snapshot: full });
    files(&mut world, "after", 5);
    assert_eq!(base(&world), Some(full));

    files(&mut world, "more", 1);
    assert_eq!(base(&world), None);
    assert!(world.state.cuts().has_changes_since(full));
    assert_eq!(world.state.cuts().objects_changed_since(full, ROOT, 1), None);
    cut(&mut world, Some(full), 10);
    assert_eq!(export(&world.state).len(), 1 + 2 * 56);
}

#[test]
fn cut_waits_for_leases_of_committed_chunks() {
    let mut world = world();
    let file = world.make(ROOT, "f", FileKind::File);
    let grant = world.grant(file, 0);
    world.attr(world.commit(file, 10, 0, &grant, false));
    world.refused(FsError::LeaseHeld, cut_command(None, 10));
    world.attr(world.commit(file, 10, 0, &grant, true));
    world.grant(file, 1);
    let snapshot = cut(&mut world, None, 10);
    world.refused(FsError::Exists, cut_command(None, 10));
    let other = SnapshotId::from_raw(snapshot.raw() + 1);
    world.refused(FsError::NotFound, SnapshotCommand::Acknowledge { subscriber: MIRROR, snapshot: other });
    let cursor = ExportCursor::from_bytes(&[1, 2, 3]).unwrap();
    assert_eq!(world.state.cuts().export(MIRROR, &cursor, 100), Err(FsError::Invalid));
}

#[test]
fn repair_and_temporary_files_leave_no_backlog() {
    let mut world = world();
    let file = world.make(ROOT, "f", FileKind::File);
    let grant = world.grant(file, 0);
    world.attr(world.commit(file, 10, 0, &grant, true));
    let base = set_base(&mut world);
    let server = ServerId::from_raw(3);
    world.done(RepairCommand::RemoveReplica { chunk: grant.chunk, server });
    assert!(!world.state.cuts().has_changes_since(base));

    let temporary = world.make(ROOT, "t", FileKind::File);
    assert!(world.state.cuts().is_created_since(base, temporary));
    world.done(World::unlink(ROOT, "t"));
    world.done(RepairCommand::ReapOrphans { inodes: vec![temporary] });
    assert_eq!(world.state.cuts().snapshots().backlog(base), 1);
    // The writer may change the bytes without ever committing.
    world.grant(file, 0);
    assert_eq!(world.state.cuts().objects_changed_since(base, ROOT, 10), Some(vec![ROOT, file]));
}

#[test]
fn forced_recovery_does_not_reuse_snapshot_numbers() {
    let mut world = world();
    let first = cut(&mut world, None, 10);
    world.state.force_recover(
        world.state.applied_index() + 1,
        2,
        Membership { epoch: 2, ..Membership::default() },
    );
    restart(&mut world);
    assert!(!world.state.cuts().snapshots().is_open(first));
    assert!(set_base(&mut world).raw() > first.raw() + (1 << 31));
}

#[test]
fn rolling_hash_covers_snapshots_across_restarts() {
    let digest = |restarts: bool| {
        let mut world = world();
        let base = set_base(&mut world);
        for name in ["a", "b", "c"] {
            world.make(ROOT, name, FileKind::File);
            let snapshot = cut(&mut world, Some(base), 100);
            world.done(World::unlink(ROOT, name));
            if restarts {
                restart(&mut world);
            }
            world.done(SnapshotCommand::Abandon { subscriber: Some(MIRROR), snapshot });
        }
        (world.state.digest(), world.state.cuts().snapshots().clone())
    };
    assert_eq!(digest(false), digest(true));
}

#[test]
fn encodings_are_stable() {
    let (subscriber, snapshot) = (MIRROR, SnapshotId::from_raw(3));
    let commands: [(_, &[u8]); 7] = [
        (cut_command(Some(snapshot), 10), &[190, 1, 5, 1, 3, 10]),
        (SnapshotCommand::Acknowledge { subscriber, snapshot }, &[191, 5, 3]),
        (SnapshotCommand::Abandon { subscriber: None, snapshot }, &[192, 0, 3]),
        (SnapshotCommand::Unsubscribe { subscriber }, &[193, 5]),
        (SnapshotCommand::SetBase { subscriber }, &[194, 5]),
        (SnapshotCommand::DropBase { subscriber, snapshot: SnapshotId::from_raw(3) }, &[196, 5, 3]),
        (SnapshotCommand::Merge, &[195]),
    ];
    for (command, bytes) in commands {
        let mut w = crate::codec::Writer::new(1, 0);
        crate::Command::from(command).encode(&mut w);
        assert_eq!(&w.finish()[1..], bytes);
    }
    let object = ObjectId::new(9).unwrap();
    let records = [
        Record::Xattrs { object, xattrs: vec![("a".into(), "b".into())] },
        Record::Name { parent: object, name: World::name("n"), target: None },
        Record::Gone { object },
    ];
    assert_eq!(Record::encode_all(&records), [1, 3, 2, 9, 1, 1, b'a', 1, b'b', 4, 9, 1, b'n', 0, 5, 9]);
    let mut world = world();
    set_base(&mut world);
    let row = world.state.tables.rows.get(key::SNAPSHOTS).unwrap();
    let cut_at = [4, 0, 0, 0, 0, 0, 0, 0];
    let head = [1, 1, 0x80, 0x80, 0x80, 2, 1, 1];
    assert_eq!(row, [&head[..], &cut_at, &[1, 0, 0, 1, 5, 1, 1, 0, 1, 1], &cut_at, &[0]].concat());
}

#[test]
fn check_finds_a_missing_before_image() {
    let mut world = world();
    let base = set_base(&mut world);
    world.make(ROOT, "f", FileKind::File);
    world.state.tables.rows.delete(&key::image(base.raw(), &key::inode(ROOT)));
    let found: Vec<_> = check(&world.state).iter().map(ToString::to_string).collect();
    assert_eq!(found, ["snapshot 1 has 2 changes, but the counter is 3"]);
}

#[test]
fn damaged_records_are_rejected_or_decode_canonically() {
    let mut world = world();
    let file = world.make(ROOT, "f", FileKind::File);
    try_write(&mut world, file, 2);
    set_xattr(&mut world, file, b"user.a", vec![1]);
    world.make(ROOT, "l", FileKind::Symlink);
    cut(&mut world, None, 10);
    for record in export(&world.state).into_iter().chain([Record::Gone { object: ObjectId::of(file) }]) {
        let bytes = record.encode();
        for at in 0..bytes.len() {
            assert!(Record::decode(&bytes[..at]).is_err());
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x81;
            if let Ok(other) = Record::decode(&damaged) {
                assert_eq!(Record::decode(&other.encode()), Ok(other));
            }
        }
    }
}
