//! Scenarios for the master group: durability, elections, leader leases, retries, snapshots and upgrades.

use std::time::Duration;

use mooseng_master::raft::Role;
use mooseng_protocol::pb;
use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{CellId, FormatVersion};

use super::Scenario;
use super::driver::{Driver, create};
use crate::client::Step;
use crate::counts::CountedEvent;
use crate::net::NodeAddr;
use crate::oracle::Op;
use crate::world::{Event, Shape, World, rolling};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("power-cut-after-ack", Shape::Three, power_cut_after_ack),
    Scenario::new("power-cut-after-election", Shape::Three, power_cut_after_election),
    Scenario::new("power-cut-with-stalled-store", Shape::Three, power_cut_with_stalled_store),
    Scenario::new("retry-after-restart", Shape::One, retry_after_restart),
    Scenario::new("isolated-leader", Shape::Three, isolated_leader),
    Scenario::new("lagging-follower", Shape::Three, lagging_follower),
    Scenario::new("restarted-minority", Shape::Five, restarted_minority),
    Scenario::new("old-client-during-upgrade", Shape::One, old_client_during_upgrade),
];

/// Returns enough creates to fill more log than a master keeps after a flush.
pub(super) fn many_creates(prefix: &str) -> Vec<Step> {
    (0..80).map(|number| create(&format!("{prefix}{number}"))).collect()
}

/// Returns the highest term that had a leader.
pub(super) fn latest_term(world: &World) -> u64 {
    world.invariants.get(&CellId::ROOT).map_or(0, |group| group.elections.latest())
}

/// All masters lose power at the moment at which a create is acknowledged. Their log writes are delayed, and are lost
/// if the acknowledgement does not wait for them.
fn power_cut_after_ack(driver: &mut Driver<'_>) {
    driver.boot(1);
    driver.sleep(100);
    driver.delay(|event| matches!(event, Event::Written { .. }));
    driver.start(0, [create("file")]);
    driver.sleep(100);
    let is_acked = driver.world.scripts.values().all(|steps| steps.borrow().is_empty());
    if is_acked {
        driver.discard();
    } else {
        driver.release();
        driver.join(0);
    }
    driver.power_off_masters(driver.masters());
    driver.start_masters(driver.masters());
    driver.run(0, [Step::List]);
}

/// A new leader and its voter lose power before either has logged an entry of the new term. The voter and the third
/// master then hold another election.
fn power_cut_after_election(driver: &mut Driver<'_>) {
    driver.boot(0);
    // A round proves nothing if a split vote skips a term.
    for _ in 0..3 {
        let (old, term) = (driver.leader(), latest_term(driver.world));
        driver.power_off_masters([old]);
        driver.wait_for("an election", |world| latest_term(world) > term);
        let is_follower = |id: &u64| {
            let running = driver.world.masters.get(id).and_then(|master| master.running.as_ref());
            running.is_some_and(|running| running.core.node().role() != Role::Leader)
        };
        let voter = driver.others(old).into_iter().find(is_follower).unwrap_or(old);
        driver.power_off_masters(driver.masters());
        // Messages in flight would reveal the new term.
        driver.sleep(20);
        driver.start_masters([old, voter]);
        driver.leader();
        driver.start_masters(driver.masters());
        driver.sleep(1000);
    }
}

/// The stores never complete a write, and all masters lose power. Only the logs have the changes.
fn power_cut_with_stalled_store(driver: &mut Driver<'_>) {
    driver.boot(1);
    driver.flush_stores();
    driver.delay(|event| matches!(event, Event::Flushed { .. }));
    driver.run(0, many_creates("file"));
    driver.flush_stores();
    driver.power_off_masters(driver.masters());
    driver.discard();
    driver.start_masters(driver.masters());
    driver.run(0, [Step::List]);
}

