//! Scenarios for the Raft messages that a master's other threads send: pulses, and the blocks of a backlog.

use std::time::Duration;

use mooseng_master::raft::{Block, Message};

use super::Scenario;
use super::driver::Driver;
use super::masters::{latest_term, many_creates};
use crate::client::Step;
use crate::counts::CountedEvent;
use crate::net::NodeAddr;
use crate::world::{Event, Shape};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("blocked-masters", Shape::Three, |driver| blocked_masters(driver, |_| {})),
    Scenario::new("follower-needs-backlog", Shape::Three, |driver| needs_backlog(driver, |_| {})),
    Scenario::new("pulses-and-backlog-under-random-faults", Shape::Three, random_faults),
];

/// Half the interval of heartbeats.
const PULSE_MS: u64 = 25;

/// Blocks the event loops of these masters, while their heartbeat threads send the last published pulses.
fn block(driver: &mut Driver<'_>, ids: &[u64], ms: u64, bug: fn(&mut Message)) {
    let running = |id: &u64| Some((*id, driver.world.masters.get(id)?.running.as_ref()?.core.pulses()));
    let published: Vec<_> = ids.iter().filter_map(running).collect();
    ids.iter().for_each(|id| driver.world.freeze(NodeAddr::Master(*id), Duration::from_millis(ms)));
    for _ in 0..ms / PULSE_MS {
        driver.sleep(PULSE_MS);
        for (from, pulses) in &published {
            for (to, mut batch) in pulses.clone() {
                batch.messages.iter_mut().for_each(bug);
                driver.world.send(*from, to.number(), vec![batch]);
            }
        }
    }
}

/// The leader, and then both followers, are blocked for many election timeouts while a client writes.
fn blocked_masters(driver: &mut Driver<'_>, bug: fn(&mut Message)) {
    driver.boot(1);
    let (leader, term) = (driver.leader(), latest_term(driver.world));
    driver.start(0, many_creates("file"));
    for ids in [&[leader][..], &driver.others(leader)] {
        block(driver, ids, 2000, bug);
        driver.sleep(200);
    }
    driver.join(0);
    if (driver.world.leader(), latest_term(driver.world)) != (Some(leader), term) {
        driver.world.report_violation("leader_is_steady: blocked masters have caused an election".into());
    }
}

/// The leader purges its log while a snapshot is on its way. The follower must not need a second one.
fn needs_backlog(driver: &mut Driver<'_>, bug: fn(&mut Block)) {
    driver.world.backlogs.enable(bug);
    driver.world.backlogs.needs_transfer = true;
    driver.boot(1);
    let leader = driver.leader();
    let [follower, _] = driver.others(leader);
    let write = |driver: &mut Driver<'_>, prefixes: &[&str]| {
        for prefix in prefixes {
            driver.run(0, many_creates(prefix));
            driver.flush_stores();
        }
    };
    driver.power_off_masters([follower]);
    write(driver, &["a", "b"]);
    driver.delay(|event| matches!(event, Event::Snapshot(_)));
    driver.start_masters([follower]);
    driver.wait_for_delayed("a snapshot");
    write(driver, &["c", "d", "e"]);
    driver.release();
    driver.wait_for("a block of the backlog", |world| world.backlogs.blocks_read > 0);
    driver.world.compare_masters();
    if driver.world.counter.counts.of(CountedEvent::Snapshot) != 1 {
        driver.world.report_violation("heals: the follower has needed a second snapshot".into());
    }
}

/// Masters keep backlogs and are often blocked, under the faults of a random run.
fn random_faults(driver: &mut Driver<'_>) {
    const SECONDS: u64 = 20;
    driver.world.backlogs.enable(|_| {});
    driver.boot(2);
    (0..2).for_each(|client| driver.start(client, vec![Step::AnyChange; 100]));
    driver.masters().for_each(|master| driver.world.after(Duration::ZERO, Event::Flush { master }));
    driver.world.faults_until = driver.world.time + Duration::from_secs(SECONDS);
    driver.world.after(Duration::ZERO, Event::Fault);
    for _ in 0..SECONDS / 2 {
        let (id, ms) = (1 + driver.world.rng.below(3), 200 + driver.world.rng.below(1000));
        block(driver, &[id], ms, |_| {});
        driver.sleep(2000 - ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::scenario::assert_violates;

    #[test]
    fn pulse_of_an_earlier_term_is_detected() {
        assert_violates(Shape::Three, &["leader_is_steady:"], |driver| {
            blocked_masters(driver, |it| it.term -= 1)
        });
    }

    #[test]
    fn reordered_backlog_is_detected() {
        assert_violates(Shape::Three, &["log_matching:"], |driver| {
            needs_backlog(driver, |block| {
                let data: Vec<_> = block.entries.iter().rev().map(|entry| entry.data.clone()).collect();
                block.entries.iter_mut().zip(data).for_each(|(entry, data)| entry.data = data);
            })
        });
    }
}
