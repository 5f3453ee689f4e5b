//! Scenarios for appends that are synced without a commit. The final audit requires every synced record.

use std::time::Duration;

use super::Scenario;
use super::driver::Driver;
use super::leases::boot_with_read_leases;
use crate::client::Step::{Append, Log};
use crate::net::NodeAddr;
use crate::world::{Shape, World};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("tail-writer-dies", Shape::One, |driver| {
        defer_appends(driver);
        kill_writer(driver);
        driver.run(1, [Append]);
    }),
    Scenario::new("tail-power-cut", Shape::One, |driver| {
        defer_appends(driver);
        kill_writer(driver);
        driver.power_off_masters(driver.masters());
        driver.power_cycle_servers();
        driver.start_masters(driver.masters());
    }),
    Scenario::new("tail-chain-breaks", Shape::One, |driver| {
        defer_appends(driver);
        driver.kill_server(driver.holder());
        driver.join(0);
        kill_writer(driver);
    }),
    Scenario::new("tail-servers-frozen", Shape::One, |driver| {
        defer_appends(driver);
        kill_writer(driver);
        // The leader may have no report of the new copies, and must not take them for lost.
        for index in 0..driver.world.shape.servers() {
            driver.world.freeze(NodeAddr::Server(index), Duration::from_secs(8));
        }
        driver.sleep(9000);
        driver.run(1, [Append]);
    }),
    Scenario::new("tail-second-writer", Shape::One, |driver| {
        defer_appends(driver);
        driver.start(1, [Log(20)]);
        driver.transfer_leadership();
    }),
];

/// Returns while a client is logging, and the masters lack the length of some synced records.
fn defer_appends(driver: &mut Driver<'_>) {
    boot_with_read_leases(driver);
    driver.sleep(2000);
    driver.start(0, [Log(60)]);
    let deferred = |world: &World| world.oracles.values().any(|it| it.borrow().deferred_commits > 3);
    driver.wait_for("appends without a commit", deferred);
}

pub(super) fn kill_writer(driver: &mut Driver<'_>) {
    driver.world.scripts.remove(&0);
    if let Some(task) = driver.world.clients.remove(&0) {
        driver.world.end_task(task);
    }
}
