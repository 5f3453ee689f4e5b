//! Objects that several mounts use concurrently while masters or mounts fail: names, a directory and a small file's
//! content. All observations must be linearizable (Herlihy and Wing, 1990).
//!
//! During a change, one mount may show it before another. Each read is therefore checked on its own against all
//! changes. So is each failed change, because the kernel does a lookup before it requests a change.

mod lag;
mod recording;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use mooseng_history::{DirOp, DirReply, Directory, Name, NameOp, Register, RegisterOp};
use mooseng_types::FsError;
use parking_lot::Mutex;

use self::lag::{Call, Interval, Lag};
use self::recording::{Cached, Recording};
use super::syscall;
use crate::extra_mount::NO_KERNEL_LEASES;
use crate::random::Random;
use crate::wait;

/// Threads per mount that is not killed.
const THREADS: u64 = 2;
/// The errors that a program gets when its mount was killed.
const KILLED_MOUNT_ERRORS: [i32; 2] = [libc::ENOTCONN, libc::ECONNABORTED];
/// The pause between a thread's operations, which leaves time for the other load.
const PAUSE: Duration = Duration::from_millis(1);
/// Longer than a client's retry limit.
const END_LIMIT: Duration = Duration::from_secs(90);
const NAMES: [&str; 3] = ["a", "b", "c"];

/// The `kernel_leases` setting of a mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KernelLeases {
    /// Every observation must be current.
    Off,
    /// The default: lookups may lag as [`lag`] describes.
    On,
}

impl KernelLeases {
    /// Returns the lines for a mount's configuration.
    pub(super) fn settings(self) -> &'static str {
        if self == Self::Off { NO_KERNEL_LEASES } else { "" }
    }
}

/// The calls on each kind of object.
#[derive(Default)]
struct Recordings {
    name: Mutex<Recording<Name>>,
    directory: Mutex<Recording<Directory>>,
    content: Mutex<Recording<Register>>,
}

impl Recordings {
    fn calls(&self) -> Vec<Call> {
        let mut calls = self.name.lock().calls().to_vec();
        calls.extend(self.directory.lock().calls());
        calls.extend(self.content.lock().calls());
        calls
    }
}

struct Mount {
    point: PathBuf,
    leases: KernelLeases,
    lag: Lag,
}

/// The running threads.
pub(super) struct Shared {
    stop: Arc<AtomicBool>,
    recordings: Arc<Recordings>,
    started: Instant,
    random: Random,
    mounts: Vec<Mount>,
    threads: Vec<JoinHandle<Result<u64>>>,
}

impl Shared {
    /// Creates the load without any threads.
    pub(super) fn new(seed: u64) -> Shared {
        let (stop, recordings, random) = (Arc::default(), Arc::default(), Random::seeded(seed));
        Shared { stop, recordings, started: Instant::now(), random, mounts: Vec::new(), threads: Vec::new() }
    }

    /// Starts threads on `directory` through a mount that is not killed.
    pub(super) fn join(&mut self, point: &Path, directory: &str, leases: KernelLeases) -> Result<()> {
        self.mounts.push(Mount { point: point.to_owned(), leases, lag: Lag::default() });
        (0..THREADS).try_for_each(|_| self.start(point.join(directory), false))
    }

    /// Starts one thread through a mount that may be killed. It relies only on synced changes; a second thread would
    /// see changes that may be lost.
    pub(super) fn join_killable(
        &mut self,
        point: &Path,
        directory: &str,
        leases: KernelLeases,
    ) -> Result<()> {
        self.mounts.push(Mount { point: point.to_owned(), leases, lag: Lag::default() });
        self.start(point.join(directory), true)
    }

    /// Starts a thread on the mount that joined last.
    fn start(&mut self, directory: PathBuf, is_killable: bool) -> Result<()> {
        fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
        let (number, mount) = (self.threads.len() as u64, self.mounts.len() - 1);
        let (recordings, started, random) =
            (Arc::clone(&self.recordings), self.started, Random::seeded(self.random.next()));
        let mut worker = Worker { directory, recordings, started, random, number, mount, is_killable };
        let stop = Arc::clone(&self.stop);
        self.threads.push(std::thread::spawn(move || worker.run(&stop)));
        Ok(())
    }

