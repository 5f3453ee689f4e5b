//! `test`: runs a tier, a shard of the long tier, or the named checks.

mod arm64;
mod checks;
mod child;
mod job;
mod lanes;
mod prerequisites;
mod progress;
mod runner;
mod simulator;
mod summary;
mod tiers;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use clap::Args;

use self::job::{Job, Load};
use self::progress::Progress;
use self::runner::Runner;
use self::tiers::Stage;
use crate::{shell, stall};

#[derive(Args, Debug, Default)]
pub(crate) struct TestArgs {
    /// Run the long tier: every check, with large loads and new seeds. It resumes where it stopped. With --only, use
    /// the large loads for those checks.
    #[arg(long, group = "tier")]
    full: bool,
    /// Add the safety suites, and the shard of the long tier that the commit selects.
    #[arg(long, group = "tier", conflicts_with = "only")]
    ci: bool,
    /// With --full, run only this shard; with --ci, add this one.
    #[arg(long, value_name = "NUMBER", requires = "tier", conflicts_with = "only")]
    shard: Option<usize>,
    /// Print the selected checks instead of running them.
    #[arg(long)]
    list: bool,
    /// Accepted for compatibility; the quick tier is the default.
    #[arg(long = "quick", hide = true)]
    _quick: bool,
    /// Run only this check (may be repeated): unit, simulator, api, smoke, … `--full --list` shows all.
    #[arg(long, value_name = "NAME")]
    only: Vec<String>,
    /// Number of rounds in the suites that repeat a fault or a workload.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: Option<u32>,
    /// Repeat the random choices of the suite run that printed this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// The first port on 127.0.0.0/8; each suite that runs at a time takes 200.
    #[arg(long, default_value_t = 23_000, value_parser = clap::value_parser!(u16).range(1024..=62_000))]
    port_base: u16,
    /// Run only these steps of a suite such as `applications` or `mirrors`, or these crates of `unit`.
    #[arg(long, value_delimiter = ',', requires = "only")]
    steps: Vec<String>,
    /// Run the suites on this `mooseng` binary instead of building one.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

impl TestArgs {
    fn stages(&self, root: &Path) -> Result<Vec<Stage>> {
        if !self.only.is_empty() {
            let load = if self.full { Load::Large } else { Load::Small };
            return Ok(vec![Stage::new("selected checks", self.named_jobs(load)?)]);
        }
        if self.ci {
            let number = self.shard.unwrap_or_else(|| tiers::shard_of_commit(&commit(root)));
            return Ok(vec![tiers::quick()?, tiers::safety()?, shard(number)?]);
        }
        match self.shard {
            Some(number) => Ok(vec![shard(number)?]),
            None if self.full => tiers::shards(),
            None => Ok(vec![tiers::quick()?]),
        }
    }

    fn named_jobs(&self, load: Load) -> Result<Vec<Job>> {
        let mut jobs: Vec<Job> = Vec::new();
        for name in &self.only {
            let job = Job::new(name, load)?.with_steps(&self.steps);
            if jobs.iter().all(|other| other.name() != job.name()) {
                jobs.push(job);
            }
        }
        Ok(jobs)
    }

    /// Whether results are kept for a later run. They are valid only for the checkout's own binary and the usual loads.
    fn is_resumable(&self) -> bool {
        self.full
            && self.only.is_empty()
            && self.binary.is_none()
            && self.rounds.is_none()
            && self.seed.is_none()
    }
}

fn shard(number: usize) -> Result<Stage> {
    let shards = tiers::shards()?;
    let count = shards.len();
    let found = number.checked_sub(1).and_then(|index| shards.into_iter().nth(index));
    found.with_context(|| format!("there is no shard {number}; the shards are 1 to {count}"))
}

/// Returns the checkout's commit, or nothing without git.
fn commit(root: &Path) -> String {
    shell::stdout(Command::new("git").args(["rev-parse", "HEAD"]).current_dir(root)).unwrap_or_default()
}

pub(crate) fn run(root: &Path, args: &TestArgs) -> Result<()> {
    let mut stages = args.stages(root)?;
    if args.list {
        stages.iter().for_each(|stage| println!("{stage}"));
        return Ok(());
    }
    let progress = args.is_resumable().then(|| Progress::resume(root, &mut stages)).transpose()?;
    Runner::new(root, args, &stages, progress)?.run(&stages)
}

/// Runs the suites that have limits on stall times, and enforces those.
pub(crate) fn run_timed(root: &Path, binary: PathBuf, port_base: u16) -> Result<()> {
    let only = stall::SUITES.map(str::to_owned).to_vec();
    let args = TestArgs { only, port_base, binary: Some(binary), ..TestArgs::default() };
    let stages = [Stage::new("time limits", args.named_jobs(Load::Timed)?)];
    Runner::new(root, &args, &stages, None)?.run(&stages)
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

    fn selection(line: &str) -> Result<Vec<String>> {
        let args = Cli::try_parse_from(["test"].into_iter().chain(line.split_whitespace()))?.args;
        Ok(args.stages(Path::new("/"))?.iter().flat_map(|stage| &stage.jobs).map(Job::to_string).collect())
    }

    #[test]
    fn ci_runs_the_default_tier_and_a_shard() {
        let ci = selection("--ci --shard=2").unwrap();
        assert!(ci.starts_with(&selection("--quick").unwrap()));
        assert!(ci.ends_with(&selection("--full --shard=2").unwrap()));
    }

    #[test]
    fn only_accepts_former_names() {
        let selected =
            selection("--only=parts --only=codes --only=rot --only=bit_rot --only=cuts --only=released");
        assert_eq!(
            selected.unwrap(),
            ["erasure_coding", "shard_loss", "bit_rot", "power_cuts", "release_data"]
        );
    }

    #[test]
    fn selection_that_means_nothing_is_refused() {
        for line in ["--only=none", "--shard=1", "--full --shard=0", "--full --shard=999", "--ci --full"] {
            assert!(selection(line).is_err(), "{line}");
        }
    }
}
