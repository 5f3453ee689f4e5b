//! Tests of mirrors: staging and installing rounds, read-only enforcement and local-only directories.

mod doubtful_holes;
mod exports;
mod histories;
mod jobs;
mod listing_cost;
mod losses;
mod merge;
mod pair;
mod promotion;
mod quotas;
mod stacks;
mod successors;
mod trash;
mod trees;

use mooseng_types::lock::{Lock, LockKind, LockMode, LockOwner, LockRange};
use mooseng_types::{CHUNK_SIZE, ChunkIndex, FileKind, FsError, InodeId, TimeNs};

use self::pair::{MIRROR, PRIMARY, Pair, assert_clean, find, reap, restart, set_primary, step, tree, write};
use crate::command::{
    AttrCommand, ClassCommand, CommandBatch, InstallStep, LockCommand, NameCommand, RenameMode,
    SnapshotCommand, TrashCommand,
};
use crate::mirror::{InboundPhase, SourceCut};
use crate::op::local;
use crate::snapshot::{ObjectId, Record};
use crate::testing::World;
use crate::{Reply, StageCommand, StageStep};

const ROOT: InodeId = PRIMARY.root();
const DIR: FileKind = FileKind::Directory;
const FILE: FileKind = FileKind::File;

fn rename(world: &mut World, parent: InodeId, name: &str, new_parent: InodeId, new_name: &str) {
    let (name, new_name) = (World::name(name), World::name(new_name));
    let response =
        world.run(NameCommand::Rename { parent, name, new_parent, new_name, mode: RenameMode::Replace });
    assert!(!matches!(response, Reply::Refused(_)), "{response:?}");
}

/// Returns a pair that is in step, with the file `f` of two chunks in both cells.
fn with_file() -> (Pair, InodeId, InodeId) {
    let mut pair = Pair::new();
    let file = pair.primary.make(ROOT, "f", FILE);
    write(&mut pair.primary, file, 0, CHUNK_SIZE);
    write(&mut pair.primary, file, 1, 100);
    assert_eq!(pair.round(false), 2);
    (pair, file, ObjectId::of(file).in_cell(MIRROR))
}

fn chunks(world: &World, file: InodeId) -> Vec<u64> {
    let chunks = world.state.tables.chunks_from(file, ChunkIndex::from_raw(0), 9);
    chunks.into_iter().map(|(_, chunk)| chunk.raw()).collect()
}

#[test]
fn small_round_installs_in_one_entry_and_keeps_unchanged_chunks() {
    let (mut pair, file, copy) = with_file();
    let (before, version) =
        (chunks(&pair.mirror, copy), pair.mirror.state.namespace().attributes(copy).unwrap().content_version);
    let dir = pair.primary.make(ROOT, "d", DIR);
    rename(&mut pair.primary, ROOT, "f", dir, "g");
    write(&mut pair.primary, file, 1, 200);
    let snapshot = pair.begin(false).raw();
    pair.mirror.refused(FsError::Stale, step(InstallStep::Publish { snapshot }));
    pair.stage(4096);
    pair.mirror.refused(FsError::WouldBlock, step(InstallStep::Publish { snapshot }));
    pair.mirror.refused(FsError::Stale, step(InstallStep::Install));
    assert_eq!(pair.fetch(), 1);
    pair.mirror.done(step(InstallStep::Publish { snapshot }));
    assert_eq!(pair.mirror.state.imports().source(PRIMARY).unwrap().published().unwrap().snapshot, snapshot);
    pair.mirror.refused(FsError::InUse, step(InstallStep::Discard));

    pair.mirror.state.take_touched();
    pair.mirror.done(step(InstallStep::Install));
    assert_eq!(pair.phase(), None);
    pair.assert_equal();
    let touched = pair.mirror.state.take_touched();
    assert!(touched.inodes.contains(&copy) && touched.names.contains(&(MIRROR.root(), World::name("f"))));
    let after = chunks(&pair.mirror, copy);
    assert!(after[0] == before[0] && after[1] != before[1]);
    assert!(pair.mirror.state.namespace().attributes(copy).unwrap().content_version > version);
    assert_eq!(pair.mirror.state.namespace().directory_of(copy), Ok(find(&pair.mirror, "d").ok()));
}