    /// Returns the time on the clock of the recorded calls.
    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Records that the mount at `point` was frozen from `start` until now.
    pub(super) fn record_freeze(&mut self, point: &Path, start: Duration) {
        let outage = Interval { start, end: self.now() };
        self.mounts
            .iter_mut()
            .filter(|mount| mount.point == point)
            .for_each(|mount| mount.lag.add_outage(outage));
    }

    /// Records that the leader changed between `start` and now.
    pub(super) fn record_leader_change(&mut self, start: Duration) {
        let outage = Interval { start, end: self.now() };
        self.mounts.iter_mut().for_each(|mount| mount.lag.add_outage(outage));
    }

    /// Waits until this many operations have started, or until all threads have failed.
    pub(super) fn wait_for_operations(&self, count: usize) -> Result<()> {
        wait::until(END_LIMIT, &format!("{count} operations on shared objects"), || {
            Ok(self.recordings.calls().len() >= count || self.threads.iter().all(JoinHandle::is_finished))
        })
    }

    /// Waits for operations in progress, checks all histories, and returns the number of operations.
    pub(super) fn stop(mut self) -> Result<u64> {
        self.stop.store(true, Ordering::SeqCst);
        wait::until(END_LIMIT, "the last operations on shared objects", || {
            Ok(self.threads.iter().all(JoinHandle::is_finished))
        })?;
        let mut operations = 0;
        for thread in std::mem::take(&mut self.threads) {
            operations += thread.join().map_err(|_| anyhow!("a thread panicked"))??;
        }
        for call in self.recordings.calls() {
            self.mounts[call.mount].lag.add_call(call.interval);
        }
        let lags: Vec<_> = self
            .mounts
            .iter()
            .map(|mount| (mount.leases == KernelLeases::On).then_some(&mount.lag))
            .collect();
        let violation = self.recordings.name.lock().violation(&lags);
        let violation = violation.or_else(|| self.recordings.directory.lock().violation(&lags));
        let violation = violation.or_else(|| self.recordings.content.lock().violation(&lags));
        violation.map_or(Ok(operations), |violation| Err(anyhow!("{violation}")))
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}

/// One thread.
struct Worker {
    directory: PathBuf,
    recordings: Arc<Recordings>,
    started: Instant,
    random: Random,
    number: u64,
    /// The index of its mount.
    mount: usize,
    /// Its mount may be killed, which ends it.
    is_killable: bool,
}

impl Worker {
    fn run(&mut self, stop: &AtomicBool) -> Result<u64> {
        let mut done = 0;
        while !stop.load(Ordering::SeqCst) {
            let is_alive = match self.random.below(3) {
                0 => self.name()?,
                1 => self.directory()?,
                _ => self.content(done)?,
            };
            if !is_alive {
                break;
            }
            done += 1;
            wait::sleep(PAUSE)?;
        }
        Ok(done)
    }

    /// Runs an operation on the current object and records the result. Returns `false` if the mount was killed, leaving
    /// the outcome unknown.
    fn record<O: Cached>(
        &self,
        recording: &Mutex<Recording<O>>,
        op: &O::Op,
        operate: impl FnOnce(usize) -> io::Result<O::Reply>,
    ) -> Result<bool> {
        // The clock is read under the lock, so the calls are recorded in the order of their start.
        let (index, generation) = recording.lock().begin(self.mount, self.started.elapsed(), op);
        let reply = match operate(generation) {
            Err(error)
                if self.is_killable
                    && error.raw_os_error().is_some_and(|code| KILLED_MOUNT_ERRORS.contains(&code)) =>
            {
                return Ok(false);
            }
            reply => reply.with_context(|| format!("{op:?} in {}", self.directory.display()))?,
        };
        recording.lock().end(index, self.started.elapsed(), reply);
        Ok(true)
    }

    /// Syncs a namespace change before it is relied on, if the mount may be killed.
    fn sync_if_killable<T>(&self, directory: &Path, changed: T) -> io::Result<T> {
        if self.is_killable {
            File::open(directory)?.sync_all()?;
        }
        Ok(changed)
    }

