//! The repair work that is assigned to a server, and its limits.

use std::time::Duration;

use super::window::{Handling, SMALL_MAX, TransferWindow};
use super::{Limits, is_small};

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
    pub(super) handling: Handling,
}

impl Task {
    /// Returns the task for a copy of this size. It is batched if `may_batch` and the copy is small. Copies without a
    /// row have no known size, but removing them costs the same at any size.
    pub(super) fn new(work: Work, bytes: u64, may_batch: bool) -> Self {
        let is_batched = may_batch && (is_small(bytes) || (work, bytes) == (Work::Removal, 0));
        let handling = if is_batched { Handling::Batched } else { Handling::Single };
        Self { work, bytes, handling }
    }

    /// Returns its size, if it is handled in a batch.
    pub(super) fn batched_bytes(self) -> Option<u32> {
        match self.handling {
            Handling::Batched => u32::try_from(self.bytes).ok(),
            Handling::Single => None,
        }
    }
}

/// The work assigned to a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Load {
    pub(super) transfers: TransferWindow,
    /// The numbers of verifications and removals, each indexed by `Handling`.
    verifications: [usize; 2],
    removals: [usize; 2],
    disks: usize,
}

impl Load {
    pub(super) fn set_disks(&mut self, disks: usize) {
        self.disks = disks;
        self.transfers.set_disks(disks);
    }

    pub(super) fn add(&mut self, task: Task) {
        match task.work {
            Work::Fetch => self.transfers.begin(task.handling, task.bytes),
            Work::Verification => self.verifications[task.handling as usize] += 1,
            Work::Removal => self.removals[task.handling as usize] += 1,
        }
    }

    pub(super) fn remove(&mut self, task: Task) {
        let count = match task.work {
            Work::Fetch => return self.transfers.end(task.handling, task.bytes),
            Work::Verification => &mut self.verifications[task.handling as usize],
            Work::Removal => &mut self.removals[task.handling as usize],
        };
        *count = count.saturating_sub(1);
    }

    /// Adapts the limits to a task that has succeeded, or has reached its timeout, after `time`.
    pub(super) fn adapt(&mut self, task: Task, time: Duration, limits: &Limits) {
        if task.work == Work::Fetch {
            self.transfers.adapt(task.handling, task.bytes, time, limits);
        }
    }

    /// Whether the server can take another task.
    pub(super) fn has_space(&self, task: Task, limits: &Limits) -> bool {
        let (counts, single_max) = match task.work {
            Work::Fetch => return self.transfers.has_space(task.handling, limits),
            // Each disk verifies its own copies, and no link is involved.
            Work::Verification => {
                (self.verifications, limits.verifications.saturating_mul(self.disks.max(1)))
            }
            Work::Removal => (self.removals, limits.removals),
        };
        let most = match task.handling {
            Handling::Single => single_max,
            Handling::Batched => single_max.max(SMALL_MAX),
        };
        counts[task.handling as usize] < most
    }
}
