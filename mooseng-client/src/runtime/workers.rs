//! A small thread pool with a bounded job queue.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use mooseng_env::{Signal, Threads};

use super::heap::IdleTrim;
use crate::lock;

type Job = Box<dyn FnOnce() + Send>;

/// When a pool starts its threads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Startup {
    Immediate,
    /// One for each job that finds all others busy.
    OnDemand,
}

/// The threads; they end when [`Workers::close`] is called and the queue is empty.
pub(crate) struct Workers {
    shared: Arc<Shared>,
    name: String,
    /// The number of threads started.
    count: Mutex<usize>,
    /// The number of threads that it may have.
    count_max: AtomicUsize,
    startup: Startup,
    queued_max: usize,
    threads: Threads,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    /// Signalled when a job is queued or the queue is closed.
    work: Signal,
    /// Jobs that are queued or running.
    unfinished: AtomicUsize,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    is_closed: bool,
}

impl std::fmt::Debug for Workers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Workers").finish_non_exhaustive()
    }
}

impl Workers {
    /// Starts `count` threads that share a queue of at most `queued_max` jobs.
    pub(crate) fn start(name: &str, count: usize, queued_max: usize) -> io::Result<Self> {
        Self::start_as(Startup::Immediate, name, count, queued_max)
    }

    /// Like `start`, with a choice of when the threads start.
    pub(crate) fn start_as(
        startup: Startup,
        name: &str,
        count: usize,
        queued_max: usize,
    ) -> io::Result<Self> {
        let mut workers = Self::on_demand(name, count, queued_max);
        workers.startup = startup;
        workers.grow_to(count)?;
        Ok(workers)
    }

    /// Creates a pool that starts up to `count` threads when jobs need them.
    pub(crate) fn on_demand(name: &str, count: usize, queued_max: usize) -> Self {
        Self {
            shared: Arc::default(),
            name: name.to_owned(),
            count: Mutex::new(0),
            count_max: AtomicUsize::new(count),
            startup: Startup::OnDemand,
            queued_max,
            threads: Threads::default(),
        }
    }

    /// Raises the number of threads to `count`, unless the pool is closed.
    pub(crate) fn grow_to(&self, count: usize) -> io::Result<()> {
        self.count_max.fetch_max(count, Ordering::Relaxed);
        if self.startup == Startup::OnDemand { Ok(()) } else { self.spawn_up_to(count) }
    }

    fn spawn_up_to(&self, count: usize) -> io::Result<()> {
        let mut started = lock(&self.count);
        while *started < count && !lock(&self.shared.queue).is_closed {
            let shared = Arc::clone(&self.shared);
            self.threads.spawn(&format!("{}-{started}", self.name), move || shared.work())?;
            *started += 1;
        }
        Ok(())
    }

    /// Whether a job waits for a thread.
    pub(crate) fn has_backlog(&self) -> bool {
        !lock(&self.shared.queue).jobs.is_empty()
    }

    /// Queues a job. If the queue is full or closed, drops the job and returns `false`.
    pub(crate) fn try_submit(&self, job: impl FnOnce() + Send + 'static) -> bool {
        let unfinished = self.shared.unfinished.fetch_add(1, Ordering::Relaxed) + 1;
        let has_thread = self.startup == Startup::Immediate
            || self.spawn_up_to(unfinished.min(self.count_max.load(Ordering::Relaxed))).is_ok()
            || *lock(&self.count) > 0;
        let mut queue = lock(&self.shared.queue);
        if !has_thread || queue.is_closed || queue.jobs.len() >= self.queued_max {
            self.shared.unfinished.fetch_sub(1, Ordering::Relaxed);
            return false;
        }
        queue.jobs.push_back(Box::new(job));
        drop(queue);
        self.shared.work.notify_one();
        true
    }

    /// Stops accepting jobs and waits for the queued ones.
    pub(crate) fn close(&self) {
        self.shared.close();
        // Wait for a thread that is being started.
        drop(lock(&self.count));
        self.threads.join();
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl Shared {
    fn close(&self) {
        lock(&self.queue).is_closed = true;
        self.work.notify_all();
    }

    fn work(&self) {
        while let Some(job) = self.next() {
            job();
            self.unfinished.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Waits for a job; returns `None` once the queue is closed and empty.
    fn next(&self) -> Option<Job> {
        let is_idle = |queue: &mut Queue| queue.jobs.is_empty() && !queue.is_closed;
        let mut trim = IdleTrim::default();
        while let Some(timeout) = trim.timeout() {
            let waited = self.work.wait_timeout_while(lock(&self.queue), timeout, is_idle);
            let (mut queue, result) = waited.unwrap_or_else(PoisonError::into_inner);
            if !result.timed_out() {
                return queue.jobs.pop_front();
            }
            drop(queue);
            trim.waited(timeout);
        }
        let waited = self.work.wait_while(lock(&self.queue), is_idle);
        waited.unwrap_or_else(PoisonError::into_inner).jobs.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_start_on_demand_up_to_the_limit() {
        let (workers, gate) = (Workers::on_demand("test", 2, 100), Arc::new(Mutex::new(0)));
        let held = lock(&gate);
        for expected in [0, 1, 2, 2] {
            assert_eq!(*lock(&workers.count), expected);
            let gate = Arc::clone(&gate);
            assert!(workers.try_submit(move || *lock(&gate) += 1));
        }
        drop(held);
        workers.close();
        assert_eq!(*lock(&gate), 4);
    }

    #[test]
    fn close_drains_queue_and_rejects_later_jobs() {
        let workers = Workers::start("test", 2, 100).unwrap();
        let done = Arc::new(Mutex::new(0));
        for _ in 0..50 {
            let done = Arc::clone(&done);
            assert!(workers.try_submit(move || *lock(&done) += 1));
        }
        workers.close();
        assert_eq!(*lock(&done), 50);
        assert!(!workers.try_submit(|| {}));
    }
}
