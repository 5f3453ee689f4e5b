//! Schedules which of the mount's threads read the kernel's requests.
//!
//! The kernel gives each request to the thread that has waited longest. If all threads wait, a sequential program wakes
//! a different cold thread each time, which costs more than the reply. So one thread has the turn and is active: it
//! reads a request, answers it and reads the next. The others are parked until it blocks while a request arrives, or
//! until requests queue up.

pub(crate) mod polling;

use std::cell::RefCell;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{Thread, ThreadId};
use std::time::{Duration, Instant};

use mooseng_env::{machine, waits};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use self::polling::Polling;
use crate::runtime::heap::IdleTrim;

/// The queue is checked after this many requests. The number is odd because sequential requests come in pairs: the
/// kernel does not wait for the second half of a close.
const CHECK_EVERY: u64 = 7;
/// A thread that waits for a remote reply watches the kernel's queue for this long; then another thread takes over.
const WATCH: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
const NOW: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };
/// If requests wait and none was read for this long, the active threads are blocked without having announced it. An
/// interrupt may be queued, so this is well below a second.
pub(crate) const STUCK: Duration = Duration::from_millis(100);

thread_local! {
    /// This thread's turn, while it has one.
    static TURN: RefCell<Option<Turn>> = const { RefCell::new(None) };
}

/// The active and parked threads. `T` identifies a thread.
#[derive(Debug)]
struct ThreadList<T> {
    active: usize,
    /// Incremented when the active threads are considered stuck.
    generation: u64,
    active_max: usize,
    /// Whether requests were queued at the last check.
    queued: bool,
    /// Parked threads; the last one is woken first because its caches are warmest.
    parked: Vec<T>,
}

/// The threads of a mount.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    thread_list: Mutex<ThreadList<Thread>>,
    /// The number of requests read so far.
    begun: AtomicU64,
    queue: OnceLock<OwnedFd>,
    polling: Mutex<Polling>,
    /// See [`STUCK`].
    stuck: Duration,
}

/// A thread's turn, passed on when dropped.
#[derive(Debug)]
struct Turn {
    dispatcher: Arc<Dispatcher>,
    generation: u64,
}

/// A guard held while a request is answered.
pub(crate) struct RequestGuard<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    /// The queue was checked when the request was read, and no other request waited.
    was_alone: bool,
}

impl<T> ThreadList<T> {
    fn new(active_max: usize) -> Self {
        Self { active: 0, generation: 0, active_max, queued: false, parked: Vec::new() }
    }

    /// Registers a thread that has read its first request.
    fn join(&mut self) {
        self.active += 1;
    }

    /// Deactivates a thread that is about to block or end. Returns its successor, if one is needed.
    fn leave(&mut self) -> Option<T> {
        // A stuck thread that returns late may have been counted twice.
        self.active = self.active.saturating_sub(1);
        if self.active == 0 { self.next() } else { None }
    }

    fn next(&mut self) -> Option<T> {
        let next = self.parked.pop()?;
        self.active += 1;
        Some(next)
    }

    /// Reactivates a thread after a wait if no other is active; otherwise parks it and returns `false`.
    fn resume(&mut self, thread: T) -> bool {
        if self.active > 0 {
            self.parked.push(thread);
            return false;
        }
        self.active = 1;
        true
    }

    /// Records whether more requests are queued. If they were at two checks in a row, returns a thread to activate as a
    /// helper.
    fn check_queue(&mut self, queued: bool) -> Option<T> {
        let is_queued_twice = self.queued && queued;
        self.queued = queued;
        if is_queued_twice && self.active < self.active_max { self.next() } else { None }
    }

    /// Handles an empty queue. If other threads are active, parks this one and returns `true`; it must then `leave`.
    fn park(&mut self, thread: T) -> bool {
        let enough = self.active > 1;
        if enough {
            self.parked.push(thread);
        }
        enough
    }

    /// Replaces the stuck active threads with the one parked longest, which is the caller.
    fn replace(&mut self) {
        self.parked.remove(0);
        self.active = 1;
        self.generation += 1;
    }
}

