//! The thread pool behind all of the client's background work. Threads start when jobs need them and end when idle.
//!
//! The thread that became idle last is woken first, so a light load leaves the others to end. If a thread cannot be
//! started, its job stays queued for the other threads, and the next change of the queue tries again.

mod limit;

use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::{Duration, Instant};

use mooseng_env::Threads;
use parking_lot::{Mutex, MutexGuard};

use self::limit::Limit;
use super::heap::IdleTrim;

/// A thread ends after this long without a job.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// The jobs of a pool, in the order and at the times that the queue chooses.
pub(crate) trait JobQueue: Send + 'static {
    type Job;

    /// Whether a closed pool still runs the queued jobs.
    const DRAINS: bool = false;

    /// Takes a job that may begin now.
    fn take(&mut self) -> Option<Self::Job>;

    /// Returns how many threads the waiting jobs need. One is enough, because a thread that takes a job wakes the next.
    fn demand(&self) -> usize;

    /// Returns the time until a job may begin, if one waits for a time.
    fn delay(&self) -> Option<Duration> {
        None
    }
}

/// A handle to a pool. Its owner must stop or close it.
pub(crate) struct ThreadPool<Q: JobQueue>(Arc<Shared<Q>>);

type Handler<Q> = Box<dyn Fn(&ThreadPool<Q>, <Q as JobQueue>::Job) + Send + Sync>;

struct Shared<Q: JobQueue> {
    name: &'static str,
    idle_max: Duration,
    state: Mutex<State<Q>>,
    handler: OnceLock<Handler<Q>>,
    threads: Threads,
}

struct State<Q> {
    queue: Q,
    limit: Limit,
    threads: usize,
    /// The parked threads. Only the last one watches the queue's delay.
    idle: Vec<Thread>,
    /// Threads that were started or woken, and have yet to look at the queue.
    woken: usize,
    /// Whether the last thread stays when it is idle.
    keeps_one: bool,
    /// Whether the last attempt to start a thread failed.
    is_starved: bool,
    is_closed: bool,
}

/// The locked queue of a pool.
pub(crate) struct QueueGuard<'a, Q: JobQueue> {
    pool: &'a ThreadPool<Q>,
    state: MutexGuard<'a, State<Q>>,
}

impl<Q: JobQueue> std::fmt::Debug for ThreadPool<Q> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ThreadPool").field(&self.0.name).finish()
    }
}

impl<Q: JobQueue> Clone for ThreadPool<Q> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<Q: JobQueue> ThreadPool<Q> {
    /// Creates a pool of at most `size` threads. Jobs wait until it has a handler.
    pub(crate) fn new(name: &'static str, size: usize, queue: Q) -> Self {
        Self::on(Threads::default(), name, size, queue)
    }

    /// Like `new`. The set of `threads` decides what follows a panic.
    pub(crate) fn on(threads: Threads, name: &'static str, size: usize, queue: Q) -> Self {
        Self::with_idle_max(threads, name, size, queue, IDLE_MAX)
    }

    fn with_idle_max(
        threads: Threads,
        name: &'static str,
        size: usize,
        queue: Q,
        idle_max: Duration,
    ) -> Self {
        let state = Mutex::new(State {
            queue,
            limit: Limit::new(size),
            threads: 0,
            idle: Vec::new(),
            woken: 0,
            keeps_one: false,
            is_starved: false,
            is_closed: false,
        });
        Self(Arc::new(Shared { name, idle_max, state, handler: OnceLock::new(), threads }))
    }

    /// Sets the function that runs the jobs. Called once.
    pub(crate) fn serve(&self, handler: impl Fn(&Self, Q::Job) + Send + Sync + 'static) {
        self.0.handler.get_or_init(|| Box::new(handler));
        self.queue().wake();
    }

    /// Gives the pool one thread that never ends, for jobs that must run even when the system refuses new threads.
    pub(crate) fn keep_one(&self) -> io::Result<()> {
        let mut queue = self.queue();
        queue.state.keeps_one = true;
        if queue.state.threads == 0 && !queue.is_closed() { queue.spawn() } else { Ok(()) }
    }

