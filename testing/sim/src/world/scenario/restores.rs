//! Scenarios for restores. A file that is unchanged since the backup must be whole, whatever background work did.

use mooseng_protocol::pb;
use mooseng_types::{CellId, ChunkId};

use super::Scenario;
use super::driver::Driver;
use super::leases::boot_with_read_leases;
use super::tails::kill_writer;
use super::trees::{await_space, serve_restores, set_goal_with_trash};
use crate::client::Step::{CheckTrees, PatchTree, ReleaseLeases, RemoveSnapshots, RemoveTrees, UseTree};
use crate::rows::Rows;
use crate::world::{Shape, World};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("restore-after-merges", Shape::One, |driver| run(driver, "2", |_| {})),
    Scenario::new("restore-after-encoding", Shape::Erasure, |driver| run(driver, "@2+1", |_| {})),
];

/// Long enough for conversions and deletions.
const BACKGROUND_MS: u64 = 8000;

fn patches(world: &World) -> Vec<ChunkId> {
    let rows = world
        .state_of(CellId::ROOT)
        .map(|it| it.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX))
        .unwrap_or_default();
    rows.into_iter().filter(|(_, row)| row.below.is_some()).map(|(chunk, _)| chunk).collect()
}

/// After the backup, the snapshots are removed and the goal becomes `keep`. `bug` damages the backup.
fn run(driver: &mut Driver<'_>, keep: &str, bug: fn(&Rows)) {
    boot_with_read_leases(driver);
    driver.world.set_goal("2");
    set_goal_with_trash(driver, "2");
    driver.start(0, vec![UseTree; 30]);
    serve_restores(driver);
    driver.run(0, [PatchTree, ReleaseLeases]);
    driver.flush_stores();
    let (leader, patched) = (driver.leader(), patches(driver.world));
    let Some(backup) =
        driver.world.masters.get(&leader).and_then(|it| it.rows.get(&CellId::ROOT)).map(Rows::copy)
    else {
        return;
    };

    driver.run(0, [RemoveSnapshots]);
    set_goal_with_trash(driver, keep);
    driver.wait_for("a merge", |world| patched.last().is_some_and(|patch| !patches(world).contains(patch)));
    driver.sleep(BACKGROUND_MS);

    bug(&backup);
    restore(driver, backup);
    driver.run(0, [CheckTrees]);
    driver.world.admin(&pb::ConfirmRestoreRequest {});
    driver.sleep(BACKGROUND_MS);
    driver.run(0, [CheckTrees, RemoveTrees, ReleaseLeases]);
    await_space(driver);
    kill_writer(driver);
}

/// Loses all masters, and starts new ones from the backup.
fn restore(driver: &mut Driver<'_>, backup: Rows) {
    let term = super::masters::latest_term(driver.world) + 1;
    driver.power_off_masters(driver.masters());
    // Messages in flight are from the lost history, which the invariants forget.
    driver.sleep(500);
    driver.world.invariants.insert(CellId::ROOT, Default::default());
    for master in driver.world.masters.values_mut() {
        master.restore(backup.copy(), term);
    }
    driver.start_masters(driver.masters());
    driver.wait_for("the restored cell", |world| {
        world.leader().and(world.state_of(CellId::ROOT)).is_some_and(|state| state.timelines().was_restored())
    });
    driver.sleep(BACKGROUND_MS);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::scenario::assert_violates;

    #[test]
    fn backup_without_successors_is_detected() {
        assert_violates(Shape::One, &["trees_match:"], |driver| {
            run(driver, "2", |backup| backup.lose(b"Vn"))
        });
    }
}
