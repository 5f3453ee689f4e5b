//! Scenarios in which repair must finish beside two writers that never stop, on unequal and nearly full servers, and
//! with classes that cannot be met. Health must then equal the truth.

use std::collections::BTreeSet;

use mooseng_meta::MetaState;
use mooseng_protocol::pb;
use mooseng_types::{CellId, ChunkId, ServerId};

use super::Scenario;
use super::driver::{Driver, create, holders};
use crate::client::Step::{Change, Log, ReleaseLeases};
use crate::invariants::Truth;
use crate::oracle::Op;
use crate::server;
use crate::world::{Shape, World};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("busy-log-heals", Shape::Healing, busy_log_heals),
    Scenario::new("busy-under-random-obstacles", Shape::Healing, random_obstacles),
];

/// The interval between two looks at the cluster, and the number of looks within which repair must finish.
const LOOK_MS: u64 = 250;
const LOOKS_MAX: u32 = 80;
/// The number of looks for which everything must then stay right.
const STEADY_LOOKS: u32 = 8;
/// The idle files, each with one chunk.
const FILES: usize = 4;
/// A disk of this size has free space, but too little for a copy.
const NEARLY_FULL_BYTES: u64 = 50 << 20;
const SIZES: [u64; 3] = [1 << 30, 4 << 30, 64 << 30];

struct Site<'a, 'b> {
    driver: &'a mut Driver<'b>,
    /// The servers that can take no copy.
    full: BTreeSet<u32>,
}

impl<'a, 'b> Site<'a, 'b> {
    /// Starts unequal servers, writes some files, and has two clients take turns at one log.
    fn start(driver: &'a mut Driver<'b>) -> Self {
        driver.boot(2);
        let mut site = Self { driver, full: BTreeSet::new() };
        (0..site.driver.world.shape.servers())
            .for_each(|index| site.resize(index, SIZES[index as usize % SIZES.len()]));
        for node in 1..=FILES {
            let write = Op::Write { node, offset: 0, data: site.driver.world.rng.bytes(9000) };
            site.driver.run(0, [create(&format!("file{node}")), Change(write), ReleaseLeases]);
        }
        site.expect_truth("all servers are up");
        site
    }

    fn resize(&mut self, index: u32, bytes: u64) {
        self.driver.world.servers.get(&index).into_iter().for_each(|server| server.disk.resize(bytes));
        if bytes > NEARLY_FULL_BYTES {
            self.full.remove(&index)
        } else {
            self.full.insert(index)
        };
    }

    /// Returns the servers of the chunk that was created last, which is the log's.
    fn log_holders(&self) -> Vec<u32> {
        let world = &*self.driver.world;
        let last = world
            .state_of(CellId::ROOT)
            .and_then(|state| state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX).pop());
        last.map(|(_, row)| holders(world, &row)).unwrap_or_default()
    }

    fn drain(&mut self, index: u32, mode: pb::ServerMode) {
        let Some(server) = id_of(self.driver.world, index).map(ServerId::raw) else { return };
        self.driver.world.admin(&pb::SetServerModeRequest {
            server,
            mode: mode.into(),
            force: true,
            ..Default::default()
        });
    }

    /// Keeps the writers busy for a moment. Returns what is not yet as it must become.
    fn look(&mut self) -> Vec<String> {
        for client in 0..2 {
            let queued = self.driver.world.scripts.get(&client).map_or(0, |script| script.borrow().len());
            self.driver.start(client, (queued..2).map(|_| Log(20)));
        }
        self.driver.sleep(LOOK_MS);
        let world = &mut *self.driver.world;
        world.admin(&pb::ChunkHealthRequest {});
        let (Some(health), Some(state), Some(now)) =
            (world.health.take(), world.state_of(CellId::ROOT), world.cluster_time())
        else {
            return vec!["health_is_true: the leader does not answer".into()];
        };
        let is_full = |id| self.full.iter().any(|index| id_of(world, *index) == Some(id));
        let truth = Truth::of(state, &world.copies_on_disk(), is_full, now);
        truth.false_alarm(&health).into_iter().for_each(|problem| world.report_violation(problem));
        truth.compare(&health)
    }

    /// Waits until every chunk has the copies that it can have, and health says so for a while.
    fn expect_truth(&mut self, when: &str) {
        self.driver.world.note(format!("awaiting repair: {when}"));
        let (mut steady, mut problems) = (0, Vec::new());
        for looks in 0.. {
            let found = self.look();
            (steady, problems) = if found.is_empty() { (steady + 1, problems) } else { (0, found) };
            if steady == STEADY_LOOKS || self.driver.world.has_violation() {
                return;
            }
            if looks >= LOOKS_MAX && steady == 0 {
                break;
            }
        }
        self.driver.world.describe();
        problems
            .into_iter()
            .for_each(|problem| self.driver.world.report_violation(format!("{problem} ({when})")));
    }

    /// Removes all obstacles, so that the final audit finds every chunk at its goal.
    fn end(&mut self) {
        self.driver.world.set_goal("2");
        for index in 0..self.driver.world.shape.servers() {
            self.resize(index, SIZES[1]);
            self.drain(index, pb::ServerMode::Normal);
        }
        self.expect_truth("nothing is in the way");
    }
}