    /// Locks the queue. After adding a job, call [`QueueGuard::wake`], unless this is one of the pool's threads.
    pub(crate) fn queue(&self) -> QueueGuard<'_, Q> {
        QueueGuard { pool: self, state: self.0.state.lock() }
    }

    /// Sets the number of threads that the pool may have. Surplus threads end after their jobs.
    pub(crate) fn resize(&self, size: usize) {
        let mut queue = self.queue();
        queue.state.limit.resize(size);
        queue.wake();
    }

    /// Allows [spare threads](limit) if they are needed, and retries a failed start. To be called about once a second.
    pub(crate) fn add_spare_threads(&self, has_stalls: bool) {
        let mut queue = self.queue();
        let busy = queue.state.threads - queue.state.idle.len() - queue.state.woken;
        queue.state.limit.review(busy, has_stalls);
        queue.wake();
    }

    /// Makes the threads end, without waiting for them.
    pub(crate) fn stop(&self) {
        let mut state = self.0.state.lock();
        state.is_closed = true;
        state.woken += state.idle.len();
        for thread in state.idle.drain(..) {
            thread.unpark();
        }
    }

    /// Makes the threads end, and waits for them.
    pub(crate) fn close(&self) {
        self.stop();
        self.0.threads.join();
    }

    fn work(&self) {
        let mut queue = self.queue();
        queue.state.woken -= 1;
        while queue.state.threads <= queue.state.limit.get() && (Q::DRAINS || !queue.is_closed()) {
            let handler = self.0.handler.get();
            if let Some((handler, job)) = handler.and_then(|handler| Some((handler, queue.take()?))) {
                queue.state.limit.job_begun();
                queue.wake();
                // The thread outlives a panic, because callers may wait for the jobs behind this one.
                self.0.threads.contain(|| handler(self, job));
                queue = self.queue();
            } else if queue.is_closed() {
                break;
            } else if let Some(woken) = self.rest(queue) {
                queue = woken;
            } else {
                return;
            }
        }
        queue.state.threads -= 1;
        queue.wake();
    }

    /// Parks this thread until it must look at the queue. Returns `None` if it has left the pool instead.
    fn rest<'a>(&'a self, mut queue: QueueGuard<'a, Q>) -> Option<QueueGuard<'a, Q>> {
        let me = std::thread::current();
        let mut trim = IdleTrim::default();
        let mut idle = Duration::ZERO;
        queue.state.idle.push(me.clone());
        // Whoever wakes this thread removes it from `idle`, which ends the loop.
        while let Some(place) = queue.state.idle.iter().rposition(|thread| thread.id() == me.id()) {
            let is_watching = place + 1 == queue.state.idle.len();
            let delay = if is_watching { queue.delay() } else { None };
            if delay == Some(Duration::ZERO) {
                // A delayed job is due, so this thread, the last in `idle`, wakes itself.
                queue.state.idle.pop();
                return Some(queue);
            }
            // `None` means that the thread has been idle for long enough to end.
            let left = self.0.idle_max.checked_sub(idle).filter(|left| !left.is_zero());
            // The watching thread outlasts its idle time if the pool keeps one thread, or if a job is waiting.
            let stays = is_watching && (queue.state.keeps_one || queue.demand() > 0);
            if left.is_none() && !stays {
                queue.state.idle.remove(place);
                queue.state.threads -= 1;
                return None;
            }
            // A thread that stays beyond its idle time wakes periodically while the pool has others, to find out
            // whether it is still the last in `idle`.
            let recheck = (queue.state.threads > 1).then_some(IDLE_MAX);
            drop(queue);
            let parked = Instant::now();
            match [delay, left.or(recheck), trim.timeout()].into_iter().flatten().min() {
                Some(timeout) => std::thread::park_timeout(timeout),
                None => std::thread::park(),
            }
            let waited = parked.elapsed();
            idle += waited;
            trim.waited(waited);
            queue = self.queue();
        }
        queue.state.woken -= 1;
        Some(queue)
    }
}

impl<Q: JobQueue> QueueGuard<'_, Q> {
    pub(crate) fn is_closed(&self) -> bool {
        self.state.is_closed
    }

    /// Starts a thread if the pool has none. Returns whether it has one now.
    pub(crate) fn ensure_thread(&mut self) -> bool {
        self.state.threads > 0 || self.spawn().is_ok()
    }

    /// Wakes or starts the threads that the waiting jobs need, and unlocks the queue.
    pub(crate) fn wake(mut self) {
        while self.state.woken < self.demand() && !self.is_closed() && self.pool.0.handler.get().is_some() {
            if let Some(thread) = self.state.idle.pop() {
                self.state.woken += 1;
                // The thread would otherwise wake up to a held lock. It wakes the next one itself.
                drop(self);
                return thread.unpark();
            }
            if self.state.threads >= self.state.limit.get() || self.spawn().is_err() {
                return;
            }
        }
    }

    fn spawn(&mut self) -> io::Result<()> {
        let pool = self.pool.clone();
        let name = self.pool.0.name;
        let started = self.pool.0.threads.spawn(name, move || pool.work());
        match &started {
            Ok(()) => {
                self.state.threads += 1;
                self.state.woken += 1;
            }
            Err(_) if self.state.is_starved => {}
            Err(error) => {
                tracing::warn!(%error, pool = name, "failed to start a thread; continuing with fewer")
            }
        }
        self.state.is_starved = started.is_err();
        started
    }
}

