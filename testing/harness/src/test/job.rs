//! A job: one check with one load.

use std::fmt;

use anyhow::{Context as _, Result};

use super::checks::{CHECKS, Check};
use crate::stall;
use crate::suite::{self, SUITES, Suite, Usage};

/// Set to 1 for the crates' tests with the large load.
const FULL_VARIABLE: &str = "MOOSENG_TEST_FULL";
/// With the large load, each property test has its own number of cases.
const SMALL_PROPERTY_CASES: &str = "32";

/// How hard a check works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    /// Every feature once, with fixed seeds.
    Small,
    /// More data, rounds and variants, with new seeds.
    Large,
    /// The small load, alone on a release build, with the limits on stall times.
    Timed,
}

impl Load {
    /// Returns the environment of the tests.
    pub(super) fn variables(self, seed: Option<u64>) -> Vec<(&'static str, String)> {
        let ((name, value), default_seed) = match self {
            Load::Small => (("PROPTEST_CASES", SMALL_PROPERTY_CASES), Some(suite::DEFAULT_SEED)),
            Load::Large => ((FULL_VARIABLE, "1"), None),
            Load::Timed => ((stall::TIMED_VARIABLE, "1"), Some(suite::DEFAULT_SEED)),
        };
        let seed = seed.or(default_seed).map(|seed| ("PROPTEST_RNG_SEED", seed.to_string()));
        [(name, value.to_owned())].into_iter().chain(seed).collect()
    }
}

/// What a job runs.
#[derive(Clone, Copy)]
pub(super) enum Work {
    Check(&'static Check),
    Suite(&'static Suite),
}

impl Work {
    pub(super) fn all() -> impl Iterator<Item = Work> {
        CHECKS.iter().map(Work::Check).chain(SUITES.iter().map(Work::Suite))
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Work::Check(check) => check.name,
            Work::Suite(suite) => suite.name,
        }
    }
}

pub(super) struct Job {
    pub(super) work: Work,
    pub(super) load: Load,
    /// Empty for all steps.
    pub(super) steps: Vec<String>,
}

impl Job {
    pub(super) fn new(name: &str, load: Load) -> Result<Job> {
        let work = Work::all().find(|work| work.name() == suite::current_name(name)).with_context(|| {
            let known: Vec<_> = Work::all().map(Work::name).collect();
            format!("unknown check {name}; known checks: {}", known.join(", "))
        })?;
        Ok(Job { work, load, steps: Vec::new() })
    }

    pub(super) fn with_steps(self, steps: &[impl ToString]) -> Job {
        Job { steps: steps.iter().map(ToString::to_string).collect(), ..self }
    }

    pub(super) fn name(&self) -> &'static str {
        self.work.name()
    }

    pub(super) fn usage(&self) -> Usage {
        match self.work {
            _ if self.load == Load::Timed => Usage::Exclusive,
            Work::Check(check) => check.usage,
            Work::Suite(suite) => suite.usage,
        }
    }
}

impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())?;
        if !self.steps.is_empty() {
            write!(f, " --steps {}", self.steps.join(","))?;
        }
        f.write_str(match self.load {
            Load::Small => "",
            Load::Large => " --full",
            Load::Timed => " (timed)",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_load_draws_new_seeds() {
        assert!(Load::Small.variables(None).contains(&("PROPTEST_RNG_SEED", "1".into())));
        assert_eq!(Load::Large.variables(None), [(FULL_VARIABLE, "1".into())]);
        assert!(Load::Large.variables(Some(7)).contains(&("PROPTEST_RNG_SEED", "7".into())));
    }
}