/// The reply to a create is lost, and the master restarts from its store before the retry. The last flush also covers
/// changes that are not idempotent.
fn retry_after_restart(driver: &mut Driver<'_>) {
    driver.boot(1);
    driver.flush_stores();
    let rename = Op::Rename { dir: 0, name: "old".into(), new_dir: 0, new_name: "new".into() };
    driver.run(0, [create("old"), Step::Change(rename)]);
    driver.delay(|event| matches!(event, Event::Frame { .. }));
    driver.start(0, [create("retried"), Step::List]);
    driver.flush_stores();
    driver.power_off_masters([1]);
    driver.discard();
    driver.start_masters([1]);
    driver.join(0);
}

/// The leader loses one follower, the candidate. The other, on whose promise the leader's lease rests, then
/// restarts and is cut off too. No client writes, so the candidate's log is current.
fn isolated_leader(driver: &mut Driver<'_>) {
    driver.boot(0);
    // A round proves nothing if the candidate's own election timer fires first.
    for _ in 0..8 {
        let (leader, term) = (driver.leader(), latest_term(driver.world));
        let [candidate, voter] = driver.others(leader);
        driver.partition(NodeAddr::Master(leader), NodeAddr::Master(candidate));
        // The candidate's promise has just expired.
        driver.sleep(255);
        driver.world.inject_slow_clock(leader);
        driver.partition(NodeAddr::Master(leader), NodeAddr::Master(voter));
        driver.power_off_masters([voter]);
        driver.start_masters([voter]);
        driver.world.after(Duration::from_millis(5), Event::PeerLost { master: candidate, peer: leader });
        driver.wait_for("an election", |world| latest_term(world) > term);
        driver.world.net.heal();
        driver.sleep(1000);
    }
}

/// A follower misses more entries than the log keeps, and catches up from a snapshot while a session has stored
/// replies.
fn lagging_follower(driver: &mut Driver<'_>) {
    driver.boot(1);
    let leader = driver.leader();
    let [follower, _] = driver.others(leader);
    driver.power_off_masters([follower]);
    for prefix in ["a", "b"] {
        driver.run(0, many_creates(prefix));
        driver.flush_stores();
    }
    driver.start_masters([follower]);
    driver.wait_for("a snapshot", |world| world.counter.counts.of(CountedEvent::Snapshot) > 0);
    driver.world.compare_masters();
}

/// Two of five masters restart in a partition of their own, after the other three have committed a change.
fn restarted_minority(driver: &mut Driver<'_>) {
    driver.boot(1);
    driver.power_off_masters([1, 2]);
    for (few, many) in [1, 2].into_iter().flat_map(|few| [3, 4, 5].map(|many| (few, many))) {
        driver.partition(NodeAddr::Master(few), NodeAddr::Master(many));
    }
    driver.run(0, [create("file")]);
    driver.start_masters([1, 2]);
    driver.sleep(3000);
}

/// A client of the old release connects after the leader has decided to raise the format version, and before that entry
/// is applied.
fn old_client_during_upgrade(driver: &mut Driver<'_>) {
    let (master, client) = (NodeAddr::Master(1), NodeAddr::Client(0));
    driver.world.releases.extend([(master, rolling::old()), (client, rolling::old())]);
    driver.boot(0);
    driver.power_off_masters([1]);
    driver.world.releases.insert(master, SUPPORTED);
    driver.start_masters([1]);
    driver.wait_for_upgrade_readiness();
    driver.delay(|event| matches!(event, Event::Written { .. }));
    driver.world.admin(&pb::UpgradeRequest { dry_run: false });
    driver.wait_for_delayed("the log entry");
    driver.start(0, []);
    let is_admitted = |world: &World| world.conns.values().any(|conn| conn.addr == client && conn.greeted);
    driver.wait_for("the old client's connection", is_admitted);
    driver.release();
    driver.wait_for("the new format version", |world| world.level.level() > FormatVersion::FIRST);
    driver.sleep(1000);
}

impl Driver<'_> {
    /// Waits until the leader would accept an upgrade.
    fn wait_for_upgrade_readiness(&mut self) {
        for _ in 0..60 {
            self.sleep(500);
            self.world.admin(&pb::UpgradeRequest { dry_run: true });
            if self.world.rolling.ready {
                return;
            }
        }
    }
}
