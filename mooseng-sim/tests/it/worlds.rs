//! Runs without injected bugs: all invariants must hold.

use std::time::Duration;

use mooseng_sim::{CountedEvent, Outcome, Shape, run};

use crate::seeds::KEPT;

/// Seeds for runs of a few seconds.
const SEEDS: u64 = 200;
/// Seeds for runs with two disks per server.
const SEEDS_OF_DISKS: u64 = 100;
/// Seeds for runs with erasure coding.
const SEEDS_OF_PARTS: u64 = 60;
/// Seeds for runs in which servers fail in pairs.
const SEEDS_OF_PAIRS: u64 = 25;
/// Seeds for runs with outages of minutes.
const SEEDS_OF_OUTAGES: u64 = 24;
/// Seeds for runs with several cells, which take longer to simulate.
const SEEDS_OF_CELLS: u64 = 60;
/// Seeds for runs with an upgrade, which together last more than an hour.
const SEEDS_OF_UPGRADES: u64 = 130;

/// Events frequent enough to occur in a few multi-cell runs.
const OF_CELLS: [CountedEvent; 3] =
    [CountedEvent::SnapshotAmidFaults, CountedEvent::Replacement, CountedEvent::Promotion];

/// Asserts that all invariants held in these runs.
fn none_is_broken(worlds: &[(u64, Shape, Outcome)]) {
    let mut failures = Vec::new();
    for (seed, shape, outcome) in worlds.iter().filter(|(.., outcome)| !outcome.violations.is_empty()) {
        let name = shape.name();
        failures.push(format!("cargo run -p mooseng-sim --bin explore -- --seed {seed} --world {name}"));
        failures.extend(outcome.violations.iter().cloned());
    }
    assert!(failures.is_empty(), "promises were broken:\n{}", failures.join("\n"));
    assert!(worlds.iter().any(|(.., outcome)| outcome.answered > 0), "nothing happened in these worlds");
}

/// Asserts that all invariants hold for these seeds and that each event occurs in some run; otherwise the invariants
/// would hold vacuously. Returns the total simulated time.
fn promises_hold_amid(events: &[CountedEvent], shape: Shape, seeds: u64) -> Duration {
    let worlds: Vec<_> = (1..=seeds).map(|seed| (seed, shape, run(seed, shape, None))).collect();
    none_is_broken(&worlds);
    for what in events {
        let happened = worlds.iter().any(|(.., outcome)| outcome.counts.of(*what) > 0);
        assert!(happened, "{} in no world of shape {}", what.name(), shape.name());
    }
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
    ]
    .concat();
    CountedEvent::ALL.into_iter().filter(|what| !others.contains(what)).collect()
}

#[test]
fn one_master_keeps_its_promises_through_crashes() {
    promises_hold_amid(&[], Shape::One, SEEDS);
}

#[test]
fn three_masters_keep_their_promises_through_crashes_and_partitions() {
    promises_hold_amid(&of_masters(), Shape::Three, SEEDS);
}

#[test]
fn five_masters_keep_their_promises_through_crashes_and_partitions() {
    promises_hold_amid(&of_masters(), Shape::Five, SEEDS);
}

#[test]
fn several_groups_on_three_masters_keep_their_promises() {
    promises_hold_amid(&OF_CELLS, Shape::ThreeCells, SEEDS_OF_CELLS);
}

#[test]
fn several_groups_on_five_masters_keep_their_promises() {
    promises_hold_amid(&OF_CELLS, Shape::FiveCells, SEEDS_OF_CELLS);
}

#[test]
fn chunks_come_back_to_their_goals_by_themselves_whichever_servers_are_lost() {
    promises_hold_amid(&CountedEvent::OF_HEALING, Shape::Healing, SEEDS);
}

#[test]
fn copies_leave_single_disks_and_old_content_gets_the_copies_of_its_archive() {
    promises_hold_amid(&CountedEvent::OF_DISKS, Shape::Disks, SEEDS_OF_DISKS);
}

#[test]
fn chunks_are_cut_into_parts_and_made_whole_while_servers_are_lost_and_clients_write() {
    promises_hold_amid(&CountedEvent::OF_ERASURE, Shape::Erasure, SEEDS_OF_PARTS);
}

#[test]
fn parts_that_are_lost_together_are_made_in_one_pass_while_clients_write() {
    promises_hold_amid(&CountedEvent::OF_PAIRS, Shape::Pairs, SEEDS_OF_PAIRS);
}

#[test]
fn a_cluster_keeps_its_promises_while_it_is_upgraded_part_by_part() {
    let events = [&of_masters()[..], &CountedEvent::OF_RELEASES].concat();
    let passed = promises_hold_amid(&events, Shape::Mixed, SEEDS_OF_UPGRADES);
    assert!(passed >= Duration::from_secs(3600), "only {passed:?} passed: more seeds are needed");
}

#[test]
fn accepted_data_is_stored_through_long_outages_and_long_client_pauses() {
    promises_hold_amid(&CountedEvent::OF_OUTAGES, Shape::Outages, SEEDS_OF_OUTAGES);
}

#[test]
fn seeds_that_once_failed_do_not_fail_again() {
    let worlds: Vec<_> = KEPT.iter().map(|(seed, shape)| (*seed, *shape, run(*seed, *shape, None))).collect();
    none_is_broken(&worlds);
}

#[test]
fn equal_seeds_run_alike_and_others_do_not() {
    for shape in Shape::ALL {
        let traces: Vec<_> = (1..=5).map(|seed| run(seed, shape, None).trace).collect();
        let again: Vec<_> = (1..=5).map(|seed| run(seed, shape, None).trace).collect();
        assert_eq!(traces, again);
        let mut different = traces.clone();
        different.sort_unstable();
        different.dedup();
        assert_eq!(different.len(), traces.len(), "two seeds ran alike");
    }
}
