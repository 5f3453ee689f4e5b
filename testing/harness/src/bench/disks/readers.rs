//! Threads that read random blocks of some files with direct I/O, and record how long each read takes.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use rustix::fs::OFlags;

use crate::random::Random;
use crate::wait;

/// The longest pause of a quiet reader. It varies, or the reads would keep in step with a neighbour's.
const QUIET_PAUSE_MS: u64 = 60;

/// How a thread reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Pattern {
    /// 4 KiB, with pauses.
    Quiet,
    /// 1 MiB, without.
    Greedy,
}

impl Pattern {
    pub(super) fn bytes(self) -> usize {
        match self {
            Self::Quiet => 4 << 10,
            Self::Greedy => 1 << 20,
        }
    }
}

#[derive(Default)]
struct Shared {
    latencies: Mutex<Vec<Duration>>,
    stopping: AtomicBool,
}

/// Running readers. Dropping them ends their threads after the current read.
pub(super) struct Readers {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl Readers {
    /// Starts `threads` readers of these files below `mount`.
    pub(super) fn start(mount: &Path, names: &[PathBuf], pattern: Pattern, threads: usize) -> Result<Self> {
        let mut files = Vec::new();
        for name in names {
            let path = mount.join(name);
            let opened = OpenOptions::new().read(true).custom_flags(OFlags::DIRECT.bits() as i32).open(&path);
            let file = opened.with_context(|| format!("open {}", path.display()))?;
            let length = file.metadata()?.len();
            files.push((file, length));
        }
        let files = Arc::new(files);
        let mut readers = Self { shared: Arc::default(), threads: Vec::new() };
        for _ in 0..threads {
            let files = Arc::clone(&files);
            let shared = Arc::clone(&readers.shared);
            readers.threads.push(std::thread::Builder::new().spawn(move || read(&files, pattern, &shared))?);
        }
        Ok(readers)
    }

    /// Returns the latencies since the last call.
    pub(super) fn take(&self) -> Vec<Duration> {
        std::mem::take(&mut self.shared.latencies.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the sorted latencies of a period that begins after `warm_up`.
    pub(super) fn measure(&self, warm_up: Duration, period: Duration) -> Result<Vec<Duration>> {
        wait::sleep(warm_up)?;
        self.take();
        wait::sleep(period)?;
        let mut latencies = self.take();
        latencies.sort_unstable();
        Ok(latencies)
    }

    /// Ends the threads, and fails if a read has.
    pub(super) fn stop(mut self) -> Result<()> {
        self.shared.stopping.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().map_err(|_| anyhow!("a reader panicked"))??;
        }
        Ok(())
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::Relaxed);
    }
}

fn read(files: &[(File, u64)], pattern: Pattern, shared: &Shared) -> Result<()> {
    let mut random = Random::seeded(Random::fresh_seed());
    let bytes = pattern.bytes();
    // The kernel splits a direct read from an unaligned buffer.
    let mut memory = vec![0; 2 * bytes];
    let start = memory.as_ptr().align_offset(4096);
    let buffer = &mut memory[start..start + bytes];
    while !shared.stopping.load(Ordering::Relaxed) {
        let (file, length) = &files[random.index(files.len())];
        let offset = random.below(length / bytes as u64) * bytes as u64;
        let began_at = Instant::now();
        file.read_exact_at(buffer, offset).context("read a stored file")?;
        let latency = began_at.elapsed();
        shared.latencies.lock().unwrap_or_else(PoisonError::into_inner).push(latency);
        if pattern == Pattern::Quiet {
            wait::sleep(Duration::from_millis(random.below(QUIET_PAUSE_MS)))?;
        }
    }
    Ok(())
}