#[test]
fn replaced_name_never_disappears_and_its_file_stays_readable() {
    let (mut pair, _, copy) = with_file();
    for is_full in [false, true] {
        pair.primary.make(ROOT, "new", FILE);
        rename(&mut pair.primary, ROOT, "new", ROOT, "f");
        let snapshot = pair.begin(is_full);
        pair.stage(4096);
        pair.install(snapshot, 1, |mirror| assert!(find(mirror, "f").is_ok()));
        pair.assert_equal();
    }
    assert!(pair.mirror.state.namespace().is_orphan(copy));
    assert_eq!(chunks(&pair.mirror, copy).len(), 2);
    reap(&mut pair.mirror);
    assert_eq!((pair.mirror.state.totals().inodes, pair.mirror.state.totals().chunks), (2, 0));
}

#[test]
fn parent_and_child_directories_change_places() {
    for is_full in [false, true] {
        let mut pair = Pair::new();
        let outer = pair.primary.make(ROOT, "a", DIR);
        let inner = pair.primary.make(outer, "b", DIR);
        pair.primary.make(inner, "f", FILE);
        pair.round(false);
        rename(&mut pair.primary, outer, "b", ROOT, "b");
        rename(&mut pair.primary, ROOT, "a", inner, "a");
        pair.round(is_full);
        pair.assert_equal();
    }
}

#[test]
fn deleted_file_returns_as_an_orphan_or_after_reaping() {
    let (mut pair, file, copy) = with_file();
    let id = pair.primary.state.tables.goals().classes().last().unwrap().0;
    pair.primary.run(ClassCommand::Set { id, inodes: vec![file] });
    for is_reaped in [false, true] {
        pair.primary.done(World::unlink(ROOT, "f"));
        pair.round(false);
        assert!(pair.mirror.state.namespace().is_orphan(copy));
        restart(&mut pair.mirror);
        if is_reaped {
            reap(&mut pair.mirror);
        }
        pair.primary.attr(TrashCommand::Restore { inode: file, parent: ROOT, name: World::name("f") });
        let snapshot = pair.begin(false);
        pair.stage(4096);
        assert_eq!(pair.fetch(), if is_reaped { 2 } else { 0 });
        pair.install(snapshot, 1, reap);
        pair.assert_equal();
    }
}

#[test]
fn new_file_counts_its_content_version_from_the_time_of_installation() {
    let mut pair = Pair::new();
    pair.primary.make(ROOT, "f", FILE);
    let snapshot = pair.begin(false).raw();
    pair.stage(4096);
    pair.mirror.done(step(InstallStep::Publish { snapshot }));
    let stamp = TimeNs::from_raw(5_000_000);
    assert_eq!(crate::op::install::install(&mut pair.mirror.state.tables, stamp, PRIMARY, 99), Ok(()));
    assert_eq!(pair.mirror.lookup(MIRROR.root(), "f").unwrap().content_version, 5000);
}

#[test]
fn new_class_makes_repair_examine_the_chunks() {
    let (mut pair, file, copy) = with_file();
    let id = pair.primary.state.tables.goals().classes().last().unwrap().0;
    pair.primary.run(ClassCommand::Set { id, inodes: vec![file] });
    pair.mirror.state.take_touched();
    pair.round(false);
    let touched: Vec<_> = pair.mirror.state.take_touched().chunks.iter().map(|chunk| chunk.raw()).collect();
    assert_eq!(touched, chunks(&pair.mirror, copy));
}

#[test]
fn records_that_do_not_fit_are_refused() {
    let (mut pair, file, _) = with_file();
    let cut =
        SourceCut { epoch: 2, ..pair.mirror.state.imports().source(PRIMARY).unwrap().installed.unwrap() };
    pair.mirror.refused(FsError::Stale, step(InstallStep::Begin { cut, base: Some(cut.snapshot) }));
    pair.primary.refused(FsError::NotPermitted, step(InstallStep::Begin { cut, base: None }));
    let (name, unknown) = (World::name("x"), ObjectId::new(99).unwrap());
    let dangling = Record::Name { parent: ObjectId::ROOT, name, target: Some((unknown, FILE)) };
    for (is_full, records) in [(false, vec![dangling]), (true, vec![])] {
        let snapshot = pair.begin(is_full);
        pair.mirror.refused(FsError::Exists, step(InstallStep::Begin { cut, base: None }));
        let stray = Record::Extents { object: ObjectId::of(file), extents: vec![] };
        pair.mirror.refused(FsError::Invalid, pair.page(vec![stray], None));
        let page = pair.page(records, None);
        pair.mirror.done(page.clone());
        pair.mirror.refused(FsError::Stale, page);
        pair.mirror.refused(FsError::Invalid, step(InstallStep::Publish { snapshot: snapshot.raw() }));
        pair.abandon(snapshot);
        pair.assert_equal();
    }
}

