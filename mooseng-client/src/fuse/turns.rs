//! Schedules which of the mount's threads read the kernel's requests.
//!
//! The kernel gives each request to the thread that has waited longest. If all threads wait, a sequential program wakes
//! a different cold thread each time, which costs more than the reply. So one thread has the turn and is active: it
//! reads a request, answers it and reads the next. The others are parked until it blocks while a request arrives, or
//! until requests queue up.

use std::cell::RefCell;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{Thread, ThreadId};
use std::time::{Duration, Instant};

use mooseng_env::waits;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::polling::Polling;
use crate::lock;

/// The queue is checked after this many requests. The number is odd because sequential requests come in pairs: the
/// kernel does not wait for the second half of a close.
const LOOK_EVERY: u64 = 7;
/// A thread that waits for a remote reply watches the kernel's queue for this long; then another thread takes over.
const WATCH: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
const NOW: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };
/// If requests wait and none was read for this long, the active threads are blocked without having announced it. An
/// interrupt may be queued, so this is well below a second.
pub(super) const STUCK: Duration = Duration::from_millis(100);

thread_local! {
    /// This thread's turn, while it has one.
    static TURN: RefCell<Option<Turn>> = const { RefCell::new(None) };
}

/// The active and parked threads. `T` identifies a thread.
#[derive(Debug)]
struct Rota<T> {
    at_turn: usize,
    /// Incremented when the active threads are considered stuck.
    era: u64,
    most: usize,
    /// Whether requests were queued at the last check.
    queued: bool,
    /// Parked threads; the last one is woken first because its caches are warmest.
    resting: Vec<T>,
}

/// The threads of a mount.
#[derive(Debug)]
pub(crate) struct Turns {
    rota: Mutex<Rota<Thread>>,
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
    turns: Arc<Turns>,
    era: u64,
}

/// A guard held while a request is answered.
pub(super) struct Answering<'a> {
    turns: &'a Arc<Turns>,
    /// No other request waited when it was read.
    was_alone: bool,
}

impl<T> Rota<T> {
    fn new(most: usize) -> Self {
        Self { at_turn: 0, era: 0, most, queued: false, resting: Vec::new() }
    }

    /// Registers a thread that has read its first request.
    fn join(&mut self) {
        self.at_turn += 1;
    }

    /// Deactivates a thread that is about to block or end. Returns its successor, if one is needed.
    fn leave(&mut self) -> Option<T> {
        // A stuck thread that returns late may have been counted twice.
        self.at_turn = self.at_turn.saturating_sub(1);
        if self.at_turn == 0 { self.next() } else { None }
    }

    fn next(&mut self) -> Option<T> {
        let next = self.resting.pop()?;
        self.at_turn += 1;
        Some(next)
    }

    /// Reactivates a thread after a wait if no other is active; otherwise parks it and returns `false`.
    fn come_back(&mut self, thread: T) -> bool {
        if self.at_turn > 0 {
            self.resting.push(thread);
            return false;
        }
        self.at_turn = 1;
        true
    }

    /// Records whether more requests are queued. Returns a thread to activate as a helper.
    fn look(&mut self, queued: bool) -> Option<T> {
        let again = std::mem::replace(&mut self.queued, queued) && queued;
        if again && self.at_turn < self.most { self.next() } else { None }
    }

    /// Handles an empty queue. If other threads are active, this one is parked and must leave.
    fn rest(&mut self, thread: T) -> bool {
        let enough = self.at_turn > 1;
        if enough {
            self.resting.push(thread);
        }
        enough
    }

    /// Replaces the stuck active threads with the one parked longest.
    fn replace(&mut self) {
        self.resting.remove(0);
        self.at_turn = 1;
        self.era += 1;
    }
}