impl Dispatcher {
    pub(crate) fn new(polling: Polling, stuck: Duration) -> Arc<Self> {
        let active_max = machine::cores();
        // On a single processor no program could send a request during the poll.
        let polling = Mutex::new(if active_max > 1 { polling } else { Polling::default() });
        Arc::new(Self {
            thread_list: Mutex::new(ThreadList::new(active_max)),
            begun: AtomicU64::new(0),
            queue: OnceLock::new(),
            polling,
            stuck,
        })
    }

    /// Sets the kernel's request queue; called once, after the mount.
    pub(crate) fn connect(&self, queue: BorrowedFd<'_>) -> io::Result<()> {
        // A file system is mounted only once.
        drop(self.queue.set(queue.try_clone_to_owned()?));
        Ok(())
    }

    /// Records that this thread has read a request. It must be answered before the guard is dropped; the drop returns
    /// once the thread is active again.
    pub(crate) fn begin_request(self: &Arc<Self>) -> RequestGuard<'_> {
        let begun = self.begun.fetch_add(1, Ordering::Relaxed);
        if TURN.with_borrow(Option::is_none) {
            waits::before_each(before_wait);
            self.thread_list.lock().join();
            self.begin_turn();
        }
        let was_alone = begun.is_multiple_of(CHECK_EVERY) && !self.check_queue();
        RequestGuard { dispatcher: self, was_alone }
    }

    /// Wakes a helper if requests are queued, and returns whether they are.
    fn check_queue(&self) -> bool {
        let queued = self.has_queued();
        let helper = self.thread_list.lock().check_queue(queued);
        if let Some(helper) = helper {
            helper.unpark();
        }
        queued
    }

    fn has_queued(&self) -> bool {
        let Some(queue) = self.queue.get() else { return false };
        let mut polled = [PollFd::new(queue, PollFlags::IN)];
        poll(&mut polled, Some(&NOW)).is_ok() && polled[0].revents().contains(PollFlags::IN)
    }

    /// Waits until `source` is readable or the kernel sends a request. Returns whether `source` was first.
    fn is_first(&self, source: BorrowedFd<'_>) -> bool {
        let Some(queue) = self.queue.get() else { return false };
        let mut polled = [PollFd::from_borrowed_fd(source, PollFlags::IN), PollFd::new(queue, PollFlags::IN)];
        poll(&mut polled, Some(&WATCH)).is_ok() && !polled[0].revents().is_empty()
    }

    fn begin_turn(self: &Arc<Self>) {
        let generation = self.thread_list.lock().generation;
        TURN.set(Some(Turn { dispatcher: Arc::clone(self), generation }));
    }

    /// Called after a reply. Returns when this thread may read the next request.
    fn end_request(self: &Arc<Self>, was_alone: bool) {
        let me = std::thread::current();
        // The thread has no turn if it passed it on before a wait, or was replaced because it was stuck.
        let turn = TURN.take().filter(|turn| self.thread_list.lock().generation == turn.generation);
        let parks = match &turn {
            Some(_) => was_alone && self.thread_list.lock().park(me),
            None => !self.thread_list.lock().resume(me),
        };
        if turn.is_some() && !parks {
            TURN.set(turn);
            return self.poll_for_next();
        }
        drop(turn);
        if parks {
            self.wait_for_turn();
        }
        self.begin_turn();
    }

    /// Polls briefly if this is the only reader and the next request is likely to arrive in time.
    fn poll_for_next(&self) {
        if self.thread_list.lock().active > 1 {
            return;
        }
        let Some(limit) = self.polling.lock().begin() else { return };
        let begun = Instant::now();
        while !self.has_queued() && begun.elapsed() < limit {
            std::hint::spin_loop();
        }
        self.polling.lock().end(begun.elapsed() < limit);
    }

    /// Parks until another thread passes on a turn. The thread parked longest is the watchdog for the active ones.
    fn wait_for_turn(&self) {
        let me = std::thread::current().id();
        let mut trim = IdleTrim::default();
        let mut since = None::<Instant>;
        while let Some(place) = self.place(me) {
            if let Some(since) = since.replace(Instant::now()) {
                trim.waited(since.elapsed());
            }
            match (place, trim.timeout()) {
                // This thread is the watchdog. It takes over if requests wait and none was read during its sleep.
                (0, _) => {
                    let begun = self.begun.load(Ordering::Relaxed);
                    std::thread::park_timeout(self.stuck);
                    if begun == self.begun.load(Ordering::Relaxed) && self.has_queued() {
                        self.take_turn(me);
                    }
                }
                (_, Some(timeout)) => std::thread::park_timeout(timeout),
                (_, None) => std::thread::park(),
            }
        }
    }

    /// Returns how many threads have been parked longer than this one; `None` if it is not parked.
    fn place(&self, thread: ThreadId) -> Option<usize> {
        self.thread_list.lock().parked.iter().position(|parked| parked.id() == thread)
    }

    /// Takes over from active threads that are blocked without having announced it.
    fn take_turn(&self, me: ThreadId) {
        let mut thread_list = self.thread_list.lock();
        if thread_list.parked.first().is_some_and(|first| first.id() == me) {
            thread_list.replace();
            // The next parked thread becomes the watchdog.
            thread_list.parked.iter().take(1).for_each(Thread::unpark);
            tracing::debug!("the active threads are stuck; another thread takes over");
        }
    }
}

