//! Schedules background write-back: expired dirty data, idle leases, and retries of files whose servers are down.
//!
//! Each file is in the queue at most once. A file that has stalled goes to a second lane that gets at most half of the
//! threads, so an outage of its chunkservers does not delay healthy files.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Clock;
use mooseng_types::{Attributes, InodeId};

use super::failure::Failure;
use super::thread_pool::{JobQueue, ThreadPool};
use crate::pure::file::Piece;

const THREADS: usize = 8;
/// The pause before a stalled file is retried.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// If the retries in progress have taken this long, another starts beside them.
const RETRY_BLOCKED: Duration = Duration::from_secs(5);
/// The longest sleep of a thread, in case the clock does not advance.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// The most fenced data, which may no longer be written to its file, that waits to be copied to `lost+found`.
const RESCUED_BYTES_MAX: usize = 256 << 20;
/// How often a stall is logged.
const LOG_EVERY: Duration = Duration::from_secs(30);

/// Dirty data that cannot be written to its file.
#[derive(Debug)]
pub(crate) struct Rescue {
    /// The file.
    pub(crate) attr: Attributes,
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
    pool: ThreadPool<Schedule>,
    /// The age at which write-back starts. The rest of `dirty_expire_ms` is for the write-back itself.
    pub(crate) start_age: Duration,
    /// That rest of `dirty_expire_ms`.
    slack: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lane {
    Healthy = 0,
    Stalled = 1,
}

#[derive(Debug)]
struct Schedule {
    /// The waiting files of each lane, by due time.
    lanes: [BTreeSet<(Duration, InodeId)>; 2],
    /// Where each file waits; `None` while a thread works on it.
    files: BTreeMap<InodeId, Option<(Lane, Duration)>>,
    /// Files that were scheduled while a thread worked on them, with their earliest due time.
    rescheduled: BTreeMap<InodeId, Duration>,
    /// The number of threads that work on stalled files.
    retrying: usize,
    /// When the last retry began.
    retried: Duration,
    rescues: VecDeque<Rescue>,
    log_at: Duration,
    clock: Arc<dyn Clock>,
}

pub(crate) enum Job {
    File(InodeId, Lane),
    Rescue(Rescue),
}

impl Schedule {
    /// Queues a file, or moves it within the queue. Returns whether that has made it the first of its lane.
    fn schedule(&mut self, inode: InodeId, lane: Lane, due: Duration) -> bool {
        match self.files.get(&inode).copied() {
            Some(None) => {
                self.rescheduled
                    .entry(inode)
                    .and_modify(|earliest| *earliest = due.min(*earliest))
                    .or_insert(due);
                return false;
            }
            // A stalled file keeps its retry time, and a file is never postponed within its lane.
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
        let may_retry = self.retrying < THREADS / 2 || now >= self.retried + RETRY_BLOCKED;
        let stalled = if may_retry { first(Lane::Stalled) } else { None };
        match (first(Lane::Healthy), stalled) {
            // The stalled file goes first if it is due already, or no later than the healthy one.
            (Some(healthy @ (healthy_due, ..)), Some(stalled @ (stalled_due, ..))) => {
                Some(if stalled_due <= healthy_due.max(now) { stalled } else { healthy })
            }
            (healthy, stalled) => healthy.or(stalled),
        }
    }
}

impl JobQueue for Schedule {
    type Job = Job;

    fn take(&mut self) -> Option<Job> {
        if let Some(rescue) = self.rescues.pop_front() {
            return Some(Job::Rescue(rescue));
        }
        let now = self.clock.monotonic();
        let (due, inode, lane) = self.first(now).filter(|(due, ..)| *due <= now)?;
        self.lanes[lane as usize].remove(&(due, inode));
        self.files.insert(inode, None);
        if lane == Lane::Stalled {
            self.retrying += 1;
            self.retried = now;
        }
        Some(Job::File(inode, lane))
    }

    fn demand(&self) -> usize {
        usize::from(!self.rescues.is_empty() || self.lanes.iter().any(|lane| !lane.is_empty()))
    }

