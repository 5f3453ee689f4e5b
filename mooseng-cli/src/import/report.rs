//! The progress and the result of an import.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use serde::Serialize;

use super::ImportArgs;
use crate::output::{self, Progress, bytes};

/// The failures, and the paths of each omission, that JSON lists.
const LISTED_MAX: usize = 1000;
/// The paths of an omission that the summary shows.
const SHOWN_MAX: usize = 5;
/// The interval of progress lines without a terminal.
const LOG_EVERY: Duration = Duration::from_secs(60);

#[derive(Debug, Default, Serialize)]
pub(super) struct Totals {
    pub(super) objects: u64,
    pub(super) created: u64,
    pub(super) updated: u64,
    pub(super) deleted: u64,
    /// Entries that only the destination has.
    pub(super) extra: u64,
    pub(super) verified: u64,
    pub(super) read_bytes: u64,
    pub(super) written_bytes: u64,
    pub(super) shared_bytes: u64,
    pub(super) needed_bytes: u64,
    /// With the copies that the classes of MooseFS ask for.
    pub(super) needed_disk_bytes: Option<u64>,
    available_bytes: u64,
    dry_run: bool,
    failed: u64,
    failures: Vec<Failure>,
    not_kept: BTreeMap<String, Omission>,
}

#[derive(Debug, Serialize)]
struct Failure {
    path: String,
    error: String,
}

#[derive(Debug, Default, Serialize)]
struct Omission {
    count: u64,
    paths: Vec<String>,
}

#[derive(Debug)]
struct Phase {
    label: &'static str,
    progress: Progress,
    total: Option<u64>,
    logged: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Report {
    totals: Mutex<Totals>,
    phase: Mutex<Option<Phase>>,
}

impl Report {
    /// Begins a walk of this many objects.
    pub(super) fn begin(&self, label: &'static str, total: Option<u64>) {
        *self.phase.lock() =
            Some(Phase { label, progress: Progress::new(label, "objects"), total, logged: Instant::now() });
        self.count(|it| (it.objects, it.extra) = (0, 0));
    }

    pub(super) fn count(&self, change: impl FnOnce(&mut Totals)) {
        change(&mut self.totals.lock());
    }

    pub(super) fn show(&self) {
        let totals = self.totals.lock();
        let Some(phase) = &mut *self.phase.lock() else { return };
        let label = || format!("{}, {} read", phase.label, bytes(totals.read_bytes));
        if Progress::is_shown() {
            phase.progress.set_label(&label());
            phase.progress.update(totals.objects, phase.total);
        } else if phase.logged.elapsed() >= LOG_EVERY {
            output::note(&format!("{}: {} objects", label(), totals.objects));
            phase.logged = Instant::now();
        }
    }

    pub(super) fn fail(&self, path: &Path, error: &anyhow::Error) {
        output::note(&format!("{}: {}", output::path(path), output::printable(&format!("{error:#}"))));
        let mut totals = self.totals.lock();
        totals.failed += 1;
        if totals.failures.len() < LISTED_MAX {
            totals.failures.push(Failure { path: output::json_path(path), error: format!("{error:#}") });
        }
    }

    /// Records that something is not kept. There is a bounded number of different `what`.
    pub(super) fn omit(&self, what: &str, path: Option<&Path>) {
        let mut totals = self.totals.lock();
        let omission = totals.not_kept.entry(what.into()).or_default();
        omission.count += 1;
        if omission.paths.len() < LISTED_MAX {
            omission.paths.extend(path.map(output::json_path));
        }
    }

    pub(super) fn print(&self, args: &ImportArgs, available_bytes: u64) -> Result<ExitCode> {
        *self.phase.lock() = None;
        let totals =
            Totals { available_bytes, dry_run: args.dry_run, ..std::mem::take(&mut self.totals.lock()) };
        if args.json {
            output::json(&totals)?;
        } else {
            totals.print(args);
        }
        ensure!(totals.failed == 0, "{} failures are listed above; the rest is done", totals.failed);
        Ok(ExitCode::SUCCESS)
    }
}

impl Totals {
    fn print(&self, args: &ImportArgs) {
        let Self { objects, created, updated, deleted, extra, verified, .. } = self;
        for (what, Omission { count, paths }) in &self.not_kept {
            output::line(&output::printable(&format!("not kept: {what}")));
            paths
                .iter()
                .take(SHOWN_MAX)
                .for_each(|path| output::line(&format!("  {}", output::printable(path))));
            if paths.len() > SHOWN_MAX {
                output::line(&format!("  and {} more", count - SHOWN_MAX as u64));
            }
        }
        let [read, written, shared, needed, available] =
            [self.read_bytes, self.written_bytes, self.shared_bytes, self.needed_bytes, self.available_bytes]
                .map(bytes);
        if !args.dry_run {
            output::line(&format!(
                "{objects} objects: {created} created, {updated} updated, {deleted} deleted; {read} read, {written} written, {shared} shared"
            ));
        } else if !args.verify {
            let disk =
                self.needed_disk_bytes.map(|it| format!(" ({} on disks)", bytes(it))).unwrap_or_default();
            output::line(&format!(
                "{objects} objects: {created} to create, {updated} to update, {deleted} to delete"
            ));
            output::line(&format!(
                "up to {needed} of data is needed{disk}; the destination has room for {available}"
            ));
        }
        if args.verify {
            output::line(&format!("{verified} of {objects} objects equal their source"));
        }
        if *extra > 0 {
            output::line(&format!("{extra} entries are not in the source; --delete removes them"));
        }
    }
}
