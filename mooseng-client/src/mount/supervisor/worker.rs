//! A worker process, as its supervisor sees it.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use mooseng_env::procfs;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};

use crate::mount::channel::{Channel, Message};

/// A thread that sleeps in the kernel this long after a stop signal waits for a program.
const BLOCKED_AFTER: Duration = Duration::from_millis(50);
/// How long all threads may take to stop.
const STOP_MAX: Duration = Duration::from_millis(500);

/// An executable that stays usable when its file is replaced.
pub(in crate::mount) struct Program(pub(in crate::mount) OwnedFd);

impl Program {
    /// Returns the one that this process runs.
    pub(in crate::mount) fn own() -> io::Result<Self> {
        File::options()
            .read(true)
            .custom_flags(libc::O_PATH)
            .open("/proc/self/exe")
            .map(|file| Self(file.into()))
    }

    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

/// Whether `/proc` shows the process ids of this namespace.
pub(in crate::mount) fn has_own_proc() -> bool {
    fs::read_link("/proc/self").is_ok_and(|id| id == Path::new(&std::process::id().to_string()))
}

/// Returns a child's id in `/proc`, which may belong to an outer pid namespace.
fn id_in_proc(child: &Child) -> Option<u32> {
    if has_own_proc() {
        return Some(child.id());
    }
    let handle = pidfd_open(Pid::from_child(child), PidfdFlags::empty()).ok()?;
    procfs::number(&fs::read_to_string(format!("/proc/self/fdinfo/{}", handle.as_raw_fd())).ok()?, "Pid:")
}

pub(super) struct Worker {
    child: Child,
    id_in_proc: Option<u32>,
    pub(super) channel: Channel,
    /// It has closed the channel, so it is about to end.
    pub(super) is_silent: bool,
}

impl Worker {
    pub(super) fn spawn(program: &Path, arguments: &[OsString]) -> io::Result<Self> {
        let (channel, other) = Channel::pair()?;
        let mut command = Command::new(program);
        command.arg0("mooseng-mount").arg(format!("--worker={}", other.as_raw_fd())).args(arguments);
        let child = command.env_remove("NOTIFY_SOCKET").spawn()?;
        Ok(Self { id_in_proc: id_in_proc(&child), child, channel, is_silent: false })
    }

    pub(super) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(super) fn signal(&mut self, signal: Signal) {
        // The id of a process that has been waited for may be another's.
        if self.status().is_none() {
            kill_process(Pid::from_child(&self.child), signal).ok();
        }
    }

    /// Returns a message that has arrived.
    pub(super) fn receive(&mut self) -> Option<(Message, Vec<OwnedFd>)> {
        let poll_now = || poll(&mut [PollFd::new(&self.channel, PollFlags::IN)], Some(&Timespec::default()));
        let is_ready = rustix::io::retry_on_intr(poll_now).is_ok_and(|ready| ready > 0);
        if !is_ready {
            return None;
        }
        let received = self.channel.receive();
        self.is_silent = received.is_none();
        received
    }

    pub(super) fn status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Whether it runs no code any more.
    ///
    /// A thread that invalidates a name or a page may wait in the kernel for a program, which waits for the successor.
    /// Until then a killed process has no exit status, and its descriptors stay open.
    pub(super) fn has_ended(&mut self) -> bool {
        // In `/proc`, `Z` is a zombie, `R` a running thread, and `S` one in a sleep that a signal ends.
        self.status().is_some()
            || self.id_in_proc.and_then(procfs::state) == Some('Z')
                && self.are_all_threads(|state| !matches!(state, 'R' | 'S'))
    }

    /// Kills a worker that began to stop itself `waited` ago, once all its threads have stopped: until then one may
    /// still be reading a request. After `STOP_MAX` it is killed in any case.
    pub(super) fn kill_if_stopped(&mut self, waited: Duration) {
        // In `/proc`, `T` is a stopped thread, and `D` one in an uninterruptible sleep.
        let is_stopped = |state| state == 'T' || state == 'D' && waited >= BLOCKED_AFTER;
        if waited >= STOP_MAX || self.are_all_threads(is_stopped) {
            self.signal(Signal::KILL);
        }
    }

    fn are_all_threads(&self, in_state: impl Fn(char) -> bool) -> bool {
        self.id_in_proc.is_some_and(|id| procfs::threads(id).filter_map(procfs::state).all(in_state))
    }
}
