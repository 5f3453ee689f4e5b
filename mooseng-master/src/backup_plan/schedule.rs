//! Decides when the root cell's leader surveys the chunkservers' archives and makes a new one. Pure.
//!
//! A *survey* asks the chunkservers which archives they have. A *run* is an administrator's request for a backup.
//!
//! Nothing here is replicated: each leader asks the chunkservers, and so also notices lost copies.

use std::collections::VecDeque;
use std::time::Duration;

use mooseng_types::backup::BackupPolicy;
use mooseng_types::{TimeNs, time};

/// After a start, the cluster has this long to recover before a backup adds to its load.
const START_DELAY: Duration = Duration::from_secs(300);
const SURVEY_INTERVAL: Duration = Duration::from_secs(600);
/// The pause between surveys while chunkservers come and go.
const SURVEY_PAUSE: Duration = Duration::from_secs(5);
/// The first pause after a failure, and the time that a lost copy has to return.
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// Follows a cell in the warning of a backup that could not take its snapshot.
pub(crate) const NO_SNAPSHOT: &str = "has no snapshot";
/// The administrators' runs that are remembered.
const RUNS_MAX: usize = 32;

/// The leader's view of the cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Situation {
    /// The time since this master started.
    pub(crate) now: Duration,
    pub(crate) wall: TimeNs,
    pub(crate) policy: BackupPolicy,
    pub(crate) epoch: u64,
    /// Whether a restore awaits its confirmation. A new archive would hide the ones that the operator may yet need.
    pub(crate) is_suspended: bool,
    /// The number of chunkservers that can take a copy.
    pub(crate) servers: usize,
    /// Changes when a chunkserver or a disk comes or goes.
    pub(crate) servers_hash: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Task {
    Survey,
    Create,
}

/// The newest archive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Newest {
    pub(crate) created: TimeNs,
    pub(crate) epoch: u64,
    pub(crate) copies: usize,
}

/// A new archive, or why there is none.
pub(crate) type Created = Result<NewBackup, String>;

#[derive(Clone, Debug, Default)]
pub(crate) struct NewBackup {
    pub(crate) id: String,
    /// The start of the archive.
    pub(crate) header: bytes::Bytes,
    pub(crate) length_bytes: u64,
    pub(crate) servers: Vec<String>,
    /// Why the servers are too few; empty if they are not.
    pub(crate) warning: String,
}

/// What the leader reports.
#[derive(Debug)]
pub(crate) struct Summary {
    pub(crate) newest: Option<Newest>,
    pub(crate) is_running: bool,
    /// Empty unless the backups need attention.
    pub(crate) problem: String,
}

/// The state of a backup that an administrator has requested.
#[derive(Debug)]
enum Run {
    Waiting,
    Running,
    Done(Created),
}

#[derive(Debug, Default)]
pub(crate) struct Schedule {
    running: Option<(Task, Duration)>,
    surveyed: Option<Duration>,
    /// The hash of the servers when the last task began.
    servers_hash: u64,
    newest: Option<Newest>,
    /// Since when the newest archive has too few copies.
    short_since: Option<Duration>,
    /// Why the last backup failed or has too few copies; empty if it did not.
    error: String,
    /// When the last backup ended, and the pause that its failure calls for.
    backoff: (Duration, Duration),
    runs: VecDeque<(u64, Run)>,
}

impl Schedule {
    /// Requests a backup that begins after this run's first call. Returns its result once there is one.
    pub(crate) fn request(&mut self, run: u64) -> Option<&Created> {
        if self.runs.iter().all(|(number, _)| *number != run) {
            self.runs.truncate(RUNS_MAX - 1);
            self.runs.push_front((run, Run::Waiting));
        }
        self.runs.iter().find_map(|other| match other {
            (number, Run::Done(created)) if *number == run => Some(created),
            _ => None,
        })
    }

