//! Scenarios in which the other masters reach a leader that cannot serve, and similar ones in which it must stay.

use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::schema::UnfitMaster;

use super::Scenario;
use super::driver::{Driver, create};
use crate::client::Step;
use crate::master::address;
use crate::net::{LargePackets, NodeAddr};
use crate::world::{Shape, World};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("leader-behind-firewall", Shape::ThreeCells, leader_behind_firewall),
    Scenario::new("leader-admits-no-client", Shape::Three, leader_admits_no_client),
    Scenario::new("leader-loses-large-packets", Shape::Three, leader_loses_large_packets),
    Scenario::new("leader-loses-entries", Shape::Three, leader_loses_entries),
    Scenario::new("one-client-with-bad-link", Shape::Three, one_client_with_bad_link),
    Scenario::new("every-master-has-a-fault", Shape::Three, every_master_has_a_fault),
    Scenario::new("all-chunkservers-down", Shape::Three, all_chunkservers_down),
    Scenario::new("preferred-master-cannot-serve", Shape::Regions, preferred_master_cannot_serve),
];

/// The time within which service must return.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// How long the leadership must then stay. It exceeds the delays after which a preferred master takes over.
const STEADY_MS: u64 = 70_000;

impl Driver<'_> {
    fn cut_off_clients(&mut self, master: u64, clients: impl IntoIterator<Item = u64>) {
        for client in clients {
            self.partition(NodeAddr::Master(master), NodeAddr::Client(client));
        }
    }

    /// Has these clients create a file each, which must take less than [`OUTAGE_MAX`].
    fn expect_service(&mut self, clients: std::ops::Range<usize>) {
        let began = self.world.time;
        for client in clients.clone() {
            self.start(client, [create("file"), Step::Flush]);
        }
        for client in clients {
            self.join(client);
        }
        let outage = self.world.time - began;
        self.expect(outage < OUTAGE_MAX, &format!("the outage lasted {outage:?}"));
    }

    /// Checks that no election takes place for a while.
    fn expect_steady_leader(&mut self) {
        let term = root_term(self.world);
        self.sleep(STEADY_MS);
        self.expect(root_term(self.world) == term, "the leadership has moved");
    }

    /// Checks that `health` names exactly these masters, and returns the evidence.
    fn expect_unfit(&mut self, masters: &[u64]) -> Vec<UnfitMaster> {
        self.world.admin(&pb::ChunkHealthRequest {});
        let Some(health) = self.world.health.take() else {
            self.expect(false, "the leader does not answer");
            return Vec::new();
        };
        let named: Vec<&str> = health.unfit_masters.iter().map(|master| master.address.as_str()).collect();
        let is_exact =
            named.len() == masters.len() && masters.iter().all(|id| named.contains(&address(*id).as_str()));
        self.expect(is_exact, &format!("health names {named:?} instead of the masters {masters:?}"));
        health.unfit_masters
    }

    fn expect(&mut self, holds: bool, problem: &str) {
        if !holds && !self.world.has_violation() {
            self.world.report_violation(format!("scenario: {problem}"));
        }
    }
}

fn root_term(world: &World) -> u64 {
    let running = world.masters.values().filter_map(|master| master.running.as_ref());
    running.map(|running| running.core.node().term()).max().unwrap_or(0)
}

/// One master leads all cells, and its firewall admits only the other masters. Each cell has one client, so only the
/// chunkservers can depose it.
fn leader_behind_firewall(driver: &mut Driver<'_>) {
    driver.boot(3);
    let bad = driver.leader();
    for cell in driver.world.shape.cells() {
        driver.world.admin_in(cell, &pb::TransferLeaderRequest { master: bad.to_string(), dry_run: false });
        driver.wait_for("the transfer", |world| world.leader_of(cell) == Some(bad));
    }
    driver.cut_off_clients(bad, 0..3);
    for index in 0..driver.world.shape.servers() {
        driver.partition(NodeAddr::Master(bad), NodeAddr::Server(index));
    }
    driver.expect_service(0..3);
    driver.expect_steady_leader();
    driver.expect_unfit(&[bad]);
    driver.world.net.heal();
    driver.sleep(10_000);
    driver.expect_unfit(&[]);
}

