//! The I/O thread pool of one disk, which runs jobs in the order that the disk's [`Scheduler`] chooses. Each disk has its
//! own, so a hung disk does not block the others.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use mooseng_env::{BufferPool, Condvar, Threads};
use mooseng_types::ReplicaId;
use parking_lot::{Mutex, MutexGuard};

use crate::runtime::sizing::{DiskSizes, SMALL_BYTES_MAX};
use crate::scheduler::{Owner, RepairMode, Scheduler, Ticket};
use crate::service::request::CHAIN_MAX;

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
    /// By the number of servers that follow in the chain.
    write_buffers: [WriteBuffers; CHAIN_MAX + 1],
    /// Buffers for read data. They are separate, so that a thread that waits for one never depends on jobs queued behind it.
    pub(crate) read_buffers: Arc<BufferPool>,
}

/// Buffers for write payloads. Small ones have their own, or they would hold up their connection behind bulk data.
#[derive(Debug)]
struct WriteBuffers {
    small: Arc<BufferPool>,
    bulk: Arc<BufferPool>,
}

#[derive(Debug)]
struct Shared {
    queue: Mutex<Queue>,
    work: Condvar,
    not_full: Condvar,
    /// The origin of the scheduler's time.
    started_at: Instant,
}

struct Queue {
    scheduler: Scheduler<Job>,
    /// The jobs for clients and repair so far.
    requests: u64,
    /// For each thread, when its job began.
    running_since: Vec<Option<Instant>>,
    stopping: bool,
}

impl std::fmt::Debug for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queue").field("requests", &self.requests).finish_non_exhaustive()
    }
}

impl IoPool {
    /// Starts the threads.
    pub(crate) fn start(name: &str, sizes: DiskSizes) -> io::Result<Self> {
        let DiskSizes { threads, read_bytes, write_bytes } = sizes;
        let queue = Queue {
            scheduler: Scheduler::new(threads),
            requests: 0,
            running_since: vec![None; threads],
            stopping: false,
        };
        let shared = Shared {
            queue: Mutex::new(queue),
            work: Condvar::default(),
            not_full: Condvar::default(),
            started_at: Instant::now(),
        };
        let pool = Self {
            shared: Arc::new(shared),
            threads: Threads::default(),
            write_buffers: std::array::from_fn(|_| WriteBuffers {
                small: BufferPool::new(write_bytes / 2),
                bulk: BufferPool::new(write_bytes),
            }),
            read_buffers: BufferPool::new(read_bytes),
        };
        for number in 0..threads {
            let shared = Arc::clone(&pool.shared);
            pool.threads.spawn(&format!("{name}.{number}"), move || shared.work(number))?;
        }
        Ok(pool)
    }

    /// Returns the buffers for a payload of `length` bytes that goes on to `downstream` servers. A payload keeps its
    /// buffer until it is forwarded. If all positions in a chain shared one budget, two servers that forward to each
    /// other could each wait for the other to free a buffer.
    pub(crate) fn write_buffers(&self, downstream: usize, length: usize) -> &Arc<BufferPool> {
        let buffers = &self.write_buffers[downstream.min(CHAIN_MAX)];
        if length > SMALL_BYTES_MAX { &buffers.bulk } else { &buffers.small }
    }

    /// Frees the buffers that have been unused since the last call.
    pub(crate) fn trim_buffers(&self) {
        for buffers in &self.write_buffers {
            buffers.small.trim();
            buffers.bulk.trim();
        }
        self.read_buffers.trim();
    }

    /// Sets whether repair yields to clients.
    pub(crate) fn set_repair_mode(&self, mode: RepairMode) {
        self.shared.lock().scheduler.set_repair_mode(mode);
    }

