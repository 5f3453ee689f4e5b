//! Scenarios for a cell with a mirror: rounds, planned and forced promotions, and failback.
//!
//! A sweep repeats one of these, and crashes a machine after its first step, then after its second, and so on. The
//! victim changes from step to step, so that any four consecutive seeds crash every kind of machine at every step.

mod history;
mod pair;

use std::time::Duration;

use mooseng_meta::{CellPhase, MetaState, RoleStage};
use mooseng_protocol::pb;
use mooseng_types::CellId;

use self::pair::{Faults, Pair, Victim};
use super::Scenario;
use super::cells::cell_at;
use super::driver::Driver;
use crate::net::region_name;
use crate::world::regions::Outage;
use crate::world::{Shape, World};

pub(super) const ALL: &[Scenario] = &[
    Scenario::new("mirror-first-round", Shape::Regions, |driver| drop(set_up(driver))),
    Scenario::new("mirror-round-sweep", Shape::Regions, |driver| sweep(driver, round)),
    Scenario::new("planned-promotion-sweep", Shape::Regions, |driver| sweep(driver, planned)),
    Scenario::new("forced-promotion-sweep", Shape::Regions, |driver| sweep(driver, forced)),
    Scenario::new("mirror-under-random-faults", Shape::Tiebreaker, random_faults),
];

const PATH: &str = "/mirrored";
const INTERVAL_MS: u64 = 500;
/// Far more steps than any procedure has.
const STEPS_MAX: usize = 200;

/// Ends with a mirror that equals its primary, and with no writers.
type Procedure = fn(&mut Pair<'_, '_>, Faults);

/// Creates a cell in region 0, writes to it, and adds a mirror in region 1.
fn set_up<'a, 'b>(driver: &'a mut Driver<'b>) -> Option<Pair<'a, 'b>> {
    driver.boot_regions(pb::LossPolicy::Auto);
    let regions = vec![region_name(0).to_owned()];
    driver.world.admin(&pb::CreateCellRequest { path: PATH.into(), regions, ..Default::default() });
    driver.wait_for("the cell", |world| cell_at(world, PATH).is_some_and(|it| it.phase == CellPhase::Active));
    let primary = cell_at(driver.world, PATH)?.id;
    let mut pair = Pair::new(driver, primary);
    pair.start_writers();
    pair.work(1500);
    let (junction, region) = (primary.raw().into(), region_name(1).to_owned());
    let add = pb::AddMirrorRequest { junction, region, interval_ms: Some(INTERVAL_MS), ..Default::default() };
    let mirror = |world: &World| {
        let map = world.state_of(CellId::ROOT)?.cell_map();
        let mut cells = map.cells.values().filter(|it| it.phase == CellPhase::Active);
        cells.find(|it| it.junction == primary && it.id != primary).map(|it| it.id)
    };
    pair.run_until("the mirror", |world| world.admin(&add), |world| mirror(world).is_some());
    let mirror = mirror(pair.world())?;
    pair.set_mirror(mirror);
    pair.settle();
    Some(pair)
}

fn sweep(driver: &mut Driver<'_>, procedure: Procedure) {
    let seed = usize::try_from(driver.world.seed % 4).unwrap_or(0);
    let Some(mut pair) = set_up(driver) else { return };
    for step in 0..STEPS_MAX {
        let victim = Victim::ALL[(seed + step) % Victim::ALL.len()];
        procedure(&mut pair, Faults::Crash { steps: step, victim });
        if pair.world().has_violation() || !pair.has_crashed() {
            return pair.finish();
        }
    }
    driver.world.report_violation(format!("scenario: the procedure has more than {STEPS_MAX} steps"));
}

fn random_faults(driver: &mut Driver<'_>) {
    let Some(mut pair) = set_up(driver) else { return };
    for procedure in [round, planned, forced, round, forced, planned] {
        procedure(&mut pair, Faults::Random);
    }
    pair.finish();
}

/// Two rounds under writers. The second begins after the fault is armed, so the sweep covers a whole one.
fn round(pair: &mut Pair<'_, '_>, faults: Faults) {
    pair.start_writers();
    pair.work(1500);
    let [primary, mirror] = pair.cells();
    let installed = move |world: &World| Some(world.state_of(mirror)?.source(primary)?.installed?.snapshot);
    for faults in [Faults::None, faults] {
        let before = installed(pair.world());
        pair.inject(faults);
        pair.run_until("a round", |_| {}, |world| installed(world) > before);
    }
    pair.settle();
}

/// The mirror takes over with everything that was acknowledged.
fn planned(pair: &mut Pair<'_, '_>, faults: Faults) {
    pair.start_writers();
    pair.work(1500);
    pair.inject(faults);
    let [old, new] = pair.cells();
    let request = pb::PromoteRequest { cell: new.raw().into(), ..Default::default() };
    let is_done = |world: &World| is_steady(world, new, true) && is_steady(world, old, false);
    pair.allow_read_only(true);
    pair.run_until("the planned promotion", |world| world.admin_in(old, &request), is_done);
    pair.exchange_roles();
    pair.settle();
    pair.allow_read_only(false);
}

/// The primary is cut off and keeps working. The mirror takes over with the state of some cut, and then the former
/// primary returns.
fn forced(pair: &mut Pair<'_, '_>, faults: Faults) {
    pair.start_writers();
    let pause = 1500 + pair.world().rng.below(2000);
    pair.work(pause);
    let ([old, new], home) = (pair.cells(), pair.home());
    pair.world().lose_region(home, Outage::Isolation, Duration::from_secs(3600));
    pair.work(1000);
    pair.stop_writers();
    pair.inject(faults);
    let request = pb::PromoteRequest { cell: new.raw().into(), force: true, dry_run: false };
    pair.run_until(
        "the forced promotion",
        |world| world.admin_in(new, &request),
        |world| is_steady(world, new, true),
    );
    let unshipped = pair.roll_back();
    pair.exchange_roles();
    pair.world().restore_regions();
    pair.run_until("the failback", |_| {}, |world| is_steady(world, old, false));
    pair.settle();
    history::check_preserved(pair.world(), old, &unshipped);
}

/// Whether a cell is complete, in no promotion, and the primary or not.
fn is_steady(world: &World, cell: CellId, is_primary: bool) -> bool {
    world.state_of(cell).map(MetaState::role).is_some_and(|it| {
        it.stage == RoleStage::Steady && it.is_complete && it.is_read_only(cell) != is_primary
    })
}
