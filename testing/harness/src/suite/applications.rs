//! Runs real applications under every partial failure.
//!
//! A case is one fault of one part, on a cluster of its own with default settings. No application may see an error, all
//! must make progress while the fault lasts, `health` must name it, the cluster must heal, and the data must be right.

mod fault;
mod promotion;
mod site;
pub(super) mod workload;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

pub(super) use self::fault::{Case, Fault, Part, repeating};
pub(super) use self::site::Site;
use self::workload::Workload;
use super::loop_disk::LoopDisk;
use super::steps::in_parallel;
use super::{Context, Outcome};
use crate::cluster::Options;
use crate::extra_mount::ExtraMount;
use crate::{shell, wait};

/// The cases of the default run.
const DEFAULT_CASES: [Case; 3] =
    [Case(Fault::Frozen, Part::Server), Case(Fault::Full, Part::Server), Case(Fault::Damaged, Part::Leader)];
/// A longer wait for anything is a hang.
const LIMIT: Duration = Duration::from_secs(180);

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !LoopDisk::is_supported() {
        return Ok(Outcome::Skipped("needs root, loop devices and mkfs.ext4".into()));
    }
    if !shell::has_program("initdb") && !Path::new("/usr/lib/postgresql").exists() {
        return Ok(Outcome::Skipped("needs the package postgresql".into()));
    }
    let names: Vec<String> = Case::all().map(Case::name).chain([promotion::NAME.into()]).collect();
    ensure!(context.steps.iter().all(|step| names.contains(step)), "the steps are {names:?}");
    let cases = parking_lot::Mutex::new(Case::all().filter(|case| match context.steps.is_empty() {
        true => context.full || DEFAULT_CASES.contains(case),
        false => context.steps.contains(&case.name()),
    }));
    fs::set_permissions(&context.scratch, Permissions::from_mode(0o755))?;
    let lane = |number: u16| {
        let options = Options { chunkservers: 4, ..context.options_for(number) };
        let cases = std::iter::from_fn(|| cases.lock().next());
        let run = |case: Case| {
            run_and_report(&options, &case.name(), |options, local| run_case(options, local, case))
        };
        let results: Vec<Result<()>> = cases.map(run).collect();
        results.into_iter().collect()
    };
    in_parallel(0..context.scale(1, 2), lane).into_iter().collect::<Result<()>>()?;
    if (context.full && context.steps.is_empty()) || context.steps.iter().any(|it| it == promotion::NAME) {
        run_and_report(&context.options(), promotion::NAME, promotion::run)?;
    }
    Ok(Outcome::Passed)
}

/// Runs a case, and frees the cluster's directory for the next. It keeps the files of a case that has failed.
fn run_and_report(options: &Options, name: &str, run: impl Fn(&Options, &Path) -> Result<()>) -> Result<()> {
    wait::check_interrupt()?;
    let (directory, started) = (options.data.parent().context("no directory")?, Instant::now());
    let result = run(options, &directory.join("local"));
    match &result {
        Ok(()) => {
            println!("applications: {name}: {} s", started.elapsed().as_secs());
            fs::remove_dir_all(directory)?;
        }
        Err(error) => {
            println!("applications: {name}: FAILED: {error:#}");
            fs::rename(directory, directory.with_file_name(name))?;
        }
    }
    result.with_context(|| name.to_owned())
}

fn run_case(options: &Options, local: &Path, case: Case) -> Result<()> {
    let mut site = Site::start(options)?;
    // A mount on another machine cannot read the servers' files.
    let second = ExtraMount::start(&site.cluster, "mount-second", "local_reads = false")?;
    let mut workload = Workload::start([site.cluster.mount_point(), second.point()], local)?;
    workload.wait_for_progress().context("before the fault")?;
    site.wait_healthy().context("before the fault")?;
    case.inject(&mut site, &mut || workload.wait_for_progress().context("during the fault"))?;
    workload.wait_for_progress().context("after the fault")?;
    workload.stop()?;
    site.wait_healthy().context("after the fault")?;
    let fresh = ExtraMount::start(&site.cluster, "mount-fresh", "")?;
    workload.check(fresh.point())?;
    site.cluster.admin(&["fsck"])?;
    fresh.stop()?;
    second.stop()?;
    site.cluster.stop()
}
