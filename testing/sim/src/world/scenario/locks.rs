//! Scenarios for file locks.

use std::time::Duration;

use super::Scenario;
use super::driver::Driver;
use crate::client::Step::{Lock, LockRound, Unlock, WriteLocked};
use crate::config::SESSION_RECLAIM;
use crate::net::NodeAddr;
use crate::oracle::Oracle;
use crate::world::{Event, Shape, World};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("lock-recall-after-failover", Shape::Three, recall_after_failover),
    Scenario::new("paused-lock-holder", Shape::Three, paused_holder),
    Scenario::new("locks-under-random-faults", Shape::Three, random_faults),
];

fn boot(driver: &mut Driver<'_>, clients: usize) {
    driver.world.masters.values_mut().for_each(|master| master.session_reclaim = SESSION_RECLAIM);
    driver.boot(clients);
}

fn sum(world: &World, count: fn(&Oracle) -> u64) -> u64 {
    world.oracles.values().map(|oracle| count(&oracle.borrow())).sum()
}

/// A client holds a lock under a delegation. Another one wants it, and waits through two leader changes.
fn recall_after_failover(driver: &mut Driver<'_>) {
    boot(driver, 2);
    driver.run(0, [Lock]);
    driver.transfer_leadership();
    driver.start(1, [Lock, WriteLocked, Unlock]);
    driver.sleep(4000);
    driver.transfer_leadership();
    driver.sleep(4000);
    driver.run(0, [WriteLocked, Unlock]);
    driver.wait_for("both writes", |world| sum(world, |oracle| oracle.locked_writes) == 2);
}

/// A holder is paused through a leader change and beyond its session's timeout. It writes after another client has.
fn paused_holder(driver: &mut Driver<'_>) {
    boot(driver, 2);
    driver.run(0, [Lock]);
    driver.world.freeze(NodeAddr::Client(0), Duration::from_secs(12));
    driver.transfer_leadership();
    driver.run(1, [Lock, WriteLocked, Unlock]);
    driver.run(0, [WriteLocked, Unlock]);
    driver.wait_for("the revocation", |world| sum(world, |oracle| oracle.revocations) == 1);
    driver.run(0, [Lock, WriteLocked, Unlock]);
    driver.wait_for("both writes", |world| sum(world, |oracle| oracle.locked_writes) == 2);
}

/// All clients take locks under the faults of a random run, and are often paused for about a session's timeout.
fn random_faults(driver: &mut Driver<'_>) {
    const SECONDS: u64 = 20;
    let clients = driver.world.shape.clients();
    boot(driver, clients);
    (0..clients).for_each(|client| driver.start(client, vec![LockRound; 15]));
    driver.world.faults_until = driver.world.time + Duration::from_secs(SECONDS);
    driver.world.after(Duration::ZERO, Event::Fault);
    for _ in 0..SECONDS / 2 {
        let (client, span) = (driver.world.rng.below(clients as u64), driver.world.rng.ms(1500, 6000));
        driver.world.freeze(NodeAddr::Client(client), span);
        driver.sleep(2000);
    }
    driver.world.stop_faults();
    driver.wait_for("writes", |world| sum(world, |oracle| oracle.locked_writes) >= 10);
}
