//! Scenarios for the data path on two chunkservers: power cuts, lost and damaged copies, stale caches and outages.
//!
//! Client 0 writes and client 1 reads. Cells below 8 are inline, and cells from 16 on are in the second chunk.

use std::time::Duration;

use super::Scenario;
use super::driver::{Driver, create};
use crate::client::Step::{self, CheckHoles, Close, Open, Punch, Read, Send, Sync, Truncate, Write};
use crate::config::SESSION_RECLAIM;
use crate::net::NodeAddr;
use crate::world::Shape;

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("power-cut-after-sync", Shape::One, |driver| power_cut(driver, &[Sync], &[])),
    Scenario::new("power-cut-after-close", Shape::One, |driver| power_cut(driver, &[Close], &[])),
    Scenario::new("power-cut-before-close", Shape::One, |driver| power_cut(driver, &[Send], &[Close])),
    Scenario::new("power-cut-before-sync", Shape::One, |driver| power_cut(driver, &[Send], &[Sync])),
    Scenario::new("power-cut-between-writes", Shape::One, |driver| {
        power_cut(driver, &[Send], &[Write(18..19), Send, Sync]);
    }),
    Scenario::new("power-outage-during-sync", Shape::One, power_outage_during_sync),
    Scenario::new("power-cut-after-create", Shape::One, power_cut_after_create),
    Scenario::new("disk-lost-under-first-lease", Shape::One, |driver| {
        copy_lost_under_first_lease(driver, |driver| driver.replace_disk(0));
    }),
    Scenario::new("sidecar-damaged-under-first-lease", Shape::One, |driver| {
        copy_lost_under_first_lease(driver, lose_damaged_copy);
    }),
    Scenario::new("bit-rot-before-restart", Shape::One, bit_rot_before_restart),
    Scenario::new("alternating-clients", Shape::One, alternating_clients),
    Scenario::new("truncate-and-extend", Shape::One, truncate_and_extend),
    Scenario::new("power-cut-after-punch", Shape::One, |driver| power_cut(driver, &[Punch(17..19)], &[])),
    Scenario::new("punch-under-other-lease", Shape::One, punch_under_other_lease),
    Scenario::new("punch-misses-a-copy", Shape::One, punch_misses_a_copy),
    Scenario::new("writer-dies-in-a-hole", Shape::One, writer_dies_in_a_hole),
    Scenario::new("concurrent-appends", Shape::One, concurrent_appends),
    Scenario::new("frozen-chain-tail", Shape::One, frozen_chain_tail),
    Scenario::new("session-ends-with-dirty-data", Shape::One, session_ends_with_dirty_data),
    Scenario::new("session-lapses-with-dirty-data", Shape::One, session_lapses_with_dirty_data),
    Scenario::new("long-server-outage", Shape::One, long_server_outage),
];

/// All copies lose power during an overwrite of synced data, between the writer's steps `before` and `after`.
fn power_cut(driver: &mut Driver<'_>, before: &[Step], after: &[Step]) {
    driver.boot(2);
    driver.run(0, [Write(16..20), Sync]);
    driver.wait_until_clean();
    driver.run(0, [&[Write(16..18)], before].concat());
    driver.power_cycle_servers();
    driver.run(0, after.to_vec());
    driver.run(1, [Read]);
}

/// All copies lose power during an overwrite, and stay down until the writer has renewed its lease.
fn power_outage_during_sync(driver: &mut Driver<'_>) {
    driver.boot(2);
    driver.run(0, [Write(16..20), Sync]);
    driver.wait_until_clean();
    driver.run(0, [Write(16..18), Send]);
    driver.power_cycle_servers();
    (0..2).for_each(|index| driver.kill_server(index));
    driver.start(0, [Sync]);
    driver.wait_for_chunk("a renewed lease", |_, row| row.granted > row.committed);
    (0..2).for_each(|index| driver.world.start_server(index));
    driver.join(0);
    driver.run(1, [Read]);
}

/// All copies of a new chunk lose power after a close and before their first sync. The audit must still read the file.
fn power_cut_after_create(driver: &mut Driver<'_>) {
    driver.boot(1);
    driver.run(0, [Write(16..18), Close]);
    driver.power_cycle_servers();
}

/// Server 0 loses its synced copy of a new chunk while the token still allows creating one, and the writer continues. A
/// reader then reaches only that server for a while.
fn copy_lost_under_first_lease(driver: &mut Driver<'_>, lose: fn(&mut Driver<'_>)) {
    driver.boot(2);
    driver.run(0, [Write(16..18), Sync]);
    lose(driver);
    driver.run(0, [Write(18..19), Sync]);
    driver.kill_server(1);
    driver.start(1, [Read]);
    driver.sleep(2000);
}

/// Server 0 finds its copy damaged during a read, moves it aside, and restarts before it can report that.
fn lose_damaged_copy(driver: &mut Driver<'_>) {
    driver.corrupt(0, false);
    driver.partition(NodeAddr::Server(0), NodeAddr::Master(1));
    driver.kill_server(1);
    driver.start(1, [Read]);
    driver.wait_for("the damage to be found", |world| {
        let engine = world.servers.get(&0).and_then(|server| server.engine.as_ref());
        engine.is_some_and(|engine| engine.copies().is_empty())
    });
    driver.kill_server(0);
    driver.world.net.heal();
    (0..2).for_each(|index| driver.world.start_server(index));
}

