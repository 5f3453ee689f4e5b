//! The I/O thread pool of one disk. Each disk has its own, so a hung disk does not block the others.
//!
//! Ordered jobs for one copy run one at a time in arrival order, because the copies in a chain stay identical only if
//! every server applies writes in the same order. Other jobs run on any free thread.
//!
//! Background jobs have lower priority than client jobs ([`Arbiter`]) and use at most half of the threads, so a slow one,
//! such as a sync, leaves threads for clients.

mod priority;

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;

use mooseng_env::{Condvar, Threads};
use mooseng_types::ReplicaId;
use parking_lot::{Mutex, MutexGuard};

use mooseng_env::BufferPool;
use priority::{Arbiter, Class};

/// Maximum number of queued jobs per disk. Beyond it the submitter blocks, which slows down one connection.
const QUEUE_MAX: usize = 1024;
/// Maximum number of queued background jobs per disk; more are refused.
const BACKGROUND_MAX: usize = 1024;
/// Budget for write payloads queued for one disk, in bytes.
const WRITE_BUDGET_BYTES: usize = 96 << 20;
/// Budget for bytes read from one disk and not yet sent. It is separate so that a thread waiting for a read buffer
/// never depends on jobs queued behind it.
const READ_BUDGET_BYTES: usize = 256 << 20;

type Job = Box<dyn FnOnce() + Send>;

/// The pool's queue is full, or the pool has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the disk's queue is full or closed")]
pub(crate) struct QueueError;

/// The threads of one disk.
#[derive(Debug)]
pub(crate) struct IoPool {
    shared: Arc<Shared>,
    threads: Threads,
    /// Buffers for write payloads.
    pub(crate) write_buffers: Arc<BufferPool>,
    /// Buffers for read data.
    pub(crate) read_buffers: Arc<BufferPool>,
}

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    work: Condvar,
    not_full: Condvar,
}

#[derive(Default)]
struct Queue {
    ready: VecDeque<Ready>,
    /// Ordered jobs by copy. A copy listed here is either in `ready` or running, never both.
    ordered: HashMap<ReplicaId, VecDeque<Job>>,
    waiting: usize,
    /// The jobs for clients and peers so far.
    requests: u64,
    background: VecDeque<Job>,
    background_running: usize,
    /// Maximum number of concurrent background jobs.
    background_threads: usize,
    arbiter: Arbiter,
    stopping: bool,
}

enum Ready {
    Any(Job),
    NextOf(ReplicaId),
}

impl std::fmt::Debug for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queue").field("waiting", &self.waiting).finish_non_exhaustive()
    }
}

impl IoPool {
    /// Starts `threads` threads.
    pub(crate) fn start(name: &str, threads: usize) -> io::Result<Self> {
        let pool = Self {
            shared: Arc::default(),
            threads: Threads::default(),
            write_buffers: BufferPool::new(WRITE_BUDGET_BYTES),
            read_buffers: BufferPool::new(READ_BUDGET_BYTES),
        };
        pool.shared.lock().background_threads = (threads / 2).max(1);
        for number in 0..threads {
            let shared = Arc::clone(&pool.shared);
            pool.threads.spawn(&format!("{name}.{number}"), move || shared.work())?;
        }
        Ok(pool)
    }

    /// Queues a job, blocking while the queue is full. Jobs for one copy run in order.
    pub(crate) fn submit(
        &self,
        replica: Option<ReplicaId>,
        job: impl FnOnce() + Send + 'static,
    ) -> Result<(), QueueError> {
        let full = |queue: &mut Queue| queue.waiting >= QUEUE_MAX && !queue.stopping;
        let mut queue = self.shared.lock();
        queue.requests += 1;
        self.shared.not_full.wait_while(&mut queue, full);
        self.shared.add(queue, replica, Box::new(job))
    }

    /// Returns how many jobs [`Self::submit`] has been given. The server's own tasks use the other methods.
    pub(crate) fn requests(&self) -> u64 {
        self.shared.lock().requests
    }

