//! The repair work that is assigned to a server, and its limits.

use super::{Limits, is_small};

/// The small copies that one server may fetch or be the source of at a time, and likewise verify and remove. It handles
/// them in batches, so its rate is this number divided by the time until the leader has the results.
const SMALL_MAX: usize = 1024;

/// A kind of work. Each has its own limits, so that none waits for another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Work {
    Fetch,
    Verification,
    Removal,
}

/// A server's role in a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Task {
    pub(super) work: Work,
    bytes: u64,
    /// Whether the server does it in a batch with others.
    pub(super) is_batched: bool,
}

impl Task {
    /// Returns the task for a copy of this size. It is batched if `may_batch` and the copy is small. Copies without a
    /// row have no known size, but removing them costs the same at any size.
    pub(super) fn new(work: Work, bytes: u64, may_batch: bool) -> Self {
        let is_batched = may_batch && (is_small(bytes) || (work, bytes) == (Work::Removal, 0));
        Self { work, bytes: if work == Work::Fetch { bytes } else { 0 }, is_batched }
    }
}

/// The work assigned to a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Load {
    /// The tasks by kind of work: single ones, and batched ones.
    tasks: [[usize; 2]; 3],
    pub(super) fetch_bytes: u64,
}

impl Load {
    pub(super) fn add(&mut self, task: Task) {
        self.tasks[task.work as usize][usize::from(task.is_batched)] += 1;
        self.fetch_bytes = self.fetch_bytes.saturating_add(task.bytes);
    }

    pub(super) fn remove(&mut self, task: Task) {
        let count = &mut self.tasks[task.work as usize][usize::from(task.is_batched)];
        *count = count.saturating_sub(1);
        self.fetch_bytes = self.fetch_bytes.saturating_sub(task.bytes);
    }

    /// Whether the server can take another task. One fetch of each size is always allowed. The last fetch may pass the
    /// limit on bytes, or smaller and less urgent ones would take the room before it sufficed for a large one.
    pub(super) fn has_space(&self, task: Task, limits: &Limits) -> bool {
        let count = self.tasks[task.work as usize][usize::from(task.is_batched)];
        let single = match task.work {
            Work::Fetch => limits.fetches,
            Work::Verification => limits.verifications,
            Work::Removal => limits.removals,
        };
        let most = if task.is_batched { single.max(SMALL_MAX) } else { single };
        match task.work {
            Work::Fetch if count == 0 => true,
            Work::Fetch => count < most && self.fetch_bytes < limits.fetch_bytes,
            Work::Verification | Work::Removal => count < most,
        }
    }
}
