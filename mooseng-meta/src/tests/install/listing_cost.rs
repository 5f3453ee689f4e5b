//! The cost of reading a directory of a snapshot, when many rows around its entries are deleted.
//!
//! The rows are deleted after the last flush, so the store still returns them. They stand for the tombstones of a store on
//! disk, which a scan has to pass too.

use std::sync::Arc;

use mooseng_types::{CellId, FileKind, InodeId};

use super::trees::{create, enable};
use crate::command::TreeCommand;
use crate::state::MetaState;
use crate::store::MetaStore;
use crate::testing::World;
use crate::tests::snapshot::CountingStore;
use crate::tree_snapshot::Origin;

/// The entries that a job lists at a time.
const PAGE: usize = 128;

fn names(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("f{number}"))
}

/// Returns a world with an empty directory.
fn world() -> (World, InodeId) {
    let mut world = World::new();
    enable(&mut world);
    let directory = world.make(InodeId::ROOT, "d", FileKind::Directory);
    (world, directory)
}

fn fill(world: &mut World, directory: InodeId, count: usize) {
    for name in names(count) {
        world.make(directory, &name, FileKind::File);
    }
}

/// Takes a snapshot, and returns its number.
fn take(world: &mut World, directory: InodeId, name: &str) -> u64 {
    world.done(create(directory, name, Origin::Manual));
    world.state.trees().snapshot_named(directory, &World::name(name)).unwrap().0
}

/// Flushes the world, and returns the store from which it reads from now on.
fn count_reads(world: &mut World) -> Arc<CountingStore> {
    world.flush();
    let store = Arc::new(CountingStore::over(&world.store));
    world.state = MetaState::open(Arc::clone(&store) as Arc<dyn MetaStore>, CellId::ROOT).unwrap();
    store
}

/// Lists a directory in a snapshot, and returns the rows that this reads from the store.
fn listing_cost(
    world: &World,
    store: &CountingStore,
    number: u64,
    directory: InodeId,
    count: usize,
) -> usize {
    let shown = world.state.trees().tree_snapshots()[&number].shown(directory).unwrap();
    store.take_reads();
    let mut listed = 0;
    let mut cookie = 0;
    loop {
        let page = world.state.namespace().readdir(shown, cookie, PAGE).unwrap();
        listed += page.entries.len();
        if page.end {
            assert_eq!(listed, count);
            return store.take_reads();
        }
        cookie = page.entries.last().unwrap().cookie;
    }
}

fn assert_linear(cost: impl Fn(usize) -> usize) {
    let small = cost(1000);
    let large = cost(10_000);
    assert!(large < 13 * small, "1,000 entries read {small} rows, and 10,000 read {large}");
}

#[test]
fn listing_of_an_emptied_directory_in_a_snapshot_is_linear() {
    assert_linear(|count| {
        let (mut world, directory) = world();
        fill(&mut world, directory, count);
        let number = take(&mut world, directory, "full");
        let store = count_reads(&mut world);
        for name in names(count) {
            world.done(World::unlink(directory, &name));
        }
        listing_cost(&world, &store, number, directory, count)
    });
}

#[test]
fn listing_after_the_sweep_of_an_earlier_snapshot_is_linear() {
    assert_linear(|count| {
        let (mut world, directory) = world();
        let earlier = take(&mut world, directory, "empty");
        fill(&mut world, directory, count);
        let number = take(&mut world, directory, "full");
        let store = count_reads(&mut world);
        world.done(TreeCommand::Remove(earlier));
        while !world.state.trees().removed_snapshots().is_empty() {
            world.done(TreeCommand::Sweep(earlier));
        }
        listing_cost(&world, &store, number, directory, count)
    });
}