fn id_of(world: &World, index: u32) -> Option<ServerId> {
    let servers = world.state_of(CellId::ROOT).map(MetaState::servers)?;
    servers.into_iter().find(|row| server::index_of(&row.address) == Some(index)).map(|row| row.server)
}

/// The log loses a server while all others are nearly full. One of them gains space, and the log's other server is
/// drained.
fn busy_log_heals(driver: &mut Driver<'_>) {
    let mut site = Site::start(driver);
    let holders = site.log_holders();
    let others: Vec<u32> =
        (0..site.driver.world.shape.servers()).filter(|it| !holders.contains(it)).collect();
    let [dead, drained] = holders[..] else {
        return site.driver.world.report_violation(format!("scenario: the log is on {holders:?}"));
    };
    others.iter().for_each(|index| site.resize(*index, NEARLY_FULL_BYTES));
    site.expect_truth("servers are full");
    site.driver.kill_server(dead);
    site.expect_truth("a server has died");
    site.resize(others[0], SIZES[0]);
    site.expect_truth("a server has space");
    site.resize(others[1], SIZES[2]);
    site.drain(drained, pb::ServerMode::Draining);
    site.expect_truth("a server is drained");
    site.driver.world.set_goal("3none:strict");
    site.expect_truth("no server suits the class");
    site.driver.world.set_goal("2none:strict");
    site.expect_truth("all copies break the class");
    site.drain(drained, pb::ServerMode::Normal);
    site.drain(others[0], pb::ServerMode::Draining);
    site.expect_truth("one of them is drained");
    site.end();
}

/// Obstacles come and go at random, and the leader changes between them.
fn random_obstacles(driver: &mut Driver<'_>) {
    let mut site = Site::start(driver);
    for _ in 0..6 {
        let (rng, holders) = (&mut site.driver.world.rng.fork(), site.log_holders());
        let index = rng.below(site.driver.world.shape.servers().into()) as u32;
        match rng.below(7) {
            // The log's writers would get ENOSPC.
            0..=2 if !holders.contains(&index) => site.resize(index, NEARLY_FULL_BYTES),
            0..=3 => site.drain(holders.first().copied().unwrap_or(index), pb::ServerMode::Draining),
            4 => {
                site.driver.world.set_goal(["3", "7", "4none:strict", "2none:strict"][rng.below(4) as usize])
            }
            5 => site.driver.transfer_leadership(),
            _ => site.resize(index, SIZES[2]),
        }
        site.expect_truth("an obstacle has changed");
    }
    site.end();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::scenario::assert_violates;
    use crate::world::scenario::repair::is_chunk_read;

    #[test]
    fn repair_that_never_finishes_is_detected() {
        assert_violates(Shape::Healing, &["heals:"], |driver| {
            let mut site = Site::start(driver);
            site.driver.delay(is_chunk_read);
            site.drain(site.log_holders()[0], pb::ServerMode::Draining);
            site.expect_truth("no fetch gets through");
        });
    }

    #[test]
    fn obstacle_that_health_omits_is_detected() {
        assert_violates(Shape::Healing, &["health_is_true:"], |driver| {
            let mut site = Site::start(driver);
            // The invariant takes the servers for full, and the leader does not.
            site.full.extend(0..site.driver.world.shape.servers());
            site.driver.delay(is_chunk_read);
            site.driver.world.set_goal("3");
            site.expect_truth("repair is stuck without a finding");
        });
    }
}
