//! The progress and the result of an import.

use std::collections::BTreeMap;
use std::path::Path;

use mooseng_admin::escape;
use parking_lot::Mutex;
use serde::Serialize;

use crate::observer::Observer;

/// The failures, and the paths of each omission, that are listed.
const LISTED_MAX: usize = 1000;

/// The result of a pass. It serializes to the JSON of `mooseng import`, and its paths are escaped as there.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Totals {
    /// The objects in the source.
    pub objects: u64,
    /// New copies.
    pub created: u64,
    /// Copies that had to change.
    pub updated: u64,
    /// Entries that were deleted; a tree counts once.
    pub deleted: u64,
    /// Entries that only the destination has.
    pub extra: u64,
    /// Entries of the source that a pattern excludes; a tree counts once.
    pub excluded: u64,
    /// Objects that were found to equal their copies.
    pub verified: u64,
    /// The data read from the source.
    pub read_bytes: u64,
    /// The data written to the cluster.
    pub written_bytes: u64,
    /// The data that copies share with earlier ones.
    pub shared_bytes: u64,
    /// The data that a dry run expects to write, at most.
    pub needed_bytes: u64,
    /// The same, with the copies that the classes of MooseFS ask for.
    pub needed_disk_bytes: Option<u64>,
    /// What a dry run expects the new objects to add to a master's store, with the content of inline files.
    pub needed_store_bytes: u64,
    /// The same for the leader's memory.
    pub needed_memory_bytes: u64,
    /// The free space of the destination.
    pub available_bytes: u64,
    /// Whether the changes were only counted.
    pub dry_run: bool,
    /// The number of failures.
    pub failed: u64,
    /// The first thousand of them.
    pub failures: Vec<Failure>,
    /// What the copy lacks, by its description.
    pub not_kept: BTreeMap<String, Omission>,
}

/// An object that could not be copied, or that differs from its copy.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Failure {
    /// Its path in the source.
    pub path: String,
    /// The reason.
    pub error: String,
}

/// The objects that lose one property.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Omission {
    /// Their number.
    pub count: u64,
    /// The first thousand paths.
    pub paths: Vec<String>,
}

/// How far a pass has come.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Progress {
    /// A word for the user: preparing, examining, importing or verifying.
    pub phase: &'static str,
    /// The objects that this phase has visited.
    pub objects: u64,
    /// All objects, if the source can count them.
    pub objects_expected: Option<u64>,
    /// The data that all phases have read.
    pub read_bytes: u64,
}

/// Collects the totals from all threads.
pub(super) struct Report<'a> {
    observer: &'a dyn Observer,
    totals: Mutex<Totals>,
    /// The name of the present phase, and the number of objects that it expects.
    phase: Mutex<(&'static str, Option<u64>)>,
}

impl<'a> Report<'a> {
    pub(super) fn new(observer: &'a dyn Observer) -> Self {
        Self { observer, totals: Mutex::default(), phase: Mutex::new(("preparing", None)) }
    }

    pub(super) fn progress(&self) -> Progress {
        let (phase, objects_expected) = *self.phase.lock();
        let Totals { objects, read_bytes, .. } = *self.totals.lock();
        Progress { phase, objects, objects_expected, read_bytes }
    }

    pub(super) fn notice(&self, message: &str) {
        self.observer.notice(&escape::printable(message));
    }

    pub(super) fn has_failures(&self) -> bool {
        self.totals.lock().failed > 0
    }

    pub(super) fn take_totals(&self) -> Totals {
        std::mem::take(&mut self.totals.lock())
    }

    /// Begins a walk of this many objects.
    pub(super) fn begin(&self, label: &'static str, total: Option<u64>) {
        *self.phase.lock() = (label, total);
        self.count(|totals| (totals.objects, totals.extra, totals.excluded) = (0, 0, 0));
    }

    pub(super) fn count(&self, change: impl FnOnce(&mut Totals)) {
        change(&mut self.totals.lock());
    }

    pub(super) fn fail(&self, path: &Path, error: &anyhow::Error) {
        self.observer.notice(&format!(
            "{}: {}",
            escape::path(path),
            escape::printable(&format!("{error:#}"))
        ));
        let mut totals = self.totals.lock();
        totals.failed += 1;
        if totals.failures.len() < LISTED_MAX {
            totals.failures.push(Failure { path: escape::json_path(path), error: format!("{error:#}") });
        }
    }

    /// Records that something is not kept. There is a bounded number of different `what`.
    pub(super) fn omit(&self, what: &str, path: Option<&Path>) {
        let mut totals = self.totals.lock();
        let omission = totals.not_kept.entry(what.into()).or_default();
        omission.count += 1;
        if omission.paths.len() < LISTED_MAX {
            omission.paths.extend(path.map(escape::json_path));
        }
    }
}
