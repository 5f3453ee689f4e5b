//! Objects that several mounts use concurrently while masters or mounts fail: names, a directory and a small file's
//! content. All observations must be linearizable (Herlihy and Wing, 1990).
//!
//! During a change, one mount may show it before another. Each read is therefore checked on its own against all
//! changes. So is each failed change, because the kernel does a lookup before it requests a change.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use mooseng_history::{DirAnswer, DirOp, Directory, History, Name, NameOp, Object, Register, RegisterOp};
use mooseng_types::FsError;

use super::syscall;
use crate::random::Random;
use crate::wait;

/// Threads per mount that is not killed.
const THREADS: u64 = 2;
/// The errors that a program gets when its mount was killed.
const GONE: [i32; 2] = [libc::ENOTCONN, libc::ECONNABORTED];
/// The pause between a thread's operations, which leaves time for the other load.
const PAUSE: Duration = Duration::from_millis(1);
/// Longer than a client's retry limit.
const END_LIMIT: Duration = Duration::from_secs(90);
const NAMES: [&str; 3] = ["a", "b", "c"];

/// The history of each kind of object.
#[derive(Debug, Default)]
struct Seen {
    name: Mutex<History<Name>>,
    directory: Mutex<History<Directory>>,
    content: Mutex<History<Register>>,
}

/// The running threads.
pub(super) struct Shared {
    stop: Arc<AtomicBool>,
    seen: Arc<Seen>,
    begun: Instant,
    random: Random,
    threads: Vec<JoinHandle<Result<u64>>>,
}

impl Shared {
    /// Creates the load without any threads.
    pub(super) fn new(seed: u64) -> Shared {
        let (stop, seen) = (Arc::new(AtomicBool::new(false)), Arc::new(Seen::default()));
        Shared { stop, seen, begun: Instant::now(), random: Random::seeded(seed), threads: Vec::new() }
    }

    /// Starts threads on `place` through a mount that is not killed.
    pub(super) fn join(&mut self, mount: &Path, place: &str) -> Result<()> {
        (0..THREADS).try_for_each(|_| self.start(mount, place, false))
    }

    /// Starts one thread through a mount that may be killed. It relies only on synced changes; a second thread would
    /// see changes that may be lost.
    pub(super) fn join_mortal(&mut self, mount: &Path, place: &str) -> Result<()> {
        self.start(mount, place, true)
    }

    fn start(&mut self, mount: &Path, place: &str, is_mortal: bool) -> Result<()> {
        let place = mount.join(place);
        fs::create_dir_all(&place).with_context(|| format!("make {}", place.display()))?;
        let number = self.threads.len() as u64;
        let (seen, begun, random) = (Arc::clone(&self.seen), self.begun, Random::seeded(self.random.next()));
        let mut player = Player { place, seen, begun, random, number, is_mortal };
        let stop = Arc::clone(&self.stop);
        self.threads.push(std::thread::spawn(move || player.play(&stop)));
        Ok(())
    }

    /// Waits for operations in progress, checks all histories, and returns the number of operations.
    pub(super) fn stop(mut self) -> Result<u64> {
        self.stop.store(true, Ordering::SeqCst);
        wait::until(END_LIMIT, "the last operations on what all share", || {
            Ok(self.threads.iter().all(JoinHandle::is_finished))
        })?;
        let mut operations = 0;
        for thread in std::mem::take(&mut self.threads) {
            operations += thread.join().map_err(|_| anyhow!("a thread panicked"))??;
        }
        let problems =
            [problems(&self.seen.name), problems(&self.seen.directory), problems(&self.seen.content)];
        let first = problems.concat().into_iter().next();
        first.map_or(Ok(operations), |problem| Err(anyhow!("{problem}")))
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}

fn problems<O: Object>(history: &Mutex<History<O>>) -> Vec<String> {
    history.lock().unwrap_or_else(PoisonError::into_inner).problems()
}

/// One thread.
struct Player {
    place: PathBuf,
    seen: Arc<Seen>,
    begun: Instant,
    random: Random,
    number: u64,
    /// Its mount may be killed, which ends it.
    is_mortal: bool,
}

impl Player {
    fn play(&mut self, stop: &AtomicBool) -> Result<u64> {
        let mut done = 0;
        while !stop.load(Ordering::SeqCst) {
            let lives = match self.random.below(3) {
                0 => self.name()?,
                1 => self.directory()?,
                _ => self.content(done)?,
            };
            if !lives {
                break;
            }
            done += 1;
            wait::let_run(PAUSE)?;
        }
        Ok(done)
    }

