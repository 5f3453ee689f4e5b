//! Scenarios for write chains whose servers are full, or fail together. Each has one file with one chunk.

use std::time::Duration;

use mooseng_types::{CellId, ChunkId};

use super::Scenario;
use super::driver::{Driver, holders};
use crate::client::Step::{Read, Send, Sync, Write};
use crate::net::NodeAddr;
use crate::world::{Event, Shape};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("dropped-copy-rejoins", Shape::One, dropped_copy_rejoins),
    Scenario::new("dropped-copy-lacks-synced-data", Shape::One, |driver| {
        dropped_copy_is_behind(driver, true)
    }),
    Scenario::new("dropped-copy-lacks-sent-data", Shape::One, |driver| dropped_copy_is_behind(driver, false)),
    Scenario::new("one-copy-is-full", Shape::Healing, |driver| full_copies(driver, 1)),
    Scenario::new("all-copies-are-full", Shape::Healing, |driver| full_copies(driver, 2)),
];

/// Has client 0 sync some data, and kills one of the two servers, which it returns.
fn lose_one(driver: &mut Driver<'_>) -> u32 {
    driver.boot(2);
    driver.run(0, [Write(16..20), Sync]);
    driver.wait_until_clean();
    let first = driver.holder();
    driver.kill_server(first);
    first
}

/// The second server fails just as the first leaves the chain, and only the first returns.
fn dropped_copy_rejoins(driver: &mut Driver<'_>) {
    let first = lose_one(driver);
    driver.start(0, [Write(16..18), Sync]);
    driver.wait_for_chunk("a chain of one", |world, row| holders(world, row).len() == 1);
    driver.kill_server(1 - first);
    driver.world.start_server(first);
    driver.join(0);
    driver.run(1, [Read]);
}

/// The second server takes a write before it fails, so the first must not replace it.
fn dropped_copy_is_behind(driver: &mut Driver<'_>, is_synced: bool) {
    let first = lose_one(driver);
    driver.run(0, [Write(16..18), if is_synced { Sync } else { Send }]);
    driver.kill_server(1 - first);
    driver.world.start_server(first);
    driver.start(0, [Write(18..19), Sync]);
    driver.sleep(3000);
    driver.wait_for_chunk("an unchanged chain", |world, row| holders(world, row) == [1 - first]);
    driver.world.start_server(1 - first);
    driver.join(0);
    driver.run(1, [Read]);
}

/// This many servers of a chunk with unsynced data run full, and the writer appends to it.
fn full_copies(driver: &mut Driver<'_>, count: usize) {
    driver.boot(2);
    driver.run(0, [Write(16..17), Sync, Write(17..18), Send]);
    let rows =
        driver.world.state_of(CellId::ROOT).map(|state| state.chunk_table().chunks(ChunkId::from_raw(0), 1));
    let servers = rows.iter().flatten().flat_map(|(_, row)| holders(driver.world, row));
    let full: Vec<u32> = servers.take(count).collect();
    for addr in full.iter().copied().map(NodeAddr::Server) {
        driver.world.touch(addr);
        driver.world.after(Duration::ZERO, Event::DiskFull { addr, full: true });
    }
    driver.sleep(1);
    driver.run(0, [Write(18..22), Sync]);
    driver.wait_for_chunk("a commit on other servers", |world, row| {
        row.committed == row.granted && holders(world, row).iter().all(|server| !full.contains(server))
    });
    driver.run(1, [Read]);
}
