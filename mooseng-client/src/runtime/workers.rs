//! A small thread pool with a bounded job queue.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use mooseng_env::{Signal, Threads};

use super::heap::IdleTrim;
use super::spares::{Growth, Spares};
use crate::{interrupt, lock};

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
    spares: Spares,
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
            self.spawn(*started)?;
            *started += 1;
        }
        Ok(())
    }

    /// Starts [spare threads](Spares) if they are needed.
    pub(crate) fn relieve(&self, has_stalls: bool) -> io::Result<()> {
        let size = lock(&self.count);
        let has_stalls = has_stalls && !lock(&self.shared.queue).is_closed;
        self.shared.spares.grow(Growth::Spares { has_stalls }, *size, |number| self.spawn(number))
    }

    fn spawn(&self, number: usize) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        self.threads.spawn(&format!("{}-{number}", self.name), move || shared.work())
    }

    /// Whether a job waits for a thread.
    pub(crate) fn has_backlog(&self) -> bool {
        !lock(&self.shared.queue).jobs.is_empty()
    }

    /// Queues a job. If the queue is full or closed, drops the job and returns `false`.
    pub(crate) fn try_submit(&self, job: impl FnOnce() + Send + 'static) -> bool {
        self.submit(job).is_ok()
    }

    /// Queues a job. If the queue is full or closed, runs it on this thread without interrupts.
    pub(crate) fn submit_or_run(&self, job: impl FnOnce() + Send + 'static) {
        self.submit(job).unwrap_or_else(interrupt::masked);
    }

    fn submit<J: FnOnce() + Send + 'static>(&self, job: J) -> Result<(), J> {
        let unfinished = self.shared.unfinished.fetch_add(1, Ordering::Relaxed) + 1;
        let has_thread = self.startup == Startup::Immediate
            || self.spawn_up_to(unfinished.min(self.count_max.load(Ordering::Relaxed))).is_ok()
            || *lock(&self.count) > 0;
        let mut queue = lock(&self.shared.queue);
        if !has_thread || queue.is_closed || queue.jobs.len() >= self.queued_max {
            self.shared.unfinished.fetch_sub(1, Ordering::Relaxed);
            return Err(job);
        }
        queue.jobs.push_back(Box::new(job));
        drop(queue);
        self.shared.work.notify_one();
        Ok(())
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
            let is_needed = self.spares.run(job);
            self.unfinished.fetch_sub(1, Ordering::Relaxed);
            if !is_needed {
                return;
            }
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
    fn stalled_jobs_do_not_block_later_ones() {
        let (workers, gate) = (Workers::start("test", 2, 100).unwrap(), Arc::new(Mutex::new(())));
        let (held, (sender, begun)) = (lock(&gate), std::sync::mpsc::sync_channel(6));
        for _ in 0..6 {
            let (gate, sender) = (Arc::clone(&gate), sender.clone());
            workers.try_submit(move || drop((sender.send(()), lock(&gate))));
        }
        for _ in 0..3 {
            (0..2).for_each(|_| begun.recv_timeout(std::time::Duration::from_secs(60)).unwrap());
            assert!(!workers.shared.spares.are_needed(2, false), "a pool that is only busy");
            workers.relieve(true).unwrap();
        }
        workers.relieve(false).unwrap();
        assert_eq!((0..9).filter(|_| !workers.shared.spares.run(|| {})).count(), 6, "the spares end");
        drop(held);
        workers.close();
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
