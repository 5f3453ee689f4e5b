//! The contents of closed files in the shared queue, and the steps that its threads take.

use std::sync::{Arc, Weak};
use std::time::Duration;

use mooseng_types::{Attributes, InodeId};

use super::SharedOpQueue;
use crate::Result;
use crate::common::interrupt;
use crate::pure::cache::RequestStamp;
use crate::pure::file::SmallOutcome;
use crate::pure::writeback::{Goal, OpQueue, Step};
use crate::runtime::held_slot::SmallFile;

/// The owner of the files whose contents are in the queue. Its methods are called without any lock, and do not wait for
/// servers.
pub(crate) trait ContentHost: Send + Sync {
    /// Starts [`Step::Store`].
    fn store(self: Arc<Self>, inodes: Vec<InodeId>);
    /// Starts [`Step::FallBack`].
    fn fall_back(self: Arc<Self>, inodes: Vec<InodeId>);
    /// Updates a content just before it is sent. Returns `false` if it is fenced.
    fn refresh(&self, file: &mut SmallFile) -> bool;
    /// Applies the outcome of a content to its file, and reports to the queue what remains.
    fn end(&self, file: SmallFile, outcome: SmallOutcome<Attributes>, begun: RequestStamp);
}

impl SharedOpQueue {
    /// Connects the queue to the owner of the files. A content waits at most `delay` to be batched.
    pub(crate) fn set_host(&self, host: Weak<dyn ContentHost>, delay: Duration) {
        self.host.get_or_init(|| (host, delay));
    }

    /// Returns the owner of the files, while it exists.
    pub(crate) fn host(&self) -> Option<Arc<dyn ContentHost>> {
        let (host, _) = self.host.get()?;
        host.upgrade()
    }

    /// Starts to accept contents, because the cluster's format version permits it.
    pub(crate) fn order_contents(&self) {
        if let Some((_, delay)) = self.host.get() {
            self.state.lock().changes.order_contents(*delay);
        }
    }

    /// Answers a question about the queue.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&OpQueue<super::Ack>) -> R) -> R {
        read(&self.state.lock().changes)
    }

    /// Reports progress of contents, and wakes all who wait for it.
    pub(crate) fn report(&self, report: impl FnOnce(&mut OpQueue<super::Ack>, Duration)) {
        report(&mut self.state.lock().changes, self.meta_cache.now());
        self.notify_progress();
    }

    /// Queues the content of a closed file if `hold` agrees, and returns whether it did. The argument of `hold` says
    /// whether the content is queued already.
    pub(crate) fn closed(&self, inode: InodeId, bytes: u64, hold: impl FnOnce(bool) -> bool) -> bool {
        let mut state = self.state.lock();
        let is_held = !state.closed && hold(state.changes.is_queued(inode));
        if is_held {
            let is_due_sooner = state.changes.closed(inode, bytes, self.meta_cache.now());
            if is_due_sooner {
                self.due.notify_all();
            }
        }
        is_held
    }

    /// As [`OpQueue::take_due_contents`].
    pub(crate) fn take_due_contents(&self) -> Vec<InodeId> {
        self.state.lock().changes.take_due_contents(self.meta_cache.now())
    }

    /// Makes the selected contents due at once.
    pub(crate) fn expedite(&self, which: impl Fn(InodeId) -> bool) {
        if self.state.lock().changes.expedite(which) {
            self.due.notify_all();
        }
    }

    /// Takes over contents that need only the masters.
    pub(crate) fn stored(&self, files: Vec<SmallFile>) {
        if files.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        let now = self.meta_cache.now();
        for file in files {
            state.changes.stored(file.inode, file.logged_bytes(), now);
            state.ready.insert(file.inode, file);
        }
        drop(state);
        self.notify_progress();
    }

    /// Takes a content of the batch in flight.
    pub(crate) fn take_ready(&self, inode: InodeId) -> Option<SmallFile> {
        self.state.lock().ready.remove(&inode)
    }

    /// Puts back the contents of the batch in flight that the masters have not applied.
    pub(crate) fn put_back(&self, files: impl Iterator<Item = SmallFile>) {
        self.state.lock().ready.extend(files.map(|file| (file.inode, file)));
    }

    /// As [`OpQueue::amended`].
    pub(crate) fn amended(&self, attr: Attributes) -> Attributes {
        self.read(|queue| queue.amend(attr))
    }

    /// As [`OpQueue::stop_awaiting_blocked`].
    pub(crate) fn acknowledge_despite_blocks(&self) -> bool {
        let is_slow = self.state.lock().changes.stop_awaiting_blocked(self.meta_cache.now());
        if is_slow {
            self.notify_progress();
        }
        is_slow
    }

    /// Waits for a step towards `goal` that the caller has to take, or [`Step::Done`]. Also returns when it began.
    pub(crate) fn next_step(
        &self,
        goal: Goal,
        check_wait: impl Fn() -> Result<()>,
    ) -> Result<(Step, RequestStamp)> {
        let mut state = self.state.lock();
        loop {
            let now = self.meta_cache.stamp();
            let until = match state.changes.step(goal, now.at) {
                Step::Wait(until) => until.unwrap_or(Duration::MAX),
                step => return Ok((step, now)),
            };
            check_wait()?;
            let wait = until.saturating_sub(now.at).min(interrupt::POLL_INTERVAL);
            self.batch_done.wait_for(&mut state, wait);
        }
    }
}
