//! The end-to-end suites. Each drives a real, mounted cluster as a user would, within a time limit.

mod acl;
mod applications;
mod backups;
mod bad_start;
mod bit_rot;
mod cells;
mod classes;
pub(crate) mod cli;
mod copy_range;
mod counts;
mod csi;
mod dead_mount;
mod differential;
mod distribution;
mod erasure_coding;
mod exports;
mod failover;
mod file_restores;
mod file_systems;
mod fsx;
mod full_disk;
mod full_masters;
mod grpc;
mod handles;
mod hardware;
mod heal;
mod health;
mod history;
mod input;
mod join;
mod journal;
pub(crate) mod kernels;
mod kill_all;
mod kill_chunkserver;
mod killed_mounts;
mod kubernetes;
mod library;
mod load;
pub(crate) mod locks;
mod loop_disk;
mod machines;
mod manual;
mod membership;
mod migration;
mod mirrors;
mod model;
mod outages;
mod package;
mod pjdfstest;
mod power_cuts;
mod procedures;
mod prometheus;
mod rate_limits;
mod regions;
mod release_data;
mod restart;
mod restored;
mod rolling_upgrade;
mod s3;
mod script;
mod shard_loss;
mod shared;
mod shared_dirs;
mod signals;
mod small_changes;
mod small_files;
mod smoke;
mod snapshots;
mod soak;
mod source_tree;
mod sparse;
mod sparse_file;
mod steps;
mod stream;
mod surviving_mount;
mod syscall;
mod testbed;
mod tls;
pub(crate) mod tools;
mod two_mounts;
mod unmounted;
mod upgrade;
mod usage;
mod web;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};

use self::Usage::{Busy, Exclusive, Idle};
use crate::cluster::{Cluster, Options};
use crate::random::Random;

/// The conventional exit code of a skipped test.
pub(crate) const SKIPPED: u8 = 77;
/// The seed of the default run.
pub(crate) const DEFAULT_SEED: u64 = 1;

/// The result of a suite that did not fail.
#[derive(Debug)]
pub(crate) enum Outcome {
    Passed,
    Skipped(String),
}

/// A suite's parameters.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) root: PathBuf,
    pub(crate) binary: PathBuf,
    /// A private directory, which is unmounted and removed afterwards.
    pub(crate) scratch: PathBuf,
    /// The first of 200 ports that no other running suite uses.
    pub(crate) port_base: u16,
    /// Whether to use the large loads and run every variant.
    pub(crate) full: bool,
    /// The number of rounds, if the caller set it.
    pub(crate) rounds: Option<u32>,
    /// The random seed, if the caller set it.
    pub(crate) seed: Option<u64>,
    /// The steps to run, in a suite that has independent ones; empty for all.
    pub(crate) steps: Vec<String>,
}

/// How far apart two clusters of one suite are in ports.
const PORTS_PER_CLUSTER: u16 = 50;

impl Context {
    /// Chooses between the values for the default run and for `--full`.
    fn scale<T>(&self, default: T, full: T) -> T {
        if self.full { full } else { default }
    }

    /// Returns the seed of this run, which the suite must print. Only `--full` explores new ones.
    fn seed(&self) -> u64 {
        self.seed.unwrap_or_else(|| self.scale(DEFAULT_SEED, Random::fresh_seed()))
    }

    /// Returns the test of whether a step runs. Fails if the caller has selected one that is not among `names`.
    fn step_filter(&self, names: &[&str]) -> Result<impl Fn(&str) -> bool + use<'_>> {
        anyhow::ensure!(self.steps.iter().all(|it| names.contains(&it.as_str())), "the steps are {names:?}");
        Ok(|name: &str| self.steps.is_empty() || self.steps.iter().any(|it| it == name))
    }

    /// Returns the options of the default cluster: three masters and three chunkservers.
    fn options(&self) -> Options {
        self.options_for(0)
    }

    /// The n-th cluster of a suite, with directories and ports of its own.
    fn options_for(&self, number: u16) -> Options {
        let directory = self.scratch.join(format!("cluster-{number}"));
        Options {
            binary: self.binary.clone(),
            data: directory.join("data"),
            mount: directory.join("mnt"),
            port_base: self.port_base + number * PORTS_PER_CLUSTER,
            masters: 3,
            chunkservers: 3,
        }
    }

    fn cluster(&self) -> Result<Cluster> {
        Cluster::start(&self.options())
    }

    /// Kills and unmounts the leftovers of this suite's clusters.
    pub(crate) fn sweep(&self) {
        loop_disk::thaw_below(&self.scratch);
        for number in 0..4 {
            let options = self.options_for(number);
            crate::cluster::sweep(&options.data, &options.mount);
        }
        crate::mounts::unmount_below(&self.scratch);
        machines::sweep(&self.scratch);
    }
}