    /// Returns the task to begin now, if any. [`Self::finish`] must follow.
    pub(crate) fn begin(&mut self, at: &Situation) -> Option<Task> {
        let is_short =
            self.newest.is_some_and(|newest| newest.copies < at.servers.min(at.policy.copies as usize));
        self.short_since = if is_short { self.short_since.or(Some(at.now)) } else { None };
        if self.running.is_some() {
            return None;
        }
        let mut is_requested = false;
        for (_, run) in
            self.runs.iter_mut().filter(|(_, run)| matches!(run, Run::Waiting) && !at.is_suspended)
        {
            *run = Run::Running;
            is_requested = true;
        }
        let pause = if at.servers_hash == self.servers_hash { SURVEY_INTERVAL } else { SURVEY_PAUSE };
        let task = match self.surveyed {
            _ if is_requested => Task::Create,
            Some(_) if self.is_due(at) => Task::Create,
            Some(last) if at.now < last + pause => return None,
            _ => Task::Survey,
        };
        self.running = Some((task, at.now));
        self.servers_hash = at.servers_hash;
        Some(task)
    }

    fn is_due(&self, at: &Situation) -> bool {
        let interval = at.policy.interval;
        let (last_ended, pause) = self.backoff;
        let not_before = START_DELAY.min(interval).max(last_ended + pause.min(interval));
        // A new archive is needed if the newest is missing or too old, predates a forced recovery, or has lacked
        // copies for a while.
        let is_needed = self.is_older(at, interval)
            || self.newest.is_some_and(|newest| newest.epoch < at.epoch)
            || self.short_since.is_some_and(|since| at.now >= since + RETRY_PAUSE);
        at.policy.is_scheduled && !at.is_suspended && at.now >= not_before && is_needed
    }

    /// Whether the newest archive has at least this age, or there is none.
    fn is_older(&self, at: &Situation, age: Duration) -> bool {
        self.newest.is_none_or(|newest| at.wall.seconds_since(newest.created) >= age.as_secs())
    }

    /// Ends the running task. Both kinds find the newest archive.
    pub(crate) fn finish(&mut self, now: Duration, newest: Option<Newest>, created: Option<&Created>) {
        self.running = None;
        self.surveyed = Some(now);
        self.newest = newest;
        let Some(created) = created else { return };
        self.error.clone_from(match created {
            Ok(done) => &done.warning,
            Err(error) => error,
        });
        let (_, last_pause) = self.backoff;
        let pause = last_pause.saturating_mul(2).max(RETRY_PAUSE);
        self.backoff = (now, if self.error.is_empty() { Duration::ZERO } else { pause });
        for (_, run) in self.runs.iter_mut().filter(|(_, run)| matches!(run, Run::Running)) {
            *run = Run::Done(created.clone());
        }
    }

    /// Returns `None` until the chunkservers have been asked.
    pub(crate) fn summary(&self, at: &Situation) -> Option<Summary> {
        self.surveyed?;
        let is_scheduled = at.policy.is_scheduled;
        let problem = if is_scheduled && !at.is_suspended { self.problem(at) } else { None };
        Some(Summary {
            newest: self.newest,
            is_running: matches!(self.running, Some((Task::Create, _))),
            problem: problem.unwrap_or_default(),
        })
    }

    /// An old archive alone is no problem: the cluster may have been stopped, and a new one is about to follow.
    fn problem(&self, at: &Situation) -> Option<String> {
        let limit = at.policy.interval.max(START_DELAY);
        let is_slow = self.running.is_some_and(|(_, since)| at.now > since + limit);
        // A problem needs a cause, which is the last error or a slow task, and also a bad state of the archives.
        let cause = Some(self.error.as_str()).filter(|error| !error.is_empty());
        let cause = cause.or(is_slow.then_some("a backup takes longer than backup_interval"))?;
        let state = match self.newest {
            None => "no chunkserver that replies has a metadata backup".to_owned(),
            Some(_) if self.is_older(at, 2 * at.policy.interval) => {
                format!("the newest metadata backup is older than {}", time::show(2 * at.policy.interval))
            }
            Some(newest) if newest.copies == 1 && self.short_since.is_some() => {
                "the newest metadata backup has one copy".into()
            }
            Some(_) if at.policy.snapshots > 0 && cause.contains(NO_SNAPSHOT) => {
                "the newest metadata backup does not keep its files".into()
            }
            Some(_) => return None,
        };
        Some(format!("{state}: {cause}"))
    }
}

#[cfg(test)]
mod tests;