impl Turns {
    pub(super) fn new(polling: Polling, stuck: Duration) -> Arc<Self> {
        let most = std::thread::available_parallelism().map_or(1, usize::from);
        // On a single processor no program could send a request during the poll.
        let polling = Mutex::new(if most > 1 { polling } else { Polling::default() });
        Arc::new(Self {
            rota: Mutex::new(Rota::new(most)),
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
    pub(super) fn answer(self: &Arc<Self>) -> Answering<'_> {
        let begun = self.begun.fetch_add(1, Ordering::Relaxed);
        if TURN.with_borrow(Option::is_none) {
            waits::before_each(before_wait);
            lock(&self.rota).join();
            self.begin_turn();
        }
        let was_alone = begun.is_multiple_of(LOOK_EVERY) && !self.look();
        Answering { turns: self, was_alone }
    }

    /// Wakes a helper if requests are queued, and returns whether they are.
    fn look(&self) -> bool {
        let queued = self.has_queued();
        let helper = lock(&self.rota).look(queued);
        helper.iter().for_each(Thread::unpark);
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
        let era = lock(&self.rota).era;
        TURN.set(Some(Turn { turns: Arc::clone(self), era }));
    }

    /// Called after a reply. Returns when this thread may read the next request.
    fn answered(self: &Arc<Self>, was_alone: bool) {
        let me = std::thread::current();
        let turn = TURN.take().filter(|turn| lock(&self.rota).era == turn.era);
        let rests = match &turn {
            Some(_) => was_alone && lock(&self.rota).rest(me),
            None => !lock(&self.rota).come_back(me),
        };
        if turn.is_some() && !rests {
            TURN.set(turn);
            return self.poll_for_next();
        }
        drop(turn);
        if rests {
            self.wait_for_turn();
        }
        self.begin_turn();
    }

    /// Polls briefly if this is the only reader and the next request is likely to arrive in time.
    fn poll_for_next(&self) {
        if lock(&self.rota).at_turn > 1 {
            return;
        }
        let Some(limit) = lock(&self.polling).begin() else { return };
        let begun = Instant::now();
        while !self.has_queued() && begun.elapsed() < limit {
            std::hint::spin_loop();
        }
        lock(&self.polling).end(begun.elapsed() < limit);
    }

    /// Parks until another thread passes on a turn. The thread parked longest is the watchdog for the active ones.
    fn wait_for_turn(&self) {
        let me = std::thread::current().id();
        loop {
            match self.place(me) {
                None => return,
                Some(0) => {
                    let begun = self.begun.load(Ordering::Relaxed);
                    std::thread::park_timeout(self.stuck);
                    if begun == self.begun.load(Ordering::Relaxed) && self.has_queued() {
                        self.take_turn(me);
                    }
                }
                Some(_) => std::thread::park(),
            }
        }
    }

    /// Returns how many threads have been parked longer than this one; `None` if it is not parked.
    fn place(&self, thread: ThreadId) -> Option<usize> {
        lock(&self.rota).resting.iter().position(|resting| resting.id() == thread)
    }

    /// Takes over from active threads that are blocked without having announced it.
    fn take_turn(&self, me: ThreadId) {
        let mut rota = lock(&self.rota);
        if rota.resting.first().is_some_and(|first| first.id() == me) {
            rota.replace();
            // The next parked thread becomes the watchdog.
            rota.resting.iter().take(1).for_each(Thread::unpark);
            tracing::debug!("requests waited while nobody read them");
        }
    }
}

/// Called before this thread blocks. Passes on its turn if another thread must read requests meanwhile.
fn before_wait(source: Option<BorrowedFd<'_>>) {
    let Some(turn) = TURN.take() else { return };
    if source.is_some_and(|source| turn.turns.is_first(source)) {
        TURN.set(Some(turn));
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut rota = lock(&self.turns.rota);
        if rota.era == self.era {
            rota.leave().iter().for_each(Thread::unpark);
        }
    }
}

impl Drop for Answering<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.turns.answered(self.was_alone);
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
        answers: Receiver<(u8, ThreadId)>,
        let_go: SyncSender<()>,
        threads: Vec<JoinHandle<()>>,
    }

    impl Mount {
        fn new() -> Self {
            let (reader, requests) = std::io::pipe().unwrap();
            let (source, elsewhere) = std::io::pipe().unwrap();
            let (answer, answers) = sync_channel(100);
            let (let_go, wait) = sync_channel(THREADS);
            let (turns, wait) =
                (Turns::new(Polling::default(), Duration::from_secs(1)), Arc::new(Mutex::new(wait)));
            turns.connect(reader.as_fd()).unwrap();
            let thread = |_| {
                let (readers, answer) =
                    ([&reader, &source].map(|pipe| pipe.try_clone().unwrap()), answer.clone());
                let (turns, wait) = (Arc::clone(&turns), Arc::clone(&wait));
                std::thread::spawn(move || serve(readers, &turns, &answer, &wait))
            };
            Self { requests, elsewhere, answers, let_go, threads: (0..THREADS).map(thread).collect() }
        }

