//! The checks of each tier. A list begins with its longest checks, so that the lanes end together. `NAME:STEP,STEP` selects
//! some steps of a check.

use std::fmt;

use anyhow::Result;

use super::job::{Job, Load};
use super::simulator::HISTORY_STEPS;
use crate::suite::kernels::systems::SYSTEMS;
use crate::{release, stall};

/// `cargo xtask test`. These need no root, no download and no git history.
const QUICK: &str = "unit shapes smoke erasure_coding kill_all unmounted classes";

/// What CI adds for every commit.
const SAFETY: &str = "simulator:seeds,scenarios two_mounts release_data failover power_cuts crate_builds";

/// The first shards of the long tier: the other checks with small loads and fixed seeds. CI runs one of them.
const ROTATION: [&str; 13] = [
    "applications signals copy_range sparse",
    "fsx regions outages join input",
    "s3 library acl",
    "surviving_mount procedures differential pjdfstest backups",
    "snapshots mirrors file_restores",
    "csi locks small_files usage cli",
    "membership package prometheus soak",
    "restored upgrade full_disk full_masters grpc shared_dirs migration bad_start",
    "hardware restart web handles tls exports kill_chunkserver",
    "model bit_rot cells health dead_mount",
    "shard_loss killed_mounts heal history counts",
    "simulator:schedules,determinism bare_client",
    "doc rustdoc rate_limits",
];

/// The shards with large loads. Each should take about ten minutes on two cores.
const LARGE: &[&str] = &[
    "unit shapes",
    "simulator:seeds,determinism,schedules",
    "simulator:scenarios",
    "applications",
    "two_mounts killed_mounts signals outages locks",
    "fsx copy_range smoke kill_all unmounted sparse handles",
    "differential acl pjdfstest usage classes cli input bad_start history",
    "shard_loss erasure_coding bit_rot heal hardware small_files",
    "snapshots surviving_mount backups restored health restart dead_mount",
    "s3 membership upgrade full_disk full_masters grpc migration web prometheus",
    "regions regions_packets cells",
    // Each of the next two shards has several clusters with regions. Together they starve the masters on two cores.
    "mirrors tls exports rate_limits",
    "shared_dirs procedures join release_data library",
    "package csi file_restores",
    "kubernetes",
    "failover power_cuts kill_chunkserver",
    "file_systems",
    "soak counts",
    "explore",
    "api",
    "arm64",
    "distribution",
    "fuzz",
    "model",
];

/// Jobs that share the lanes: a tier or a shard.
pub(super) struct Stage {
    pub(super) name: String,
    pub(super) jobs: Vec<Job>,
}

impl Stage {
    pub(super) fn new(name: impl Into<String>, jobs: Vec<Job>) -> Stage {
        Stage { name: name.into(), jobs }
    }
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let jobs: Vec<_> = self.jobs.iter().map(Job::to_string).collect();
        write!(f, "{}: {}", self.name, jobs.join(", "))
    }
}

fn jobs(names: &str, load: Load) -> Result<Vec<Job>> {
    let job = |word: &str| match word.split_once(':') {
        Some((name, steps)) => Ok(Job::new(name, load)?.with_steps(&steps.split(',').collect::<Vec<_>>())),
        None => Job::new(word, load),
    };
    names.split_whitespace().map(job).collect()
}

pub(super) fn quick() -> Result<Stage> {
    Ok(Stage::new("quick tier", jobs(QUICK, Load::Small)?))
}

pub(super) fn safety() -> Result<Stage> {
    Ok(Stage::new("safety suites", jobs(SAFETY, Load::Small)?))
}

