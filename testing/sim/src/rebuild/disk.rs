//! A hard disk behind the real scheduler. It serves the jobs that have a thread one after another.

use std::collections::VecDeque;
use std::time::Duration;

use mooseng_chunkserver::scheduler::{Owner, Running, Scheduler, Ticket};

/// The time for 1 MiB: a seek of 8 ms, and the transfer at 150 MB/s.
pub(super) const PIECE_TIME: Duration = Duration::from_millis(15);
/// The default of `io_threads_per_disk` for a hard disk.
const THREADS: usize = 4;

/// A read or a write of one piece.
#[derive(Clone, Copy, Debug)]
pub(super) struct Job {
    pub(super) owner: Owner,
    /// The fetch to which it belongs; `None` for a client's.
    pub(super) fetch: Option<usize>,
}

pub(super) struct Disk {
    scheduler: Scheduler<Job>,
    /// The jobs that have a thread. The first is being served.
    started: VecDeque<(Running, Job)>,
}

impl Disk {
    pub(super) fn new() -> Self {
        Self { scheduler: Scheduler::new(THREADS), started: VecDeque::new() }
    }

    /// Adds a job. If the disk was idle, returns when its first request ends.
    pub(super) fn submit(&mut self, now: Duration, job: Job) -> Option<Duration> {
        let was_idle = self.started.is_empty();
        self.scheduler.push(now, Ticket::transfer(job.owner), job);
        self.start_jobs(now);
        was_idle.then_some(now + PIECE_TIME)
    }

    /// Ends the current request. Returns its job, and when the next request ends, if there is one.
    pub(super) fn complete(&mut self, now: Duration) -> Option<(Job, Option<Duration>)> {
        let (running, job) = self.started.pop_front()?;
        self.scheduler.finish(now, running);
        self.start_jobs(now);
        let next_ends_at = if self.started.is_empty() { None } else { Some(now + PIECE_TIME) };
        Some((job, next_ends_at))
    }

    fn start_jobs(&mut self, now: Duration) {
        while self.started.len() < THREADS
            && let Some(started) = self.scheduler.start(now)
        {
            self.started.push_back(started);
        }
    }
}
