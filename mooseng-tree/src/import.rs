//! Copies a local tree, also one on MooseFS, through the client library (docs/design/import.md).

mod attributes;
mod classes;
mod content;
mod copy;
mod destination;
mod estimate;
mod exclude;
mod item;
mod job;
mod moosefs;
mod neighbours;
mod options;
mod pairing;
mod prune;
mod quotas;
mod report;
mod sharing;
mod spare_threads;
mod state;
mod verify;
mod visit;

use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use anyhow::Result;
use mooseng_admin::{Masters, escape};
use mooseng_env::{Clock as _, SystemClock};

use self::job::Job;
pub use self::options::Options;
pub use self::report::{Failure, Omission, Progress, Totals};
use self::state::Table;
use crate::error::Error;
use crate::observer::Observer;
use crate::walk;

const PROGRESS_EVERY: Duration = Duration::from_millis(200);
/// How long a pass waits after a killed one. By then the masters have ended the killed pass's session, whose leases
/// would keep chunks from being shared.
const PREDECESSOR_ENDS: Duration = Duration::from_secs(4);

/// Makes one pass, which copies what has changed since the last. An object that fails is listed in the totals, and does
/// not end the pass.
///
/// `masters` is called only for the classes and quotas of MooseFS, which need an administrator. `progress` runs on the
/// calling thread five times a second, also while the cluster does not answer.
pub fn run(
    options: &Options,
    masters: impl Fn() -> mooseng_admin::Result<Masters> + Sync,
    observer: &dyn Observer,
    mut progress: impl FnMut(Progress),
) -> Result<Totals, Error> {
    Job::new(options, &masters, observer).and_then(|job| supervise(&job, &mut progress)).map_err(Error)
}

/// Runs the pass in a pool, and closes the destination also after a failure.
fn supervise(job: &Job<'_>, progress: &mut dyn FnMut(Progress)) -> Result<Totals> {
    // The worker holds `running` until it returns, which ends the loop that reports the progress.
    let (running, ended) = sync_channel::<()>(0);
    let mut done = Ok(());
    walk::pool(job.options.jobs.into())?.in_place_scope(|scope| {
        scope.spawn(|_| {
            let _running = running;
            done = work(job);
        });
        while ended.recv_timeout(PROGRESS_EVERY) == Err(RecvTimeoutError::Timeout) {
            progress(job.report.progress());
        }
    });
    let available = done.and_then(|()| job.destination.available());
    let closed = job.destination.close();
    let totals =
        Totals { available_bytes: available?, dry_run: job.options.dry_run, ..job.report.take_totals() };
    closed.map(|()| totals)
}

fn work(job: &Job<'_>) -> Result<()> {
    job.check()?;
    pairing::check(job)?;
    match (job.options.dry_run, job.options.verify) {
        (false, _) => copy(job)?,
        (true, false) => visit::run(job, &estimate::Estimate)?,
        // A dry run with `verify` only compares.
        (true, true) => {}
    }
    if job.options.verify {
        visit::run(job, &verify::Verify)?;
    }
    for pattern in job.excluded.unused().map(escape::printable) {
        job.observer
            .notice(&format!("--exclude '{pattern}' matched nothing; a leading / stands for the source"));
    }
    Ok(())
}

fn copy(job: &Job<'_>) -> Result<()> {
    // A pass removes this record at its end, so one that is present is from a killed pass.
    if job.state.get::<()>(Table::Running, &[])?.is_some() {
        SystemClock::default().sleep(PREDECESSOR_ENDS);
    }
    job.state.put(Table::Running, &[], &())?;
    // Recording the class names states that no copy has an outdated class. If some may have one, they are recorded only
    // below, after a pass without failures has checked them all.
    if !job.checks_all_classes {
        job.classes.record_names(&job.state)?;
    }
    let copied = quotas::lift(job).and_then(|()| visit::run(job, &copy::Copy)).and_then(|()| prune::run(job));
    let copied = copied.and_then(|()| match job.report.has_failures() {
        true => Ok(()),
        false => job.classes.record_names(&job.state),
    });
    // Also after a failure, the finished copies are recorded and the lifted quotas are set again. The first error is
    // returned only afterwards.
    let recorded = job.checkpoint();
    let quotas_applied = quotas::apply(job);
    let unmarked = job.state.remove(Table::Running, &[]);
    copied?;
    recorded?;
    quotas_applied?;
    unmarked
}
