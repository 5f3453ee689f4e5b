//! `test`: runs the crates' tests, including the simulator's, and then the end-to-end suites.
//!
//! The default run covers every feature once, with fixed seeds. `--full` adds larger loads, new seeds, more rounds
//! and every variant.

mod child;
mod summary;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use clap::Args;
use parking_lot::Mutex;

use self::summary::Summary;
use crate::suite::tools::{FSX, FUSERMOUNT, NSPAWN, PJDFSTEST, PROGRAMS, Program};
use crate::suite::{self, Outcome, SUITES, Suite, Usage};
use crate::{api, cargo, shell, skip, stall};

const UNIT_LIMIT: Duration = Duration::from_secs(45 * 60);
/// Set to 1 for the crates' tests with `--full`.
const FULL_VARIABLE: &str = "MOOSENG_TEST_FULL";
/// How long `--only explore` simulates fresh seeds. The simulator's tests use fixed seeds, so they are deterministic.
const EXPLORE_TIME: &str = "300s";
const EXPLORE_LIMIT: Duration = Duration::from_secs(10 * 60);
/// The seeds of the step `histories`, which simulates shared directories.
const HISTORY_SEEDS: &str = "0..100000";
const HISTORIES_LIMIT: Duration = Duration::from_secs(120 * 60);
/// Suites that run only with `--full`, or when they are named.
const FULL_ONLY: [&str; 2] = ["regions_packets", "rolling_upgrade"];
const PORTS_PER_SUITE: u16 = 100;
/// The kinds of suite that each lane takes. A third busy suite would starve the others on two cores.
const SHARED_LANES: [&[Usage]; 3] =
    [&[Usage::Busy, Usage::Idle], &[Usage::Busy, Usage::Idle], &[Usage::Idle]];
const EXCLUSIVE_LANE: [&[Usage]; 1] = [&[Usage::Exclusive]];
const SINGLE_LANE: [&[Usage]; 1] = [&[Usage::Busy, Usage::Idle]];

#[derive(Args, Debug, Default)]
pub(crate) struct TestArgs {
    /// Add long soaks, more seeds and rounds, every variant, regions_packets, and api and rolling_upgrade, which build earlier releases.
    #[arg(long)]
    full: bool,
    /// Accepted for compatibility; the default run uses the small loads.
    #[arg(long = "quick", hide = true)]
    _quick: bool,
    /// Run only this suite (may be repeated): unit, doc, api, histories, explore (only when named), smoke, kill_all, …
    #[arg(long, value_name = "NAME")]
    only: Vec<String>,
    /// Number of rounds in the suites that repeat a fault or a workload.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: Option<u32>,
    /// Repeat the random choices of the suite run that printed this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// The first port on 127.0.0.0/8; each suite takes the next 100.
    #[arg(long, default_value_t = 23_000, value_parser = clap::value_parser!(u16).range(1024..=62_000))]
    port_base: u16,
    /// Run only these steps of a suite that has named ones, such as `applications` or `mirrors`.
    #[arg(long, value_delimiter = ',', requires = "only")]
    steps: Vec<String>,
    /// Run the suites on this `mooseng` binary instead of building one.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Whether the limits on stall times apply.
    #[arg(skip)]
    timed: bool,
}

impl TestArgs {
    /// Returns the current names of the selected steps.
    fn selection(&self) -> Result<BTreeSet<&'static str>> {
        let names = || ["unit", "doc"].into_iter().chain(SUITES.iter().map(|suite| suite.name));
        if self.only.is_empty() {
            let names = names().chain(["api", "histories"].into_iter().filter(|_| self.full));
            return Ok(names.filter(|name| self.full || !FULL_ONLY.contains(name)).collect());
        }
        let known: Vec<&str> = names().chain(["api", "explore", "histories"]).collect();
        let find = |name: &String| match known.iter().find(|known| **known == suite::current_name(name)) {
            Some(known) => Ok(*known),
            None => bail!("unknown suite {name}; known suites: {}", known.join(", ")),
        };
        self.only.iter().map(find).collect()
    }

    /// Returns the environment of the tests.
    fn variables(&self) -> impl Iterator<Item = (&'static str, String)> {
        let seed = self.seed.or((!self.full).then_some(suite::DEFAULT_SEED));
        let flags = [(FULL_VARIABLE, self.full), (stall::TIMED_VARIABLE, self.timed)];
        let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| (name, "1".to_owned()));
        flags.chain(seed.map(|seed| ("PROPTEST_RNG_SEED", seed.to_string())))
    }
}

