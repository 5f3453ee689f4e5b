//! Timed loads: threads that read at random offsets, or one that writes and syncs.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use parking_lot::Mutex;

use crate::random::Random;
use crate::wait;

/// Enough files that every server stores some.
const FILES: usize = 24;
const FILE_BYTES: usize = 4 << 20;
const READ_BYTES: usize = 4096;
const READERS: u64 = 2;
const WRITE_BYTES: usize = 64 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    Write,
}

pub(super) const KINDS: [Kind; 2] = [Kind::Read, Kind::Write];

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Read => "read 4 KiB",
            Self::Write => "write and fsync",
        }
    }
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    times: Mutex<Vec<Duration>>,
}

/// A running load.
pub(super) struct Load {
    shared: Arc<Shared>,
    /// Each thread's operation count, current and at the last check.
    done: Vec<(Arc<AtomicU64>, AtomicU64)>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl Load {
    /// Recreates the load's files and starts it. Each thread sleeps for `rest` after each operation.
    pub(super) fn start(kind: Kind, directory: &Path, rest: Duration) -> Result<Load> {
        if directory.exists() {
            fs::remove_dir_all(directory).with_context(|| format!("remove {}", directory.display()))?;
        }
        fs::create_dir(directory).with_context(|| format!("create {}", directory.display()))?;
        let content = Random::seeded(5).bytes(if kind == Kind::Read { FILE_BYTES } else { WRITE_BYTES });
        let files: Vec<File> =
            (0..FILES).map(|number| file(directory, number, &content)).collect::<Result<_>>()?;
        let (files, content) = (Arc::new(files), Arc::new(Aligned::of(&content)));
        let mut load = Load { shared: Arc::default(), done: Vec::new(), threads: Vec::new() };
        for seed in 0..if kind == Kind::Read { READERS } else { 1 } {
            let (shared, files, content) =
                (Arc::clone(&load.shared), Arc::clone(&files), Arc::clone(&content));
            let done = Arc::new(AtomicU64::new(0));
            load.done.push((Arc::clone(&done), AtomicU64::new(0)));
            load.threads.push(std::thread::spawn(move || {
                let mut random = Random::seeded(seed);
                while !shared.stop.load(Ordering::SeqCst) && !wait::interrupted() {
                    let number = usize::try_from(done.load(Ordering::SeqCst))? % FILES;
                    let started = Instant::now();
                    match kind {
                        Kind::Read => read(&files, content.bytes(), &mut random)?,
                        Kind::Write => write(&files, number, content.bytes())?,
                    }
                    shared.times.lock().push(started.elapsed());
                    done.fetch_add(1, Ordering::SeqCst);
                    wait::sleep(rest)?;
                }
                Ok(())
            }));
        }
        Ok(load)
    }

    /// Whether every thread has made progress since this last returned true. Fails if a thread has ended.
    pub(super) fn has_progressed(&self) -> Result<bool> {
        if self.threads.iter().any(JoinHandle::is_finished) {
            bail!("a load thread exited after a failed operation");
        }
        let now: Vec<u64> = self.done.iter().map(|(done, _)| done.load(Ordering::SeqCst)).collect();
        let all = self.done.iter().zip(&now).all(|((_, seen), now)| *now > seen.load(Ordering::SeqCst));
        if all {
            self.done.iter().zip(now).for_each(|((_, seen), now)| seen.store(now, Ordering::SeqCst));
        }
        Ok(all)
    }

    /// How long each operation took since the last call.
    pub(super) fn take(&self) -> Vec<Duration> {
        std::mem::take(&mut self.shared.times.lock())
    }

    /// Stops the load and returns the latencies not yet taken.
    pub(super) fn stop(self) -> Result<Vec<Duration>> {
        self.shared.stop.store(true, Ordering::SeqCst);
        for thread in self.threads {
            thread.join().map_err(|_| anyhow!("a load thread panicked"))??;
        }
        Ok(std::mem::take(&mut self.shared.times.lock()))
    }
}

/// Returns a percentile of the sorted `times`, in milliseconds.
pub(super) fn percentile(times: &[Duration], part: usize) -> f64 {
    let index = (times.len() * part).div_ceil(100).max(1) - 1;
    times.get(index).map_or(0.0, |time| time.as_secs_f64() * 1e3)
}

/// Creates a file with this content, opened for direct I/O where the file system allows it.
fn file(directory: &Path, number: usize, content: &[u8]) -> Result<File> {
    let path = directory.join(number.to_string());
    let mut file = File::create(&path)?;
    file.write_all(content)?;
    file.sync_all()?;
    drop(file);
    let flags = i32::try_from(rustix::fs::OFlags::DIRECT.bits())?;
    let direct = OpenOptions::new().read(true).write(true).custom_flags(flags).open(&path);
    direct
        .or_else(|_| OpenOptions::new().read(true).write(true).open(&path))
        .context("open a file of the load")
}

/// A buffer aligned for direct I/O.
struct Aligned {
    memory: Vec<u8>,
    at: Range<usize>,
}

impl Aligned {
    fn of(content: &[u8]) -> Self {
        let mut memory = vec![0; content.len() + READ_BYTES];
        let from = memory.as_ptr().align_offset(READ_BYTES).min(READ_BYTES);
        let at = from..from + content.len();
        memory[at.clone()].copy_from_slice(content);
        Self { memory, at }
    }

    fn bytes(&self) -> &[u8] {
        &self.memory[self.at.clone()]
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.at.clone()]
    }
}

fn read(files: &[File], content: &[u8], random: &mut Random) -> Result<()> {
    let file = files.get(random.index(files.len())).context("no file")?;
    let at = random.index(FILE_BYTES / READ_BYTES) * READ_BYTES;
    let mut buffer = Aligned::of(&[0; READ_BYTES]);
    file.read_exact_at(buffer.bytes_mut(), at as u64)?;
    if content.get(at..at + READ_BYTES) != Some(buffer.bytes()) {
        bail!("data differs from what was written at {at}");
    }
    Ok(())
}

fn write(files: &[File], number: usize, content: &[u8]) -> Result<()> {
    let file = files.get(number).context("no file")?;
    file.write_all_at(content, 0)?;
    Ok(file.sync_data()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_times_operations_and_reports_progress() {
        let scratch = tempfile::tempdir().unwrap();
        for kind in KINDS {
            let load = Load::start(kind, &scratch.path().join("load"), Duration::ZERO).unwrap();
            for _ in 0..2 {
                wait::until(Duration::from_secs(20), "the load to make progress", || load.has_progressed())
                    .unwrap();
            }
            assert!(load.stop().unwrap().len() >= 2, "{kind:?}");
        }
    }
}
