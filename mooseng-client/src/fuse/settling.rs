//! Waits until the kernel has applied a reply that sets a file's length: that to a `SETATTR`, or a short read
//! (docs/design/reading.md).
//!
//! The kernel does not report when it is done, so the caller's thread is watched.

use std::collections::HashMap;
use std::time::Duration;

use mooseng_env::{Clock, procfs, waits};
use mooseng_types::InodeId;
use parking_lot::Mutex;

/// The longest wait for a thread that does not get to run.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(200);
pub(super) const PAUSE: Duration = Duration::from_micros(200);
/// A thread that has run for this long has left the kernel.
const ENOUGH_CPU_NS: u64 = 1_000_000;
/// The kernel's functions that wait for the lock of a page, from Linux 5.16 and before.
const PAGE_WAITS: [&str; 2] = ["folio_wait_bit", "wait_on_page_bit"];
/// Parts of the names of those that wait for a reply of the mount.
const REPLY_WAITS: [&str; 2] = ["request_wait", "fuse"];
const TRACKED_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Answering,
    Answered { thread: u32 },
}

/// The last reply to a `SETATTR` of each file that had one recently, with its time.
#[derive(Debug, Default)]
pub(super) struct Settling(Mutex<HashMap<InodeId, (Stage, Duration)>>);

impl Settling {
    /// Runs `answer`, which must choose the length and send the reply.
    pub(super) fn answer(&self, inode: InodeId, thread: u32, clock: &dyn Clock, answer: impl FnOnce()) {
        self.note(inode, Stage::Answering, clock.monotonic());
        answer();
        self.note(inode, Stage::Answered { thread }, clock.monotonic());
    }

    fn note(&self, inode: InodeId, stage: Stage, now: Duration) {
        let mut files = self.0.lock();
        if files.len() >= TRACKED_MAX {
            files.retain(|_, (stage, at)| *stage == Stage::Answering && now < *at + WAIT_MAX);
        }
        files.insert(inode, (stage, now));
    }

    /// Waits until the kernel has applied the file's last reply.
    pub(super) fn wait(&self, inode: InodeId, clock: &dyn Clock) {
        let (last, mut deadline) = (|| self.0.lock().get(&inode).copied(), None);
        while let Some(reply @ (stage, at)) = last() {
            let now = clock.monotonic();
            if now >= *deadline.get_or_insert(now + WAIT_MAX) {
                return;
            }
            match stage {
                _ if now >= at + WAIT_MAX => {}
                Stage::Answered { thread } => await_return(thread, at + WAIT_MAX, clock),
                Stage::Answering => {
                    waits::begin();
                    clock.sleep(PAUSE);
                    continue;
                }
            }
            let mut files = self.0.lock();
            if files.get(&inode) == Some(&reply) {
                files.remove(&inode);
            }
        }
    }
}

/// Waits until a thread has applied the reply that it got.
pub(super) fn await_return(thread: u32, until: Duration, clock: &dyn Clock) {
    // The reply has woken the thread, and it sleeps uninterruptibly for the lock of a page.
    watch(thread, until, clock, |state| matches!(state, 'R' | 'D'));
}

/// Returns the kernel's id of this thread.
pub(super) fn own_thread() -> u32 {
    rustix::thread::gettid().as_raw_pid().cast_unsigned()
}

/// Waits until a thread sleeps, and returns its processor time, which changes if it runs again. Returns `None` if it keeps
/// running, or cannot be seen.
pub(super) fn await_sleep(thread: u32, until: Duration, clock: &dyn Clock) -> Option<u64> {
    watch(thread, until, clock, |state| state == 'R')
        .filter(|state| *state != 'R')
        .and_then(|_| cpu_ns(thread))
}

/// What a program's thread is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    /// It waits for a page, and so not for the reply to a synchronous request.
    AwaitsPage,
    /// It may be in a call on the mount.
    Unknown,
    /// It has left the mount, or cannot be seen.
    Elsewhere,
}

/// Waits until a thread sleeps or has left the kernel, and returns what it does then.
pub(super) fn await_activity(thread: u32, clock: &dyn Clock) -> Activity {
    let until = clock.monotonic() + WAIT_MAX;
    let state = watch(thread, until, clock, |state| state == 'R');
    // The kernel gives "0" for a running thread, and to a process that may not inspect it.
    let function = procfs::read(thread, "wchan");
    let is_in = |names: &[&str]| names.iter().any(|name| function.contains(name));
    match state {
        None => Activity::Elsewhere,
        Some(_) if is_in(&PAGE_WAITS) => Activity::AwaitsPage,
        Some('R' | 'D') => Activity::Unknown,
        Some(_) if function == "0" || is_in(&REPLY_WAITS) => Activity::Unknown,
        Some(_) => Activity::Elsewhere,
    }
}

/// Waits while a thread's state `is_busy`, and returns the last state. Returns `None` if the thread has run for long
/// enough to have left the kernel, or cannot be seen.
fn watch(thread: u32, until: Duration, clock: &dyn Clock, is_busy: fn(char) -> bool) -> Option<char> {
    let mut first_cpu_ns = None;
    loop {
        let state = procfs::state(thread)?;
        if !is_busy(state) || clock.monotonic() >= until {
            return Some(state);
        }
        let cpu_ns = cpu_ns(thread)?;
        if cpu_ns >= *first_cpu_ns.get_or_insert(cpu_ns) + ENOUGH_CPU_NS {
            return None;
        }
        waits::begin();
        clock.sleep(PAUSE);
    }
}

fn cpu_ns(thread: u32) -> Option<u64> {
    procfs::read(thread, "schedstat").split(' ').next()?.parse().ok()
}
