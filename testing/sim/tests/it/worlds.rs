//! Runs without injected bugs: all invariants must hold.

use std::time::Duration;

use mooseng_sim::{CountedEvent, Outcome, Shape, run};

use crate::is_full_run;
use crate::seeds::REGRESSION_SEEDS;

/// The default run takes this fraction of the seeds below, and more only until every expected event has occurred.
const DEFAULT_DIVISOR: u64 = 12;
/// Seeds for runs of a few seconds.
const SEEDS: u64 = 200;
/// Seeds for runs with two disks per server.
const SEEDS_OF_DISKS: u64 = 100;
/// Seeds for runs with erasure coding.
const SEEDS_OF_ERASURE: u64 = 60;
/// Seeds for runs in which servers fail in pairs.
const SEEDS_OF_PAIRS: u64 = 25;
/// Seeds for runs with outages of minutes.
const SEEDS_OF_OUTAGES: u64 = 24;
/// Seeds for runs with regions, which last minutes.
const SEEDS_OF_REGIONS: u64 = 36;
/// Seeds for runs with several cells, which take longer to simulate.
const SEEDS_OF_CELLS: u64 = 60;
/// Seeds for runs with an upgrade, which together last more than an hour.
const SEEDS_OF_UPGRADES: u64 = 130;

/// Events frequent enough to occur in a few multi-cell runs.
const OF_CELLS: [CountedEvent; 3] =
    [CountedEvent::SnapshotAmidFaults, CountedEvent::Replacement, CountedEvent::Promotion];

/// Asserts that all invariants held in these runs.
fn assert_no_violation(worlds: &[(u64, Shape, Outcome)]) {
    let mut failures = Vec::new();
    for (seed, shape, outcome) in worlds.iter().filter(|(.., outcome)| !outcome.violations.is_empty()) {
        let name = shape.name();
        failures.push(format!("cargo run -p mooseng-sim --bin explore -- --seed {seed} --world {name}"));
        failures.extend(outcome.violations.iter().cloned());
    }
    assert!(failures.is_empty(), "invariants were violated:\n{}", failures.join("\n"));
    assert!(worlds.iter().any(|(.., outcome)| outcome.completed > 0), "no operation completed");
}

/// Asserts that all invariants hold for these seeds and that each event occurs in some run; otherwise the invariants
/// would hold vacuously. Returns the total simulated time.
fn check_shape(events: &[CountedEvent], shape: Shape, seeds: u64) -> Duration {
    let least = if is_full_run() { seeds } else { seeds.div_ceil(DEFAULT_DIVISOR) };
    let (mut worlds, mut missing) = (Vec::new(), events.to_vec());
    for seed in 1..=seeds {
        let outcome = run(seed, shape, None);
        missing.retain(|event| outcome.counts.of(*event) == 0);
        worlds.push((seed, shape, outcome));
        if seed >= least && missing.is_empty() {
            break;
        }
    }
    assert_no_violation(&worlds);
    assert!(missing.is_empty(), "{missing:?} occurred in no run of shape {}", shape.name());
    worlds.iter().map(|(.., outcome)| outcome.simulated).sum()
}

/// Returns the events expected in any shape with several masters.
fn of_masters() -> Vec<CountedEvent> {
    let others = [
        &CountedEvent::OF_HEALING[..],
        &CountedEvent::OF_DISKS,
        &CountedEvent::OF_ERASURE,
        &CountedEvent::OF_PAIRS,
        &CountedEvent::OF_RELEASES,
        &CountedEvent::OF_OUTAGES,
        &CountedEvent::OF_REGIONS,
        &CountedEvent::OF_SMALL_FILES,
    ]
    .concat();
    CountedEvent::ALL.into_iter().filter(|what| !others.contains(what)).collect()
}

/// The quick tier runs this test alone.
#[test]
fn first_seed_of_each_shape_passes() {
    let check = |shape| move || assert_no_violation(&[(1, shape, run(1, shape, None))]);
    std::thread::scope(|scope| drop(Shape::ALL.map(|shape| scope.spawn(check(shape)))));
}

#[test]
fn one_master_survives_crashes() {
    // These runs are about as short as the delay of a compaction. Those with outages must have one.
    let mut events = CountedEvent::OF_SMALL_FILES.to_vec();
    events.retain(|event| *event != CountedEvent::Compaction);
    check_shape(&events, Shape::One, SEEDS);
}

#[test]
fn three_masters_survive_crashes_and_partitions() {
    check_shape(&of_masters(), Shape::Three, SEEDS);
}

#[test]
fn five_masters_survive_crashes_and_partitions() {
    check_shape(&of_masters(), Shape::Five, SEEDS);
}

#[test]
fn cells_on_three_masters_survive_faults() {
    check_shape(&OF_CELLS, Shape::ThreeCells, SEEDS_OF_CELLS);
}

#[test]
fn cells_on_five_masters_survive_faults() {
    check_shape(&OF_CELLS, Shape::FiveCells, SEEDS_OF_CELLS);
}

#[test]
fn repair_restores_goals_after_server_loss() {
    check_shape(
        &[&CountedEvent::OF_HEALING[..], &CountedEvent::OF_SMALL_FILES].concat(),
        Shape::Healing,
        SEEDS,
    );
}

#[test]
fn disk_drains_and_archiving_survive_faults() {
    check_shape(&CountedEvent::OF_DISKS, Shape::Disks, SEEDS_OF_DISKS);
}

#[test]
fn encoding_and_decoding_survive_faults() {
    check_shape(&CountedEvent::OF_ERASURE, Shape::Erasure, SEEDS_OF_ERASURE);
}

#[test]
fn shards_lost_together_are_rebuilt_in_one_pass() {
    check_shape(&CountedEvent::OF_PAIRS, Shape::Pairs, SEEDS_OF_PAIRS);
}

#[test]
fn rolling_upgrade_survives_faults() {
    let events = [&of_masters()[..], &CountedEvent::OF_RELEASES].concat();
    let passed = check_shape(&events, Shape::Mixed, SEEDS_OF_UPGRADES);
    assert!(
        !is_full_run() || passed >= Duration::from_secs(3600),
        "only {passed:?} passed: more seeds are needed"
    );
}

#[test]
fn accepted_data_survives_long_outages_and_pauses() {
    let events = [&CountedEvent::OF_OUTAGES[..], &[CountedEvent::Compaction]].concat();
    check_shape(&events, Shape::Outages, SEEDS_OF_OUTAGES);
}

#[test]
fn three_regions_survive_the_loss_of_any_one() {
    check_shape(&CountedEvent::OF_REGIONS, Shape::Regions, SEEDS_OF_REGIONS);
}

#[test]
fn two_regions_and_a_tiebreaker_survive_the_loss_of_any_one() {
    check_shape(&CountedEvent::OF_REGIONS, Shape::Tiebreaker, SEEDS_OF_REGIONS);
}

#[test]
fn regression_seeds_pass() {
    let first_of_shape = |shape| REGRESSION_SEEDS.iter().find(|(_, other)| *other == shape);
    let kept = REGRESSION_SEEDS.iter().filter(|kept| is_full_run() || first_of_shape(kept.1) == Some(kept));
    let worlds: Vec<_> = kept.map(|(seed, shape)| (*seed, *shape, run(*seed, *shape, None))).collect();
    assert_no_violation(&worlds);
}