    /// Queues a job unless the queue is full.
    pub(crate) fn try_submit(
        &self,
        replica: Option<ReplicaId>,
        job: impl FnOnce() + Send + 'static,
    ) -> Result<(), QueueError> {
        let queue = self.shared.lock();
        if queue.waiting >= QUEUE_MAX {
            return Err(QueueError);
        }
        self.shared.add(queue, replica, Box::new(job))
    }

    /// Queues a background job unless the queue is full.
    pub(crate) fn submit_background(&self, job: impl FnOnce() + Send + 'static) -> Result<(), QueueError> {
        let queue = self.shared.lock();
        if queue.background.len() >= BACKGROUND_MAX {
            return Err(QueueError);
        }
        self.shared.add_background(queue, Box::new(job))
    }

    /// Queues the next step of an already admitted background task. The caller bounds the number of such tasks, so only
    /// a stopped pool refuses it.
    pub(crate) fn continue_background(&self, job: impl FnOnce() + Send + 'static) -> Result<(), QueueError> {
        self.shared.add_background(self.shared.lock(), Box::new(job))
    }

    /// Refuses new jobs, finishes the queued ones and joins the threads.
    pub(crate) fn stop(&self) {
        self.shared.lock().stopping = true;
        self.shared.work.notify_all();
        self.shared.not_full.notify_all();
        self.threads.join();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    fn add(
        &self,
        mut queue: MutexGuard<'_, Queue>,
        replica: Option<ReplicaId>,
        job: Job,
    ) -> Result<(), QueueError> {
        if queue.stopping {
            return Err(QueueError);
        }
        debug_assert!(queue.waiting < QUEUE_MAX, "the submitter has checked the bound");
        queue.waiting += 1;
        match replica {
            None => queue.ready.push_back(Ready::Any(job)),
            Some(replica) => {
                if let Some(others) = queue.ordered.get_mut(&replica) {
                    others.push_back(job);
                    return Ok(());
                }
                queue.ordered.insert(replica, VecDeque::from([job]));
                queue.ready.push_back(Ready::NextOf(replica));
            }
        }
        drop(queue);
        self.work.notify_one();
        Ok(())
    }

    fn add_background(&self, mut queue: MutexGuard<'_, Queue>, job: Job) -> Result<(), QueueError> {
        if queue.stopping {
            // Dropping the job may be slow, so release the lock first.
            drop(queue);
            return Err(QueueError);
        }
        queue.background.push_back(job);
        drop(queue);
        self.work.notify_one();
        Ok(())
    }

    fn work(&self) {
        let mut queue = self.lock();
        loop {
            let idle =
                |queue: &mut Queue| !(queue.has_client() || queue.has_background() || queue.is_drained());
            self.work.wait_while(&mut queue, idle);
            let (client, background) = (queue.has_client(), queue.has_background());
            queue = match queue.arbiter.next(client, background) {
                Some(Class::Client) => self.run_client_job(queue),
                Some(Class::Background) => self.run_background_job(queue),
                None => break,
            };
        }
        drop(queue);
        // Other threads may be waiting for the queue that this one has just emptied.
        self.work.notify_all();
    }

    fn run_client_job<'a>(&'a self, mut queue: MutexGuard<'a, Queue>) -> MutexGuard<'a, Queue> {
        let (job, of) = match queue.ready.pop_front() {
            Some(Ready::Any(job)) => (Some(job), None),
            Some(Ready::NextOf(replica)) => {
                (queue.ordered.get_mut(&replica).and_then(VecDeque::pop_front), Some(replica))
            }
            None => (None, None),
        };
        queue.waiting -= usize::from(job.is_some());
        drop(queue);
        self.not_full.notify_one();
        if let Some(job) = job {
            job();
        }
        let mut queue = self.lock();
        if let Some(replica) = of {
            if queue.ordered.get(&replica).is_some_and(VecDeque::is_empty) {
                queue.ordered.remove(&replica);
            } else {
                queue.ready.push_back(Ready::NextOf(replica));
            }
        }
        queue
    }

    fn run_background_job<'a>(&'a self, mut queue: MutexGuard<'a, Queue>) -> MutexGuard<'a, Queue> {
        let Some(job) = queue.background.pop_front() else { return queue };
        queue.background_running += 1;
        drop(queue);
        job();
        let mut queue = self.lock();
        queue.background_running -= 1;
        queue
    }
}

impl Queue {
    fn has_client(&self) -> bool {
        !self.ready.is_empty()
    }

