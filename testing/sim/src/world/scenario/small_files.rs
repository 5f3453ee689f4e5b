//! Scenarios for small files in containers, the order of their content and renames, and `fdatasync` without a commit.

use mooseng_chunkserver::Request;

use super::Scenario;
use super::driver::Driver;
use super::leases::boot_with_read_leases;
use crate::client::Save;
use crate::client::Step::{self, DataSync, Flush, Read, ReadDocument, SaveDocument, Write};
use crate::world::{Event, Shape, World};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("document-renamed", Shape::One, |driver| save_repeatedly(driver, Save::Rename)),
    Scenario::new("document-unlinked", Shape::One, |driver| save_repeatedly(driver, Save::Unlink)),
    Scenario::new("packed-write-lost", Shape::One, packed_write_lost),
    Scenario::new("power-cut-after-packed-commit", Shape::One, |driver| {
        save_repeatedly(driver, Save::Rename);
        driver.power_cycle_servers();
    }),
    Scenario::new("power-cut-after-unpacking", Shape::One, |driver| {
        save_repeatedly(driver, Save::Rename);
        driver.run(0, [Step::RewriteDocument]);
        driver.power_cycle_servers();
    }),
    Scenario::new("power-cut-after-compaction", Shape::One, power_cut_after_compaction),
    Scenario::new("writer-dies-before-packed-commit", Shape::One, writer_dies_before_commit),
    Scenario::new("data-sync-with-cached-reader", Shape::One, data_sync_with_cached_reader),
];

/// A client saves enough revisions for the last to be created, packed and put in place under a delegation.
fn save_repeatedly(driver: &mut Driver<'_>, how: Save) {
    boot_with_read_leases(driver);
    for _ in 0..4 {
        driver.run(0, [SaveDocument(how), Flush]);
    }
    driver.run(1, [ReadDocument]);
    driver.wait_for("a packed copy on every server", |world| packed_copies(world).all(|count| count > 0));
}

fn packed_copies(world: &World) -> impl Iterator<Item = usize> {
    world
        .servers
        .values()
        .map(|server| server.engine.as_ref().map_or(0, |engine| engine.packed_copies().len()))
}

/// A packed write never reaches its chain.
fn packed_write_lost(driver: &mut Driver<'_>) {
    save_repeatedly(driver, Save::Rename);
    driver.delay(|event| matches!(event, Event::ToServer { request, .. } if matches!(request.what, Request::Packed(_))));
    driver.start(0, [SaveDocument(Save::Rename), Flush]);
    driver.wait_for_delayed("a packed write");
    driver.discard();
    driver.join(0);
    driver.run(1, [ReadDocument]);
}

/// Replaced revisions are deleted, and all servers lose power once they have moved the current one to another container.
fn power_cut_after_compaction(driver: &mut Driver<'_>) {
    save_repeatedly(driver, Save::Rename);
    driver
        .wait_for("the deletion of the old revisions", |world| packed_copies(world).all(|count| count == 1));
    driver.wait_for("a compaction on every server", |world| {
        world.servers.values().all(|server| server.compacted_bytes() > 0)
    });
    driver.power_cycle_servers();
}

/// A client dies when its content is on the chunkservers and the masters do not know of it. The copies must not leak.
fn writer_dies_before_commit(driver: &mut Driver<'_>) {
    save_repeatedly(driver, Save::Rename);
    driver.delay(|event| {
        matches!(event, Event::FromServer { requester: crate::server::Requester::Task { .. }, .. })
    });
    driver.start(0, [SaveDocument(Save::Rename)]);
    driver.wait_for_delayed("the reply to a packed write");
    super::tails::kill_writer(driver);
    driver.discard();
}

/// A client overwrites a cell until it defers its commits. Another client caches the file between two more overwrites.
/// The cells lie in a whole block, because the last block of a sparse file is committed every time.
fn data_sync_with_cached_reader(driver: &mut Driver<'_>) {
    boot_with_read_leases(driver);
    driver.run(0, [Write(8..18), Step::Sync]);
    for _ in 0..5 {
        driver.run(0, [Write(8..9), Write(10..11), DataSync]);
        driver.sleep(50);
    }
    driver.wait_for("a deferred commit", |world| {
        world.oracles.values().any(|it| it.borrow().deferred_commits > 0)
    });
    for _ in 0..3 {
        driver.run(1, [Read]);
        driver.run(0, [Write(8..9), DataSync]);
    }
    driver.power_cycle_servers();
    driver.run(1, [Read]);
}