#[test]
fn chunk_lost_after_publication_leaves_the_file_and_forces_a_full_round() {
    let (mut pair, file, _) = with_file();
    let old = tree(&pair.mirror);
    write(&mut pair.primary, file, 1, 200);
    let snapshot = pair.begin(false);
    pair.stage(4096);
    pair.fetch();
    pair.mirror.done(step(InstallStep::Publish { snapshot: snapshot.raw() }));
    let staged = pair.mirror.state.tables.imports().staged_chunks(None, 1)[0];
    pair.mirror
        .done(StageCommand { source: PRIMARY, steps: vec![StageStep::Drop(staged.position, staged.chunk)] });
    pair.install(snapshot, 1, |_| ());
    assert_eq!(
        (tree(&pair.mirror), pair.mirror.state.imports().source(PRIMARY).unwrap().installed),
        (old, None)
    );
    let is_between_cuts =
        |pair: &Pair| pair.mirror.state.imports().source(PRIMARY).unwrap().is_between_cuts();
    let abandoned = pair.begin(false);
    pair.abandon(abandoned);
    restart(&mut pair.mirror);
    assert!(is_between_cuts(&pair));
    assert_eq!(pair.round(false), 1);
    assert!(!is_between_cuts(&pair));
    pair.assert_equal();
}

#[test]
fn unknown_class_is_awaited_unless_it_was_removed() {
    let (Pair { primary: mut root, mirror }, id) = (Pair::new(), mooseng_types::ClassId::from_raw(40));
    let known = mirror.state.tables.goals().classes().last().unwrap().0;
    assert!(!mirror.state.cells().awaits_class(&root.state, known));
    assert!(mirror.state.cells().awaits_class(&root.state, id), "the copy of the root cell may be outdated");
    let floor = crate::codec::v1::row::Number(41).encode();
    root.state.tables.rows.put(&crate::key::CLASS_FLOOR, floor.into());
    assert!(!mirror.state.cells().awaits_class(&root.state, id));
    let row = root.state.tables.rows.get(&crate::key::class(known)).unwrap();
    root.state.tables.rows.put(&crate::key::class(id), row);
    assert!(mirror.state.cells().awaits_class(&root.state, id), "a later class was removed, not this one");
}

#[test]
fn discarded_round_keeps_its_chunks_until_the_source_is_forgotten() {
    let (mut pair, file, _) = with_file();
    write(&mut pair.primary, file, 1, 200);
    for fetched in [1, 0] {
        let snapshot = pair.begin(false);
        pair.stage(4096);
        assert_eq!((pair.fetch(), pair.phase()), (fetched, Some(InboundPhase::Staged)));
        pair.abandon(snapshot);
    }
    pair.mirror.done(step(InstallStep::Forget));
    assert_eq!((pair.mirror.state.imports().sources(), pair.mirror.state.totals().chunks), (vec![], 2));
    assert_clean(&pair.mirror);
}

#[test]
fn installed_changes_are_changes_for_the_mirrors_own_snapshots() {
    let (mut pair, file, _) = with_file();
    pair.mirror.run(SnapshotCommand::SetBase { subscriber: PRIMARY });
    let base = pair.mirror.state.cuts().snapshots().subscriber(PRIMARY).unwrap().base.unwrap();
    pair.round(true);
    assert!(!pair.mirror.state.cuts().has_changes_since(base), "equal rows are not rewritten");
    write(&mut pair.primary, file, 1, 200);
    pair.round(false);
    assert!(pair.mirror.state.cuts().has_changes_since(base));
}

#[test]
fn mirror_refuses_changes_but_accepts_sessions_and_shared_locks() {
    let (Pair { mut mirror, .. }, _, inode) = with_file();
    let (root, session) = (MIRROR.root(), mirror.open(2));
    let owner = LockOwner { session, kind: LockKind::Flock, id: 1 };
    let lock = |mode, unlock| LockCommand::Set {
        inode,
        lock: Lock { owner, mode, range: LockRange::ALL, pid: 1 },
        unlock,
    };
    mirror.refused(FsError::ReadOnly, World::create(root, "g", FILE));
    mirror.refused(FsError::ReadOnly, World::unlink(root, "f"));
    mirror.refused(FsError::ReadOnly, World::truncate(inode, 0, None));
    mirror.refused(FsError::ReadOnly, World::grant_by(session, inode, 0, &[]));
    mirror.refused(FsError::ReadOnly, lock(LockMode::Exclusive, false));
    mirror.refused(FsError::ReadOnly, LockCommand::Delegate { inode, session });
    let batch = CommandBatch::new(vec![World::unlink(root, "f").into()]).unwrap();
    assert_eq!(mirror.run(batch), Reply::Batch(vec![Reply::Refused(FsError::ReadOnly)]));
    mirror.done(lock(LockMode::Shared, false));
    mirror.done(lock(LockMode::Exclusive, true));

    let previous = mirror.state.namespace().attributes(inode).unwrap().atime;
    mirror.done(AttrCommand::SetAccessTime { inode, previous, atime: TimeNs::from_raw(777) });
    assert_eq!(mirror.state.namespace().attributes(inode).unwrap().atime, previous);
}

