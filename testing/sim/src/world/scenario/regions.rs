//! Scenarios for a stretched cluster: lost regions, the preferred leader and the log's clock.
//!
//! Client `n` runs in region `n`. The region of the first leader is preferred.

use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_types::{CellId, ChunkId, RegionState};

use super::Scenario;
use super::driver::{Driver, create};
use crate::bug::Bug;
use crate::client::Step::{self, ReleaseLeases};
use crate::net::{NodeAddr, REGIONS, region_name};
use crate::oracle::Op;
use crate::world::regions::Outage;
use crate::world::{Shape, World};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("region-destroyed", Shape::Tiebreaker, |driver| region_destroyed(driver, "1", 12)),
    Scenario::new("region-destroyed-with-shards", Shape::Regions, |driver| {
        region_destroyed(driver, "@2+1", 2)
    }),
    Scenario::new("restart-while-degraded", Shape::Regions, restart_while_degraded),
    Scenario::new("operator-declares-loss", Shape::Tiebreaker, operator_declares_loss),
    Scenario::new("flapping-preferred-region", Shape::Regions, flapping_preferred_region),
    Scenario::new("clocks-step-back", Shape::Regions, clocks_step_back),
];

/// Longer than any script.
const UNTIL_RESTORED: Duration = Duration::from_secs(3600);

impl Driver<'_> {
    /// Starts a stretched cluster without clients. Returns the leader's region, which is preferred.
    pub(super) fn boot_regions(&mut self, policy: pb::LossPolicy) -> usize {
        self.boot(0);
        let leader = self.leader();
        self.world.stretched.preferred = self.world.region_of(NodeAddr::Master(leader));
        // The leader refuses until it knows the regions of the chunkservers.
        for _ in 0..20 {
            if !self.world.is_protected() {
                self.world.add_regions(policy);
                self.sleep(500);
            }
        }
        self.wait_for("the regions", World::is_protected);
        self.world.stretched.preferred
    }

    /// Returns the steps that create a client's files with these numbers, counted from 1, and write and sync each.
    fn write_files(&mut self, nodes: std::ops::RangeInclusive<usize>) -> Vec<Step> {
        let mut write =
            |node| Step::Change(Op::Write { node, offset: 0, data: self.world.rng.bytes(70_000) });
        nodes.flat_map(|node| [create(&format!("file{node}")), write(node)]).collect()
    }

    fn wait_until_degraded(&mut self, region: usize) {
        let is_degraded =
            |world: &World| world.region_state().and_then(RegionState::degraded) == Some(region_name(region));
        self.wait_for("the declaration of the loss", is_degraded);
    }
}

/// Region 0 loses all its disks right after files were synced. A client elsewhere reads them and writes more, and the
/// region returns empty.
fn region_destroyed(driver: &mut Driver<'_>, goal: &str, files: usize) {
    driver.boot_regions(pb::LossPolicy::Auto);
    driver.world.set_goal(goal);
    driver.flush_stores();
    driver.sleep(500);
    let steps = driver.write_files(1..=files);
    driver.run(1, steps);
    if goal.starts_with('@') {
        driver.run(1, [ReleaseLeases]);
        driver.wait_for("the encoding", |world| {
            let chunks = world
                .state_of(CellId::ROOT)
                .map(|state| state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX));
            chunks.is_some_and(|chunks| chunks.iter().all(|(_, row)| row.layout.code().is_some()))
        });
    }
    driver.world.lose_region(0, Outage::Destruction, UNTIL_RESTORED);
    let steps = driver.write_files(files + 1..=files + 1);
    driver.run(1, [steps, vec![Step::ReadBack, ReleaseLeases]].concat());
    driver.wait_until_degraded(0);
}

/// A file is written without a lost region, and then the other masters restart from their stores.
fn restart_while_degraded(driver: &mut Driver<'_>) {
    let home = driver.boot_regions(pb::LossPolicy::Auto);
    let lost = (home + 1) % REGIONS;
    driver.flush_stores();
    driver.world.lose_region(lost, Outage::PowerCut, UNTIL_RESTORED);
    driver.wait_until_degraded(lost);
    let steps = driver.write_files(1..=1);
    driver.run(home, steps);
    driver.flush_stores();
    driver.power_off_masters(driver.masters());
    driver.start_masters(driver.masters());
    driver.run(home, [Step::List]);
}

/// With `on_region_loss = wait`, a sync waits for a lost region until the operator declares the loss.
fn operator_declares_loss(driver: &mut Driver<'_>) {
    driver.boot_regions(pb::LossPolicy::Wait);
    let steps = driver.write_files(1..=1);
    driver.run(1, steps);
    driver.world.lose_region(0, Outage::Isolation, UNTIL_RESTORED);
    let steps = driver.write_files(2..=2);
    driver.start(1, steps);
    driver.sleep(15_000);
    let is_waiting = driver.world.scripts.values().any(|steps| !steps.borrow().is_empty());
    // The region's servers fall silent one by one, so the state may also be `Recovering`, as after a single failure.
    let is_undeclared = driver.world.region_state().is_some_and(|state| state.degraded().is_none());
    if !(is_waiting && is_undeclared) {
        driver.world.report_violation("survives_region: the cluster did not wait for the operator".into());
    }
    let region = Some(region_name(0).to_owned());
    driver.world.admin(&pb::ChangeRegionsRequest { failover: region.clone(), ..Default::default() });
    driver.join(1);
    driver.world.restore_regions();
    driver.sleep(5000);
    driver.world.admin(&pb::ChangeRegionsRequest { failback: region, ..Default::default() });
}

/// The preferred region is cut off every few seconds. The leadership must stay away until that has ended.
fn flapping_preferred_region(driver: &mut Driver<'_>) {
    let home = driver.boot_regions(pb::LossPolicy::Auto);
    let master = driver.leader();
    for _ in 0..4 {
        driver.world.lose_region(home, Outage::Isolation, Duration::from_secs(5));
        driver.sleep(12_000);
        if driver.world.bug == Some(Bug::PreferAtOnce) {
            driver.world.admin(&pb::TransferLeaderRequest { master: master.to_string(), dry_run: false });
        }
    }
}

/// All wall clocks are set back: under one leader, before an election, and while all masters are down.
fn clocks_step_back(driver: &mut Driver<'_>) {
    let home = driver.boot_regions(pb::LossPolicy::Auto);
    let step_back =
        |driver: &mut Driver<'_>| driver.masters().for_each(|id| driver.world.step_clock(id, -20_000));
    driver.run(home, [Step::Increment]);
    step_back(driver);
    driver.run(home, [Step::Increment]);
    let leader = driver.leader();
    driver.power_off_masters([leader]);
    step_back(driver);
    driver.run(home, [Step::Increment]);
    driver.start_masters([leader]);
    driver.sleep(2000);
    driver.flush_stores();
    driver.power_off_masters(driver.masters());
    step_back(driver);
    driver.start_masters(driver.masters());
    driver.run(home, [Step::Increment]);
}