    fn name(&mut self) -> Result<bool> {
        let op = match self.random.below(4) {
            0 => NameOp::Create,
            1 => NameOp::Unlink,
            _ => NameOp::Lookup,
        };
        self.record(&self.recordings.name, &op, |generation| {
            let path = self.directory.join(format!("name-{generation}"));
            let (result, refusal) = match op {
                NameOp::Create => {
                    let created =
                        create(&path).and_then(|inode| self.sync_if_killable(&self.directory, inode));
                    (created, io::ErrorKind::AlreadyExists)
                }
                NameOp::Unlink => {
                    let gone =
                        fs::remove_file(&path).and_then(|()| self.sync_if_killable(&self.directory, 0));
                    (gone, io::ErrorKind::NotFound)
                }
                NameOp::Lookup => (inode(&path), io::ErrorKind::NotFound),
            };
            match result {
                Err(error) if error.kind() == refusal => Ok(None),
                result => result.map(Some),
            }
        })
    }

    fn directory(&mut self) -> Result<bool> {
        let [one, other] =
            [(); 2].map(|()| NAMES.get(self.random.index(NAMES.len())).copied().unwrap_or("a"));
        let op = match self.random.below(6) {
            0 | 1 => DirOp::Create(one),
            2 => DirOp::Unlink(one),
            // The kernel skips a rename if both names are equal, or if they refer to the same file because another
            // mount is moving it.
            3 if one != other && self.number < THREADS => DirOp::Rename(one, other),
            // No listings: one takes several requests, and POSIX does not define which concurrent changes it shows.
            _ => DirOp::Lookup(one),
        };
        self.record(&self.recordings.directory, &op, |generation| {
            let directory = self.directory.join(format!("directory-{generation}"));
            match fs::create_dir(&directory) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
            let reply = match op {
                DirOp::Create(name) => create(&directory.join(name))
                    .and_then(|inode| self.sync_if_killable(&directory, DirReply::Inode(inode))),
                DirOp::Unlink(name) => fs::remove_file(directory.join(name))
                    .and_then(|()| self.sync_if_killable(&directory, DirReply::Done)),
                DirOp::Rename(from, to) => {
                    fs::rename(directory.join(from), directory.join(to)).map(|()| DirReply::Done)
                }
                DirOp::Lookup(name) => inode(&directory.join(name)).map(DirReply::Inode),
                DirOp::List => Err(io::ErrorKind::Unsupported.into()),
            };
            match reply {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    Ok(DirReply::Refused(FsError::NotFound))
                }
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    Ok(DirReply::Refused(FsError::Exists))
                }
                reply => reply,
            }
        })
    }

    fn content(&mut self, done: u64) -> Result<bool> {
        // Each value is written once.
        let value = (done + 1) << 16 | self.number;
        let op = if self.random.below(2) == 0 { RegisterOp::Set(value) } else { RegisterOp::Get };
        self.record(&self.recordings.content, &op, |generation| {
            let path = self.directory.join(format!("content-{generation}"));
            match op {
                RegisterOp::Set(value) => {
                    let file = File::options().write(true).create(true).truncate(false).open(&path)?;
                    file.write_all_at(&value.to_le_bytes(), 0)?;
                    if self.is_killable {
                        file.sync_all()?;
                    }
                    syscall::close(file)?;
                    Ok(value)
                }
                RegisterOp::Get => match fs::read(&path) {
                    Ok(bytes) if bytes.is_empty() => Ok(0),
                    Ok(bytes) => bytes
                        .try_into()
                        .map(u64::from_le_bytes)
                        .map_err(|bytes| io::Error::other(format!("{bytes:?} was never written"))),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
                    Err(error) => Err(error),
                },
            }
        })
    }
}

fn create(path: &Path) -> io::Result<u64> {
    Ok(File::options().write(true).create_new(true).open(path)?.metadata()?.ino())
}

fn inode(path: &Path) -> io::Result<u64> {
    Ok(fs::symlink_metadata(path)?.ino())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_file_system_is_linearizable() {
        let scratch = tempfile::tempdir().unwrap();
        let mut shared = Shared::new(7);
        shared.join(scratch.path(), "shared", KernelLeases::Off).unwrap();
        shared.join_killable(scratch.path(), "shared", KernelLeases::Off).unwrap();
        shared.wait_for_operations(500).unwrap();
        assert!(shared.stop().unwrap() > 100);
    }

    #[test]
    fn incoherent_mounts_are_detected() {
        for leases in [KernelLeases::Off, KernelLeases::On] {
            let mounts = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let mut shared = Shared::new(7);
            mounts.iter().for_each(|mount| shared.join(mount.path(), "shared", leases).unwrap());
            shared.wait_for_operations(2000).unwrap();
            assert!(shared.stop().unwrap_err().to_string().contains("linearizable"));
        }
    }
}