/// Returns a pair whose mirror has the local-only file `lost+found/kept/f`.
fn with_local_file() -> Pair {
    let mut pair = Pair::new();
    pair.round(false);
    let (t, name) = (&mut pair.mirror.state.tables, World::name("kept"));
    let dir = local::make_directory(t, TimeNs::from_raw(1), None, &name, (0o755, 1, 1)).unwrap();
    set_primary(&mut pair.mirror, MIRROR);
    pair.mirror.make(dir, "f", FILE);
    set_primary(&mut pair.mirror, PRIMARY);
    pair
}

#[test]
fn local_directory_survives_whatever_the_source_does_to_lost_and_found() {
    for is_full in [false, true] {
        let mut pair = with_local_file();
        let file = find(&pair.mirror, "lost+found/kept/f").unwrap();
        let expect = |pair: &mut Pair, path| {
            pair.round(is_full);
            reap(&mut pair.mirror);
            assert_eq!(find(&pair.mirror, path), Ok(file), "{:#?}", tree(&pair.mirror).keys());
            assert!(tree(&pair.primary).keys().all(|path| tree(&pair.mirror).contains_key(path)));
        };
        expect(&mut pair, "lost+found/kept/f");
        let mut create = World::create(ROOT, "lost+found", DIR);
        if let NameCommand::Create { uid, .. } = &mut create {
            *uid = 0;
        }
        let dir = pair.primary.attr(create).inode;
        expect(&mut pair, "lost+found/kept/f");
        pair.primary.make(dir, "kept", FILE);
        expect(&mut pair, "lost+found/kept.1/f");
        pair.primary.done(World::unlink(dir, "kept"));
        pair.primary.done(World::rmdir(ROOT, "lost+found"));
        expect(&mut pair, "lost+found/kept/f");
        pair.primary.make(ROOT, "lost+found", FILE);
        expect(&mut pair, "kept/f");
    }
}

#[test]
fn users_remove_local_files_from_a_mirror() {
    let Pair { mut mirror, .. } = with_local_file();
    let [home, dir] = ["lost+found", "lost+found/kept"].map(|path| find(&mirror, path).unwrap());
    mirror.refused(FsError::ReadOnly, World::create(dir, "g", FILE));
    mirror.done(World::unlink(dir, "f"));
    mirror.done(World::rmdir(home, "kept"));
    mirror.done(World::rmdir(MIRROR.root(), "lost+found"));
    reap(&mut mirror);
    assert_clean(&mirror);
    assert_eq!(mirror.state.totals().inodes, 1);
}

#[test]
fn adopted_directories_are_shipped_in_the_next_difference() {
    let Pair { mut mirror, .. } = with_local_file();
    let dir = find(&mirror, "lost+found/kept").unwrap();
    set_primary(&mut mirror, MIRROR);
    for number in 0..1500 {
        mirror.make(dir, &number.to_string(), FILE);
    }
    mirror.run(SnapshotCommand::SetBase { subscriber: PRIMARY });
    assert_eq!([(); 2].map(|()| local::adopt(&mut mirror.state.tables)), [false, true]);
    assert!(!mirror.state.imports().is_local_only(dir));

    let base = mirror.state.cuts().snapshots().subscriber(PRIMARY).unwrap().base;
    mirror.run(SnapshotCommand::Cut { subscribers: vec![(PRIMARY, base)], key_limit: u64::MAX });
    let (mut cursor, mut records) = (Some(crate::ExportCursor::default()), Vec::new());
    while let Some(at) = cursor {
        let page = mirror.state.cuts().export(PRIMARY, &at, 1 << 16).unwrap();
        records.extend(page.records);
        cursor = page.next;
    }
    let names = records.iter().filter(|it| matches!(it, Record::Name { .. })).count();
    assert_eq!((names, records.len() - names), (1503, 1504));
}
