//! A writer that creates, changes and deletes small files, so that chunkservers append to containers, unpack copies,
//! delete records and compact. Also the evidence that they do.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use parking_lot::Mutex;

use super::load::{STOP_LIMIT, Shared};
use super::model::FileModel;
use crate::cluster::Cluster;
use crate::metrics::{COMPACTED_BYTES, CONTAINER_BYTES, PACKED_COPIES, UNPACKED_COPIES};
use crate::random::Random;
use crate::suite::syscall;
use crate::wait;

/// Files that are closed before any of them is synced.
const BURST: usize = 16;
/// Each burst is followed by the deletion of half as many random files, and of all beyond this number.
const FILES_MAX: usize = 120;
/// Above the inline limit, and up to two checksum blocks.
const LENGTH_MIN: usize = 4097;
const LENGTH_MAX: usize = 70_000;
const CHANGE_BYTES_MAX: usize = 6000;
/// More than a scrape can miscount while a copy is being unpacked.
const COPIES_SEEN_MIN: u64 = 4;
const LIMIT: Duration = Duration::from_secs(180);

pub(super) struct SmallFiles {
    stop: Arc<AtomicBool>,
    written: Arc<Mutex<Written>>,
    thread: JoinHandle<io::Result<()>>,
}

/// The results of the writer's calls. Paths are below the mount point.
#[derive(Default)]
pub(super) struct Written {
    files: Vec<(PathBuf, FileModel)>,
    deleted: Vec<PathBuf>,
    pub(super) created: usize,
    pub(super) errors: Vec<String>,
}

impl SmallFiles {
    /// Begins to write in `directory`, a directory below the mount point.
    pub(super) fn start(point: &Path, directory: PathBuf, load: Arc<Shared>, random: Random) -> SmallFiles {
        let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::<Mutex<Written>>::default());
        let (stopped, result) = (Arc::clone(&stop), Arc::clone(&written));
        let mut writer =
            Writer { point: point.to_owned(), directory, load, random, written: Written::default() };
        let thread = syscall::spawn_with_own_descriptors(move || {
            while !stopped.load(Ordering::SeqCst) && !wait::interrupted() {
                writer.cycle();
            }
            *result.lock() = writer.written;
        });
        SmallFiles { stop, written, thread }
    }

    pub(super) fn stop(self) -> Result<Written> {
        self.stop.store(true, Ordering::SeqCst);
        wait::until(STOP_LIMIT, "the writer of small files to end", || Ok(self.thread.is_finished()))?;
        self.thread.join().map_err(|_| anyhow!("the writer of small files panicked"))??;
        Ok(std::mem::take(&mut *self.written.lock()))
    }
}

impl Written {
    /// Reads all files through a mount and returns the violations.
    pub(super) fn audit(&mut self, point: &Path, heavy_cuts: u64) -> Vec<String> {
        let mut violations = Vec::new();
        for (name, model) in &mut self.files {
            model.cut(heavy_cuts);
            let read = fs::read(point.join(&name));
            let problem = read.map_or_else(|error| Some(error.to_string()), |bytes| model.check(&bytes));
            violations.extend(problem.map(|text| format!("{}: {text}", name.display())));
        }
        let back = self.deleted.iter().filter(|name| point.join(name).exists());
        violations.extend(back.map(|name| format!("{}: exists after its deletion", name.display())));
        violations
    }
}

struct Writer {
    point: PathBuf,
    directory: PathBuf,
    load: Arc<Shared>,
    random: Random,
    written: Written,
}

impl Writer {
    fn cycle(&mut self) {
        let mut burst: Vec<_> = (0..BURST).filter_map(|_| self.create()).collect();
        // An open before the content is stored would keep the file from being packed.
        let (directory, point) = (self.directory.clone(), self.point.clone());
        self.record("sync", &directory, File::open(point.join(&directory)).and_then(|it| it.sync_all()));
        let kept = self.written.files.len().saturating_sub(BURST / 2).min(FILES_MAX);
        while let Some((name, _)) = self.take_file(kept) {
            if self.record("delete", &name, fs::remove_file(point.join(&name))).is_some() {
                self.written.deleted.push(name);
            }
        }
        for (name, model) in &mut burst {
            let synced = File::open(point.join(&name)).and_then(|file| file.sync_all());
            model.synced(self.record("fsync", name, synced).is_some());
        }
        self.written.files.append(&mut burst);
        if let Some((name, mut model)) = self.take_file(0) {
            self.change(&name, &mut model);
            self.written.files.push((name, model));
        }
    }

