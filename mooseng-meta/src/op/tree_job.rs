//! Starts, advances and stops the [jobs on trees](crate::tree_job).
//!
//! A step is no single change: what it has done stays if it then fails. Its failure is part of the job's row.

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
use crate::tables::Tables;
use crate::tree_job::{ENDED_MAX, Existing, Job, NewJob, Outcome, Phase, RUNNING_MAX, Scope, Task};
use crate::tree_snapshot::Origin;

impl Tables {
    /// Checks that the cell can run one more job. `ENOTSUP` means that only a client can do the work.
    pub(crate) fn check_runs_jobs(&self) -> Result<(), FsError> {
        if !self.supports_integrity() || self.is_shared() || self.timeline.holds_deletions {
            Err(FsError::NotSupported)
        } else if self.is_read_only() {
            Err(FsError::ReadOnly)
        } else if self.rows.trees.running_jobs.len() >= RUNNING_MAX {
            Err(FsError::InUse)
        } else {
            Ok(())
        }
    }

    fn admit_job(&self, new: &NewJob) -> Result<(), FsError> {
        self.check_runs_jobs()?;
        self.need_live_dir(new.directory)?;
        let trees = &self.rows.trees;
        if trees.shows(new.directory) {
            return Err(FsError::ReadOnly);
        }
        let is_valid = match &new.task {
            Task::Clone { source, .. } => !self.need(*source)?.is_dir() || trees.original(*source).is_some(),
            Task::Restore { source, safety } => {
                self.need_dir(*source)?;
                trees.original(*source).is_some_and(|(_, original)| original == new.directory)
                    && trees
                        .snapshots
                        .get(safety)
                        .is_some_and(|snapshot| snapshot.wanted.root == new.directory)
                    && new.user.is_privileged
            }
            Task::Remove { .. } => true,
        };
        if is_valid { Ok(()) } else { Err(FsError::Invalid) }
    }
}

pub(crate) fn start(t: &mut Tables, stamp: TimeNs, new: &NewJob) -> Result<Reply, FsError> {
    let trees = &t.rows.trees;
    if trees.running_jobs.contains_key(&new.token) || trees.ended_jobs.contains_key(&new.token) {
        return Ok(Reply::Done);
    }
    t.admit_job(new)?;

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
    t.note_job(Author::new(&new.user.client, Some(new.user.uid)));
    Walk::new(t, &mut job, stamp).begin(first);
    store(t, job);
    Ok(Reply::Done)
}

pub(crate) fn advance(t: &mut Tables, stamp: TimeNs, token: u64) -> Result<Reply, FsError> {
    with_walk(t, stamp, token, |walk| {
        if walk.t.timeline.holds_deletions {
            // An administrator who has restored the masters may want what this job would remove.
            walk.stop(Some(FsError::Stale));
        }
        walk.run();
    })
}

pub(crate) fn stop(
    t: &mut Tables,
    stamp: TimeNs,
    token: u64,
    error: Option<FsError>,
) -> Result<Reply, FsError> {
    with_walk(t, stamp, token, |walk| walk.stop(error))
}

fn with_walk(
    t: &mut Tables,
    stamp: TimeNs,
    token: u64,
    work: impl FnOnce(&mut Walk<'_>),
) -> Result<Reply, FsError> {
    if t.role.stage == RoleStage::Frozen {
        // The switch may be aborted.
        return Err(FsError::ReadOnly);
    }
    let Some(mut job) = t.rows.trees.running_jobs.remove(&token) else { return Ok(Reply::Changed(0)) };
    job.short_of = None;
    t.note_job(Author::new(&job.wanted.user.client, Some(job.wanted.user.uid)));
    let mut walk = Walk::new(t, &mut job, stamp);
    walk.resume();
    work(&mut walk);
    let shared_chunks = walk.shared_chunks;
    if job.phase == Phase::Ended {
        end(t, &mut job);
    }
    store(t, job);
    Ok(Reply::Changed(shared_chunks))
}

/// Removes a job's temporary snapshot, and makes room for its result.
fn end(t: &mut Tables, job: &mut Job) {
    job.wanted.user.groups = Vec::new();
    let trees = &t.rows.trees;
    let is_own = |number: &u64| {
        let wanted = &trees.snapshots[number].wanted;
        (wanted.origin, wanted.token) == (Origin::Temporary, job.wanted.token) && !trees.is_in_use(*number)
    };
    let read = job.wanted.task.source().and_then(|source| trees.original(source));
    if let Some(number) = read.map(|(number, _)| number).filter(is_own) {
        tree_snapshot::remove(t, number);
    }
    let ended = &mut t.rows.trees.ended_jobs;
    if ended.len() >= ENDED_MAX
        && let Some(oldest) = ended.values().min_by_key(|job| job.started).map(|job| job.wanted.token)
    {
        ended.remove(&oldest);
        t.rows.delete(&tree::numbered(tree::JOBS, oldest));
    }
}

fn store(t: &mut Tables, job: Job) {
    t.rows.put(&tree::numbered(tree::JOBS, job.wanted.token), job.to_row());
    t.rows.trees.insert_job(job);
}
