//! A thread pool that runs closures from a bounded queue, in order.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::failure::Failure;
use super::thread_pool::{JobQueue, ThreadPool};
use crate::common::interrupt;

type Job = Box<dyn FnOnce() + Send>;

/// The pool. Dropping or closing it ends its threads once the queue is empty.
#[derive(Debug)]
pub(crate) struct Workers {
    pool: ThreadPool<VecDeque<Job>>,
    queued_max: usize,
}

impl JobQueue for VecDeque<Job> {
    type Job = Job;

    const DRAINS: bool = true;

    fn take(&mut self) -> Option<Job> {
        self.pop_front()
    }

    fn demand(&self) -> usize {
        self.len()
    }
}

impl Workers {
    /// Creates a pool of at most `size` threads that share a queue of at most `queued_max` jobs.
    pub(crate) fn new(name: &'static str, size: usize, queued_max: usize, failure: &Arc<Failure>) -> Self {
        let pool = ThreadPool::<VecDeque<Job>>::on(failure.threads(), name, size, VecDeque::new());
        pool.serve(|_, job| job());
        Self { pool, queued_max }
    }

    /// See [`ThreadPool::keep_one`].
    pub(crate) fn keep_one(&self) -> io::Result<()> {
        self.pool.keep_one()
    }

    /// See [`ThreadPool::grow_to`].
    pub(crate) fn grow_to(&self, size: usize) {
        self.pool.grow_to(size);
    }

    /// See [`ThreadPool::relieve`].
    pub(crate) fn relieve(&self, has_stalls: bool) {
        self.pool.relieve(has_stalls);
    }

    /// Whether a job waits for a thread.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.pool.queue().is_empty()
    }

    /// Queues a job. If the queue is full or closed, or has no thread and gets none, drops the job and returns `false`.
    pub(crate) fn try_submit(&self, job: impl FnOnce() + Send + 'static) -> bool {
        self.submit(job).is_ok()
    }

    /// Queues a job. If that fails, runs it on this thread without interrupts.
    pub(crate) fn submit_or_run(&self, job: impl FnOnce() + Send + 'static) {
        self.submit(job).unwrap_or_else(interrupt::masked);
    }

    fn submit<J: FnOnce() + Send + 'static>(&self, job: J) -> Result<(), J> {
        let mut queue = self.pool.queue();
        if queue.is_closed() || queue.len() >= self.queued_max || !queue.ensure_thread() {
            return Err(job);
        }
        queue.push_back(Box::new(job));
        queue.wake();
        Ok(())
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
