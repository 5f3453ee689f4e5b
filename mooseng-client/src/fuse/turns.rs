//! Which of the mount's threads read the kernel's requests.
//!
//! The kernel gives each request to the thread that has waited for one longest. If all threads wait, a program that does one thing after the
//! other wakes another cold thread each time, which costs more than the answer. So one thread is at turn: it reads a request, answers it and
//! reads the next. The others rest, until it waits for something else while a request comes, or until requests queue up.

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

/// After so many requests it is looked whether more wait. Odd, because what programs do one after the other comes in pairs: the kernel does not
/// wait for the second half of a close.
const LOOK_EVERY: u64 = 7;
/// Whoever waits for an answer of another machine looks for so long whether the kernel asks for something; then somebody else reads.
const WATCH: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
const NOW: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };
/// If requests wait and none was read for this long, those at turn wait for something without having said so.
/// An interrupt may be among them, so this is well below a second.
pub(super) const STUCK: Duration = Duration::from_millis(100);

thread_local! {
    /// This thread's turn, while it has one.
    static TURN: RefCell<Option<Turn>> = const { RefCell::new(None) };
}

/// Who is at turn. `T` names a thread.
#[derive(Debug)]
struct Rota<T> {
    at_turn: usize,
    /// Rises when those at turn are given up.
    era: u64,
    most: usize,
    /// Requests waited when it was looked last.
    queued: bool,
    /// Whoever came last goes first: it is the warmest.
    resting: Vec<T>,
}

/// The threads of a mount.
#[derive(Debug)]
pub(crate) struct Turns {
    rota: Mutex<Rota<Thread>>,
    /// Requests that were read so far.
    begun: AtomicU64,
    queue: OnceLock<OwnedFd>,
    polling: Mutex<Polling>,
    /// See [`STUCK`].
    stuck: Duration,
}

/// Passed on when it goes.
#[derive(Debug)]
struct Turn {
    turns: Arc<Turns>,
    era: u64,
}

/// A request is being answered.
pub(super) struct Answering<'a> {
    turns: &'a Arc<Turns>,
    /// No other request waited when it was read.
    was_alone: bool,
}

impl<T> Rota<T> {
    fn new(most: usize) -> Self {
        Self { at_turn: 0, era: 0, most, queued: false, resting: Vec::new() }
    }

    /// A thread has read its first request.
    fn join(&mut self) {
        self.at_turn += 1;
    }

    /// Somebody at turn is about to wait, or ends. Returns who takes over, if somebody has to.
    fn leave(&mut self) -> Option<T> {
        // One that was given up and comes back late may have counted twice.
        self.at_turn = self.at_turn.saturating_sub(1);
        if self.at_turn == 0 { self.next() } else { None }
    }

    fn next(&mut self) -> Option<T> {
        let next = self.resting.pop()?;
        self.at_turn += 1;
        Some(next)
    }

    /// Somebody has waited and is done: at turn again if nobody else is, else `false`, and at rest.
    fn come_back(&mut self, thread: T) -> bool {
        if self.at_turn > 0 {
            self.resting.push(thread);
            return false;
        }
        self.at_turn = 1;
        true
    }

    /// Somebody at turn has looked whether requests wait beside the one it has read. Returns who comes to help.
    fn look(&mut self, queued: bool) -> Option<T> {
        let again = std::mem::replace(&mut self.queued, queued) && queued;
        if again && self.at_turn < self.most { self.next() } else { None }
    }

    /// Somebody at turn has seen that no request waits. If others are at turn it is to leave, and rests from now on.
    fn rest(&mut self, thread: T) -> bool {
        let enough = self.at_turn > 1;
        if enough {
            self.resting.push(thread);
        }
        enough
    }

    /// Those at turn are given up. The one that rests longest is at turn instead.
    fn replace(&mut self) {
        self.resting.remove(0);
        self.at_turn = 1;
        self.era += 1;
    }
}

impl Turns {
    pub(super) fn new(polling: Polling, stuck: Duration) -> Arc<Self> {
        let most = std::thread::available_parallelism().map_or(1, usize::from);
        // On one processor nobody could ask meanwhile.
        let polling = Mutex::new(if most > 1 { polling } else { Polling::default() });
        Arc::new(Self {
            rota: Mutex::new(Rota::new(most)),
            begun: AtomicU64::new(0),
            queue: OnceLock::new(),
            polling,
            stuck,
        })
    }

    /// Where the kernel's requests wait; set once, after the mount.
    pub(crate) fn connect(&self, queue: BorrowedFd<'_>) -> io::Result<()> {
        // A second mount of the same file system does not exist.
        drop(self.queue.set(queue.try_clone_to_owned()?));
        Ok(())
    }

    /// This thread has read a request. When the guard goes, the request must be answered; it returns once the thread is at turn again.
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

    /// Has somebody help if requests wait, and returns whether they do.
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

    /// Waits until something can be read from `source`, but no longer than until the kernel asks for something. Returns whether `source` was first.
    fn is_first(&self, source: BorrowedFd<'_>) -> bool {
        let Some(queue) = self.queue.get() else { return false };
        let mut polled = [PollFd::from_borrowed_fd(source, PollFlags::IN), PollFd::new(queue, PollFlags::IN)];
        poll(&mut polled, Some(&WATCH)).is_ok() && !polled[0].revents().is_empty()
    }

    fn begin_turn(self: &Arc<Self>) {
        let era = lock(&self.rota).era;
        TURN.set(Some(Turn { turns: Arc::clone(self), era }));
    }

    /// This thread has answered a request. Returns when it may read the next.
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

    /// Stays awake for a moment, if this is the only reader and the next request is likely to come by then.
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

    /// Rests until somebody passes on a turn. The one that rests longest watches those at turn.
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

    /// How many rest longer than this thread; `None` if it does not rest.
    fn place(&self, thread: ThreadId) -> Option<usize> {
        lock(&self.rota).resting.iter().position(|resting| resting.id() == thread)
    }

    /// Those at turn wait for something without having said so.
    fn take_turn(&self, me: ThreadId) {
        let mut rota = lock(&self.rota);
        if rota.resting.first().is_some_and(|first| first.id() == me) {
            rota.replace();
            // It watches from here on.
            rota.resting.iter().take(1).for_each(Thread::unpark);
            tracing::debug!("requests waited while nobody read them");
        }
    }
}

/// This thread is about to wait. If somebody has to read the kernel's requests meanwhile, it passes on its turn.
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
    /// Waits until it is let go.
    const WAITS: u8 = 1;
    /// The same without a word.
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

        /// Does so many things one after the other; returns how many threads took part.
        fn one_by_one(&mut self, requests: usize) -> usize {
            let answer = |_| {
                self.ask(QUICK);
                self.answer().1
            };
            (0..requests).map(answer).collect::<HashSet<_>>().len()
        }

        /// Every thread has read a request, and all but one rest.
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
