//! Scenarios for the consistency levels. A writer works in the leader's region, and a reader in another, whose master
//! falls behind.

use std::time::Duration;

use mooseng_protocol::pb;

use super::Scenario;
use super::driver::Driver;
use crate::client::Step::{Increment, ReadOtherCounter, ReadOwnCounter};
use crate::net::{NodeAddr, REGIONS};
use crate::oracle::{CONVERGENCE, Level};
use crate::world::Shape;

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("strong-read-of-stale-master", Shape::Regions, |driver| {
        stale_master(driver, Level::Strong)
    }),
    Scenario::new("session-read-of-stale-master", Shape::Regions, |driver| {
        stale_master(driver, Level::Session)
    }),
    Scenario::new("bounded-read-of-stale-master", Shape::Regions, |driver| {
        stale_master(driver, Level::Bounded(Duration::from_secs(1)));
    }),
    Scenario::new("session-returns-to-stale-master", Shape::Regions, session_returns_to_stale_master),
    Scenario::new("eventual-read-converges", Shape::Regions, eventual_read_converges),
];

/// Longer than a reader passes over a master that has failed it, in milliseconds.
const PAUSE_MS: u64 = 4500;

/// Cuts a master off from the other masters, but not from clients.
fn isolate(driver: &mut Driver<'_>, master: u64) {
    for other in driver.others(master) {
        driver.partition(NodeAddr::Master(master), NodeAddr::Master(other));
    }
}

/// Starts both clients, and lets the reader's master miss the writer's last change. Returns the reader and that master.
fn fall_behind(driver: &mut Driver<'_>, level: Level) -> (usize, u64) {
    let writer = driver.boot_regions(pb::LossPolicy::Auto);
    let reader = (writer + 1) % REGIONS;
    let master = reader as u64 + 1;
    driver.world.update_oracles(|oracle, _| oracle.levels.extend([(writer, Level::Strong), (reader, level)]));
    driver.run(writer, [Increment, Increment]);
    driver.run(reader, [Increment, ReadOtherCounter]);
    driver.sleep(1000);
    isolate(driver, master);
    driver.run(writer, [Increment]);
    driver.sleep(1500);
    (reader, master)
}

/// Fails the scenario unless a read was stale, which shows that the isolated master answered it.
fn expect_stale_read(driver: &mut Driver<'_>) {
    driver.wait_for("a stale read", |world| {
        world.oracles.values().any(|it| it.borrow().counters.stale_reads > 0)
    });
}

/// The reader reads the writer's counter, and then changes and reads its own.
fn stale_master(driver: &mut Driver<'_>, level: Level) {
    let (reader, _) = fall_behind(driver, level);
    driver.run(reader, [ReadOtherCounter, Increment, ReadOwnCounter]);
    if level == Level::Session {
        expect_stale_read(driver);
    }
}

/// The reader gets the current value from another master while its own is unreachable, and then returns to its own.
fn session_returns_to_stale_master(driver: &mut Driver<'_>) {
    let (reader, master) = fall_behind(driver, Level::Session);
    driver.partition(NodeAddr::Client(reader as u64), NodeAddr::Master(master));
    driver.run(reader, [ReadOtherCounter]);
    driver.world.net.heal();
    isolate(driver, master);
    driver.sleep(PAUSE_MS);
    driver.run(reader, [ReadOtherCounter]);
}

/// The reader gets a stale value, and reads again when its master has caught up.
fn eventual_read_converges(driver: &mut Driver<'_>) {
    let (reader, _) = fall_behind(driver, Level::Eventual);
    driver.run(reader, [ReadOtherCounter]);
    expect_stale_read(driver);
    driver.world.net.heal();
    driver.world.update_oracles(|oracle, now| oracle.counters.calm_since = Some(now));
    driver.sleep(u64::try_from(CONVERGENCE.as_millis()).unwrap_or(0) + 1);
    driver.run(reader, [ReadOtherCounter]);
}
