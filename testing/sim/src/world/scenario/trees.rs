//! Scenarios for snapshots, clones and totals.

use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_protocol::pb;
use mooseng_types::{CellId, InodeId, TimeNs};

use super::Scenario;
use super::driver::Driver;
use super::leases::boot_with_read_leases;
use crate::client::Step::{CheckTrees, ReleaseLeases, RemoveTrees, RollTree, UseTree};
use crate::rows::Rows;
use crate::world::{Event, Shape, World};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("trees-through-restarts", Shape::One, |driver| run(driver, &["2"], restart_masters)),
    Scenario::new("trees-through-encoding", Shape::Erasure, |driver| {
        run(driver, GOALS, |it| it.transfer_leadership())
    }),
    Scenario::new("trees-under-random-faults", Shape::Erasure, |driver| run(driver, GOALS, start_faults)),
    Scenario::new("trees-with-full-stacks", Shape::Erasure, full_stacks),
];

const GOALS: &[&str] = &["2", "@2+1", "@2+1", "2", "@3+2"];
const ROUNDS: usize = 6;
const STEPS: usize = 25;
/// How often the operator looks for work, and for how many times.
const POLL_MS: u64 = 100;
const POLLS: usize = 1200;

pub(super) fn restart_masters(driver: &mut Driver<'_>) {
    restart_with(driver, |_| {});
}

/// Restarts the masters after a bug has damaged their stores.
pub(super) fn restart_with(driver: &mut Driver<'_>, bug: fn(&Rows)) {
    driver.flush_stores();
    driver.power_off_masters(driver.masters());
    driver.world.masters.values().flat_map(|master| master.rows.values()).for_each(bug);
    driver.start_masters(driver.masters());
}

fn start_faults(driver: &mut Driver<'_>) {
    driver.world.faults_until = driver.world.time + Duration::from_secs(3);
    driver.world.after(Duration::ZERO, Event::Fault);
}

/// Each round sets a goal, has an incident, and makes random changes.
fn run(driver: &mut Driver<'_>, goals: &[&str], incident: fn(&mut Driver<'_>)) {
    boot_with_read_leases(driver);
    driver.world.set_goal("2");
    for keep in goals.iter().cycle().take(ROUNDS) {
        set_goal_with_trash(driver, keep);
        // The conversion may be complete, or under way.
        let pause = 200 + driver.world.rng.below(5000);
        driver.sleep(pause);
        incident(driver);
        driver.start(0, vec![UseTree; STEPS]);
        serve_restores(driver);
        driver.world.stop_faults();
        driver.run(0, [CheckTrees]);
    }
    driver.wait_for("snapshots and clones", |world| {
        let trees = &world.oracles[&CellId::ROOT].borrow().trees;
        trees.compared >= 10 && trees.cloned > 0
    });
    driver.run(0, [RemoveTrees, ReleaseLeases]);
    await_space(driver);
}

/// Stacks of patches over copies and over shards fill up and are merged, amid random faults.
fn full_stacks(driver: &mut Driver<'_>) {
    boot_with_read_leases(driver);
    driver.world.set_goal("2");
    driver.run(0, [UseTree]);
    for keep in ["2", "@2+1"] {
        set_goal_with_trash(driver, keep);
        start_faults(driver);
        driver.start(0, vec![RollTree]);
        serve_restores(driver);
        driver.world.stop_faults();
        driver.run(0, [CheckTrees]);
    }
    driver.run(0, [RemoveTrees, ReleaseLeases]);
    await_space(driver);
}

pub(super) fn set_goal_with_trash(driver: &mut Driver<'_>, keep: &str) {
    let class = pb::StorageClass {
        name: "default".into(),
        keep: keep.into(),
        trash_retention_s: 3600,
        ..Default::default()
    };
    driver.world.admin(&pb::PutClassRequest {
        change: "default".into(),
        class: Some(class),
        force: true,
        ..Default::default()
    });
}

pub(super) fn serve_restores(driver: &mut Driver<'_>) {
    let until = driver.world.faults_until;
    for _ in 0..POLLS {
        if driver.world.scripts[&0].borrow().is_empty() {
            return;
        }
        if driver.world.faults_until == until && driver.world.time > until {
            driver.world.stop_faults();
        }
        let wanted = driver.world.oracles[&CellId::ROOT].borrow().trees.wanted.clone();
        wanted.iter().for_each(|request| driver.world.admin(request));
        driver.sleep(POLL_MS);
    }
}

/// Empties the trash. No chunk and no copy may remain.
pub(super) fn await_space(driver: &mut Driver<'_>) {
    let is_empty = |world: &World| {
        world
            .state_of(CellId::ROOT)
            .is_some_and(|it| it.totals().chunks == 0 && it.trees().removed_snapshots().is_empty())
            && world.copies_on_disk().values().all(Vec::is_empty)
    };
    for _ in 0..POLLS / 20 {
        if is_empty(driver.world) || driver.world.has_violation() {
            return;
        }
        // A request that the network has delayed, or a dead client's, may have taken a snapshot that would expire later.
        let left = |state: &MetaState| {
            (
                state.namespace().trash_ending_by(TimeNs::from_raw(i64::MAX), 1000),
                state.trees().tree_snapshots().keys().next().copied(),
            )
        };
        let (trash, snapshot) = driver.world.state_of(CellId::ROOT).map(left).unwrap_or_default();
        driver.world.admin(&pb::PurgeTrashRequest { inodes: trash.into_iter().map(InodeId::raw).collect() });
        snapshot.into_iter().for_each(|number| driver.world.admin(&pb::RemoveSnapshotRequest { number }));
        driver.sleep(10 * POLL_MS);
    }
    driver.world.describe();
    driver.world.report_violation("space_returns: chunks remain after everything was removed".into());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::scenario::assert_violates;

    #[test]
    fn lost_references_are_detected() {
        // A run ends at its first violation, which may be the removal of the chunk's copies, or a master that stops
        // at a file whose chunk has gone.
        assert_violates(
            Shape::One,
            &["trees_match:", "deletion:", "a core panicked: metadata row f"],
            |driver| run(driver, &["2"], |it| restart_with(it, Rows::lose_references)),
        );
    }

    #[test]
    fn doubled_references_are_detected() {
        assert_violates(Shape::One, &["space_returns:"], |driver| {
            run(driver, &["2"], |it| restart_with(it, Rows::double_references))
        });
    }
}