/// Returns the long tier. Shards are numbered from 1.
pub(super) fn shards() -> Result<Vec<Stage>> {
    let one_step = |name: &str, step: String| Ok(vec![Job::new(name, Load::Large)?.with_steps(&[step])]);
    let mut shards: Vec<Result<Vec<Job>>> = ROTATION.iter().map(|names| jobs(names, Load::Small)).collect();
    shards.push(jobs(&format!("{QUICK} {SAFETY}"), Load::Small));
    shards.extend(LARGE.iter().map(|names| jobs(names, Load::Large)));
    shards.push(jobs(&format!("smoke {}", stall::SUITES.join(" ")), Load::Timed));
    shards.extend(release::ROLLING.map(|commit| one_step("rolling_upgrade", commit.to_owned())));
    shards.extend(SYSTEMS.map(|system| one_step("kernels", system.name.to_owned())));
    shards.extend(HISTORY_STEPS.map(|step| one_step("histories", step.to_string())));
    (1..).zip(shards).map(|(number, jobs)| Ok(Stage::new(format!("shard {number}"), jobs?))).collect()
}

/// Returns the shard that CI runs. A repeated run of a commit gets the same one.
pub(super) fn shard_of_commit(commit: &str) -> usize {
    1 + crc32c::crc32c(commit.trim().as_bytes()) as usize % ROTATION.len()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::suite::SUITES;
    use crate::suite::tools::PROGRAMS;
    use crate::test::job::Work;
    use crate::test::simulator;

    fn long_tier() -> Vec<Job> {
        shards().unwrap().into_iter().flat_map(|shard| shard.jobs).collect()
    }

    #[test]
    fn every_check_is_in_the_long_tier_and_every_suite_with_its_large_load() {
        let jobs = long_tier();
        for name in Work::all().map(Work::name) {
            assert!(jobs.iter().any(|job| job.name() == name), "add {name} to a tier");
        }
        for name in SUITES.iter().map(|suite| suite.name).chain(["unit", "simulator"]) {
            assert!(
                jobs.iter().any(|job| job.name() == name && job.load == Load::Large),
                "add {name} to LARGE"
            );
        }
        assert_eq!(
            jobs.iter().map(Job::to_string).collect::<BTreeSet<_>>().len(),
            jobs.len(),
            "a job repeats"
        );
    }

    #[test]
    fn ci_reaches_every_check_with_fixed_seeds_except_the_longest() {
        let (shards, every_time) = (shards().unwrap(), [quick().unwrap(), safety().unwrap()]);
        let rotation = (0..100).map(|commit| &shards[shard_of_commit(&commit.to_string()) - 1]);
        let reached: Vec<&Job> = rotation.chain(&every_time).flat_map(|stage| &stage.jobs).collect();
        assert!(reached.iter().all(|job| job.load == Load::Small));
        let left = Work::all().map(Work::name).filter(|name| reached.iter().all(|job| job.name() != *name));
        let longest = [
            "api",
            "arm64",
            "distribution",
            "explore",
            "file_systems",
            "fuzz",
            "histories",
            "kernels",
            "kubernetes",
            "regions_packets",
            "rolling_upgrade",
        ];
        assert_eq!(left.collect::<BTreeSet<_>>(), longest.into());
    }

    #[test]
    fn divided_check_has_each_step_once_with_each_load() {
        let jobs = long_tier();
        let divided = jobs.iter().filter(|job| !job.steps.is_empty()).map(Job::name);
        // The steps of the others come from their own lists.
        assert_eq!(
            divided.collect::<BTreeSet<_>>(),
            ["histories", "kernels", "rolling_upgrade", "simulator"].into()
        );
        let mut expected = simulator::steps();
        expected.sort_unstable();
        for load in [Load::Small, Load::Large] {
            let parts = jobs.iter().filter(|job| job.name() == "simulator" && job.load == load);
            let mut steps: Vec<_> = parts.flat_map(|job| &job.steps).collect();
            steps.sort_unstable();
            assert_eq!(steps, expected, "{load:?}");
        }
    }

    #[test]
    fn quick_tier_requires_no_program() {
        for job in quick().unwrap().jobs {
            assert!(PROGRAMS.iter().all(|program| !program.required_by.contains(&job.name())), "{job}");
        }
    }
}