    /// Runs an operation on the current object and records the result. Returns `false` if the mount was killed, leaving
    /// the outcome unknown.
    fn note<O: Object>(
        &self,
        history: &Mutex<History<O>>,
        op: &O::Op,
        operate: impl FnOnce(usize) -> io::Result<O::Answer>,
    ) -> Result<bool> {
        let enter = || history.lock().unwrap_or_else(PoisonError::into_inner);
        let (generation, ticket) = {
            let mut history = enter();
            let generation = history.generation();
            (generation, history.begin(generation, self.begun.elapsed(), op.clone()))
        };
        let answer = match operate(generation) {
            Err(error) if self.is_mortal && error.raw_os_error().is_some_and(|code| GONE.contains(&code)) => {
                return Ok(false);
            }
            answer => answer.with_context(|| format!("{op:?} in {}", self.place.display()))?,
        };
        let is_look = O::only_looks(op) || O::is_refusal(&answer);
        enter().end(ticket, self.begun.elapsed(), answer, is_look);
        Ok(true)
    }

    /// Syncs a namespace change before it is relied on, if the mount may be killed.
    fn settle<T>(&self, directory: &Path, changed: T) -> io::Result<T> {
        if self.is_mortal {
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
        self.note(&self.seen.name, &op, |generation| {
            let path = self.place.join(format!("name-{generation}"));
            let (seen, refusal) = match op {
                NameOp::Create => {
                    let made = create(&path).and_then(|inode| self.settle(&self.place, inode));
                    (made, io::ErrorKind::AlreadyExists)
                }
                NameOp::Unlink => {
                    let gone = fs::remove_file(&path).and_then(|()| self.settle(&self.place, 0));
                    (gone, io::ErrorKind::NotFound)
                }
                NameOp::Lookup => (inode(&path), io::ErrorKind::NotFound),
            };
            match seen {
                Err(error) if error.kind() == refusal => Ok(None),
                seen => seen.map(Some),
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
        self.note(&self.seen.directory, &op, |generation| {
            let place = self.place.join(format!("directory-{generation}"));
            match fs::create_dir(&place) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
            let answer = match op {
                DirOp::Create(name) => {
                    create(&place.join(name)).and_then(|inode| self.settle(&place, DirAnswer::Inode(inode)))
                }
                DirOp::Unlink(name) => {
                    fs::remove_file(place.join(name)).and_then(|()| self.settle(&place, DirAnswer::Done))
                }
                DirOp::Rename(from, to) => {
                    fs::rename(place.join(from), place.join(to)).map(|()| DirAnswer::Done)
                }
                DirOp::Lookup(name) => inode(&place.join(name)).map(DirAnswer::Inode),
                DirOp::List => Err(io::ErrorKind::Unsupported.into()),
            };
            match answer {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    Ok(DirAnswer::Refused(FsError::NotFound))
                }
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    Ok(DirAnswer::Refused(FsError::Exists))
                }
                answer => answer,
            }
        })
    }

    fn content(&mut self, done: u64) -> Result<bool> {
        // Each value is written once.
        let value = (done + 1) << 16 | self.number;
        let op = if self.random.below(2) == 0 { RegisterOp::Set(value) } else { RegisterOp::Get };
        self.note(&self.seen.content, &op, |generation| {
            let path = self.place.join(format!("content-{generation}"));
            match op {
                RegisterOp::Set(value) => {
                    let file = File::options().write(true).create(true).truncate(false).open(&path)?;
                    file.write_all_at(&value.to_le_bytes(), 0)?;
                    if self.is_mortal {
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
                        .map_err(|bytes| io::Error::other(format!("nobody has written {bytes:?}"))),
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
    fn what_programs_see_of_an_ordinary_file_system_fits_one_order() {
        let scratch = tempfile::tempdir().unwrap();
        let mut shared = Shared::new(7);
        shared.join(scratch.path(), "shared").unwrap();
        shared.join_mortal(scratch.path(), "shared").unwrap();
        wait::let_run(Duration::from_secs(1)).unwrap();
        assert!(shared.stop().unwrap() > 100);
    }

    #[test]
    fn mounts_that_do_not_show_what_others_have_changed_are_found() {
        let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut shared = Shared::new(7);
        [one, other].iter().for_each(|mount| shared.join(mount.path(), "shared").unwrap());
        wait::let_run(Duration::from_secs(1)).unwrap();
        assert!(shared.stop().is_err());
    }
}
