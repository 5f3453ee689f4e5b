//! Random histories of shared directories: all invariants must hold, and every injected bug must be found.

use mooseng_sim::Bug;
use mooseng_sim::shared::{Coverage, run};

const QUICK_SEEDS: u64 = 300;
/// `cargo xtask test --full` runs 100,000 in a step of its own.
const FULL_SEEDS: u64 = 2000;
/// An injected bug must be found within so many histories.
const BUG_SEEDS: u64 = 2000;

/// The events without which a pass would show little.
const REQUIRED: [&str; 21] = [
    "abandoned round",
    "admission",
    "change during a rename",
    "choice of a version that another region ended",
    "clock step",
    "collection",
    "dropped base",
    "edit of a conflict file",
    "learned eviction",
    "materialization",
    "merge with a conflict",
    "merge under a write lease",
    "partial merge",
    "partition",
    "rename of a tree with files",
    "resolution of a conflict",
    "restart",
    "restart during a rename",
    "round during a rename",
    "write to a displaced file",
    "write to a pinned chunk",
];

/// Runs every second seed, so that two tests share the work.
fn assert_converges(first: u64) {
    let mut total = Coverage::new();
    for seed in (first..if crate::is_full_run() { FULL_SEEDS } else { QUICK_SEEDS }).step_by(2) {
        let (outcome, coverage) = run(seed, None, false);
        assert_eq!(
            outcome.violations, [""; 0],
            "cargo run -p mooseng-sim --bin explore -- --seed {seed} --shared"
        );
        coverage.into_iter().for_each(|(what, count)| *total.entry(what).or_default() += count);
    }
    for what in REQUIRED {
        assert!(total.get(what).is_some_and(|count| *count > 0), "no history had a {what}: {total:?}");
    }
}

#[test]
fn even_histories_converge() {
    assert_converges(0);
}

#[test]
fn odd_histories_converge() {
    assert_converges(1);
}

#[test]
fn history_that_ends_with_an_open_converges() {
    assert_eq!(run(13_010, None, false).0.violations, [""; 0]);
}

#[test]
fn equal_seeds_give_equal_histories() {
    let [first, again, other] = [1, 1, 2].map(|seed| run(seed, None, true).0);
    assert_eq!((first.trace, &first.log), (again.trace, &again.log));
    assert_ne!(first.log, other.log);
}

#[test]
fn every_bug_is_found_and_shrunk() {
    let expected = [
        (Bug::LastWriterWins, "no_version_is_lost"),
        (Bug::DeleteBeatsEdit, "no_version_is_lost"),
        (Bug::CollectEarly, "nothing_revives"),
        (Bug::AcceptEvicted, "evicted_is_refused"),
        (Bug::SkipRelink, "no_write_is_lost"),
        (Bug::FetchUnpinned, "nothing_revives"),
    ];
    assert_eq!(expected.map(|(bug, _)| bug), Bug::OF_SHARED_DIRECTORIES);
    for (bug, invariant) in expected {
        let fails = |seed, detail| {
            run(seed, Some(bug), detail).0.violations.iter().any(|it| it.starts_with(invariant))
        };
        let Some(seed) = (0..BUG_SEEDS).find(|seed| fails(*seed, false)) else {
            panic!("{bug:?} was not found")
        };
        assert!(fails(seed, true), "{bug:?}: the shrunk history of seed {seed} passes");
        assert_eq!(run(seed, None, false).0.violations, [""; 0], "seed {seed} fails without {bug:?}");
    }
}
