//! `mooseng import`: copies a tree through the client library (docs/design/import.md).

mod attributes;
mod claims;
mod classes;
mod content;
mod copy;
mod destination;
mod estimate;
mod item;
mod job;
mod moosefs;
mod prune;
mod quotas;
mod report;
mod sharing;
mod state;
mod verify;
mod walk;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_types::{size, time};

use self::job::Job;
use self::state::Table;
use crate::Target;

/// A waiting thread takes on other directories, so its stack outgrows the depth of the tree.
const STACK_BYTES: usize = 256 << 20;
/// By then the masters have ended the session of a killed pass, whose leases would keep chunks from being shared.
const PREDECESSOR_ENDS: Duration = Duration::from_secs(4);

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// The directory to copy
    source: PathBuf,
    /// The directory that becomes its copy, on a mount or from the file system root
    destination: PathBuf,
    /// Delete what the source lacks
    #[arg(long)]
    delete: bool,
    /// Change nothing; report the space needed and what cannot be kept
    #[arg(long)]
    dry_run: bool,
    /// Compare all contents and attributes after the copy; with --dry-run, instead of it
    #[arg(long)]
    verify: bool,
    /// Read at most this much per second, such as 100MiB
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| size::parse(text.trim().trim_end_matches("/s")))]
    bandwidth: Option<u64>,
    /// Objects to copy at once
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
    /// Ignore the goals, classes, trash times, quotas and shared data of MooseFS
    #[arg(long)]
    posix_only: bool,
    /// How far the source's clock may be behind this machine's
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = time::parse)]
    clock_skew: Duration,
    /// Remember what was copied below this local directory [default: ~/.local/state/mooseng]
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
    /// Connect with this configuration file of a mount
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(target: &Target, args: &ImportArgs) -> Result<ExitCode> {
    // Each directory in progress takes two descriptors.
    mooseng_env::daemon::raise_open_files();
    let pool =
        rayon::ThreadPoolBuilder::new().num_threads(args.jobs.into()).stack_size(STACK_BYTES).build()?;
    let job = Job::new(target, args)?;
    let ((running, ended), mut done) = (std::sync::mpsc::sync_channel(0), Ok(()));
    pool.in_place_scope(|scope| {
        scope.spawn(|_| {
            let _running = running;
            done = work(&job);
        });
        job.watch(&ended);
    });
    let available = done.and_then(|()| job.destination.available());
    let closed = job.destination.close();
    job.report.print(args, available.and_then(|bytes| closed.map(|()| bytes))?)
}

fn work(job: &Job<'_>) -> Result<()> {
    match (job.args.dry_run, job.args.verify) {
        (false, _) => copy(job)?,
        (true, false) => walk::run(job, &estimate::Estimate)?,
        (true, true) => {}
    }
    if job.args.verify { walk::run(job, &verify::Verify) } else { Ok(()) }
}

fn copy(job: &Job<'_>) -> Result<()> {
    if job.state.get::<()>(Table::Running, &[])?.is_some() {
        SystemClock::default().sleep(PREDECESSOR_ENDS);
    }
    job.state.put(Table::Running, &[], &())?;
    let copied = quotas::lift(job).and_then(|()| walk::run(job, &copy::Copy)).and_then(|()| prune::run(job));
    copied.and(job.checkpoint()).and(quotas::apply(job)).and(job.state.remove(Table::Running, &[]))
}
