//! Builds what the jobs of each stage need, runs them, and records their results.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use super::job::{Job, Load, Work};
use super::prerequisites::Missing;
use super::progress::Progress;
use super::summary::Summary;
use super::tiers::Stage;
use super::{TestArgs, checks, child, lanes};
use crate::suite::Outcome;
use crate::suite::tools::{FSX, PJDFSTEST};
use crate::{cargo, skip, wait};

const PORTS_PER_LANE: u16 = 200;

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

pub(super) struct Runner<'a> {
    root: &'a Path,
    args: &'a TestArgs,
    missing: Missing,
    progress: Option<Progress>,
    summary: Summary,
}

impl<'a> Runner<'a> {
    /// Fails at once if the run would have to skip a check that it may not skip.
    pub(super) fn new(
        root: &'a Path,
        args: &'a TestArgs,
        stages: &[Stage],
        progress: Option<Progress>,
    ) -> Result<Self> {
        let missing = Missing::find(&stages.iter().flat_map(|stage| &stage.jobs).collect::<Vec<_>>());
        if let Some(advice) = missing.advice() {
            println!("{advice}");
            ensure!(!args.full && !skip::is_forbidden(), "--full and CI need FUSE and all programs");
        }
        Ok(Runner { root, args, missing, progress, summary: Summary::default() })
    }

    pub(super) fn run(&self, stages: &[Stage]) -> Result<()> {
        let start = Instant::now();
        let completed = stages.iter().try_for_each(|stage| self.run_stage(stage));
        let verdict = self.summary.finish(start.elapsed(), skip::is_forbidden());
        if let Some(advice) = self.missing.advice() {
            println!("{advice}");
        }
        completed.and(verdict)
    }

    fn run_stage(&self, stage: &Stage) -> Result<()> {
        println!("=== {stage}");
        let mut jobs = Vec::new();
        for job in &stage.jobs {
            match self.missing.obstacle(job) {
                Some(reason) => self.summary.record(job, || Ok(Outcome::Skipped(reason))),
                None => jobs.push(job),
            }
        }
        let binary = self.summary.time(format!("build for {}", stage.name), || self.build(&jobs))?;
        let jobs = jobs.into_iter().map(|job| (job.usage(), job)).collect();
        self.summary.time(stage.name.clone(), || {
            lanes::run(jobs, cores(), |job, lane| {
                self.summary.record(job, || self.run_job(job, binary.as_deref(), lane));
            });
        });
        wait::check_interrupt()
    }

    /// Compiles beforehand, because a compiler would starve a running suite. Returns the binary for the suites, if any.
    fn build(&self, jobs: &[&Job]) -> Result<Option<PathBuf>> {
        let Some(suite) = jobs.iter().find(|job| matches!(job.work, Work::Suite(_))) else { return Ok(None) };
        if jobs.iter().any(|job| matches!(job.work, Work::Check(_))) {
            cargo::build_tests(self.root)?;
        }
        for tool in [FSX, PJDFSTEST].iter().filter(|tool| jobs.iter().any(|job| job.name() == tool.name)) {
            tool.install(self.root)?;
        }
        // All jobs of a stage have the same load.
        let binary = match (&self.args.binary, suite.load) {
            (Some(path), _) => path.canonicalize().with_context(|| format!("--binary {}", path.display()))?,
            (None, Load::Timed) => cargo::build_release(self.root)?,
            (None, Load::Small | Load::Large) => cargo::build_debug(self.root, "mooseng")?,
        };
        Ok(Some(binary))
    }

    fn run_job(&self, job: &Job, binary: Option<&Path>, lane: u16) -> Result<Outcome> {
        println!("=== {job}");
        let outcome = match job.work {
            Work::Check(check) => (check.run)(&checks::Context {
                root: self.root,
                cores: cores(),
                load: job.load,
                steps: &job.steps,
                variables: job.load.variables(self.args.seed),
                markers: self.missing.test_markers(),
            })?,
            Work::Suite(suite) => {
                let port_base = self.args.port_base + lane * PORTS_PER_LANE;
                child::run(
                    self.root,
                    self.args,
                    binary.context("no binary was built")?,
                    port_base,
                    suite,
                    job,
                )?
            }
        };
        if let (Outcome::Passed, Some(progress)) = (&outcome, &self.progress) {
            progress.record(job)?;
        }
        Ok(outcome)
    }
}
