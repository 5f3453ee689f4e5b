//! Starts, advances and stops the [jobs on trees](crate::tree_job).
//!
//! Unlike other commands, a step is not atomic: what it has done stays if it then fails. The failure is recorded in the
//! job's row.

mod clone;
mod copy;
mod entries;
mod original;
mod remove;
mod restore;
mod walk;

use mooseng_types::{FsError, TimeNs};

use self::walk::Walk;
use super::tree_snapshot;
use crate::codec::v1::row::tree::Fields as _;
use crate::history::Author;
use crate::key::tree;
use crate::reply::Reply;
use crate::role::RoleStage;
use crate::tables::{Tables, Trees};
use crate::tree_job::{ENDED_MAX, Existing, Job, NewJob, Outcome, Phase, RUNNING_MAX, Scope, Task};
use crate::tree_snapshot::Origin;

impl Trees<'_> {
    /// Checks that a job could start. `ENOTSUP` means that this cell runs none now, and `EBUSY` that too many run.
    #[doc(hidden)]
    pub fn check_runs_jobs(self) -> Result<(), FsError> {
        if !self.tables.shared_chunks().supports_integrity()
            || self.tables.is_shared()
            || self.tables.timeline.holds_deletions
        {
            Err(FsError::NotSupported)
        } else if self.tables.cells().is_read_only() {
            Err(FsError::ReadOnly)
        } else if self.tables.rows.trees.running_jobs.len() >= RUNNING_MAX {
            Err(FsError::InUse)
        } else {
            Ok(())
        }
    }

    fn admit_job(self, new: &NewJob) -> Result<(), FsError> {
        self.check_runs_jobs()?;
        self.tables.need_live_dir(new.directory)?;
        let trees = &self.tables.rows.trees;
        if trees.shows(new.directory) {
            return Err(FsError::ReadOnly);
        }
        let is_valid = match &new.task {
            // A directory can be cloned only from a snapshot. Any other object may be live.
            Task::Clone { source, .. } => {
                !self.tables.need(*source)?.is_dir() || trees.original(*source).is_some()
            }
            Task::Restore { source, safety } => {
                self.tables.need_dir(*source)?;
                let is_same_directory =
                    trees.original(*source).is_some_and(|(_, original)| original == new.directory);
                // Without a snapshot of the present state, a mistaken restore could not be undone.
                let has_safety_snapshot =
                    trees.snapshots.get(safety).is_some_and(|snapshot| snapshot.wanted.root == new.directory);
                is_same_directory && has_safety_snapshot && new.user.is_privileged
            }
            Task::Remove { .. } => true,
        };
        if is_valid { Ok(()) } else { Err(FsError::Invalid) }
    }
}

/// Records a job and its first phase. The leader then proposes [`advance`] until the job has ended.
pub(crate) fn start(tables: &mut Tables, stamp: TimeNs, new: &NewJob) -> Result<Reply, FsError> {
    let trees = &tables.rows.trees;
    // A request that is repeated after a failover must not start a second job.
    if trees.running_jobs.contains_key(&new.token) || trees.ended_jobs.contains_key(&new.token) {
        return Ok(Reply::Done);
    }
    tables.trees().admit_job(new)?;

    let first = match new.task {
        Task::Clone { existing: Existing::Refuse, .. } => Phase::Copy,
        Task::Clone { .. } | Task::Remove { scope: Scope::Marked, .. } => Phase::Check,
        Task::Restore { .. } => Phase::FindChanges,
        Task::Remove { .. } => Phase::Remove,
    };
    let mut job = Job {
        wanted: new.clone(),
        started: stamp,
        objects: 0,
        left: 0,
        problem: None,
        short_of: None,
        outcome: Outcome::Done,
        phase: first,
        stack: Vec::new(),
        cursor: Vec::new(),
    };
    tables.note_job(Author::new(&new.user.client, Some(new.user.uid)));
    Walk::new(tables, &mut job, stamp).begin(first);
    store(tables, job);
    Ok(Reply::Done)
}

/// Runs one step of a job. The job's row has the position of the walk, so a new leader continues where this step ends.
pub(crate) fn advance(tables: &mut Tables, stamp: TimeNs, token: u64) -> Result<Reply, FsError> {
    with_walk(tables, stamp, token, |walk| {
        if walk.tables.timeline.holds_deletions {
            // An administrator who has restored the masters may want what this job would remove.
            walk.stop(Some(FsError::Stale));
        }
        walk.run();
    })
}

/// Cancels a job, or fails it with `error`. Further steps then remove what it has left incomplete.
pub(crate) fn stop(
    tables: &mut Tables,
    stamp: TimeNs,
    token: u64,
    error: Option<FsError>,
) -> Result<Reply, FsError> {
    with_walk(tables, stamp, token, |walk| walk.stop(error))
}

/// Loads a job, lets `work` change it, and stores it. The reply has the number of chunks that the step has shared.
fn with_walk(
    tables: &mut Tables,
    stamp: TimeNs,
    token: u64,
    work: impl FnOnce(&mut Walk<'_>),
) -> Result<Reply, FsError> {
    if tables.role.stage == RoleStage::Frozen {
        // A promotion has frozen this cell, but may be aborted. So the job is left as it is.
        return Err(FsError::ReadOnly);
    }
    let Some(mut job) = tables.rows.trees.running_jobs.remove(&token) else { return Ok(Reply::Changed(0)) };
    job.short_of = None;
    tables.note_job(Author::new(&job.wanted.user.client, Some(job.wanted.user.uid)));

    let mut walk = Walk::new(tables, &mut job, stamp);
    // Other clients may have renamed or removed its directories since the last step.
    walk.resume();
    work(&mut walk);
    let shared_chunks = walk.shared_chunks;

    if job.phase == Phase::Ended {
        end(tables, &mut job);
    }
    store(tables, job);
    Ok(Reply::Changed(shared_chunks))
}

/// Removes a job's temporary snapshot, and makes room for its result.
fn end(tables: &mut Tables, job: &mut Job) {
    job.wanted.user.groups = Vec::new();
    let trees = &tables.rows.trees;
    if let Some(source) = job.wanted.task.source()
        && let Some((number, _)) = trees.original(source)
    {
        let snapshot = &trees.snapshots[&number].wanted;
        let is_own = snapshot.origin == Origin::Temporary && snapshot.token == job.wanted.token;
        if is_own && !trees.is_in_use(number) {
            tree_snapshot::remove(tables, number);
        }
    }

    let ended = &mut tables.rows.trees.ended_jobs;
    if ended.len() >= ENDED_MAX
        && let Some(oldest) = ended.values().min_by_key(|job| job.started).map(|job| job.wanted.token)
    {
        ended.remove(&oldest);
        tables.rows.delete(&tree::numbered(tree::JOBS, oldest));
    }
}

fn store(tables: &mut Tables, job: Job) {
    tables.rows.put(&tree::numbered(tree::JOBS, job.wanted.token), job.to_row());
    tables.rows.trees.insert_job(job);
}
