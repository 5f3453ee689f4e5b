//! A thread pool that runs closures from a bounded queue. Single jobs run first and in order; the [lanes](Lanes) of bulk
//! transfers share the remaining threads.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use mooseng_types::{ChunkIndex, InodeId};

use super::failure::Failure;
use super::thread_pool::{JobQueue, QueueGuard, ThreadPool};
use crate::common::interrupt;
use crate::pure::lanes::Lanes;

type Job = Box<dyn FnOnce() + Send>;

/// A series of bulk transfers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// Sends a file's full pieces.
    Stream(InodeId),
    /// Helps a flush of a file.
    Flush(InodeId),
    /// Reads ahead in a chunk.
    Fetch(InodeId, Option<ChunkIndex>),
}

/// The pool. Dropping or closing it ends its threads once the queue is empty.
#[derive(Debug)]
pub(crate) struct Workers {
    pool: ThreadPool<Jobs>,
    queued_max: usize,
}

#[derive(Default)]
struct Jobs {
    single: VecDeque<Job>,
    lanes: Lanes<Lane, Job>,
}

impl JobQueue for Jobs {
    type Job = (Option<Lane>, Job);

    const DRAINS: bool = true;

    fn take(&mut self) -> Option<Self::Job> {
        if let Some(job) = self.single.pop_front() {
            return Some((None, job));
        }
        let (lane, job) = self.lanes.take()?;
        Some((Some(lane), job))
    }

    fn demand(&self) -> usize {
        self.single.len() + self.lanes.waiting()
    }
}

impl Workers {
    /// Creates a pool of at most `size` threads that share a queue of at most `queued_max` jobs.
    pub(crate) fn new(name: &'static str, size: usize, queued_max: usize, failure: &Arc<Failure>) -> Self {
        let pool = ThreadPool::on(failure.threads(), name, size, Jobs::default());
        pool.serve(|pool, (lane, job)| {
            job();
            if let Some(lane) = lane {
                pool.queue().lanes.finish(lane);
            }
        });
        Self { pool, queued_max }
    }

    /// See [`ThreadPool::keep_one`].
    pub(crate) fn keep_one(&self) -> io::Result<()> {
        self.pool.keep_one()
    }

    /// See [`ThreadPool::resize`].
    pub(crate) fn resize(&self, size: usize) {
        self.pool.resize(size);
    }

    /// See [`ThreadPool::add_spare_threads`].
    pub(crate) fn add_spare_threads(&self, has_stalls: bool) {
        self.pool.add_spare_threads(has_stalls);
    }

    /// Whether a job waits for a thread.
    pub(crate) fn has_backlog(&self) -> bool {
        self.pool.queue().demand() > 0
    }

    /// Queues a job. If the queue is full or closed, or has no thread and gets none, drops the job and returns `false`.
    pub(crate) fn try_submit(&self, job: impl FnOnce() + Send + 'static) -> bool {
        self.submit(job).is_ok()
    }

    /// Queues a job. If that fails, runs it on this thread without interrupts.
    pub(crate) fn submit_or_run(&self, job: impl FnOnce() + Send + 'static) {
        if let Err(job) = self.submit(job) {
            interrupt::masked(job);
        }
    }

    /// Queues a job in a lane, or drops it like [`Self::try_submit`].
    pub(crate) fn submit_in(&self, lane: Lane, job: impl FnOnce() + Send + 'static) {
        let Some(mut queue) = self.queue_with_room() else { return };
        queue.lanes.push(lane, Box::new(job));
        queue.wake();
    }

    /// Whether a job of this lane waits for a thread.
    pub(crate) fn has_waiting(&self, lane: Lane) -> bool {
        self.pool.queue().lanes.has_waiting(lane)
    }

    fn submit<J: FnOnce() + Send + 'static>(&self, job: J) -> Result<(), J> {
        let Some(mut queue) = self.queue_with_room() else { return Err(job) };
        queue.single.push_back(Box::new(job));
        queue.wake();
        Ok(())
    }

    /// Locks the queue if it takes another job.
    fn queue_with_room(&self) -> Option<QueueGuard<'_, Jobs>> {
        let mut queue = self.pool.queue();
        if queue.is_closed() || queue.demand() >= self.queued_max || !queue.ensure_thread() {
            return None;
        }
        Some(queue)
    }

    /// Stops accepting jobs and waits for the queued ones.
    pub(crate) fn close(&self) {
        self.pool.close();
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.pool.stop();
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use parking_lot::Mutex;

    #[test]
    fn close_drains_queue_and_rejects_later_jobs() {
        let workers = Workers::new("test", 2, 100, &Arc::default());
        let done = Arc::new(Mutex::new(0));
        for _ in 0..50 {
            let done = Arc::clone(&done);
            assert!(workers.try_submit(move || *done.lock() += 1));
        }
        workers.close();
        assert_eq!(*done.lock(), 50);
        assert!(!workers.try_submit(|| {}));
    }
}