/// Runs the tests that have limits on stall times, and enforces those.
pub(crate) fn run_timed(root: &Path, binary: PathBuf, port_base: u16) -> Result<()> {
    let only = ["unit"].into_iter().chain(stall::SUITES).map(str::to_owned).collect();
    run(root, &TestArgs { only, port_base, binary: Some(binary), timed: true, ..TestArgs::default() })
}

pub(crate) fn run(root: &Path, args: &TestArgs) -> Result<()> {
    let (selection, summary, start) = (args.selection()?, Summary::default(), Instant::now());
    let suites: Vec<(u16, &Suite)> =
        (0..).zip(SUITES).filter(|(_, suite)| selection.contains(suite.name)).collect();
    let missing = missing_programs(&suites, args.full, shell::has_program);
    if !missing.is_empty() {
        println!("{}", describe_missing(&missing));
        ensure!(!args.full, "--full needs all programs");
    }
    if selection.contains("unit") {
        summary.record("unit", || unit(root, args));
    }
    if selection.contains("doc") {
        summary.record("doc", || cargo_test(root, &["test", "--workspace", "--doc", "--quiet"], args));
    }
    if selection.contains("api") {
        summary.record("api", || api::check(root).map(|()| Outcome::Passed));
    }
    if selection.contains("explore") {
        summary.record("explore", || explore(root));
    }
    if selection.contains("histories") {
        summary.record("histories", || histories(root));
    }
    if !suites.is_empty() {
        end_to_end(root, args, suites, &missing, &summary);
    }
    if !missing.is_empty() {
        println!("{}", describe_missing(&missing));
    }
    summary.finish(start.elapsed(), skip::is_forbidden())
}

fn missing_programs(
    suites: &[(u16, &Suite)],
    full: bool,
    is_installed: impl Fn(&str) -> bool,
) -> Vec<&'static Program> {
    let is_selected = |name: &&str| suites.iter().any(|(_, suite)| suite.name == *name);
    let used = PROGRAMS
        .iter()
        .chain(full.then_some(&NSPAWN))
        .filter(|program| program.required_by.iter().chain(program.optional_for).any(is_selected));
    let used = used.chain((!suites.is_empty()).then_some(&FUSERMOUNT));
    used.filter(|program| !is_installed(program.name)).collect()
}

fn describe_missing(missing: &[&Program]) -> String {
    let (names, packages): (Vec<_>, Vec<_>) =
        missing.iter().map(|program| (program.name, program.package)).unzip();
    format!(
        "missing programs: {}; checks that need them cannot run. Install them with: apt-get install {}",
        names.join(", "),
        packages.join(" ")
    )
}

fn end_to_end(
    root: &Path,
    args: &TestArgs,
    mut suites: Vec<(u16, &Suite)>,
    missing: &[&Program],
    summary: &Summary,
) {
    if let Err(error) = std::fs::File::options().read(true).write(true).open("/dev/fuse") {
        return summary.record("mount", || {
            bail!("no suite can mount: open /dev/fuse: {error}. Run `modprobe fuse`, or start the container with `--device /dev/fuse`")
        });
    }
    suites.retain(|(_, suite)| {
        let reason = match missing.iter().find(|program| program.required_by.contains(&suite.name)) {
            Some(Program { name, package, .. }) => format!("needs {name} from the package {package}"),
            None => return true,
        };
        summary.record(suite.name, || Ok(Outcome::Skipped(reason)));
        false
    });
    if suites.is_empty() {
        return;
    }
    let binary = match args
        .binary
        .clone()
        .map_or_else(|| cargo::build_debug(root, "mooseng"), |it| Ok(it.canonicalize()?))
    {
        Ok(binary) => binary,
        Err(error) => return summary.record("build", || Err(error)),
    };
    // A compilation beside running suites would starve them.
    for tool in [FSX, PJDFSTEST] {
        if suites.iter().any(|(_, suite)| suite.name == tool.name)
            && let Err(error) = tool.install(root)
        {
            summary.record(tool.name, || Err(error));
            suites.retain(|(_, suite)| suite.name != tool.name);
        }
    }
    let queue = Mutex::new(suites);
    let lane = |kinds: &[Usage]| {
        while let Some((index, suite)) = take_next(&queue, kinds) {
            let port_base = args.port_base + index * PORTS_PER_SUITE;
            summary.record(suite.name, || child::run(root, args, &binary, port_base, suite));
        }
    };
    for lanes in [if args.timed { &SINGLE_LANE } else { SHARED_LANES.as_slice() }, &EXCLUSIVE_LANE] {
        thread::scope(|scope| lanes.iter().for_each(|kinds| drop(scope.spawn(|| lane(kinds)))));
    }
}