/// A clean copy is corrupted, and its server restarts before any read.
fn bit_rot_before_restart(driver: &mut Driver<'_>) {
    driver.boot(1);
    let write = driver.write(0, 70_000);
    driver.run(0, [create("file"), write]);
    driver.corrupt(0, true);
    driver.run(0, [Step::ReadBack]);
}

/// A reader keeps a file open, and reopens it each time the writer has extended it. The file also has inline data.
fn alternating_clients(driver: &mut Driver<'_>) {
    driver.boot(2);
    driver.run(1, [Open]);
    for cells in [0..2, 16..18, 18..20] {
        driver.run(0, [Write(cells), Sync, Step::ReleaseLeases]);
        driver.run(1, [Read]);
    }
}

/// A truncation leaves old data on the copies. The file then grows over it, by a truncation and by a write.
fn truncate_and_extend(driver: &mut Driver<'_>) {
    driver.boot(2);
    driver.run(0, [Write(16..22), Sync, Truncate(17), Truncate(20)]);
    driver.run(1, [Read]);
    driver.run(0, [Write(22..23), Sync]);
    driver.run(1, [Read]);
}

/// One client punches inline data, part of a chunk and all of it, while the other holds the lease.
fn punch_under_other_lease(driver: &mut Driver<'_>) {
    driver.boot(2);
    for cells in [1..3, 17..19, 16..24] {
        driver.run(0, [Write(0..4), Close, Write(16..22), Close]);
        driver.run(1, [Punch(cells), Read, CheckHoles]);
        driver.run(0, [Read]);
    }
}

/// A server is down during a punch, and returns with its old copy.
fn punch_misses_a_copy(driver: &mut Driver<'_>) {
    driver.boot(2);
    driver.run(0, [Write(16..22), Sync]);
    driver.wait_until_clean();
    driver.kill_server(0);
    driver.run(0, [Punch(17..19)]);
    driver.world.start_server(0);
    driver.run(1, [Read, CheckHoles]);
}

/// A writer sends data into a hole of a committed chunk, and its session ends before the commit.
fn writer_dies_in_a_hole(driver: &mut Driver<'_>) {
    driver.boot(2);
    driver.run(0, [Write(0..2), Write(16..18), Sync, Write(8..10), Send]);
    driver.world.freeze(NodeAddr::Client(0), Duration::from_secs(12));
    driver.sleep(9000);
    driver.run(1, [Read, CheckHoles]);
}

/// Two clients open the journal at the same time and append to it.
fn concurrent_appends(driver: &mut Driver<'_>) {
    driver.boot(2);
    for _ in 0..5 {
        driver.start(0, [Step::Append]);
        driver.run(1, [Step::Append]);
        driver.join(0);
    }
}

/// The second server of a chain freezes while a write is on its way to it.
fn frozen_chain_tail(driver: &mut Driver<'_>) {
    driver.boot(1);
    driver.start(0, [Write(16..18), Sync]);
    driver.wait_for("a forwarded write", |world| world.servers.values().any(|it| !it.forwarded.is_empty()));
    let tail = driver.world.servers.values().find(|server| server.forwarded.is_empty());
    let tail = NodeAddr::Server(tail.map_or(0, |server| server.index));
    driver.world.touch(tail);
    driver.world.freeze(tail, Duration::from_secs(6));
    driver.join(0);
}

/// A writer is suspended with dirty data until its session has ended for good, and then syncs.
fn session_ends_with_dirty_data(driver: &mut Driver<'_>) {
    driver.boot(2);
    driver.run(0, [Write(16..18)]);
    driver.world.freeze(NodeAddr::Client(0), Duration::from_secs(8));
    driver.sleep(9000);
    driver.run(0, [Sync]);
    driver.run(1, [Read]);
}

/// A writer is suspended for longer than its session timeout, but returns in time to reclaim the session.
fn session_lapses_with_dirty_data(driver: &mut Driver<'_>) {
    driver.world.masters.values_mut().for_each(|master| master.session_reclaim = SESSION_RECLAIM);
    driver.world.update_oracles(|oracle, _| oracle.losses_are_faults = true);
    driver.boot(1);
    driver.start(0, [Step::Record]);
    driver.sleep(300);
    driver.world.freeze(NodeAddr::Client(0), Duration::from_secs(6));
    driver.join(0);
}

/// All chunkservers are suspended for over a minute while a client has dirty data.
fn long_server_outage(driver: &mut Driver<'_>) {
    driver.world.update_oracles(|oracle, _| oracle.losses_are_faults = true);
    driver.boot(1);
    for server in [0, 1].map(NodeAddr::Server) {
        driver.world.touch(server);
        driver.world.freeze(server, Duration::from_secs(65));
    }
    driver.start(0, [Step::Record]);
    driver.sleep(65_000);
}
