//! Tests of the steps of promotions, and of the files that a failback keeps.

use mooseng_types::{CHUNK_SIZE, CellId, ChunkIndex, FsError, ServerId, TimeNs};

use super::pair::{MIRROR, PRIMARY, Pair, assert_clean, find, restart, set_primary, step, tree, write};
use super::{DIR, FILE, ROOT, chunks, trees, with_file};
use crate::command::{InstallStep, NameCommand, RepairCommand, RoleCommand, SnapshotCommand};
use crate::layout::{Layout, Stripe};
use crate::op::local;
use crate::role::{Role, RoleStage};
use crate::snapshot::ObjectId;
use crate::testing::World;
use crate::tree_snapshot::Origin;

const OWN_ROOT: mooseng_types::InodeId = MIRROR.root();
const THIRD: CellId = CellId::from_raw(3);

fn follow(generation: u64, primary: CellId) -> RoleCommand {
    RoleCommand::Follow(Role { generation, primary })
}

/// Returns a pair in step whose mirror has been promoted by force.
fn forced() -> Pair {
    let (mut pair, ..) = with_file();
    pair.primary.make(ROOT, "unchanged", FILE);
    pair.round(false);
    pair.mirror.done(RoleCommand::Force { generation: 2 });
    pair.mirror.refused(FsError::ReadOnly, World::create(OWN_ROOT, "early", FILE));
    pair.mirror.done(RoleCommand::TakeOver { subscribers: vec![PRIMARY] });
    pair.mirror.done(step(InstallStep::Forget));
    pair
}

/// Like [`forced`], once the former primary has acknowledged the new one's state.
fn promoted() -> Pair {
    let mut pair = forced();
    pair.mirror.run(SnapshotCommand::SetBase { subscriber: PRIMARY });
    pair
}

/// Runs a failback with a restart after each step. Returns the number of files kept and of steps.
fn fail_back(world: &mut World) -> (u64, usize) {
    fail_back_to(world, PRIMARY)
}

fn fail_back_to(world: &mut World, successor: CellId) -> (u64, usize) {
    world.done(follow(3, successor));
    if let Some(attempt) = world.state.role().flush_attempt() {
        world.done(RoleCommand::Freeze(attempt));
    }
    world.refused(FsError::Stale, RoleCommand::EndFailback);
    let mut steps = 0;
    while !world.state.cells().failback().unwrap().is_done() {
        world.done(RoleCommand::Preserve);
        assert_clean(world);
        restart(world);
        steps += 1;
    }
    let files = world.state.cells().failback().unwrap().files;
    world.done(RoleCommand::EndFailback);
    assert!(world.state.cells().is_read_only() && !world.state.role().is_complete);
    (files, steps)
}

#[test]
fn handover_needs_every_change_and_cannot_be_aborted() {
    let (mut pair, ..) = with_file();
    set_primary(&mut pair.primary, PRIMARY);
    pair.primary.done(RoleCommand::Begin { successor: MIRROR });
    pair.primary.done(RoleCommand::Abort(1));
    pair.primary.done(RoleCommand::Begin { successor: MIRROR });
    pair.primary.make(ROOT, "flushed", FILE);
    pair.primary.refused(FsError::Stale, RoleCommand::Freeze(1));
    pair.primary.done(RoleCommand::Freeze(2));
    restart(&mut pair.primary);
    pair.primary.refused(FsError::ReadOnly, World::create(ROOT, "late", FILE));
    pair.primary.refused(FsError::Stale, RoleCommand::HandOver(2));
    pair.round(false);
    pair.primary.done(RoleCommand::HandOver(2));
    pair.primary.refused(FsError::Stale, RoleCommand::Abort(2));
    assert!(pair.primary.state.cells().is_read_only() && pair.mirror.state.cells().is_read_only());
    pair.assert_equal();

    pair.mirror.done(RoleCommand::Follow(pair.primary.state.role().role));
    pair.mirror.done(RoleCommand::TakeOver { subscribers: vec![PRIMARY] });
    assert!(pair.mirror.state.cells().is_caught_up(PRIMARY));
    pair.mirror.make(OWN_ROOT, "new", FILE);
}