/// Takes the first suite of the first of these kinds that has one left.
fn take_next<'a>(queue: &Mutex<Vec<(u16, &'a Suite)>>, kinds: &[Usage]) -> Option<(u16, &'a Suite)> {
    let mut queue = queue.lock();
    let position = kinds.iter().find_map(|kind| queue.iter().position(|(_, suite)| suite.usage == *kind))?;
    Some(queue.remove(position))
}

fn unit(root: &Path, args: &TestArgs) -> Result<Outcome> {
    let nextest: &[&str] = &["nextest", "run", "--workspace", "--no-fail-fast"];
    let plain: &[&str] = &["test", "--workspace", "--lib", "--bins", "--tests", "--no-fail-fast"];
    cargo_test(root, if shell::has_program("cargo-nextest") { nextest } else { plain }, args)
}

fn cargo_test(root: &Path, words: &[&str], args: &TestArgs) -> Result<Outcome> {
    let mut command = cargo::command(root, words);
    shell::visible(command.envs(args.variables()), UNIT_LIMIT).map(|()| Outcome::Passed)
}

/// Runs the simulator on fresh seeds. It prints the first seed and how to reproduce a failure.
fn explore(root: &Path) -> Result<Outcome> {
    let mut explore = Command::new(cargo::build_debug(root, "explore")?);
    shell::visible(explore.args(["--for", EXPLORE_TIME, "--quiet"]), EXPLORE_LIMIT).map(|()| Outcome::Passed)
}

/// Runs random histories of shared directories. The simulator's tests run the first few hundred.
fn histories(root: &Path) -> Result<Outcome> {
    let mut explore = Command::new(cargo::build_debug(root, "explore")?);
    explore.args(["--shared", "--seeds", HISTORY_SEEDS, "--first"]);
    shell::visible(&mut explore, HISTORIES_LIMIT).map(|()| Outcome::Passed)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: TestArgs,
    }

    fn selection(args: &[&str]) -> Result<BTreeSet<&'static str>> {
        Cli::parse_from([&["test"], args].concat()).args.selection()
    }

    #[test]
    fn full_run_includes_default_run() {
        let (default, full) = (selection(&["--quick"]).unwrap(), selection(&["--full"]).unwrap());
        let added: Vec<_> = full.difference(&default).copied().collect();
        assert_eq!(added, [&["api", "histories"][..], &FULL_ONLY].concat());
        assert_eq!(full.len(), SUITES.len() + 4);
    }

    #[test]
    fn only_full_run_draws_new_seeds() {
        let variables = |args: &[&str]| Cli::parse_from(args).args.variables().collect::<Vec<_>>();
        assert_eq!(variables(&["test"]), [("PROPTEST_RNG_SEED", "1".into())]);
        assert_eq!(variables(&["test", "--full"]), [(FULL_VARIABLE, "1".into())]);
    }

    #[test]
    fn only_accepts_former_names() {
        let selected =
            selection(&["--only=parts", "--only=codes", "--only=rot", "--only=cuts", "--only=released"]);
        assert_eq!(
            selected.unwrap(),
            ["erasure_coding", "shard_loss", "bit_rot", "power_cuts", "release_data"].into()
        );
        assert!(selection(&["--only=none"]).is_err());
    }

    #[test]
    fn missing_programs_are_named_for_selected_suites() {
        let suites: Vec<_> = (0..).zip(SUITES).filter(|(_, suite)| suite.name == "power_cuts").collect();
        let message = describe_missing(&missing_programs(&suites, true, |name| name == "mount"));
        assert!(message.ends_with("apt-get install e2fsprogs fuse3"), "{message}");
        assert!(missing_programs(&[], true, |_| false).is_empty());
    }

    #[test]
    fn programs_refer_to_existing_suites() {
        for name in PROGRAMS.iter().flat_map(|program| program.required_by.iter().chain(program.optional_for))
        {
            assert!(SUITES.iter().any(|suite| suite.name == *name), "{name}");
        }
    }
}