    fn has_background(&self) -> bool {
        !self.background.is_empty() && self.background_running < self.background_threads
    }

    /// Whether the threads should exit: the pool is stopping and its queues are empty.
    fn is_drained(&self) -> bool {
        self.stopping && self.waiting == 0 && self.background.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::ChunkId;

    use super::*;
    use std::sync::mpsc::sync_channel;

    #[test]
    fn jobs_of_one_copy_stay_ordered_and_stop_drains_queue() {
        let pool = IoPool::start("test", 4).unwrap();
        let done = Arc::new(Mutex::new(HashMap::<u64, Vec<u32>>::new()));
        for turn in 0..200 {
            for chunk in 0..3 {
                let done = Arc::clone(&done);
                let job = move || done.lock().entry(chunk).or_default().push(turn);
                pool.submit(Some(ReplicaId::full_copy(ChunkId::from_raw(chunk))), job).unwrap();
            }
        }
        pool.stop();
        assert_eq!(pool.submit(None, || ()), Err(QueueError));
        let expected: Vec<u32> = (0..200).collect();
        let done = done.lock();
        assert_eq!(done.len(), 3);
        assert!(done.values().all(|sequence| *sequence == expected));
    }

    #[test]
    fn try_submit_fails_on_full_queue() {
        let pool = IoPool::start("test", 1).unwrap();
        let (go, wait) = sync_channel::<()>(0);
        let (started, is_started) = sync_channel::<()>(0);
        let block = move || {
            started.send(()).unwrap();
            wait.recv().unwrap();
        };
        pool.submit(None, block).unwrap();
        is_started.recv().unwrap();
        for _ in 0..QUEUE_MAX {
            pool.try_submit(None, || ()).unwrap();
        }
        assert_eq!(pool.try_submit(None, || ()), Err(QueueError));
        go.send(()).unwrap();
        pool.stop();
    }

    #[test]
    fn background_jobs_leave_threads_for_clients_and_drain_on_stop() {
        let pool = Arc::new(IoPool::start("test", 4).unwrap());
        let (started, is_started) = sync_channel::<()>(8);
        let (go, wait) = sync_channel::<()>(0);
        let wait = Arc::new(Mutex::new(wait));
        for _ in 0..4 {
            let (started, wait) = (started.clone(), Arc::clone(&wait));
            let slow = move || {
                started.send(()).unwrap();
                wait.lock().recv().unwrap();
            };
            pool.submit_background(slow).unwrap();
        }
        for _ in 0..2 {
            is_started.recv().unwrap();
        }
        let (done, is_done) = sync_channel::<()>(0);
        pool.submit(None, move || done.send(()).unwrap()).unwrap();
        is_done.recv().unwrap();
        assert!(is_started.try_recv().is_err(), "no more than half of the threads");
        for _ in 2..BACKGROUND_MAX {
            pool.submit_background(|| ()).unwrap();
        }
        assert_eq!(pool.submit_background(|| ()), Err(QueueError));
        let (again, more) = (Arc::clone(&pool), started.clone());
        pool.continue_background(move || {
            // A continuation is refused while the pool is stopping.
            assert_eq!(again.continue_background(|| ()), Err(QueueError));
            more.send(()).unwrap();
        })
        .unwrap();
        let stopping = Arc::clone(&pool);
        let stop = std::thread::spawn(move || stopping.stop());
        while pool.submit(None, || ()).is_ok() {}
        for _ in 0..4 {
            go.send(()).unwrap();
        }
        for _ in 0..3 {
            is_started.recv().unwrap();
        }
        stop.join().unwrap();
        assert_eq!(pool.continue_background(|| ()), Err(QueueError));
    }
}
