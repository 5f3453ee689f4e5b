//! Scenarios in which the operator creates and removes cells.

use std::time::Duration;

use mooseng_meta::{Cell, CellPhase};
use mooseng_protocol::pb;
use mooseng_types::CellId;

use super::Scenario;
use super::driver::Driver;
use crate::world::{Event, Shape, World};

pub(super) const ALL: &[Scenario] =
    &[Scenario::new("cells-under-random-faults", Shape::Three, random_faults)];

/// How often the operator repeats a request, and for how many rounds at most.
const RETRY_MS: u64 = 200;
const RETRIES_MAX: u32 = 300;
/// Operations of each client that count as progress.
const PROGRESS: u64 = 10;

/// Returns the cell at a path, according to the latest map.
pub(super) fn cell_at<'a>(world: &'a World, path: &str) -> Option<&'a Cell> {
    let map = world.state_of(CellId::ROOT)?.cell_map();
    map.cell(map.junctions.values().find(|junction| junction.path() == path.as_bytes())?.id)
}

/// Injects the faults of a random run for some seconds, and repeats `act` during and after them until `done` holds.
fn under_faults(
    driver: &mut Driver<'_>,
    what: &str,
    act: impl Fn(&mut World),
    done: impl Fn(&World) -> bool,
) {
    let until = driver.world.time + driver.world.rng.ms(1000, 3000);
    driver.world.faults_until = until;
    driver.world.after(Duration::ZERO, Event::Fault);
    let mut has_faults = true;
    for _ in 0..RETRIES_MAX {
        if has_faults && driver.world.time >= until {
            driver.world.stop_faults();
            has_faults = false;
        }
        if driver.world.has_violation() || (!has_faults && done(driver.world)) {
            return;
        }
        act(driver.world);
        driver.sleep(RETRY_MS);
    }
    driver.wait_for(what, done);
}

/// Creates a cell with these voters.
fn create(driver: &mut Driver<'_>, path: &'static str, masters: &[u64]) -> Option<CellId> {
    let request = pb::CreateCellRequest { path: path.into(), masters: masters.into(), ..Default::default() };
    let is_active = |world: &World| cell_at(world, path).is_some_and(|cell| cell.phase == CellPhase::Active);
    under_faults(driver, &format!("the creation of {path}"), |world| world.admin(&request), is_active);
    cell_at(driver.world, path).map(|cell| cell.id)
}

/// Removes a cell, and waits until no master has its rows and no chunkserver its chunks.
fn remove(driver: &mut Driver<'_>, cell: CellId, force: bool) {
    let request = pb::RemoveCellRequest { cell: cell.raw().into(), force, dry_run: false };
    let is_gone = |world: &World| {
        world.state_of(CellId::ROOT).is_some_and(|state| state.cell_map().was_removed(cell))
            && world.masters.values().all(|master| !master.rows.contains_key(&cell))
            && world.copies_on_disk().values().flatten().all(|(copy, ..)| copy.chunk().cell() != cell)
    };
    under_faults(driver, &format!("the removal of {cell}"), |world| world.admin(&request), is_gone);
}

/// Cells are created, used and removed while machines and links fail. One remains for the final audit, which also shows
/// that the requests to remove it without force were refused.
fn random_faults(driver: &mut Driver<'_>) {
    driver.boot(0);
    driver.world.start_client(0);
    let Some(kept) = create(driver, "/kept", &[1, 2, 3]) else { return };
    let Some(empty) = create(driver, "/empty", &[1, 2, 3]) else { return };
    remove(driver, empty, false);
    let Some(forced) = create(driver, "/forced", &[1, 2, 3]) else { return };

    driver.world.start_client_in(1, kept);
    driver.world.start_client_in(2, forced);
    let have_worked = |world: &World| (0..3).all(|client| world.progress(client) >= PROGRESS);
    under_faults(driver, "the progress of all clients", |_| {}, have_worked);
    let request = pb::RemoveCellRequest { cell: kept.raw().into(), ..Default::default() };
    let is_active =
        |world: &World| cell_at(world, "/kept").is_some_and(|cell| cell.phase == CellPhase::Active);
    under_faults(driver, "the refusal to remove a cell with files", |world| world.admin(&request), |_| true);
    driver.wait_for("the cell with files to be active again", is_active);

    driver.world.abandon_cell(forced);
    remove(driver, forced, true);
}
