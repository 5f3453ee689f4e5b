//! Sequentially written files, which are erasure-coded from the first byte. Synced data must survive a cut; other data
//! may be missing but never wrong.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use anyhow::{Result, anyhow};
use parking_lot::Mutex;

use super::load::STOP_LIMIT;
use crate::random::Random;
use crate::suite::syscall;
use crate::wait;

const FILES_MAX: usize = 6;
const PIECE: usize = 1 << 20;
const PIECES_MAX: u64 = 12;
/// One piece in this many is synced immediately.
const SYNCED_ONE_IN: u64 = 6;

/// One writer, and its files one after the other.
pub(super) struct Streams {
    stop: Arc<AtomicBool>,
    written: Arc<Mutex<Written>>,
    thread: JoinHandle<io::Result<()>>,
}

/// The written files and the errors that their writer received.
#[derive(Default)]
pub(super) struct Written {
    streams: Vec<Stream>,
    pub(super) errors: Vec<String>,
}

/// Lengths are in pieces.
struct Stream {
    /// Below the mount point.
    name: PathBuf,
    seed: u64,
    started: u64,
    synced: u64,
}

impl Streams {
    /// Begins to write in `directory`, a directory below the mount point.
    pub(super) fn start(point: &Path, directory: PathBuf, mut random: Random) -> Streams {
        let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::<Mutex<Written>>::default());
        let (point, stopped, result) = (point.to_path_buf(), Arc::clone(&stop), Arc::clone(&written));
        // A program spawned meanwhile would close its copies of the descriptors and wait for the flush.
        let thread = syscall::spawn_with_own_descriptors(move || {
            let mut written = Written::default();
            while written.streams.len() < FILES_MAX && !stopped.load(Ordering::SeqCst) {
                let name = directory.join(format!("stream-{}", written.streams.len()));
                let mut stream = Stream { name, seed: random.next(), started: 0, synced: 0 };
                if let Err(error) = stream.write(&point, &mut random, &stopped) {
                    written.errors.push(format!(
                        "{} after {} MiB: {error}",
                        stream.name.display(),
                        stream.started
                    ));
                }
                written.streams.push(stream);
            }
            *result.lock() = written;
        });
        Streams { stop, written, thread }
    }

    /// Ends the file that is being written.
    pub(super) fn stop(self) -> Result<Written> {
        self.stop.store(true, Ordering::SeqCst);
        wait::until(STOP_LIMIT, "the stream to end", || Ok(self.thread.is_finished()))?;
        self.thread.join().map_err(|_| anyhow!("the stream thread panicked"))??;
        Ok(std::mem::take(&mut *self.written.lock()))
    }
}

impl Written {
    /// Reads all files through a mount and returns the violations.
    pub(super) fn audit(&self, point: &Path) -> Vec<String> {
        let violations = self.streams.iter().filter_map(|stream| Some((stream, stream.check(point)?)));
        violations.map(|(stream, problem)| format!("{}: {problem}", stream.name.display())).collect()
    }

    /// How much of it was synced, in MiB.
    pub(super) fn synced(&self) -> u64 {
        self.streams.iter().map(|stream| stream.synced).sum()
    }
}

impl Stream {
    fn piece(&self, number: u64) -> Vec<u8> {
        Random::seeded(self.seed.wrapping_add(number)).bytes(PIECE)
    }

    fn write(&mut self, point: &Path, random: &mut Random, stop: &AtomicBool) -> io::Result<()> {
        let file = File::create(point.join(&self.name))?;
        for number in 0..1 + random.below(PIECES_MAX) {
            if stop.load(Ordering::SeqCst) {
                break;
            }
            self.started = number + 1;
            file.write_all_at(&self.piece(number), number * PIECE as u64)?;
            if random.below(SYNCED_ONE_IN) == 0 {
                file.sync_data()?;
                self.synced = self.started;
            }
        }
        file.sync_all()?;
        self.synced = self.started;
        syscall::close(file)
    }

    fn check(&self, point: &Path) -> Option<String> {
        let found = match fs::read(point.join(&self.name)) {
            Ok(found) => found,
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.started == 0 => return None,
            Err(error) => return Some(error.to_string()),
        };
        let pieces = found.chunks(PIECE).map(Some).chain(std::iter::repeat(None));
        for (number, piece) in (0..self.started).zip(pieces) {
            let (wanted, piece) = (self.piece(number), piece.unwrap_or_default());
            if number < self.synced && piece != wanted {
                return Some(format!("MiB {number} of {} differs from the synced data", self.synced));
            }
            if piece.iter().zip(&wanted).any(|(found, wanted)| found != wanted && *found != 0) {
                return Some(format!("MiB {number} contains data that was never written"));
            }
        }
        let most = self.started * PIECE as u64;
        (found.len() as u64 > most).then(|| format!("{} bytes, of which {most} were written", found.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_detects_modified_stream() {
        let scratch = tempfile::tempdir().unwrap();
        let streams = Streams::start(scratch.path(), PathBuf::new(), Random::seeded(3));
        let first = scratch.path().join("stream-0");
        wait::until(STOP_LIMIT, "a second file", || Ok(scratch.path().join("stream-1").exists())).unwrap();
        let written = streams.stop().unwrap();
        assert!(written.errors.is_empty() && written.synced() > 0);
        assert_eq!(written.audit(scratch.path()), Vec::<String>::new());
        File::options().write(true).open(&first).unwrap().write_all_at(b"something else", 5000).unwrap();
        assert_eq!(written.audit(scratch.path()).len(), 1);
    }
}
