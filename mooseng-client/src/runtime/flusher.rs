//! Schedules background write-back: expired dirty data, idle leases, and retries of files whose servers are down.
//!
//! Each file is in the queue at most once. A file that has stalled goes to a second lane that gets at most half of the
//! threads, so an outage of its chunkservers does not delay healthy files.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mooseng_env::{Clock, Signal, Threads};
use mooseng_types::{Attr, InodeId};

use super::heap::IdleTrim;
use super::spares::{Growth, Spares};
use crate::file::Piece;
use crate::lock;

const THREADS: usize = 8;
/// The pause before a stalled file is retried.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// If the retries in progress have taken this long, another starts beside them.
const RETRY_BLOCKED: Duration = Duration::from_secs(5);
/// The longest sleep of a thread, in case the clock does not advance.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// The most fenced data that waits to be copied to `lost+found`.
const RESCUED_BYTES_MAX: usize = 256 << 20;
/// How often a stall is logged.
const LOG_EVERY: Duration = Duration::from_secs(30);

/// Dirty data that cannot be written to its file.
#[derive(Debug)]
pub(crate) struct Rescue {
    /// The file.
    pub(crate) attr: Attr,
    pub(crate) pieces: Vec<Piece>,
}

impl Rescue {
    pub(crate) fn bytes(&self) -> usize {
        self.pieces.iter().map(|piece| piece.data.len()).sum()
    }
}

/// The queue and its threads.
#[derive(Debug)]
pub(crate) struct WriteBackQueue {
    shared: Arc<Schedule>,
    threads: Threads,
    /// The age at which write-back starts. The rest of `dirty_expire_ms` is for the write-back itself.
    pub(crate) start_age: Duration,
    slack: Duration,
}

#[derive(Debug)]
pub(crate) struct Schedule {
    state: Mutex<State>,
    changed: Signal,
    spares: Spares,
    clock: Arc<dyn Clock>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lane {
    Healthy = 0,
    Stalled = 1,
}

#[derive(Debug, Default)]
struct State {
    /// The waiting files of each lane, by due time.
    lanes: [BTreeSet<(Duration, InodeId)>; 2],
    /// Where each file waits; `None` while a thread works on it.
    files: BTreeMap<InodeId, Option<(Lane, Duration)>>,
    /// Files that were scheduled while a thread worked on them.
    again: BTreeMap<InodeId, Duration>,
    retrying: usize,
    /// When the last retry began.
    retried: Duration,
    rescues: VecDeque<Rescue>,
    log_at: Duration,
    closed: bool,
}

pub(crate) enum Job {
    File(InodeId, Lane),
    Rescue(Rescue),
}

impl State {
    /// Returns whether the file is now the first of its lane.
    fn schedule(&mut self, inode: InodeId, lane: Lane, due: Duration) -> bool {
        match self.files.get(&inode).copied() {
            Some(None) => {
                self.again.entry(inode).and_modify(|again| *again = due.min(*again)).or_insert(due);
                return false;
            }
            Some(Some((waits_in, at))) if waits_in == Lane::Stalled || (lane == waits_in && at <= due) => {
                return false;
            }
            Some(Some((waits_in, at))) => drop(self.lanes[waits_in as usize].remove(&(at, inode))),
            None => {}
        }
        self.files.insert(inode, Some((lane, due)));
        self.lanes[lane as usize].insert((due, inode));
        self.lanes[lane as usize].first() == Some(&(due, inode))
    }

    /// The file whose turn is next, with its due time.
    fn first(&self, now: Duration) -> Option<(Duration, InodeId, Lane)> {
        let first = |lane: Lane| self.lanes[lane as usize].first().map(|(due, inode)| (*due, *inode, lane));
        let stalled = first(Lane::Stalled)
            .filter(|_| self.retrying < THREADS / 2 || now >= self.retried + RETRY_BLOCKED);
        match (first(Lane::Healthy), stalled) {
            (Some(healthy), Some(stalled)) => {
                Some(if stalled.0 <= healthy.0.max(now) { stalled } else { healthy })
            }
            (healthy, stalled) => healthy.or(stalled),
        }
    }
}

impl WriteBackQueue {
    /// A queue without threads, for data that has to be durable within `expire`.
    pub(crate) fn new(expire: Duration, clock: Arc<dyn Clock>) -> Self {
        let shared = Arc::new(Schedule {
            state: Mutex::default(),
            changed: Signal::default(),
            spares: Spares::default(),
            clock,
        });
        let slack = expire / 4;
        Self { shared, threads: Threads::default(), start_age: expire.saturating_sub(slack), slack }
    }