    /// Queues a job, blocking while its owner has no room.
    pub(crate) fn submit(
        &self,
        ticket: Ticket,
        job: impl FnOnce() + Send + 'static,
    ) -> Result<(), QueueError> {
        let is_full = |queue: &mut Queue| !queue.scheduler.has_room(ticket.owner) && !queue.stopping;
        let mut queue = self.shared.lock();
        queue.requests += 1;
        self.shared.not_full.wait_while(&mut queue, is_full);
        self.shared.add(queue, ticket, Box::new(job))
    }

    /// Waits for a turn, and runs `step` on the calling thread in the place of one of the pool's. `step` must not wait for
    /// another job of the pool.
    pub(crate) fn run_in_turn<T>(&self, ticket: Ticket, step: impl FnOnce() -> T) -> Result<T, QueueError> {
        // The job only occupies its thread: it signals that the turn has come, and blocks until `step` has ended.
        let (grant, granted) = sync_channel::<()>(1);
        let (release, released) = sync_channel::<()>(0);
        self.submit(ticket, move || {
            if grant.send(()).is_ok() {
                // This returns when the caller drops its end.
                released.recv().unwrap_or_default();
            }
        })?;
        granted.recv().map_err(|_| QueueError)?;
        let result = step();
        drop(release);
        Ok(result)
    }

    /// Returns how many jobs [`Self::submit`] has been given. The server's own tasks use the methods below.
    pub(crate) fn requests(&self) -> u64 {
        self.shared.lock().requests
    }

