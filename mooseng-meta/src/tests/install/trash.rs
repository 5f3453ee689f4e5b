//! Tests of the trash in mirrors.

use mooseng_types::{FormatVersion, FsError, InodeId, TimeNs};

use super::pair::{MIRROR, PRIMARY, Pair, assert_clean, reap, write};
use super::{FILE, ROOT};
use crate::command::{ClassCommand, ClusterCommand, RoleCommand, TrashCommand};
use crate::snapshot::{ExportCursor, ObjectId};
use crate::testing::World;

/// Gives new objects a retention of 60 s.
pub(super) fn enable(world: &mut World) {
    let id = world.state.tables.goals().classes().last().unwrap().0;
    world.run(ClassCommand::Set { id, inodes: vec![ROOT] });
}

pub(super) fn upgrade(world: &mut World) {
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
}

/// Returns a pair whose primary has deleted a file before its upgrade, and that file's inodes.
fn with_deleted_file() -> (Pair, InodeId, InodeId) {
    let mut pair = Pair::new();
    enable(&mut pair.primary);
    let file = pair.primary.make(ROOT, "f", FILE);
    write(&mut pair.primary, file, 0, 9000);
    pair.primary.done(World::unlink(ROOT, "f"));
    assert_eq!(pair.round(false), 0);
    upgrade(&mut pair.primary);
    (pair, file, ObjectId::of(file).in_cell(MIRROR))
}

#[test]
fn promoted_mirror_restores_a_file_that_it_never_had_by_name() {
    let (mut pair, _, inode) = with_deleted_file();
    upgrade(&mut pair.mirror);
    assert_eq!(pair.round(false), 1);
    reap(&mut pair.mirror);
    let expired =
        |ms| pair.mirror.state.namespace().trash_ending_by(TimeNs::from_raw(0).plus_ms(ms), 9).len();
    assert_eq!([30_000, 62_000].map(expired), [0, 1], "the mirror's own clock counts");
    pair.mirror.done(RoleCommand::Force { generation: 2 });
    pair.mirror.done(RoleCommand::TakeOver { subscribers: vec![PRIMARY] });
    let restore = TrashCommand::Restore { inode, parent: MIRROR.root(), name: World::name("f") };
    assert_eq!(pair.mirror.attr(restore).size, 9000);
    assert_clean(&pair.mirror);
}

#[test]
fn purge_after_a_cut_belongs_to_the_next_round() {
    for is_full in [false, true] {
        let (mut pair, file, copy) = with_deleted_file();
        upgrade(&mut pair.mirror);
        let snapshot = pair.begin(false);
        pair.primary.run(TrashCommand::Purge { inodes: vec![file] });
        reap(&mut pair.primary);
        assert_eq!(pair.primary.state.tables.cuts().preserved_bytes(snapshot), 9000);
        assert_clean(&pair.primary);
        pair.stage(1);
        pair.fetch();
        pair.install(snapshot, 1, reap);
        assert!(pair.mirror.state.tables.trashed(copy).is_some());
        pair.round(is_full);
        assert!(pair.mirror.state.namespace().is_orphan(copy));
    }
}

#[test]
fn mirror_stages_no_trash_before_its_own_upgrade() {
    let (mut pair, ..) = with_deleted_file();
    pair.begin(false);
    let page = pair.primary.state.cuts().export(MIRROR, &ExportCursor::default(), 4096).unwrap();
    let stage = pair.page(page.records, None);
    pair.mirror.refused(FsError::NotSupported, stage);
}
