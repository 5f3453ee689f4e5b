//! The checks that run the simulator.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::checks::{Context, LIMIT, TEST_PROFILE};
use super::job::Load;
use crate::{cargo, shell};

const PACKAGE: &str = "--package=mooseng-sim";
/// The optimised profile with all assertions.
const LONG_RUN_PROFILE: &str = "simulation";
/// How long `explore` simulates fresh seeds. The simulator's tests use fixed seeds, so they are deterministic.
const EXPLORE_TIME: &str = "300s";
/// Each step of `histories` has its own seeds.
pub(super) const HISTORY_STEPS: RangeInclusive<u64> = 1..=4;
const HISTORIES_PER_STEP: u64 = 25_000;

/// Steps of the tests, each with its module.
const MODULE_STEPS: [(&str, &str); 3] =
    [("seeds", "worlds::"), ("determinism", "determinism::"), ("schedules", "leases::")];
/// The step with the directed scenarios and all other tests, so that none is without a step.
const SCENARIOS: &str = "scenarios";

pub(super) fn steps() -> Vec<&'static str> {
    MODULE_STEPS.into_iter().map(|(step, _)| step).chain([SCENARIOS]).collect()
}

/// Returns the test runner's arguments that select these steps. No step means all.
fn filters(selected: &[String]) -> Result<Vec<&'static str>> {
    let known = steps();
    ensure!(selected.iter().all(|step| known.contains(&step.as_str())), "the steps are {known:?}");
    let runs = |step: &str| selected.is_empty() || selected.iter().any(|other| other == step);
    let (included, omitted): (Vec<_>, Vec<_>) = MODULE_STEPS.into_iter().partition(|(step, _)| runs(step));
    Ok(if runs(SCENARIOS) {
        omitted.into_iter().flat_map(|(_, module)| ["--skip", module]).collect()
    } else {
        included.into_iter().map(|(_, module)| module).collect()
    })
}

/// Runs one seed of each cluster shape.
pub(super) fn shapes(context: &Context<'_>) -> Result<()> {
    shell::visible(context.tests(TEST_PROFILE).args([PACKAGE, "worlds::first_seed"]), LIMIT)
}

/// Runs the simulator's tests.
pub(super) fn tests(context: &Context<'_>) -> Result<()> {
    let mut command =
        context.tests(if context.load == Load::Large { LONG_RUN_PROFILE } else { TEST_PROFILE });
    shell::visible(command.args([PACKAGE, "--"]).args(filters(context.steps)?), LIMIT)
}

/// Runs the simulator on fresh seeds. It prints the first seed and how to reproduce a failure.
pub(super) fn explore(context: &Context<'_>) -> Result<()> {
    shell::visible(Command::new(build_explore(context)?).args(["--for", EXPLORE_TIME, "--quiet"]), LIMIT)
}

/// Runs random histories of shared directories. The simulator's tests run the first few hundred.
pub(super) fn histories(context: &Context<'_>) -> Result<()> {
    let parse = |step: &String| step.parse().ok().filter(|step| HISTORY_STEPS.contains(step));
    let steps: Option<Vec<u64>> = context.steps.iter().map(parse).collect();
    let steps = steps.with_context(|| format!("the steps are {HISTORY_STEPS:?}"))?;
    let explore = build_explore(context)?;
    for step in HISTORY_STEPS.filter(|step| steps.is_empty() || steps.contains(step)) {
        let seeds = format!("{}..{}", (step - 1) * HISTORIES_PER_STEP, step * HISTORIES_PER_STEP);
        shell::visible(Command::new(&explore).args(["--shared", "--seeds", &seeds, "--first"]), LIMIT)?;
    }
    Ok(())
}

/// With `--tests`, the dependencies get the same features as in the simulator's tests, and are built once.
fn build_explore(context: &Context<'_>) -> Result<PathBuf> {
    cargo::run(context.root, &["build", PACKAGE, "--tests", "--bins", "--profile", LONG_RUN_PROFILE])?;
    Ok(cargo::target_directory(context.root).join(LONG_RUN_PROFILE).join("explore"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filters_of(steps: &str) -> Result<String> {
        Ok(filters(&steps.split_whitespace().map(str::to_owned).collect::<Vec<_>>())?.join(" "))
    }

    #[test]
    fn steps_divide_the_tests() {
        assert_eq!(filters_of("").unwrap(), "");
        assert_eq!(filters_of("schedules seeds").unwrap(), "worlds:: leases::");
        assert_eq!(filters_of("scenarios seeds").unwrap(), "--skip determinism:: --skip leases::");
        assert!(filters_of("seed").is_err());
    }
}