/// How a check uses the machine, which decides what may run beside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    /// It keeps all CPUs busy.
    AllCores,
    /// It keeps a CPU busy.
    Busy,
    /// It mostly waits for timeouts.
    Idle,
    /// It measures time or memory, or changes machine-wide state.
    Exclusive,
}

pub(crate) struct Suite {
    pub(crate) name: &'static str,
    pub(crate) usage: Usage,
    pub(crate) limit: fn(&Context) -> Duration,
    pub(crate) run: fn(&Context) -> Result<Outcome>,
}

const fn suite(
    name: &'static str,
    usage: Usage,
    limit: fn(&Context) -> Duration,
    run: fn(&Context) -> Result<Outcome>,
) -> Suite {
    Suite { name, usage, limit, run }
}

/// All suites. `test/tiers.rs` assigns them to tiers.
pub(crate) const SUITES: &[Suite] = &[
    suite("rolling_upgrade", Busy, |_| minutes(55), rolling_upgrade::run),
    suite("kernels", Usage::AllCores, |_| minutes(180), kernels::run),
    suite("distribution", Usage::AllCores, |_| minutes(180), distribution::run),
    suite("kubernetes", Usage::AllCores, |_| minutes(90), kubernetes::run),
    suite("applications", Busy, |context| minutes(context.scale(15, 60)), applications::run),
    suite("model", Busy, |context| minutes(5 + 6 * model::rounds(context)), model::run),
    suite("two_mounts", Busy, |context| minutes(6 + 3 * two_mounts::rounds(context)), two_mounts::run),
    suite("fsx", Busy, |_| minutes(20), fsx::run),
    suite("bit_rot", Busy, |_| minutes(12), bit_rot::run),
    suite("signals", Busy, |_| minutes(8), signals::run),
    suite("surviving_mount", Busy, |_| minutes(10), surviving_mount::run),
    suite("snapshots", Busy, |_| minutes(30), snapshots::run),
    suite("erasure_coding", Busy, |_| minutes(8), erasure_coding::run),
    suite("shard_loss", Busy, |_| minutes(12), shard_loss::run),
    suite(
        "killed_mounts",
        Busy,
        |context| minutes(2 + 2 * killed_mounts::rounds(context)),
        killed_mounts::run,
    ),
    suite("differential", Busy, |context| minutes(8 + 2 * differential::rounds(context)), differential::run),
    suite("library", Busy, |context| minutes(context.scale(6, 26)), library::run),
    suite("smoke", Busy, |_| minutes(8), smoke::run),
    suite("copy_range", Busy, |_| minutes(10), copy_range::run),
    suite("acl", Busy, |_| minutes(10), acl::run),
    suite("backups", Busy, |_| minutes(10), backups::run),
    suite("file_restores", Busy, |context| minutes(context.scale(10, 30)), file_restores::run),
    suite("membership", Busy, |_| minutes(5), membership::run),
    suite("restored", Busy, |_| minutes(6), restored::run),
    suite("upgrade", Busy, |_| minutes(4), upgrade::run),
    suite("full_disk", Busy, |_| minutes(5), full_disk::run),
    suite("full_masters", Busy, |_| minutes(6), full_masters::run),
    suite("kill_all", Busy, |context| minutes(2 + kill_all::rounds(context)), kill_all::run),
    suite("grpc", Busy, |_| minutes(10), grpc::run),
    suite("pjdfstest", Busy, |_| minutes(6), pjdfstest::run),
    suite("regions", Idle, |context| minutes(context.scale(10, 30)), regions::run),
    suite("regions_packets", Idle, |_| minutes(15), regions::run_with_packets),
    suite("cells", Idle, |context| minutes(context.scale(10, 30)), cells::run),
    suite("mirrors", Idle, |context| minutes(context.scale(10, 30)), mirrors::run),
    suite("shared_dirs", Idle, |context| minutes(context.scale(10, 30)), shared_dirs::run),
    suite("procedures", Idle, |context| minutes(context.scale(15, 30)), procedures::run),
    suite("outages", Idle, |_| minutes(10), outages::run),
    suite("locks", Idle, |context| minutes(context.scale(8, 20) + 2 * locks::rounds(context)), locks::run),
    suite("migration", Idle, |context| minutes(context.scale(10, 30)), migration::run),
    suite("s3", Busy, |context| minutes(context.scale(20, 40)), s3::run),
    suite("csi", Idle, |context| minutes(context.scale(12, 40)), csi::run),
    suite("rate_limits", Idle, |_| minutes(8), rate_limits::run),
    suite("hardware", Idle, |_| minutes(8), hardware::run),
    suite("heal", Idle, |context| minutes(context.scale(8, 20)), heal::run),
    suite("small_files", Idle, |_| minutes(12), small_files::run),
    suite("health", Idle, |_| minutes(10), health::run),
    suite("restart", Idle, |_| minutes(12), restart::run),
    suite("join", Idle, |_| minutes(10), join::run),
    suite("release_data", Idle, |_| minutes(8), release_data::run),
    suite("package", Idle, package::limit, package::run),
    suite("web", Idle, |_| minutes(12), web::run),
    suite("sparse", Idle, |_| minutes(10), sparse::run),
    suite("usage", Idle, |_| minutes(10), usage::run),
    suite("history", Idle, |_| minutes(6), history::run),
    suite("handles", Idle, |_| minutes(10), handles::run),
    suite("dead_mount", Idle, |_| minutes(4), dead_mount::run),
    suite("prometheus", Idle, |_| minutes(10), prometheus::run),
    suite("tls", Idle, |_| minutes(12), tls::run),
    suite("exports", Idle, |_| minutes(8), exports::run),
    suite("unmounted", Idle, |_| minutes(8), unmounted::run),
    suite("classes", Idle, |_| minutes(8), classes::run),
    suite("cli", Idle, |_| minutes(8), cli::run),
    suite("input", Idle, |_| minutes(6), input::run),
    suite("bad_start", Idle, |_| minutes(6), bad_start::run),
    suite("failover", Exclusive, failover::limit, failover::run),
    suite("counts", Exclusive, |_| minutes(8), counts::run),
    suite(
        "soak",
        Exclusive,
        |context| minutes(if context.full || context.rounds.is_some() { 120 } else { 8 }),
        soak::run,
    ),
    suite("power_cuts", Exclusive, |context| minutes(5 + 4 * power_cuts::rounds(context)), power_cuts::run),
    suite(
        "file_systems",
        Exclusive,
        |context| minutes(20 + 8 * power_cuts::rounds(context)),
        file_systems::run,
    ),
    suite("kill_chunkserver", Exclusive, |_| minutes(5), kill_chunkserver::run),
];

/// Maps a suite's former name to its current one.
pub(crate) fn current_name(name: &str) -> &str {
    match name {
        "codes" => "shard_loss",
        "cuts" => "power_cuts",
        "parts" => "erasure_coding",
        "released" => "release_data",
        "rot" => "bit_rot",
        current => current,
    }
}

/// Runs one suite in this process.
pub(crate) fn run(context: &Context, name: &str) -> Result<Outcome> {
    let suite = SUITES.iter().find(|suite| suite.name == current_name(name));
    testbed::IS_FULL.store(context.full, std::sync::atomic::Ordering::SeqCst);
    let outcome = (suite.with_context(|| format!("unknown suite {name}"))?.run)(context)?;
    Ok(match (outcome, crate::skip::noted()) {
        (Outcome::Passed, Some(reasons)) => Outcome::Skipped(format!("{reasons}; the rest passed")),
        (outcome, _) => outcome,
    })
}

fn minutes(count: u32) -> Duration {
    Duration::from_secs(u64::from(count) * 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suite_names_are_unique() {
        let mut names: Vec<_> = SUITES.iter().map(|suite| suite.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), SUITES.len());
    }
}
