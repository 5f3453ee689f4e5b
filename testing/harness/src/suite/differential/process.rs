//! The processes of a test program on one file system.
//!
//! For the kernel, each is a thread with its own descriptor table, working directory, umask and credentials. It takes
//! the descriptor table for the owner of POSIX locks, so these threads conflict as processes do.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use rustix::fs::{Gid, Mode, Uid};
use rustix::io::Errno;
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use super::execute::Executor;
use super::facts::Facts;
use super::kernel::Kernel;
use super::library::Library;
use super::observe::Memory;
use super::program::{OBSERVER, ROOT, Step, groups_of};
use super::syscall::unshare_working_directory;
use crate::suite::script::Script;
use crate::suite::syscall::spawn_with_own_descriptors;

/// The processes that work in one directory. Dropping them closes their files.
pub(super) enum Processes<'a> {
    Threads(Vec<Process>),
    /// Views of one connection.
    Library(RefCell<Vec<(Library<'a>, Executor<Library<'a>>)>>, Arc<Mutex<Memory>>),
}

impl<'a> Processes<'a> {
    pub(super) fn start(directory: &Path, memory: &Arc<Mutex<Memory>>) -> Self {
        Self::Threads(
            (0..=OBSERVER).map(|_| Process::start(directory.to_owned(), Arc::clone(memory))).collect(),
        )
    }

    /// Starts processes that work in the root of the script's view.
    pub(super) fn in_library(script: &'a Script, memory: &Arc<Mutex<Memory>>) -> Self {
        memory.lock().lacks_handles = true;
        let processes = (0..=OBSERVER).map(|_| (Library::new(script), Executor::new()));
        Self::Library(RefCell::new(processes.collect()), Arc::clone(memory))
    }

    pub(super) fn execute(&self, step: Step) -> Result<Facts> {
        match self {
            Self::Threads(threads) => {
                let process = &threads[step.process];
                process.steps.send(step).context("a test process has ended")?;
                process.replies.recv().context("a test process has ended")?.context("set up a test process")
            }
            Self::Library(processes, memory) => {
                let (library, executor) = &mut processes.borrow_mut()[step.process];
                library.become_user(step.user)?;
                Ok(executor.execute(library, step.call, &mut memory.lock()))
            }
        }
    }
}

impl Drop for Processes<'_> {
    fn drop(&mut self) {
        let Self::Threads(threads) = self else { return };
        for Process { steps, thread, .. } in threads.drain(..) {
            drop(steps);
            thread.join().ok();
        }
    }
}

pub(super) struct Process {
    steps: SyncSender<Step>,
    replies: Receiver<Result<Facts, Errno>>,
    thread: JoinHandle<std::io::Result<()>>,
}

impl Process {
    fn start(directory: PathBuf, memory: Arc<Mutex<Memory>>) -> Process {
        let ((steps, requests), (results, replies)) = (sync_channel::<Step>(1), sync_channel(1));
        let thread = spawn_with_own_descriptors(move || {
            let entered = enter(&directory);
            let (mut executor, mut user) = (Executor::new(), ROOT);
            for step in requests {
                let ready =
                    entered.and_then(|()| if step.user == user { Ok(()) } else { become_user(step.user) });
                user = step.user;
                if results
                    .send(ready.map(|()| executor.execute(&Kernel, step.call, &mut memory.lock())))
                    .is_err()
                {
                    break;
                }
            }
        });
        Process { steps, replies, thread }
    }
}

fn enter(directory: &Path) -> Result<(), Errno> {
    unshare_working_directory()?;
    rustix::process::umask(Mode::empty());
    rustix::process::chdir(directory)
}

/// Changes the effective ids of this thread. Its real user stays root, which lets it change them again.
pub(in crate::suite) fn become_user(user: u32) -> Result<(), Errno> {
    set_thread_res_uid(None, Uid::ROOT, None)?;
    set_thread_groups(&groups_of(user).iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
    set_thread_res_gid(None, Gid::from_raw(user), None)?;
    set_thread_res_uid(None, Uid::from_raw(user), None)
}
