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
const WAIT_MAX: Duration = Duration::from_millis(200);
const PAUSE: Duration = Duration::from_micros(200);
/// A thread that has run for this long has left the kernel.
const ENOUGH_CPU_NS: u64 = 1_000_000;
const TRACKED_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Answering,
    Answered { thread: u32 },
}

/// The last such reply of each file that had one recently, with its time.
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
        let (until, mut first_cpu_ns) = (clock.monotonic() + WAIT_MAX, None);
        let last = || self.0.lock().get(&inode).copied();
        while let Some((stage, _)) = last().filter(|(_, at)| clock.monotonic() < until.min(*at + WAIT_MAX)) {
            if let Stage::Answered { thread } = stage {
                // The reply has woken the thread, and it sleeps uninterruptibly for the lock of a page.
                let (Some('R' | 'D'), Some(cpu_ns)) = (procfs::state(thread), cpu_ns(thread)) else { return };
                if cpu_ns >= *first_cpu_ns.get_or_insert(cpu_ns) + ENOUGH_CPU_NS {
                    return;
                }
            }
            waits::begin();
            clock.sleep(PAUSE);
        }
    }
}

fn cpu_ns(thread: u32) -> Option<u64> {
    procfs::read(thread, "schedstat").split(' ').next()?.parse().ok()
}
