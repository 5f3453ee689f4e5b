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
        let deadline = clock.monotonic() + WAIT_MAX;
        let last = || self.0.lock().get(&inode).map(|(stage, at)| (*stage, deadline.min(*at + WAIT_MAX)));
        while let Some(seen @ (stage, until)) = last().filter(|(_, until)| clock.monotonic() < *until) {
            if let Stage::Answered { thread } = stage {
                await_return(thread, until, clock);
                if last() == Some(seen) {
                    return;
                }
            }
            waits::begin();
            clock.sleep(PAUSE);
        }
    }
}

/// Waits until a thread has applied the reply that it got.
pub(super) fn await_return(thread: u32, until: Duration, clock: &dyn Clock) {
    // The reply has woken the thread, and it sleeps uninterruptibly for the lock of a page.
    watch(thread, until, clock, |state| matches!(state, 'R' | 'D'));
}

/// Waits until a thread sleeps, or has left the kernel.
pub(super) fn await_sleep(thread: u32, clock: &dyn Clock) {
    watch(thread, clock.monotonic() + WAIT_MAX, clock, |state| state == 'R');
}

/// Whether a thread is certainly waiting for a page, and so not for the reply to a synchronous request.
pub(super) fn waits_for_page(thread: u32, clock: &dyn Clock) -> bool {
    await_sleep(thread, clock);
    let function = procfs::read(thread, "wchan");
    PAGE_WAITS.iter().any(|name| function.starts_with(name))
}

/// Waits while a thread's state `is_busy`, unless it runs for long enough to have left the kernel.
fn watch(thread: u32, until: Duration, clock: &dyn Clock, is_busy: fn(char) -> bool) {
    let mut first_cpu_ns = None;
    while clock.monotonic() < until && procfs::state(thread).is_some_and(is_busy) {
        let Some(cpu_ns) = cpu_ns(thread) else { return };
        if cpu_ns >= *first_cpu_ns.get_or_insert(cpu_ns) + ENOUGH_CPU_NS {
            return;
        }
        waits::begin();
        clock.sleep(PAUSE);
    }
}

fn cpu_ns(thread: u32) -> Option<u64> {
    procfs::read(thread, "schedstat").split(' ').next()?.parse().ok()
}
