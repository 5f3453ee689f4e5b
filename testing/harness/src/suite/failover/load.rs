//! The load: workers that create, rename and append, each in its own directory, and record what was acknowledged.
//!
//! No operation is left in doubt, since any error fails the round. After a round, the tree must match the workers'
//! records exactly.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};

use crate::wait;

/// The pause between a worker's operations, so that a one-minute round does not create a million files.
const PAUSE: Duration = Duration::from_millis(5);
/// Longer than a client's retry limit.
const END_LIMIT: Duration = Duration::from_secs(90);
/// One file in this many is not renamed.
const UNMOVED_EVERY: u64 = 4;
/// The file that a worker appends to.
const LINES: &str = "lines";

/// A worker's acknowledged operations.
#[derive(Debug, Default)]
pub(super) struct Acknowledged {
    names: BTreeSet<String>,
    lines: u64,
    pub(super) operations: u64,
    /// The longest operation, and what it was.
    pub(super) stall: (Duration, String),
}

/// The running workers.
pub(super) struct Load {
    stop: Arc<AtomicBool>,
    /// The files that each worker has completed.
    done: Vec<Arc<AtomicU64>>,
    workers: Vec<JoinHandle<Result<Acknowledged>>>,
}

impl Load {
    /// Creates each of `directories` and starts a worker in it.
    pub(super) fn start(directories: &[PathBuf]) -> Result<Load> {
        let stop = Arc::new(AtomicBool::new(false));
        let done: Vec<Arc<AtomicU64>> = directories.iter().map(|_| Arc::default()).collect();
        directories.iter().try_for_each(fs::create_dir_all).context("make the workers' directories")?;
        let worker = |(directory, done): (&PathBuf, &Arc<AtomicU64>)| {
            let (directory, stop, done) = (directory.clone(), Arc::clone(&stop), Arc::clone(done));
            std::thread::spawn(move || work(&directory, &stop, &done))
        };
        let workers = directories.iter().zip(&done).map(worker).collect();
        Ok(Load { stop, done, workers })
    }

    /// Waits until every worker has begun and completed another file, or has failed.
    pub(super) fn wait_for_progress(&self) -> Result<()> {
        self.done.iter().zip(&self.workers).try_for_each(|(done, worker)| {
            let goal = done.load(Ordering::Relaxed) + 2;
            wait::until(END_LIMIT, "a worker to make progress", || {
                Ok(done.load(Ordering::Relaxed) >= goal || worker.is_finished())
            })
        })
    }

    /// Waits for operations in progress and returns the first worker error, if any.
    pub(super) fn stop(mut self) -> Result<Vec<Acknowledged>> {
        self.stop.store(true, Ordering::SeqCst);
        wait::until(END_LIMIT, "the workers' last operations", || {
            Ok(self.workers.iter().all(JoinHandle::is_finished))
        })?;
        let workers = std::mem::take(&mut self.workers);
        let ended: Vec<_> = workers
            .into_iter()
            .map(|worker| worker.join().map_err(|_| anyhow!("a worker panicked")))
            .collect();
        ended.into_iter().flatten().collect()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}

fn work(directory: &Path, stop: &AtomicBool, done: &AtomicU64) -> Result<Acknowledged> {
    let mut acknowledged = Acknowledged::default();
    let mut number = 0;
    while !stop.load(Ordering::SeqCst) {
        let (made, moved) = (format!("made-{number:06}"), format!("moved-{number:06}"));
        acknowledged.timed("create", || {
            File::options().write(true).create_new(true).open(directory.join(&made)).map(drop)
        })?;
        acknowledged.names.insert(made.clone());
        if number % UNMOVED_EVERY != 0 {
            acknowledged.timed("rename", || fs::rename(directory.join(&made), directory.join(&moved)))?;
            acknowledged.names.remove(&made);
            acknowledged.names.insert(moved);
        }
        acknowledged.timed("append", || append(directory, number))?;
        acknowledged.lines += 1;
        number += 1;
        done.fetch_add(1, Ordering::Relaxed);
        wait::sleep(PAUSE)?;
    }
    Ok(acknowledged)
}

fn append(directory: &Path, number: u64) -> io::Result<()> {
    let mut file = File::options().create(true).append(true).open(directory.join(LINES))?;
    file.write_all(line(number).as_bytes())?;
    file.sync_all()
}

fn line(number: u64) -> String {
    format!("line {number:06}\n")
}

impl Acknowledged {
    fn timed(&mut self, what: &str, operation: impl FnOnce() -> io::Result<()>) -> Result<()> {
        let start = Instant::now();
        let outcome = operation();
        let took = start.elapsed();
        self.operations += 1;
        if took > self.stall.0 {
            self.stall = (took, format!("{what} {}", self.lines));
        }
        outcome.with_context(|| format!("{what} {} failed after {} ms", self.lines, took.as_millis()))
    }

    /// Returns the differences between `directory`, seen through another mount, and the record.
    pub(super) fn audit(&self, directory: &Path) -> Result<Vec<String>> {
        let mut violations = Vec::new();
        let mut found = BTreeSet::new();
        for entry in fs::read_dir(directory).with_context(|| format!("list {}", directory.display()))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if !found.insert(name.clone()) {
                violations.push(format!("{name}: listed twice"));
            }
        }
        if self.lines > 0 && !found.remove(LINES) {
            violations.push(format!("{LINES}: gone"));
        }
        violations
            .extend(self.names.difference(&found).map(|name| format!("{name}: acknowledged but missing")));
        violations.extend(
            found
                .difference(&self.names)
                .map(|name| format!("{name}: unexpected name: never created, or renamed")),
        );
        if self.lines > 0 {
            let have = fs::read_to_string(directory.join(LINES)).unwrap_or_else(|error| error.to_string());
            let want: String = (0..self.lines).map(line).collect();
            if have != want {
                let same = have.lines().zip(want.lines()).take_while(|(have, want)| have == want).count();
                let next = have.lines().nth(same).unwrap_or("the end");
                violations.push(format!(
                    "{LINES}: {} lines acknowledged; after {same} right ones comes {next:?}",
                    self.lines
                ));
            }
        }
        Ok(violations.into_iter().map(|text| format!("{}/{text}", directory.display())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worked() -> (tempfile::TempDir, PathBuf, Acknowledged) {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path().join("w");
        let load = Load::start(std::slice::from_ref(&directory)).unwrap();
        (0..3).for_each(|_| load.wait_for_progress().unwrap());
        let acknowledged = load.stop().unwrap().pop().unwrap();
        (scratch, directory, acknowledged)
    }

    #[test]
    fn local_file_system_passes() {
        let (_scratch, directory, acknowledged) = worked();
        assert_eq!(acknowledged.audit(&directory).unwrap(), Vec::<String>::new());
        assert!(acknowledged.names.len() >= 6 && acknowledged.operations >= 16);
    }

    #[test]
    fn audit_detects_losses_and_duplicates() {
        let harms: [fn(&Path); 5] = [
            |directory| fs::remove_file(directory.join("made-000000")).unwrap(),
            |directory| fs::write(directory.join("made-000001"), "").unwrap(),
            |directory| fs::rename(directory.join("moved-000001"), directory.join("made-000001")).unwrap(),
            |directory| fs::write(directory.join(LINES), "line 000000\n").unwrap(),
            |directory| append(directory, 3).unwrap(),
        ];
        for harm in harms {
            let (_scratch, directory, acknowledged) = worked();
            harm(&directory);
            assert!(!acknowledged.audit(&directory).unwrap().is_empty());
        }
    }
}