        fn ask(&mut self, request: u8) {
            self.requests.write_all(&[request]).unwrap();
        }

        fn answer(&self) -> (u8, ThreadId) {
            self.answers.recv_timeout(Duration::from_secs(20)).expect("somebody answers")
        }

        /// Sends this many requests in sequence; returns how many threads served them.
        fn one_by_one(&mut self, requests: usize) -> usize {
            let answer = |_| {
                self.ask(QUICK);
                self.answer().1
            };
            (0..requests).map(answer).collect::<HashSet<_>>().len()
        }

        /// Returns a mount in which every thread has read a request and all but one are parked.
        fn settled() -> Self {
            let mut mount = Self::new();
            let mut seen = HashSet::new();
            while seen.len() < THREADS {
                mount.ask(QUICK);
                seen.insert(mount.answer().1);
            }
            mount.one_by_one(200);
            mount
        }

        fn unmount(self) {
            drop(self.requests);
            self.threads.into_iter().for_each(|thread| thread.join().unwrap());
        }
    }

    fn serve(
        [mut reader, mut source]: [PipeReader; 2],
        turns: &Arc<Turns>,
        answer: &SyncSender<(u8, ThreadId)>,
        wait: &Mutex<Receiver<()>>,
    ) {
        let mut request = [0];
        while reader.read(&mut request).unwrap() > 0 {
            let _answering = turns.answer();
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
                    lock(wait).recv().unwrap();
                }
            }
            answer.send((request[0], std::thread::current().id())).unwrap();
        }
    }

    #[test]
    fn one_thread_answers_a_program_that_does_one_thing_after_the_other() {
        let mut mount = Mount::settled();
        assert_eq!(mount.one_by_one(200), 1);
        mount.unmount();
    }

    #[test]
    fn whoever_waits_lets_another_thread_answer() {
        let mut mount = Mount::settled();
        for _ in 0..50 {
            for _ in 1..THREADS {
                mount.ask(WAITS);
            }
            assert_eq!(mount.one_by_one(20), 1);
            for _ in 1..THREADS {
                mount.let_go.send(()).unwrap();
                assert_eq!(mount.answer().0, WAITS);
            }
        }
        mount.unmount();
    }

    #[test]
    fn whoever_waits_for_another_machine_goes_on_unless_the_kernel_asks_meanwhile() {
        let mut mount = Mount::settled();
        let read = |mount: &mut Mount| {
            mount.elsewhere.write_all(&[0]).unwrap();
            mount.ask(READS);
            mount.answer().1
        };
        assert_eq!((0..100).map(|_| read(&mut mount)).collect::<HashSet<_>>().len(), 1);
        mount.ask(READS);
        assert_eq!(mount.one_by_one(20), 1);
        mount.elsewhere.write_all(&[0]).unwrap();
        assert_eq!(mount.answer().0, READS);
        mount.unmount();
    }

    #[test]
    fn whoever_waits_without_a_word_is_noticed() {
        let mut mount = Mount::settled();
        mount.ask(HANGS);
        mount.one_by_one(20);
        mount.let_go.send(()).unwrap();
        assert_eq!(mount.answer().0, HANGS);
        mount.unmount();
    }

    #[test]
    fn nobody_rests_while_nobody_is_at_turn() {
        let mut rota = Rota::new(2);
        let mut random = 1_u64;
        (0..THREADS).for_each(|_| rota.join());
        let mut waiting = Vec::new();
        for thread in 0..100_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            match (random >> 33) % 4 {
                0 if rota.at_turn > 0 => {
                    rota.leave();
                    waiting.push(thread);
                }
                1 if rota.at_turn > 0 => drop(rota.look(thread % 3 > 0)),
                2 if rota.at_turn > 0 && rota.rest(thread) => drop(rota.leave()),
                3 if let Some(thread) = waiting.pop() => drop(rota.come_back(thread)),
                _ => {}
            }
            assert!(rota.at_turn > 0 || rota.resting.is_empty());
            assert_eq!(rota.at_turn + rota.resting.len() + waiting.len(), THREADS);
        }
    }
}
