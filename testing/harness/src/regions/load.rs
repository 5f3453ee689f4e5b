//! A program that writes and syncs without pause, and the audit of what its syncs covered.
//!
//! In each step it creates a file, and appends a record to a journal that it keeps open, so that both new chunks and
//! chunks under a write lease meet the fault.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use parking_lot::Mutex;
use rustix::thread::{UnshareFlags, unshare_unsafe};

use crate::random::Random;
use crate::wait;

/// The sizes of the files in turn: one block, inline, and several blocks.
const SIZES: [usize; 3] = [20 << 10, 300, 300 << 10];
const RECORD_BYTES: usize = 9000;
const JOURNAL: &str = "journal";
/// Keeps a writer without delay from creating more files than an audit across a link can read.
const STEP_MIN: Duration = Duration::from_millis(300);
const END_LIMIT: Duration = Duration::from_secs(90);
/// Threads of an audit, which mostly wait for round trips.
const READERS: u64 = 4;

/// What a writer's successful syncs have covered.
#[derive(Clone, Debug)]
pub(crate) struct Synced {
    /// The directory, relative to a mount point.
    directory: PathBuf,
    seed: u64,
    pub(crate) files: u64,
    records: u64,
    /// The longest time from a write to the end of its sync.
    pub(crate) stall: Duration,
}

pub(crate) struct Writer {
    synced: Arc<Mutex<Synced>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Writer {
    /// Starts writing to a new directory below a mount point.
    pub(crate) fn start(mount: &Path, directory: &str, seed: u64) -> Self {
        let synced =
            Synced { directory: directory.into(), seed, files: 0, records: 0, stall: Duration::ZERO };
        let (synced, stop) = (Arc::new(Mutex::new(synced)), Arc::new(AtomicBool::new(false)));
        let (directory, shared, stopped) = (mount.join(directory), Arc::clone(&synced), Arc::clone(&stop));
        let thread = thread::spawn(move || {
            write(&directory, seed, &shared, &stopped)
                .with_context(|| format!("write to {}", directory.display()))
        });
        Self { synced, stop, thread: Some(thread) }
    }

    pub(crate) fn synced(&self) -> Synced {
        self.synced.lock().clone()
    }

    /// Fails if the writer has met an error.
    pub(crate) fn check(&mut self) -> Result<()> {
        let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) else { return Ok(()) };
        thread.join().map_err(|_| anyhow!("a writer panicked"))?
    }

    /// Waits until `count` files are synced.
    pub(crate) fn wait_for(&mut self, count: u64, limit: Duration) -> Result<()> {
        let what = format!("file {count} in {}", self.synced().directory.display());
        wait::until(limit, &what, || self.check().map(|()| self.synced().files >= count))
    }

    /// Waits for a whole step that begins after this call.
    pub(crate) fn wait_for_progress(&mut self, limit: Duration) -> Result<()> {
        self.wait_for(self.synced().files + 2, limit)
    }

    /// Waits for the step in progress, and returns the writer's error, if any.
    pub(crate) fn stop(&mut self) -> Result<()> {
        self.stop.store(true, Ordering::SeqCst);
        wait::until(END_LIMIT, "a writer's last step", || self.check().map(|()| self.thread.is_none()))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}

fn write(directory: &Path, seed: u64, synced: &Mutex<Synced>, stop: &AtomicBool) -> Result<()> {
    // A program that this process starts would inherit the open files, and wait for a stalled mount to close them.
    // SAFETY: this thread uses only descriptors that it opens itself, and passes none to another thread.
    #[expect(unsafe_code, reason = "no safe call gives a thread its own descriptor table")]
    unsafe { unshare_unsafe(UnshareFlags::FILES) }?;
    fs::create_dir(directory)?;
    let mut journal = File::create_new(directory.join(JOURNAL))?;
    let timed = |act: &mut dyn FnMut() -> io::Result<()>, count: fn(&mut Synced)| -> io::Result<()> {
        let start = Instant::now();
        act()?;
        let mut synced = synced.lock();
        synced.stall = synced.stall.max(start.elapsed());
        count(&mut synced);
        Ok(())
    };
    for step in (0..).take_while(|_| !stop.load(Ordering::SeqCst)) {
        let start = Instant::now();
        let mut append = || journal.write_all(&record(seed, step)).and_then(|()| journal.sync_data());
        timed(&mut append, |synced| synced.records += 1).with_context(|| format!("record {step}"))?;
        let mut create = || {
            let mut file = File::create_new(directory.join(step.to_string()))?;
            file.write_all(&content(seed, step)).and_then(|()| file.sync_all())
        };
        timed(&mut create, |synced| synced.files += 1).with_context(|| format!("file {step}"))?;
        wait::sleep(STEP_MIN.saturating_sub(start.elapsed()))?;
    }
    Ok(())
}

fn content(seed: u64, step: u64) -> Vec<u8> {
    Random::seeded(seed ^ (step << 32)).bytes(SIZES[step as usize % SIZES.len()])
}

fn record(seed: u64, step: u64) -> Vec<u8> {
    Random::seeded(!seed ^ (step << 32)).bytes(RECORD_BYTES)
}

impl Synced {
    /// Checks every synced byte of several writers through a mount.
    pub(crate) fn audit_all(all: &[Self], mount: &Path) -> Result<()> {
        thread::scope(|scope| {
            let shares = all.iter().flat_map(|synced| (0..READERS).map(move |share| (synced, share)));
            let readers: Vec<_> =
                shares.map(|(synced, share)| scope.spawn(move || synced.audit(mount, share))).collect();
            readers
                .into_iter()
                .try_for_each(|reader| reader.join().map_err(|_| anyhow!("an audit panicked"))?)
        })
    }

    fn audit(&self, mount: &Path, share: u64) -> Result<()> {
        let directory = mount.join(&self.directory);
        let read = |name: &str| {
            let path = directory.join(name);
            fs::read(&path).with_context(|| format!("read the synced file {}", path.display()))
        };
        for step in (share..self.files).step_by(READERS as usize) {
            let found = read(&step.to_string())?;
            ensure!(
                found == content(self.seed, step),
                "{}/{step} differs from what was synced",
                directory.display()
            );
        }
        if share == 0 && self.records > 0 {
            let found = read(JOURNAL)?;
            let mut found = found.chunks(RECORD_BYTES);
            if let Some(step) = (0..self.records).find(|step| found.next() != Some(&record(self.seed, *step)))
            {
                bail!("{}/{JOURNAL} lacks record {step} of {} synced", directory.display(), self.records);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_finds_every_kind_of_loss() {
        let mount = tempfile::tempdir().unwrap();
        let mut writer = Writer::start(mount.path(), "w", 7);
        writer.wait_for(3, END_LIMIT).unwrap();
        writer.stop().unwrap();
        let audit = || Synced::audit_all(&[writer.synced()], mount.path());
        for name in ["0", "1", "2", JOURNAL] {
            audit().unwrap();
            let path = mount.path().join("w").join(name);
            let intact = fs::read(&path).unwrap();
            for damaged in [&intact[..intact.len() - 1], &vec![0; intact.len()]] {
                fs::write(&path, damaged).unwrap();
                assert!(audit().is_err(), "{name}");
            }
            fs::remove_file(&path).unwrap();
            assert!(audit().is_err(), "{name}");
            fs::write(&path, intact).unwrap();
        }
    }
}