    fn delay(&self) -> Option<Duration> {
        let now = self.clock.monotonic();
        let delay = self.first(now).map_or(SLEEP_MAX, |(due, ..)| due.saturating_sub(now).min(SLEEP_MAX));
        (self.demand() > 0).then_some(delay)
    }
}

impl WriteBackQueue {
    /// A queue without threads, for data that has to be durable within `expire`.
    pub(crate) fn new(expire: Duration, clock: Arc<dyn Clock>, failure: &Arc<Failure>) -> Self {
        let schedule = Schedule {
            lanes: Default::default(),
            files: BTreeMap::new(),
            rescheduled: BTreeMap::new(),
            retrying: 0,
            retried: Duration::ZERO,
            rescues: VecDeque::new(),
            log_at: Duration::ZERO,
            clock,
        };
        let pool = ThreadPool::on(failure.threads(), "write-back", THREADS, schedule);
        let slack = expire / 4;
        Self { pool, start_age: expire.saturating_sub(slack), slack }
    }

    /// Starts to pass each job to `work`, which calls [`Self::done`] for a file.
    pub(crate) fn start(&self, work: impl Fn(Job) + Send + Sync + 'static) -> io::Result<()> {
        self.pool.serve(move |_, job| work(job));
        self.pool.keep_one()
    }

    /// See [`ThreadPool::add_spare_threads`].
    pub(crate) fn add_spare_threads(&self, has_stalls: bool) {
        self.pool.add_spare_threads(has_stalls);
    }

    /// Schedules a file that has had dirty data since `since`.
    pub(crate) fn dirtied(&self, inode: InodeId, since: Duration) {
        self.schedule(inode, Lane::Healthy, |_| since + self.start_age);
    }

    /// Schedules a file immediately.
    pub(crate) fn submit(&self, inode: InodeId) {
        self.schedule(inode, Lane::Healthy, Clock::monotonic);
    }

    /// Schedules a retry of a stalled flush.
    pub(crate) fn retry(&self, inode: InodeId) {
        self.schedule(inode, Lane::Stalled, |clock| clock.monotonic() + RETRY_PAUSE);
    }

    fn schedule(&self, inode: InodeId, lane: Lane, due: impl FnOnce(&(dyn Clock + 'static)) -> Duration) {
        let mut schedule = self.pool.queue();
        let due = due(&*schedule.clock);
        if schedule.schedule(inode, lane, due) {
            schedule.wake();
        }
    }

    /// Whether the threads are about to miss the age limit. Closes then sync their own data, which slows writers down.
    pub(crate) fn is_behind(&self) -> bool {
        let schedule = self.pool.queue();
        let first = schedule.lanes[Lane::Healthy as usize].first();
        first.is_some_and(|(due, _)| *due + self.slack / 2 < schedule.clock.monotonic())
    }

    /// Queues fenced data for `lost+found`.
    pub(crate) fn rescue(&self, rescue: Rescue) {
        let mut schedule = self.pool.queue();
        if schedule.rescues.iter().chain([&rescue]).map(Rescue::bytes).sum::<usize>() > RESCUED_BYTES_MAX {
            tracing::error!(inode = %rescue.attr.inode, "too much data is waiting for lost+found; dropping this file's");
            return;
        }
        schedule.rescues.push_back(rescue);
        schedule.wake();
    }

    /// Takes fenced data that no thread has started on.
    pub(crate) fn take_rescue(&self) -> Option<Rescue> {
        self.pool.queue().rescues.pop_front()
    }

    /// Ends the job of a file, and schedules its `next` one.
    pub(crate) fn done(&self, inode: InodeId, lane: Lane, next: Option<(Lane, Duration)>) {
        let mut schedule = self.pool.queue();
        schedule.retrying -= usize::from(lane == Lane::Stalled);
        schedule.files.remove(&inode);
        let rescheduled = schedule.rescheduled.remove(&inode).map(|due| (Lane::Healthy, due));
        for (lane, due) in next.into_iter().chain(rescheduled) {
            schedule.schedule(inode, lane, due);
        }
    }

    /// Whether a stall may be logged now. After `true`, the result is `false` for `LOG_EVERY`.
    pub(crate) fn should_log(&self, now: Duration) -> bool {
        let mut schedule = self.pool.queue();
        let is_due = now >= schedule.log_at;
        if is_due {
            schedule.log_at = now + LOG_EVERY;
        }
        is_due
    }

    /// Makes the threads end, without waiting for them.
    pub(crate) fn stop(&self) {
        self.pool.stop();
    }

    /// Ends the threads.
    pub(crate) fn close(&self) {
        self.pool.close();
    }
}

impl Drop for WriteBackQueue {
    fn drop(&mut self) {
        self.pool.stop();
    }
}
