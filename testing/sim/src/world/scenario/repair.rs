//! Scenarios for repair and erasure coding on six chunkservers. Each has one file with one chunk.

use mooseng_chunkserver::Request;

use super::Scenario;
use super::driver::{Driver, create, holders};
use crate::client::Step::{self, ReleaseLeases};
use crate::invariants::replicas_agree;
use crate::net::NodeAddr;
use crate::world::{Event, Shape};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("server-away-and-back", Shape::Healing, server_away_and_back),
    Scenario::new("stale-copy-during-repair", Shape::Healing, stale_copy_during_repair),
    Scenario::new("failover-during-repair", Shape::Healing, failover_during_repair),
    Scenario::new("encode-idle-chunk", Shape::Erasure, encode_idle_chunk),
    Scenario::new("overwrite-encoded-chunk", Shape::Erasure, overwrite_encoded_chunk),
];

/// Writes the file, releases its lease, and returns a server that has a copy.
fn write_file(driver: &mut Driver<'_>, offset: usize, length: usize) -> u32 {
    let write = driver.write(offset, length);
    driver.run(0, [create("file"), write, ReleaseLeases]);
    driver.wait_until_clean();
    driver.holder()
}

/// A server is down until its copy has been replaced, and then returns with a surplus copy.
fn server_away_and_back(driver: &mut Driver<'_>) {
    driver.boot(1);
    let away = write_file(driver, 0, 9000);
    driver.kill_server(away);
    stall_next_fetch(driver);
    driver.wait_for_chunk("a replacement copy", |world, row| {
        holders(world, row).iter().filter(|holder| **holder != away).count() == 2
    });
}

/// A writer cannot reach one server, whose copy becomes stale. That server is reachable when repair picks a source.
fn stale_copy_during_repair(driver: &mut Driver<'_>) {
    driver.boot(1);
    let stale = NodeAddr::Server(write_file(driver, 0, 9000));
    driver.world.touch(stale);
    driver.partition(NodeAddr::Client(0), stale);
    (0..driver.world.shape.servers()).for_each(|other| driver.partition(NodeAddr::Server(other), stale));
    // No copy is fetched until the partition has healed.
    driver.delay(is_chunk_read);
    let overwrite = driver.write(1000, 2000);
    driver.run(0, [overwrite, ReleaseLeases]);
    driver.world.net.heal();
    driver.discard();
    driver.wait_for_chunk("a replacement copy", |world, row| holders(world, row).len() == 2);
    driver.wait_until_clean();
    driver.world.check_contents(replicas_agree);
}

/// A server loses its disk. The fetch of the replacement fails, and the leader changes before it can retry.
fn failover_during_repair(driver: &mut Driver<'_>) {
    driver.boot(1);
    let holder = write_file(driver, 0, 9000);
    driver.delay(is_chunk_read);
    driver.replace_disk(holder);
    driver.wait_for_delayed("a fetch");
    driver.transfer_leadership();
    driver.discard();
}

/// A replicated chunk with data beyond its first MiB is erasure-coded in the background.
fn encode_idle_chunk(driver: &mut Driver<'_>) {
    driver.boot(1);
    write_file(driver, 1 << 20, 140_000);
    driver.world.set_goal("@2+1");
    driver.wait_for_chunk("the encoding", |_, row| row.layout.code().is_some());
    driver.world.check_contents(replicas_agree);
}

/// A client writes shards directly, and a server crashes. An overwrite then creates a patch, which is merged.
fn overwrite_encoded_chunk(driver: &mut Driver<'_>) {
    driver.boot(1);
    driver.world.set_goal("@2+1");
    driver.sleep(100);
    write_file(driver, 0, 70_000);
    driver.wait_for_chunk("shards", |_, row| row.layout.code().is_some());
    driver.kill_server(0);
    driver.world.start_server(0);
    let overwrite = driver.write(30_000, 2000);
    driver.run(0, [overwrite, ReleaseLeases]);
    stall_next_fetch(driver);
    driver.wait_for_chunk("the merge", |_, row| row.below.is_none());
    driver.run(0, [Step::ReadBack]);
}

/// Stalls the next fetch for most of its timeout, so that the leader can act before the copy exists.
fn stall_next_fetch(driver: &mut Driver<'_>) {
    driver.delay(is_chunk_read);
    driver.wait_for_delayed("a fetch");
    driver.sleep(800);
    driver.release();
}

pub(super) fn is_chunk_read(event: &Event) -> bool {
    matches!(event, Event::ToServer { request, .. } if matches!(request.what, Request::Read(_)))
}
