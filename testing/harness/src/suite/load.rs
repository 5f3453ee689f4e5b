//! A light load by several threads, each with a journal of what was acknowledged, in a directory of its own.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use parking_lot::{Mutex, MutexGuard};

use super::Context;
use super::journal::Journal;
use crate::random::Random;
use crate::wait;

/// Between two operations of one thread.
const PAUSE: Duration = Duration::from_millis(5);

/// Threads that use the file system.
pub(super) struct Load {
    stop: Arc<AtomicBool>,
    longest: Arc<Mutex<Duration>>,
    journals: Vec<Arc<Mutex<Journal>>>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl Load {
    /// Starts a thread for each of these directories, which it makes.
    pub(super) fn start(context: &Context, directories: Vec<PathBuf>, random: &mut Random) -> Result<Self> {
        let mut load =
            Self { stop: Arc::default(), longest: Arc::default(), journals: Vec::new(), threads: Vec::new() };
        for (thread, directory) in directories.into_iter().enumerate() {
            let log = context.scratch.join(format!("journal-{thread}.log"));
            let journal = Journal::new(directory, &log, random.next())?;
            let journal = Arc::new(Mutex::new(journal));
            load.journals.push(Arc::clone(&journal));
            let (stop, longest) = (Arc::clone(&load.stop), Arc::clone(&load.longest));
            load.threads.push(std::thread::spawn(move || {
                while !stop.load(Ordering::SeqCst) {
                    let mut journal = journal.lock();
                    let started = Instant::now();
                    journal.step().context("an operation failed")?;
                    let took = started.elapsed();
                    drop(journal);
                    let mut longest = longest.lock();
                    *longest = took.max(*longest);
                    drop(longest);
                    wait::sleep(PAUSE)?;
                }
                Ok(())
            }));
        }
        Ok(load)
    }

    /// Operations that were acknowledged, by all threads.
    pub(super) fn acknowledged(&self) -> u64 {
        self.journals.iter().map(|journal| journal.lock().acknowledged).sum()
    }

    pub(super) fn reset_stall(&self) {
        *self.longest.lock() = Duration::ZERO;
    }

    pub(super) fn stall(&self) -> Duration {
        *self.longest.lock()
    }

    /// Runs `act` while no operation is in progress below `point`; the load continues elsewhere.
    pub(super) fn without<T>(&self, point: &Path, act: impl FnOnce() -> Result<T>) -> Result<T> {
        let here = |journal: &MutexGuard<'_, Journal>| journal.directory.starts_with(point);
        let _held: Vec<_> = self.journals.iter().map(|it| it.lock()).filter(here).collect();
        act()
    }

    /// Fails if a thread has hit an error.
    pub(super) fn check(&mut self) -> Result<()> {
        match self.threads.iter().position(JoinHandle::is_finished) {
            Some(ended) => {
                let thread = self.threads.swap_remove(ended);
                thread.join().map_err(|_| anyhow::anyhow!("a load thread panicked"))?
            }
            None => Ok(()),
        }
    }

    /// Stops the load and compares the files with the acknowledged operations.
    pub(super) fn finish(self) -> Result<Vec<Arc<Mutex<Journal>>>> {
        self.stop.store(true, Ordering::SeqCst);
        for thread in self.threads {
            thread.join().map_err(|_| anyhow::anyhow!("a load thread panicked"))??;
        }
        for journal in &self.journals {
            let violations = journal.lock().audit()?;
            ensure!(violations.is_empty(), "{}", violations.join("\n"));
        }
        Ok(self.journals)
    }
}