#[test]
fn forced_promotion_needs_a_complete_round_and_waits_for_the_end_of_another() {
    let mut pair = Pair::new();
    let role = pair.mirror.state.role();
    pair.mirror.state.tables.cells_mut().put_role(crate::RoleState { is_complete: false, ..role });
    pair.mirror.refused(FsError::Stale, RoleCommand::Force { generation: 2 });
    pair.round(false);
    let snapshot = pair.begin(false);
    pair.mirror.refused(FsError::Stale, RoleCommand::Force { generation: 1 });
    pair.mirror.done(RoleCommand::Force { generation: 2 });
    pair.mirror.refused(FsError::Stale, RoleCommand::TakeOver { subscribers: vec![PRIMARY] });
    pair.abandon(snapshot);
    pair.mirror.done(RoleCommand::TakeOver { subscribers: vec![PRIMARY] });
    // Of two promotions in one generation, the higher cell wins.
    pair.mirror.refused(FsError::Stale, follow(2, PRIMARY));
    pair.mirror.done(follow(2, THIRD));
    assert_eq!(pair.mirror.state.role().stage, RoleStage::Yielding);
}

#[test]
fn failback_copy_of_a_directory_with_snapshots_can_be_removed() {
    let old = &mut promoted().mirror;
    trees::enable(old);
    let dir = old.make(OWN_ROOT, "d", DIR);
    old.done(trees::create(dir, "s", Origin::Manual));
    fail_back(old);
    old.done(World::rmdir(find(old, "lost+found/failback-3").unwrap(), "d"));
}

#[test]
fn failback_keeps_changed_files_with_their_paths_links_and_chunks() {
    let mut pair = promoted();
    let old = &mut pair.mirror;
    let file = find(old, "f").unwrap();
    write(old, file, 2, CHUNK_SIZE);
    let dir = old.make(OWN_ROOT, "d", DIR);
    old.make(dir, "empty", DIR);
    old.run(NameCommand::Link { inode: file, new_parent: dir, new_name: World::name("link") });
    (0..20).for_each(|number| _ = old.make(dir, &number.to_string(), FILE));
    let (before, size) = (chunks(old, file), old.state.namespace().attributes(file).unwrap().size);

    let (files, steps) = fail_back(old);
    assert!(files == 21 && steps > 1, "{files} files in {steps} steps");
    pair.round(true);
    let (old, kept) =
        (&pair.mirror, |path: &str| find(&pair.mirror, &format!("lost+found/failback-3/{path}")));
    let copy = old.state.namespace().attributes(kept("f").unwrap()).unwrap();
    assert_eq!((chunks(old, copy.inode), copy.size, copy.nlink), (before, size, 2));
    assert_eq!((kept("d/link"), kept("unchanged")), (Ok(copy.inode), Err(FsError::NotFound)));
    assert!(kept("d/empty").is_ok() && kept("d/19").is_ok() && old.state.role().is_complete);
    let (own, theirs) = (tree(old), tree(&pair.primary));
    assert!(own.keys().filter(|path| !path.starts_with("/lost+found")).eq(theirs.keys()));
    assert_eq!(own["/f"], theirs["/f"]);
}

#[test]
fn failback_keeps_nothing_without_changes_and_everything_without_a_base() {
    let mut pair = promoted();
    assert_eq!(fail_back(&mut pair.mirror).0, 0);
    assert!(!pair.mirror.state.cells().has_local_files());
    let mut pair = promoted();
    pair.mirror.done(SnapshotCommand::Unsubscribe { subscriber: PRIMARY });
    assert_eq!(fail_back(&mut pair.mirror).0, 2);
}

#[test]
fn former_primary_that_is_forced_back_without_a_round_destroys_nothing() {
    let mut pair = forced();
    assert!(!pair.mirror.state.cells().is_caught_up(PRIMARY));
    // It was still cut off at this time.
    pair.primary.done(World::unlink(ROOT, "unchanged"));
    fail_back(&mut pair.mirror);
    pair.round(true);
    assert!(find(&pair.mirror, "lost+found/failback-3/unchanged").is_ok());
}