    /// Returns the age of the oldest running job; zero if none runs.
    pub(crate) fn oldest_running(&self) -> Duration {
        let oldest = self.shared.lock().running_since.iter().flatten().min().copied();
        oldest.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Queues a short job of the server unless the queue is full. Jobs for one copy run in order.
    pub(crate) fn try_submit(
        &self,
        replica: Option<ReplicaId>,
        job: impl FnOnce() + Send + 'static,
    ) -> Result<(), QueueError> {
        let ticket = Ticket { ordered_by: replica, ..Ticket::commit(Owner::Server) };
        self.shared.add_if_room(ticket, Box::new(job))
    }

    /// Queues a job of maintenance unless the queue is full.
    pub(crate) fn submit_background(&self, job: impl FnOnce() + Send + 'static) -> Result<(), QueueError> {
        self.shared.add_if_room(Ticket::transfer(Owner::Maintenance), Box::new(job))
    }

    /// Queues the next step of an already admitted task of maintenance. The caller bounds the number of such tasks, so only
    /// a stopped pool refuses it.
    pub(crate) fn continue_background(&self, job: impl FnOnce() + Send + 'static) -> Result<(), QueueError> {
        self.shared.add(self.shared.lock(), Ticket::transfer(Owner::Maintenance), Box::new(job))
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

    fn add_if_room(&self, ticket: Ticket, job: Job) -> Result<(), QueueError> {
        let queue = self.lock();
        if !queue.scheduler.has_room(ticket.owner) {
            drop(queue);
            return Err(QueueError);
        }
        self.add(queue, ticket, job)
    }

    fn add(&self, mut queue: MutexGuard<'_, Queue>, ticket: Ticket, job: Job) -> Result<(), QueueError> {
        if queue.stopping {
            // Dropping the job may be slow, so release the lock first.
            drop(queue);
            return Err(QueueError);
        }
        queue.scheduler.push(self.started_at.elapsed(), ticket, job);
        let has_ready = queue.scheduler.has_ready();
        drop(queue);
        if has_ready {
            self.work.notify_one();
        }
        Ok(())
    }

    fn work(&self, thread: usize) {
        let mut queue = self.lock();
        loop {
            let now = Instant::now();
            let Some((running, job)) = queue.scheduler.start(now - self.started_at) else {
                if queue.stopping && queue.scheduler.is_empty() {
                    break;
                }
                self.work.wait(&mut queue);
                continue;
            };
            queue.running_since[thread] = Some(now);
            // The end of one job may have released several.
            let has_ready = queue.scheduler.has_ready();
            drop(queue);
            if has_ready {
                self.work.notify_one();
            }
            self.not_full.notify_all();
            job();
            let ended_at = self.started_at.elapsed();
            queue = self.lock();
            queue.running_since[thread] = None;
            queue.scheduler.finish(ended_at, running);
        }
        drop(queue);
        // Other threads may be waiting for the queue that this one has just emptied.
        self.work.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use mooseng_protocol::token::Priority;
    use mooseng_types::{ChunkId, SessionId};

    use super::*;

    fn start(threads: usize) -> IoPool {
        IoPool::start("test", DiskSizes { threads, read_bytes: 0, write_bytes: 0 }).unwrap()
    }

    fn client(number: u64) -> Ticket {
        Ticket::transfer(Owner::Client(SessionId::from_raw(number)))
    }

    #[test]
    fn jobs_of_one_copy_stay_ordered_and_stop_drains_queue() {
        let pool = start(4);
        let done = Arc::new(Mutex::new(HashMap::<u64, Vec<u64>>::new()));
        for turn in 0..200 {
            for chunk in 0..3 {
                let done = Arc::clone(&done);
                let job = move || done.lock().entry(chunk).or_default().push(turn);
                let ordered_by = Some(ReplicaId::full_copy(ChunkId::from_raw(chunk)));
                pool.submit(Ticket { ordered_by, ..client(turn % 5) }, job).unwrap();
            }
        }
        pool.stop();
        assert_eq!(pool.submit(client(1), || ()), Err(QueueError));
        assert_eq!(pool.run_in_turn(client(1), || ()), Err(QueueError));
        assert_eq!(pool.continue_background(|| ()), Err(QueueError));
        let expected: Vec<u64> = (0..200).collect();
        let done = done.lock();
        assert_eq!(done.len(), 3);
        assert!(done.values().all(|sequence| *sequence == expected));
    }

    #[test]
    fn waiting_bulk_data_leaves_buffers_to_later_positions_and_small_writes() {
        let pool = start(1);
        let take = |downstream, length| pool.write_buffers(downstream, length).try_take(length);
        let held = [take(2, 1 << 20), take(1, 1 << 20), take(0, 1 << 20), take(2, 4096), take(2, 4096)];
        assert!(held.iter().all(Option::is_some));
        assert!(take(2, 1 << 20).is_none());
        pool.stop();
    }

    #[test]
    fn turn_occupies_a_thread_and_a_full_queue_refuses_only_new_tasks() {
        let pool = start(1);
        let done = Arc::new(Mutex::new(0));
        let count = || {
            let done = Arc::clone(&done);
            move || *done.lock() += 1
        };
        let queued = pool.run_in_turn(client(1), || {
            let short = std::iter::from_fn(|| pool.try_submit(None, count()).ok()).count();
            let background = std::iter::from_fn(|| pool.submit_background(count()).ok()).count();
            pool.continue_background(count()).unwrap();
            (short, background, *done.lock())
        });
        assert_eq!(queued, Ok((1024, 1024, 0)));
        pool.stop();
        assert_eq!(*done.lock(), 2049);
    }

    #[test]
    fn maintenance_leaves_threads_for_clients_and_repair() {
        let pool = start(4);
        let (started, is_started) = sync_channel::<()>(8);
        let gate = Arc::new(Mutex::new(()));
        let closed = gate.lock();
        for _ in 0..4 {
            let started = started.clone();
            let gate = Arc::clone(&gate);
            let slow = move || {
                started.send(()).unwrap();
                drop(gate.lock());
            };
            pool.submit_background(slow).unwrap();
        }
        assert_eq!(is_started.iter().take(2).count(), 2);
        let repair = Ticket::transfer(Owner::Background(Priority::Low));
        let has_third =
            pool.run_in_turn(repair, || pool.run_in_turn(client(1), || is_started.try_recv().is_ok()));
        assert_eq!(has_third, Ok(Ok(false)));
        drop(closed);
        pool.stop();
        assert!(is_started.try_recv().is_ok());
    }
}