/// Called before this thread blocks, with the descriptor that it waits for, if any. The thread keeps its turn only if
/// that becomes readable before the next request arrives. Otherwise the turn is dropped, which passes it on.
fn before_wait(source: Option<BorrowedFd<'_>>) {
    let Some(turn) = TURN.take() else { return };
    if source.is_some_and(|source| turn.dispatcher.is_first(source)) {
        TURN.set(Some(turn));
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut thread_list = self.dispatcher.thread_list.lock();
        if thread_list.generation == self.generation {
            thread_list.leave().iter().for_each(Thread::unpark);
        }
    }
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.dispatcher.end_request(self.was_alone);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::io::{PipeReader, PipeWriter, Read as _, Write as _};
    use std::os::fd::AsFd as _;
    use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
    use std::thread::JoinHandle;

    use super::*;

    const THREADS: usize = 4;
    const QUICK: u8 = 0;
    /// Blocks until released.
    const WAITS: u8 = 1;
    /// Blocks without announcing it.
    const HANGS: u8 = 2;
    /// Reads a byte from elsewhere.
    const READS: u8 = 3;

    /// Threads that read requests from a pipe as a mount's do from the kernel.
    struct Mount {
        requests: PipeWriter,
        elsewhere: PipeWriter,
        results: Receiver<(u8, ThreadId)>,
        evict: SyncSender<()>,
        threads: Vec<JoinHandle<()>>,
    }

    impl Mount {
        fn new() -> Self {
            let (reader, requests) = std::io::pipe().unwrap();
            let (source, elsewhere) = std::io::pipe().unwrap();
            let (result, results) = sync_channel(100);
            let (evict, wait) = sync_channel(THREADS);
            let dispatcher = Dispatcher::new(Polling::default(), Duration::from_secs(1));
            let wait = Arc::new(Mutex::new(wait));
            dispatcher.connect(reader.as_fd()).unwrap();
            let thread = |_| {
                let readers = [&reader, &source].map(|pipe| pipe.try_clone().unwrap());
                let result = result.clone();
                let dispatcher = Arc::clone(&dispatcher);
                let wait = Arc::clone(&wait);
                std::thread::spawn(move || serve(readers, &dispatcher, &result, &wait))
            };
            Self { requests, elsewhere, results, evict, threads: (0..THREADS).map(thread).collect() }
        }

        fn send(&mut self, request: u8) {
            self.requests.write_all(&[request]).unwrap();
        }

        fn begin_request(&self) -> (u8, ThreadId) {
            self.results.recv_timeout(Duration::from_secs(20)).expect("a thread is active")
        }

        /// Sends this many requests in sequence; returns how many threads served them.
        fn one_by_one(&mut self, requests: usize) -> usize {
            let result = |_| {
                self.send(QUICK);
                self.begin_request().1
            };
            (0..requests).map(result).collect::<HashSet<_>>().len()
        }

        /// Returns a mount in which every thread has read a request and all but one are parked.
        fn saved() -> Self {
            let mut mount = Self::new();
            let mut visible = HashSet::new();
            while visible.len() < THREADS {
                mount.send(QUICK);
                visible.insert(mount.begin_request().1);
            }
            mount.one_by_one(200);
            mount
        }

        fn unmount(self) {
            drop(self.requests);
            for thread in self.threads {
                thread.join().unwrap();
            }
        }
    }

    fn serve(
        [mut reader, mut source]: [PipeReader; 2],
        dispatcher: &Arc<Dispatcher>,
        result: &SyncSender<(u8, ThreadId)>,
        wait: &Mutex<Receiver<()>>,
    ) {
        let mut request = [0];
        while reader.read(&mut request).unwrap() > 0 {
            let _guard = dispatcher.begin_request();
            match request[0] {
                QUICK => {}
                READS => {
                    waits::begin_reading(source.as_fd());
                    source.read_exact(&mut [0]).unwrap();
                }
                other => {
                    if other == WAITS {
                        waits::begin();
                    }
                    wait.lock().recv().unwrap();
                }
            }
            result.send((request[0], std::thread::current().id())).unwrap();
        }
    }

    #[test]
    fn sequential_requests_use_one_thread() {
        let mut mount = Mount::saved();
        assert_eq!(mount.one_by_one(200), 1);
        mount.unmount();
    }

    #[test]
    fn blocking_thread_hands_over() {
        let mut mount = Mount::saved();
        for _ in 0..50 {
            for _ in 1..THREADS {
                mount.send(WAITS);
            }
            assert_eq!(mount.one_by_one(20), 1);
            for _ in 1..THREADS {
                mount.evict.send(()).unwrap();
                assert_eq!(mount.begin_request().0, WAITS);
            }
        }
        mount.unmount();
    }

    #[test]
    fn remote_wait_hands_over_only_if_request_arrives() {
        let mut mount = Mount::saved();
        let read = |mount: &mut Mount| {
            mount.elsewhere.write_all(&[0]).unwrap();
            mount.send(READS);
            mount.begin_request().1
        };
        assert_eq!((0..100).map(|_| read(&mut mount)).collect::<HashSet<_>>().len(), 1);
        mount.send(READS);
        assert_eq!(mount.one_by_one(20), 1);
        mount.elsewhere.write_all(&[0]).unwrap();
        assert_eq!(mount.begin_request().0, READS);
        mount.unmount();
    }

    #[test]
    fn watchdog_replaces_stuck_thread() {
        let mut mount = Mount::saved();
        mount.send(HANGS);
        mount.one_by_one(20);
        mount.evict.send(()).unwrap();
        assert_eq!(mount.begin_request().0, HANGS);
        mount.unmount();
    }

    #[test]
    fn some_thread_is_always_active() {
        let mut thread_list = ThreadList::new(2);
        let mut random = 1_u64;
        for _ in 0..THREADS {
            thread_list.join();
        }
        let mut waiting = Vec::new();
        for thread in 0..100_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            match (random >> 33) % 4 {
                0 if thread_list.active > 0 => {
                    thread_list.leave();
                    waiting.push(thread);
                }
                1 if thread_list.active > 0 => drop(thread_list.check_queue(thread % 3 > 0)),
                2 if thread_list.active > 0 && thread_list.park(thread) => drop(thread_list.leave()),
                3 if let Some(thread) = waiting.pop() => drop(thread_list.resume(thread)),
                _ => {}
            }
            assert!(thread_list.active > 0 || thread_list.parked.is_empty());
            assert_eq!(thread_list.active + thread_list.parked.len() + waiting.len(), THREADS);
        }
    }
}