#[test]
fn planned_successor_assumes_nothing_of_a_third_cell() {
    for (successor, kept) in [(PRIMARY, 0), (THIRD, 1)] {
        let Pair { mut mirror, .. } = with_file().0;
        mirror.done(follow(2, MIRROR));
        mirror.done(RoleCommand::TakeOver { subscribers: vec![PRIMARY, THIRD] });
        restart(&mut mirror);
        let is_caught_up = mirror.state.cells().is_caught_up(successor);
        assert_eq!((fail_back_to(&mut mirror, successor).0, is_caught_up), (kept, kept == 0));
    }
}

#[test]
fn failback_ends_the_leases_of_kept_files() {
    let Pair { mirror: mut old, .. } = promoted();
    let file = find(&old, "f").unwrap();
    let (committed, _) = (old.grant(file, 1), old.grant(file, 2));
    fail_back(&mut old);
    assert_eq!(old.state.cuts().cut_blockers(1).len(), 0);
    assert_eq!(chunks(&old, find(&old, "lost+found/failback-3/f").unwrap()).len(), 2);
    assert!(
        old.state.chunk(committed.chunk).unwrap().differs,
        "the writer may have reached only some copies"
    );
}

#[test]
fn interrupted_adoption_loses_no_file() {
    let mut pair = Pair::new();
    pair.round(false);
    let (world, name) = (&mut pair.mirror, World::name("kept"));
    let dir = local::make_directory(&mut world.state.tables, TimeNs::from_raw(1), None, &name, (0o755, 1, 1));
    set_primary(world, MIRROR);
    (0..1024).for_each(|number| _ = world.make(dir.unwrap(), &number.to_string(), FILE));
    set_primary(world, PRIMARY);
    world.done(RoleCommand::Force { generation: 2 });
    world.done(RoleCommand::TakeOver { subscribers: vec![PRIMARY] });
    world.done(follow(3, PRIMARY));
    while !world.state.cells().failback().unwrap().is_done() {
        world.done(RoleCommand::Preserve);
    }
    world.done(RoleCommand::EndFailback);
    let snapshot = pair.begin(true);
    pair.stage(4096);
    pair.install(snapshot, 4096, |_| ());
    assert!(tree(&pair.mirror).len() > 1024);
}

#[test]
fn installed_truncation_also_shortens_the_chunk_under_a_patch() {
    let mut pair = Pair::new();
    let (world, first) = (&mut pair.primary, ChunkIndex::from_raw(0));
    let file = world.make(ROOT, "f", FILE);
    write(world, file, 0, 9000);
    pair.round(false);
    // The mirror's chunk becomes a patched one with the same tag, as in a cell that has handed over.
    let (world, copy) = (&mut pair.mirror, ObjectId::of(file).in_cell(MIRROR));
    let (chunk, row) = world.state.tables.chunk_at(copy, first).unwrap();
    let tag = world.state.tables.cuts().content_tag(chunk, &row);
    let layout = Layout::Striped(Stripe::new(1, 1, [1, 2].map(ServerId::from_raw).into()).unwrap());
    world.done(RepairCommand::BeginSettle { chunk, granted: row.granted });
    world.done(RepairCommand::Reshape { chunk, version: row.granted.next(), layout });
    set_primary(world, MIRROR);
    write(world, copy, 0, 9000);
    set_primary(world, PRIMARY);
    let (patch, row) = world.state.tables.chunk_at(copy, first).unwrap();
    world.state.tables.cuts_mut().set_content_tag(patch, &row, tag);

    pair.primary.attr(World::truncate(file, 5000, None));
    assert_eq!(pair.round(false), 0);
    // Otherwise a later write beyond the end would expose the truncated bytes.
    assert_eq!([patch, chunk].map(|it| pair.mirror.state.chunk(it).unwrap().valid_length), [5000; 2]);
}