    /// Removes a random file from the list, if that has more than `kept`.
    fn take_file(&mut self, kept: usize) -> Option<(PathBuf, FileModel)> {
        let files = &mut self.written.files;
        (files.len() > kept).then(|| files.swap_remove(self.random.index(files.len())))
    }

    fn create(&mut self) -> Option<(PathBuf, FileModel)> {
        self.written.created += 1;
        let name = self.directory.join(format!("small-{}", self.written.created));
        let mut file = self.record("create", &name, File::create_new(self.point.join(&name)))?;
        let length = LENGTH_MIN + self.random.index(LENGTH_MAX - LENGTH_MIN);
        let (bytes, mut model) = (self.random.bytes(length), FileModel::default());
        model.wrote(0, &bytes, self.record("write", &name, file.write_all(&bytes)).is_some());
        let cuts = self.load.heavy_cuts.load(Ordering::SeqCst);
        model.closed(self.record("close", &name, syscall::close(file)).is_some(), cuts);
        Some((name, model))
    }

    /// Overwrites or extends a file, which unpacks its copies.
    fn change(&mut self, name: &Path, model: &mut FileModel) {
        let opened = File::options().write(true).open(self.point.join(name));
        let Some(file) = self.record("open", name, opened) else { return };
        let end = model.length_max();
        let offset = if self.random.below(3) == 0 { end } else { self.random.index(end) };
        let length = 1 + self.random.index(CHANGE_BYTES_MAX);
        let bytes = self.random.bytes(length);
        let written = file.write_all_at(&bytes, offset as u64);
        model.wrote(offset, &bytes, self.record("change", name, written).is_some());
        model.synced(self.record("fdatasync", name, file.sync_data()).is_some());
    }

    fn record<T>(&mut self, what: &str, name: &Path, result: io::Result<T>) -> Option<T> {
        result.map_err(|error| self.written.errors.push(format!("{what}, {}: {error}", name.display()))).ok()
    }
}

/// What the chunkservers did with their containers during a wait, in copies and bytes.
#[derive(Debug, Default)]
pub(super) struct Activity {
    /// Whether a client has written packed copies; a repair also packs.
    has_packed_writes: bool,
    packed: u64,
    unpacked: u64,
    deleted: u64,
    compacted_bytes: u64,
}

impl Activity {
    /// Waits until the servers have packed, unpacked and deleted copies, and returns as soon as one of them is seen
    /// compacting.
    pub(super) fn await_compaction(cluster: &Cluster) -> Result<Activity> {
        let (mut activity, mut last) = (Activity::default(), BTreeMap::new());
        let waited = wait::until(LIMIT, "packing, unpacking, deletion and compaction", || {
            for number in 1..=cluster.chunkservers() {
                let scrape = cluster.scrape(&format!("chunkserver-{number}"))?;
                activity.has_packed_writes |=
                    scrape.requests().get("WritePacked").is_some_and(|count| *count > 0);
                let now =
                    [scrape.sum(PACKED_COPIES)?, scrape.sum(UNPACKED_COPIES)?, scrape.sum(COMPACTED_BYTES)?];
                if last.insert(number, now).is_some_and(|before| activity.add(before, now)) {
                    return Ok(true);
                }
            }
            Ok(false)
        });
        waited.with_context(|| format!("{activity:?}"))?;
        Ok(activity)
    }

    /// Adds the difference between two scrapes of a server. Returns whether it has compacted, and all else was seen.
    fn add(&mut self, before: [u64; 3], [packed, unpacked, compacted]: [u64; 3]) -> bool {
        // Appends and deletions between two scrapes cancel out, so both counts are lower bounds.
        let (was_stored, stored) = (before[0] + before[1], packed + unpacked);
        self.packed += stored.saturating_sub(was_stored);
        self.deleted += was_stored.saturating_sub(stored);
        self.unpacked += unpacked.saturating_sub(before[1]);
        self.compacted_bytes += compacted.saturating_sub(before[2]);
        compacted > before[2]
            && self.has_packed_writes
            && self.packed.min(self.deleted) >= COPIES_SEEN_MIN
            && self.unpacked > 0
    }
}

/// Waits until no container is left, after all files were deleted. A record that a power cut has revived would stay.
pub(super) fn await_no_containers(cluster: &Cluster) -> Result<()> {
    let mut left = (0, 0);
    let waited = wait::until(LIMIT, "all containers to be removed", || {
        let scrape = cluster.scrape_chunkservers()?;
        left = (scrape.sum(PACKED_COPIES)?, scrape.sum(CONTAINER_BYTES)?);
        Ok(left == (0, 0))
    });
    waited.with_context(|| format!("{} copies are left in {} bytes", left.0, left.1))
}
