//! Compares the totals with a walk of the tree.

use mooseng_types::quota::Account;

use super::*;
use crate::key;
use crate::op::usage::{backfill, settle};
use crate::usage::Usage;

/// Returns the objects and the length of each directory's tree, from the listings alone.
fn walked(state: &MetaState) -> BTreeMap<InodeId, (i128, i128)> {
    let (mut homes, mut open) = (BTreeMap::<InodeId, InodeId>::new(), vec![state.cell().root()]);
    let mut totals = BTreeMap::new();
    while let Some(directory) = open.pop() {
        totals.insert(directory, (1, 0));
        for entry in state.namespace().readdir(directory, 0, usize::MAX).unwrap().entries {
            homes.entry(entry.inode).and_modify(|it| *it = directory.min(*it)).or_insert(directory);
            open.extend((entry.kind == FileKind::Directory).then_some(entry.inode));
        }
    }
    for (inode, home) in &homes {
        let attr = state.namespace().attributes(*inode).unwrap();
        for above in std::iter::successors(Some(home), |at| homes.get(at)) {
            let (objects, length) = totals.get_mut(above).unwrap();
            *objects += 1;
            *length += if attr.kind == FileKind::File { attr.size.into() } else { 0 };
        }
    }
    totals
}

fn assert_totals(world: &mut World) {
    assert_eq!(check(&world.state), []);
    while world.state.accounts().has_usage_work() {
        world.done(ClusterCommand::AdvanceUsage);
    }
    for (directory, expected) in walked(&world.state) {
        let usage = world.state.accounts().usage(directory).unwrap();
        assert_eq!((usage.files + usage.directories + usage.others, usage.length), expected, "{directory}");
    }
    assert_eq!(check(&world.state), []);
}

fn upgraded() -> World {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
    world
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(300) })]

    #[test]
    fn totals_match_a_walk_despite_changes_during_the_backfill(
        ops in ops(),
        upgrade_at in 0usize..40,
        batch in vec(name_ops(), 1..8),
    ) {
        let mut world = World::new();
        let sessions = CLIENTS.map(|client| world.open(client));
        for (number, op) in ops.iter().enumerate() {
            world.run(command(&world, &sessions, op));
            if number >= upgrade_at.min(ops.len() - 1) {
                world.state.tables.format_version = FormatVersion::RESILIENCE;
                crate::op::class::create_predefined(&mut world.state.tables);
                backfill(&mut world.state.tables, 1);
                settle(&mut world.state.tables);
            }
        }
        world.run(CommandBatch::new(batch.iter().map(|op| command(&world, &sessions, op)).collect()).unwrap());
        assert_totals(&mut world);
    }
}

#[test]
fn changes_in_a_deep_tree_reach_the_root_after_a_restart() {
    let mut world = upgraded();
    let deepest = (0..200).fold(InodeId::ROOT, |parent, _| world.make(parent, "d", FileKind::Directory));
    let file = world.make(deepest, "f", FileKind::File);
    world.attr(World::truncate(file, 77, None));
    assert_eq!(world.state.accounts().usage(InodeId::ROOT).unwrap().length, 0);
    world.flush();
    world.state = MetaState::open(world.store.clone(), CellId::ROOT).unwrap();
    assert_totals(&mut world);
}

#[test]
fn fsck_finds_wrong_totals() {
    for account in [Account::Directory(InodeId::ROOT), Account::User(1), Account::Group(9)] {
        let mut world = upgraded();
        world.make(InodeId::ROOT, "f", FileKind::File);
        let wrong = Usage { files: 2, ..Usage::default() };
        world.state.tables.rows.put(&key::usage::of(key::usage::TOTALS, account), wrong.encode());
        let found = check(&world.state);
        assert!(found.len() == 1 && found[0].to_string().contains(&account.to_string()), "{found:?}");
    }
}