impl<Q: JobQueue> Deref for QueueGuard<'_, Q> {
    type Target = Q;

    fn deref(&self) -> &Q {
        &self.state.queue
    }
}

impl<Q: JobQueue> DerefMut for QueueGuard<'_, Q> {
    fn deref_mut(&mut self) -> &mut Q {
        &mut self.state.queue
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Barrier;
    use std::sync::mpsc::sync_channel;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(60);

    /// A number of jobs, which may begin unless they are held.
    #[derive(Default)]
    struct Counted {
        jobs: usize,
        is_held: bool,
    }

    impl JobQueue for Counted {
        type Job = ();

        fn take(&mut self) -> Option<()> {
            (self.jobs > 0 && !self.is_held).then(|| self.jobs -= 1)
        }

        fn demand(&self) -> usize {
            self.jobs.min(1)
        }

        fn delay(&self) -> Option<Duration> {
            (self.jobs > 0).then(|| Duration::from_millis(self.is_held.into()))
        }
    }

    fn add(pool: &ThreadPool<Counted>, jobs: usize) {
        let mut queue = pool.queue();
        queue.jobs += jobs;
        queue.wake();
    }

    /// Waits until the pool has this many threads, of which `idle` are parked.
    fn settle(pool: &ThreadPool<Counted>, threads: usize, idle: usize) {
        let begun = Instant::now();
        let counts = |state: &State<Counted>| (state.threads, state.idle.len(), state.woken);
        while counts(&pool.0.state.lock()) != (threads, idle, 0) {
            assert!(begun.elapsed() < PATIENCE, "{:?}", counts(&pool.0.state.lock()));
            std::thread::yield_now();
        }
    }

    /// Returns a pool of 4 whose jobs end only when `together` of them run at once, with the test's own thread.
    fn meeting(together: usize, idle_max: Duration) -> (ThreadPool<Counted>, Arc<Barrier>) {
        let pool = ThreadPool::with_idle_max(Threads::default(), "test", 4, Counted::default(), idle_max);
        let barrier = Arc::new(Barrier::new(together + 1));
        let for_jobs = Arc::clone(&barrier);
        pool.serve(move |_, ()| _ = for_jobs.wait());
        (pool, barrier)
    }

    #[test]
    fn threads_start_for_each_burst_and_end_after_it() {
        let (pool, barrier) = meeting(4, Duration::ZERO);
        for kept in [0, 0, 1, 1] {
            if kept > 0 {
                pool.keep_one().unwrap();
            }
            add(&pool, 8);
            settle(&pool, 4, 0);
            assert_eq!(pool.queue().jobs, 4, "the others wait");
            barrier.wait();
            barrier.wait();
            // A kept thread that another has replaced ends at its next check.
            while pool.0.state.lock().threads > kept {
                pool.0.state.lock().idle.iter().for_each(Thread::unpark);
                std::thread::yield_now();
            }
            settle(&pool, kept, kept);
        }
        pool.close();
    }

    #[test]
    fn light_load_uses_one_thread_of_many() {
        let pool =
            ThreadPool::with_idle_max(Threads::default(), "test", 4, Counted::default(), Duration::MAX);
        let (ran, threads) = sync_channel(0);
        pool.serve(move |_, ()| ran.send(std::thread::current().id()).unwrap());
        add(&pool, 4);
        settle(&pool, 4, 0);
        assert_eq!(threads.iter().take(4).collect::<HashSet<_>>().len(), 4);
        let one = |_| {
            settle(&pool, 4, 4);
            add(&pool, 1);
            threads.recv_timeout(PATIENCE).unwrap()
        };
        assert_eq!((0..20).map(one).collect::<HashSet<_>>().len(), 1);
        pool.close();
    }

    #[test]
    fn delayed_job_keeps_a_thread() {
        let (pool, barrier) = meeting(1, Duration::ZERO);
        pool.queue().is_held = true;
        add(&pool, 1);
        settle(&pool, 1, 1);
        pool.queue().is_held = false;
        barrier.wait();
        settle(&pool, 0, 0);
    }

    #[test]
    fn stalled_jobs_do_not_block_later_ones() {
        let (pool, barrier) = meeting(12, Duration::ZERO);
        add(&pool, 12);
        for threads in [4, 8] {
            settle(&pool, threads, 0);
            pool.add_spare_threads(true);
        }
        barrier.wait();
        settle(&pool, 0, 0);
    }
}