/// The chunkservers run on the masters' hosts, which the firewall admits, so only clients are witnesses.
fn leader_admits_no_client(driver: &mut Driver<'_>) {
    driver.boot(2);
    let bad = driver.leader();
    driver.cut_off_clients(bad, 0..2);
    driver.expect_service(0..2);
    driver.expect_steady_leader();
    driver.expect_unfit(&[bad]);
    driver.world.net.heal();
    driver.sleep(10_000);
    driver.expect_unfit(&[]);
}

/// Heartbeats and keep-alives pass. Only one client is at work, and its requests do not arrive.
fn leader_loses_large_packets(driver: &mut Driver<'_>) {
    driver.boot(2);
    let bad = driver.leader();
    driver.world.net.large_packets = Some((bad, LargePackets::StallConnection));
    driver.expect_service(0..1);
    driver.expect_steady_leader();
}

/// The leader keeps its lease, and commits nothing.
fn leader_loses_entries(driver: &mut Driver<'_>) {
    driver.boot(1);
    let bad = driver.leader();
    driver.world.net.large_packets = Some((bad, LargePackets::LoseEntries));
    driver.expect_service(0..1);
    driver.expect_steady_leader();
    driver.expect_unfit(&[bad]);
    driver.world.net.heal();
    driver.sleep(10_000);
    driver.expect_unfit(&[]);
}

fn one_client_with_bad_link(driver: &mut Driver<'_>) {
    driver.boot(1);
    let leader = driver.leader();
    driver.cut_off_clients(leader, [0]);
    driver.start(0, [create("file"), Step::Flush]);
    driver.expect_steady_leader();
    driver.expect_unfit(&[]);
}

/// No chunkserver reaches the leader or one follower, and no client reaches the other. That one gets its turn, and stays.
fn every_master_has_a_fault(driver: &mut Driver<'_>) {
    driver.boot(2);
    let leader = driver.leader();
    let first_term = root_term(driver.world);
    let [without_clients, without_servers] = driver.others(leader);
    driver.cut_off_clients(without_clients, 0..2);
    for index in 0..driver.world.shape.servers() {
        driver.partition(NodeAddr::Master(leader), NodeAddr::Server(index));
        driver.partition(NodeAddr::Master(without_servers), NodeAddr::Server(index));
    }
    driver.wait_for("the transfer", |world| world.leader() == Some(without_clients));
    for client in 0..2 {
        driver.start(client, [create("file"), Step::Flush]);
    }
    driver.sleep(STEADY_MS);
    let elections = root_term(driver.world) - first_term;
    driver.expect(elections == 1, &format!("there were {elections} elections"));
    driver.expect_unfit(&[1, 2, 3]);
}

fn all_chunkservers_down(driver: &mut Driver<'_>) {
    driver.boot(1);
    let term = root_term(driver.world);
    for index in 0..driver.world.shape.servers() {
        driver.kill_server(index);
    }
    driver.sleep(STEADY_MS);
    driver.expect_unfit(&[]);
    for index in 0..driver.world.shape.servers() {
        driver.world.start_server(index);
    }
    driver.sleep(15_000);
    driver.expect(root_term(driver.world) == term, "the leadership has moved");
}

/// No client reaches the master in the preferred region, which must not take the leadership back.
fn preferred_master_cannot_serve(driver: &mut Driver<'_>) {
    driver.boot_regions(pb::LossPolicy::Auto);
    for client in 0..3 {
        driver.run(client, [Step::List]);
    }
    let bad = driver.leader();
    driver.cut_off_clients(bad, 0..3);
    driver.expect_service(0..3);
    driver.expect_steady_leader();
    driver.expect_unfit(&[bad]);
    driver.world.net.heal();
    driver.sleep(10_000);
    driver.expect_unfit(&[]);
}