    /// Starts threads, which pass each job to `work`.
    pub(crate) fn start(
        &self,
        growth: Growth,
        work: impl Fn(&Schedule, Job) + Clone + Send + 'static,
    ) -> io::Result<()> {
        self.shared.spares.grow(growth, THREADS, |number| {
            let (shared, work) = (Arc::clone(&self.shared), work.clone());
            self.threads.spawn(&format!("write-back-{number}"), move || {
                while shared.next().is_some_and(|job| shared.spares.run(|| work(&shared, job))) {}
            })
        })
    }

    /// Schedules a file that has had dirty data since `since`.
    pub(crate) fn dirtied(&self, inode: InodeId, since: Duration) {
        self.shared.schedule(inode, Lane::Healthy, since + self.start_age);
    }

    /// Schedules a file immediately.
    pub(crate) fn submit(&self, inode: InodeId) {
        self.shared.schedule(inode, Lane::Healthy, self.shared.clock.monotonic());
    }

    /// Schedules a retry of a stalled flush.
    pub(crate) fn retry(&self, inode: InodeId) {
        self.shared.schedule(inode, Lane::Stalled, self.shared.clock.monotonic() + RETRY_PAUSE);
    }

    /// Whether the threads are about to miss the age limit. Closes then sync their own data, which slows writers down.
    pub(crate) fn is_behind(&self) -> bool {
        let first = lock(&self.shared.state).lanes[Lane::Healthy as usize].first().copied();
        first.is_some_and(|(due, _)| due + self.slack / 2 < self.shared.clock.monotonic())
    }

    /// Queues fenced data for `lost+found`.
    pub(crate) fn rescue(&self, rescue: Rescue) {
        let mut state = lock(&self.shared.state);
        if state.rescues.iter().chain([&rescue]).map(Rescue::bytes).sum::<usize>() > RESCUED_BYTES_MAX {
            tracing::error!(inode = %rescue.attr.inode, "too much data is waiting for lost+found; dropping this file's");
            return;
        }
        state.rescues.push_back(rescue);
        drop(state);
        self.shared.changed.notify_one();
    }

    /// Takes fenced data that no thread has started on.
    pub(crate) fn take_rescue(&self) -> Option<Rescue> {
        lock(&self.shared.state).rescues.pop_front()
    }

    /// Ends the threads.
    pub(crate) fn close(&self) {
        self.shared.close();
        self.threads.join();
    }
}

impl Drop for WriteBackQueue {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl Schedule {
    fn schedule(&self, inode: InodeId, lane: Lane, due: Duration) {
        if lock(&self.state).schedule(inode, lane, due) {
            self.changed.notify_one();
        }
    }

    /// Waits for a job; returns `None` once closed.
    fn next(&self) -> Option<Job> {
        let mut trim = IdleTrim::default();
        let mut state = lock(&self.state);
        while !state.closed {
            if let Some(rescue) = state.rescues.pop_front() {
                return Some(Job::Rescue(rescue));
            }
            let now = self.clock.monotonic();
            let first = state.first(now);
            if let Some((due, inode, lane)) = first.filter(|(due, ..)| *due <= now) {
                state.lanes[lane as usize].remove(&(due, inode));
                state.files.insert(inode, None);
                if lane == Lane::Stalled {
                    (state.retrying, state.retried) = (state.retrying + 1, now);
                }
                if state.first(now).is_some() {
                    // Another thread takes over the wait for the next file.
                    self.changed.notify_one();
                }
                return Some(Job::File(inode, lane));
            }
            let sleep = first.map_or(SLEEP_MAX, |(due, ..)| due.saturating_sub(now).min(SLEEP_MAX));
            drop(self.changed.wait_timeout(state, sleep).unwrap_or_else(PoisonError::into_inner));
            trim.waited(self.clock.monotonic().saturating_sub(now));
            state = lock(&self.state);
        }
        None
    }

    pub(crate) fn done(&self, inode: InodeId, lane: Lane, next: Option<(Lane, Duration)>) {
        let mut state = lock(&self.state);
        state.retrying -= usize::from(lane == Lane::Stalled);
        state.files.remove(&inode);
        let again = state.again.remove(&inode).map(|due| (Lane::Healthy, due));
        for (lane, due) in next.into_iter().chain(again) {
            state.schedule(inode, lane, due);
        }
    }

    pub(crate) fn should_log(&self, now: Duration) -> bool {
        let mut state = lock(&self.state);
        let is_due = now >= state.log_at;
        if is_due {
            state.log_at = now + LOG_EVERY;
        }
        is_due
    }

    fn close(&self) {
        lock(&self.state).closed = true;
        self.changed.notify_all();
    }
}
