//! Watches a program's write call that the kernel may continue in another request (docs/design/fuse.md).

use std::time::Duration;

use mooseng_env::procfs;

/// The longest pause within a call that other clients wait for. It is shorter than the life of an idle write lease.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// The same if the call's end cannot be seen, so that each such wait runs out.
const UNSEEN_PAUSE_MAX: Duration = Duration::from_millis(200);

/// A write call in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteCall {
    thread: u32,
    /// `None` if the thread cannot be inspected.
    earlier_calls: Option<u64>,
}

impl WriteCall {
    /// Returns the call for whose request this thread waits.
    pub(crate) fn of(thread: u32) -> Self {
        Self { thread, earlier_calls: finished_calls(thread) }
    }

    pub(crate) fn has_ended(self) -> bool {
        self.earlier_calls.is_some() && finished_calls(self.thread) != self.earlier_calls
    }

    /// Returns how long after a reply the call's next request may arrive.
    pub(crate) fn pause_max(self) -> Duration {
        if self.earlier_calls.is_some() { PAUSE_MAX } else { UNSEEN_PAUSE_MAX }
    }
}

/// Linux counts a write call as it returns.
fn finished_calls(thread: u32) -> Option<u64> {
    procfs::number(&procfs::read(thread, "io"), "syscw:")
}
