//! Scenarios for a cell with a mirror: rounds, planned and forced promotions, and failback. Those of `incidents`
//! also run on a shared directory.
//!
//! A sweep repeats one of these, and crashes a machine after its first step, then after its second, and so on. The
//! victim changes from step to step, so that any four consecutive seeds crash every kind of machine at every step.

mod history;
mod incidents;
mod pair;
mod status;

use std::time::Duration;

use mooseng_meta::{CellPhase, MetaState, RoleStage};
use mooseng_protocol::pb;
use mooseng_types::CellId;

use self::incidents::{
    contended_lock, full_disks, lapsed_writers, lock_through_promotion, lost_disks, stalled_writer,
};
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
    Scenario::new("mirror-lost-disks", Shape::Regions, |driver| suffer(driver, set_up, &[lost_disks])),
    Scenario::new("mirror-full-disks", Shape::Regions, |driver| suffer(driver, set_up, &[full_disks])),
    Scenario::new("mirror-lapsed-writers", Shape::Regions, |driver| {
        suffer(driver, set_up, &[stalled_writer, lapsed_writers])
    }),
    Scenario::new("mirror-locks", Shape::Regions, |driver| {
        suffer(driver, set_up, &[contended_lock, lock_through_promotion])
    }),
    Scenario::new("shared-lost-disks", Shape::Regions, |driver| suffer(driver, set_up_shared, &[lost_disks])),
    Scenario::new("shared-full-disks", Shape::Regions, |driver| suffer(driver, set_up_shared, &[full_disks])),
    Scenario::new("shared-lapsed-writers", Shape::Regions, |driver| {
        suffer(driver, set_up_shared, &[stalled_writer, lapsed_writers])
    }),
    Scenario::new("shared-locks", Shape::Regions, |driver| suffer(driver, set_up_shared, &[contended_lock])),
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
    pair.run_until("the mirror", |world| world.admin(&add), |world| sibling(world, primary).is_some());
    let mirror = sibling(pair.world(), primary)?;
    pair.set_mirror(mirror);
    pair.settle();
    Some(pair)
}

/// Creates a shared directory in regions 0 and 1, and writes to both members.
fn set_up_shared<'a, 'b>(driver: &'a mut Driver<'b>) -> Option<Pair<'a, 'b>> {
    driver.boot_regions(pb::LossPolicy::Auto);
    let (regions, interval_ms) = ([0, 1].map(|it| region_name(it).to_owned()).into(), Some(INTERVAL_MS));
    driver.world.admin(&pb::CreateCellRequest {
        path: PATH.into(),
        regions,
        shared: true,
        interval_ms,
        ..Default::default()
    });
    driver.wait_for("the members", |world| {
        cell_at(world, PATH).is_some_and(|it| it.phase == CellPhase::Active)
    });
    let first = cell_at(driver.world, PATH)?.id;
    driver.wait_for("the second member", |world| sibling(world, first).is_some());
    let second = sibling(driver.world, first)?;
    let mut pair = Pair::new(driver, first);
    pair.oracle.borrow_mut().is_shared = true;
    pair.set_mirror(second);
    pair.start_writers();
    pair.work(1500);
    pair.settle();
    Some(pair)
}

/// Returns the other cell of a junction, once it is active.
fn sibling(world: &World, first: CellId) -> Option<CellId> {
    let map = world.state_of(CellId::ROOT)?.cell_map();
    let mut cells = map.cells.values().filter(|it| it.phase == CellPhase::Active);
    cells.find(|it| it.junction == first && it.id != first).map(|it| it.id)
}

type SetUp = for<'a, 'b> fn(&'a mut Driver<'b>) -> Option<Pair<'a, 'b>>;

fn suffer(driver: &mut Driver<'_>, set_up: SetUp, procedures: &[fn(&mut Pair<'_, '_>)]) {
    driver.world.masters.values_mut().for_each(|master| master.session_reclaim = incidents::RECLAIM);
    let Some(mut pair) = set_up(driver) else { return };
    procedures.iter().for_each(|procedure| procedure(&mut pair));
    pair.finish();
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
    let installed =
        move |world: &World| Some(world.state_of(mirror)?.imports().source(primary)?.installed?.snapshot);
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
    hand_over(pair);
    pair.settle();
    pair.allow_read_only(false);
}

/// Runs a planned promotion, and leaves the writers at the former primary.
fn hand_over(pair: &mut Pair<'_, '_>) {
    let [old, new] = pair.cells();
    let request = pb::PromoteRequest { cell: new.raw().into(), ..Default::default() };
    let is_done = |world: &World| is_steady(world, new, true) && is_steady(world, old, false);
    pair.allow_read_only(true);
    pair.run_until("the planned promotion", |world| world.admin_in(old, &request), is_done);
    pair.exchange_roles();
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
