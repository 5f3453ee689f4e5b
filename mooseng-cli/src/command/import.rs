//! `mooseng import`: its options, its progress and its summary.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use mooseng_tree::Observer as _;
use mooseng_tree::import::{self, Omission, Options, Totals};

use crate::admin::{self, Cells, ClientSetup, paths};
use crate::exit::Exit;
use crate::interrupt::Terminal;
use crate::output::{self, Progress, bytes};
use crate::{Target, units};

/// The paths of an omission that the summary shows.
const SHOWN_MAX: usize = 5;
/// The interval of progress lines without a terminal.
const LOG_EVERY: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// The directory to copy
    source: PathBuf,
    /// The directory that becomes its copy, on a mount or from the file system root
    destination: PathBuf,
    /// Neither copy, compare nor delete what matches, as in rsync: '*.tmp', 'cache/', '/scratch'; may be repeated
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Delete what the source lacks
    #[arg(long)]
    delete: bool,
    /// Accept a destination with other content, or another source than that of the earlier passes
    #[arg(long)]
    force: bool,
    /// Change nothing; report the space needed and what cannot be kept
    #[arg(long)]
    dry_run: bool,
    /// Compare all contents and attributes after the copy; with --dry-run, instead of it
    #[arg(long)]
    verify: bool,
    /// Read at most this much per second, such as 100MiB
    #[arg(long, value_name = "SIZE", value_parser = units::rate)]
    bandwidth: Option<u64>,
    /// Objects to copy at once
    #[arg(long, default_value_t = 16, value_parser = units::count_in(1..=256_u16))]
    jobs: u16,
    /// Ignore the goals, classes, trash times, quotas and shared data of MooseFS
    #[arg(long)]
    posix_only: bool,
    /// How far the source's clock may be behind this machine's
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = units::period)]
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

impl ImportArgs {
    /// Whether a configuration file selects the cluster.
    pub(crate) fn names_cluster(&self) -> bool {
        self.config.is_some()
    }
}

pub(crate) fn run(target: &Target, args: &ImportArgs) -> Result<ExitCode> {
    let options = options(target, args)?;
    let masters =
        || admin::masters(target).map_err(|error| mooseng_admin::Error::Credentials(format!("{error:#}")));
    let terminal = Terminal::default();
    let totals = match import::run(&options, masters, &terminal, progress_display(&terminal)) {
        Err(error) if error.is_interrupted() => {
            return Err(Exit::Interrupted.error(anyhow!("interrupted; the same command resumes the import")));
        }
        result => result?,
    };
    if args.json {
        output::json(&totals)?;
    } else {
        print(&totals, args);
    }
    ensure!(totals.failed == 0, "{} failures are listed above; the rest is done", totals.failed);
    Ok(ExitCode::SUCCESS)
}

fn options(target: &Target, args: &ImportArgs) -> Result<Options> {
    // A mistyped source is reported before any wait for the masters.
    args.source.metadata().with_context(|| output::path(&args.source))?;
    paths::require_anchored(&args.destination)?;
    let mut options = Options::new(
        &args.source,
        paths::rooted(&args.destination).unwrap_or_else(|| args.destination.clone()),
    );
    if let Some(local) = paths::mounted(&args.destination) {
        options.destination = locate(target, &local)
            .context("cannot locate the mount; give the destination from the file system root")?;
        options.mounted_destination = Some(local);
    }
    options.exclude.clone_from(&args.exclude);
    options.delete = args.delete;
    options.force = args.force;
    options.dry_run = args.dry_run;
    options.verify = args.verify;
    options.bytes_per_second = args.bandwidth;
    options.jobs = args.jobs;
    options.posix_only = args.posix_only;
    options.clock_skew = args.clock_skew;
    options.state.clone_from(&args.state);
    let client = ClientSetup::of(target, args.config.clone())?;
    options.client_config = client.config;
    options.client_settings = client.settings;
    Ok(options)
}

/// Converts a path on a mount to one from the file system root.
fn locate(target: &Target, local: &Path) -> Result<PathBuf> {
    Ok(OsString::from_vec(admin::from_root(&Cells::open(target)?, local)?).into())
}

/// Returns the function that shows the progress, and acknowledges a signal. Dropping it erases its line.
fn progress_display(terminal: &Terminal) -> impl FnMut(import::Progress) {
    let mut line = None;
    let mut logged = Instant::now();
    let mut has_acknowledged = false;
    move |progress| {
        let label = format!("{}, {} read", progress.phase, bytes(progress.read_bytes));
        if Progress::is_shown() {
            let line = line.get_or_insert_with(|| Progress::new(&label, "objects"));
            line.set_label(&label);
            line.update(progress.objects, progress.objects_expected);
        } else if logged.elapsed() >= LOG_EVERY {
            output::note(&format!("{label}: {} objects", progress.objects));
            logged = Instant::now();
        }
        if terminal.should_stop() && !has_acknowledged {
            output::note("finishing the calls in progress; a second signal ends the import at once");
            has_acknowledged = true;
        }
    }
}

fn print(totals: &Totals, args: &ImportArgs) {
    let Totals { objects, created, updated, deleted, extra, verified, .. } = totals;
    for (what, Omission { count, paths, .. }) in &totals.not_kept {
        output::line(&output::printable(&format!("not kept: {what}")));
        for path in paths.iter().take(SHOWN_MAX) {
            output::line(&format!("  {}", output::printable(path)));
        }
        if paths.len() > SHOWN_MAX {
            output::line(&format!("  and {} more", count - SHOWN_MAX as u64));
        }
    }
    let [read, written, shared, needed, available] = [
        totals.read_bytes,
        totals.written_bytes,
        totals.shared_bytes,
        totals.needed_bytes,
        totals.available_bytes,
    ]
    .map(bytes);
    if !args.dry_run {
        output::line(&format!(
            "{objects} objects: {created} created, {updated} updated, {deleted} deleted; {read} read, {written} written, {shared} shared"
        ));
    } else if !args.verify {
        let disk = totals
            .needed_disk_bytes
            .map(|needed| format!(" ({} on disks)", bytes(needed)))
            .unwrap_or_default();
        output::line(&format!(
            "{objects} objects: {created} to create, {updated} to update, {deleted} to delete"
        ));
        output::line(&format!(
            "up to {needed} of data is needed{disk}; the destination has room for {available}"
        ));
        let store = totals.needed_store_bytes;
        let memory = totals.needed_memory_bytes;
        output::line(&format!(
            "each master needs about {} more on its disk, for a store of {}, and {} more memory",
            bytes(2 * store),
            bytes(store),
            bytes(memory)
        ));
    }
    if args.verify {
        output::line(&format!("{verified} of {objects} objects equal their source"));
    }
    if totals.excluded > 0 {
        output::line(&format!("{} entries of the source are excluded", totals.excluded));
    }
    if *extra > 0 {
        output::line(&format!("{extra} entries are only in the destination; --dry-run --delete lists them"));
    }
}
