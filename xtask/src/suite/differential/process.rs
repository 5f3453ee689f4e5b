//! The processes of a test program on one file system.
//!
//! Each is a thread with its own descriptor table, working directory, umask and credentials. The kernel takes the
//! descriptor table for the owner of POSIX locks, so these threads conflict as processes do.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use anyhow::{Context as _, Result};
use rustix::fs::{Gid, Mode, Uid};
use rustix::io::Errno;
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use super::execute::Executor;
use super::facts::Facts;
use super::observe::Memory;
use super::program::{OBSERVER, ROOT, SHARED_GROUP, Step};
use super::syscall::unshare_working_directory;
use crate::suite::syscall::spawn_with_own_descriptors;
use crate::wait;

/// The processes that work in one directory. Dropping them closes their files.
pub(super) struct Processes(Vec<Process>);

impl Processes {
    pub(super) fn start(directory: &Path, memory: &Arc<Mutex<Memory>>) -> Processes {
        Processes((0..=OBSERVER).map(|_| Process::start(directory.to_owned(), Arc::clone(memory))).collect())
    }

    pub(super) fn execute(&self, step: Step) -> Result<Facts> {
        let process = &self.0[step.process];
        process.steps.send(step).context("a test process has ended")?;
        process.replies.recv().context("a test process has ended")?.context("set up a test process")
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for Process { steps, thread, .. } in self.0.drain(..) {
            drop(steps);
            thread.join().ok();
        }
    }
}

struct Process {
    steps: SyncSender<Step>,
    replies: Receiver<Result<Facts, Errno>>,
    thread: JoinHandle<std::io::Result<()>>,
}

impl Process {
    fn start(directory: PathBuf, memory: Arc<Mutex<Memory>>) -> Process {
        let ((steps, requests), (results, replies)) = (sync_channel::<Step>(1), sync_channel(1));
        let thread = spawn_with_own_descriptors(move || {
            let entered = enter(&directory);
            let (mut executor, mut user) = (Executor::default(), ROOT);
            for step in requests {
                let ready =
                    entered.and_then(|()| if step.user == user { Ok(()) } else { become_user(step.user) });
                user = step.user;
                if results
                    .send(ready.map(|()| executor.execute(step.call, &mut wait::lock(&memory))))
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
fn become_user(user: u32) -> Result<(), Errno> {
    set_thread_res_uid(None, Uid::ROOT, None)?;
    let shared = [Gid::from_raw(SHARED_GROUP)];
    set_thread_groups(if user % 2 == 1 { &shared } else { &[] })?;
    set_thread_res_gid(None, Gid::from_raw(user), None)?;
    set_thread_res_uid(None, Uid::from_raw(user), None)
}
