//! Tests masters that keep their data and change their address.

use crate::cluster::TestCluster;
use crate::hosting::{add, await_voters, create};

/// Restarts masters at new addresses.
fn renumber(cluster: &mut TestCluster, moved: &[u64]) {
    for &id in moved {
        cluster.stop(id);
        let address = cluster.unused_address();
        cluster.set_address(id, address);
    }
    moved.iter().for_each(|&id| cluster.start(id));
}

fn await_addresses(cluster: &TestCluster, cell: u16) {
    cluster.client().in_cell(cell).wait_for("the addresses are recorded", |status| {
        status.masters.iter().all(|it| it.address == cluster.address(it.id))
    });
}

fn moves_in_all_cells(all: &[u64], moved: &[u64]) {
    let mut cluster = TestCluster::new(all.len() as u64);
    let cell = create(&cluster, "/a", all);
    add(&cluster, cell, "x");
    renumber(&mut cluster, moved);
    for cell in [0, cell] {
        await_addresses(&cluster, cell);
        await_voters(&mut cluster.client().in_cell(cell), all);
    }
    assert_eq!(add(&cluster, cell, "y"), ["x", "y"]);
}

#[test]
fn only_master_moves() {
    moves_in_all_cells(&[1], &[1]);
}

#[test]
fn one_of_two_moves() {
    moves_in_all_cells(&[1, 2], &[2]);
}

#[test]
fn one_of_three_moves() {
    moves_in_all_cells(&[1, 2, 3], &[1]);
}

#[test]
fn all_move_at_once() {
    moves_in_all_cells(&[1, 2, 3], &[1, 2, 3]);
}

#[test]
fn two_exchange_their_addresses() {
    let mut cluster = TestCluster::new(3);
    await_voters(&mut cluster.client(), &[1, 2, 3]);
    for (id, address) in [(1, cluster.address(2)), (2, cluster.address(1))] {
        cluster.stop(id);
        cluster.set_address(id, address);
    }
    (1..=2).for_each(|id| cluster.start(id));
    await_addresses(&cluster, 0);
    await_voters(&mut cluster.client(), &[1, 2, 3]);
}

#[test]
fn master_that_missed_the_moves_forms_a_majority() {
    let mut cluster = TestCluster::new(3);
    await_voters(&mut cluster.client(), &[1, 2, 3]);
    cluster.stop(3);
    renumber(&mut cluster, &[1, 2]);
    await_addresses(&cluster, 0);
    let follower = 3 - cluster.client().leader();
    cluster.stop(follower);
    cluster.start(3);
    assert_eq!(add(&cluster, 0, "x"), ["x"]);
}

#[test]
fn address_that_no_one_reaches_is_not_recorded() {
    let mut cluster = TestCluster::new(3);
    await_voters(&mut cluster.client(), &[1, 2, 3]);
    for id in [1, 2] {
        let address = cluster.address(id);
        cluster.listen.insert(id, address.clone());
        renumber(&mut cluster, &[id]);
        cluster.set_address(id, address);
    }
    // One of the two leads, and has heard the other's claim by the time that it records this move.
    renumber(&mut cluster, &[3]);
    await_addresses(&cluster, 0);
    assert_eq!(add(&cluster, 0, "x"), ["x"]);
}
