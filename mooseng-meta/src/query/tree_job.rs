//! Queries on the jobs that clone, restore and remove trees.

use std::collections::BTreeMap;

use mooseng_types::permission::SEARCH;
use mooseng_types::quota::Account;
use mooseng_types::{FileName, FsError, InodeId, TimeNs};

use crate::tables::Trees;
use crate::tree_job::{Existing, Job, NewJob, Task, User};

impl<'a> Trees<'a> {
    /// Returns the running jobs by their tokens.
    #[must_use]
    #[doc(hidden)]
    pub fn running_jobs(self) -> &'a BTreeMap<u64, Job> {
        &self.tables.rows.trees.running_jobs
    }

    /// Returns a job that runs, or has ended recently.
    #[must_use]
    #[doc(hidden)]
    pub fn job(self, token: u64) -> Option<&'a Job> {
        self.running_jobs().get(&token).or_else(|| self.tables.rows.trees.ended_jobs.get(&token))
    }

    /// Whether a running job reads a snapshot.
    #[must_use]
    #[doc(hidden)]
    pub fn is_snapshot_in_use(self, number: u64) -> bool {
        self.tables.rows.trees.is_in_use(number)
    }

    /// Checks that a user may look up names in a directory.
    #[doc(hidden)]
    pub fn check_search(self, user: &User, directory: InodeId) -> Result<(), FsError> {
        self.check_user(user, (directory, &self.tables.need_dir(directory)?), SEARCH)
    }

    /// Returns a directory as it is in its snapshot of this name, or else in that of the nearest ancestor.
    #[must_use]
    #[doc(hidden)]
    pub fn directory_in_snapshot(self, directory: InodeId, name: &FileName) -> Option<InodeId> {
        let (number, snapshot) =
            self.tables.accounts().ancestors(directory).find_map(|root| self.snapshot_named(root, name))?;
        match snapshot.wanted.root == directory {
            true => snapshot.shown(directory),
            // A directory that was moved into the tree after the snapshot can also be read through it, but has the
            // ctime of that move. The directory therefore counts only if neither it nor an ancestor below the root is
            // newer than the snapshot.
            false => self.tables.rows.file_in(number, directory).filter(|shown| {
                let mut below_root = self
                    .tables
                    .accounts()
                    .ancestors(*shown)
                    .take_while(|at| Some(*at) != snapshot.shown(snapshot.wanted.root));
                below_root.all(|at| self.tables.inode(at).is_some_and(|row| row.ctime <= snapshot.created))
            }),
        }
    }

    /// Returns the top of the live tree that a job changes, if that existed before.
    #[must_use]
    #[doc(hidden)]
    pub fn job_root(self, job: &NewJob) -> Option<InodeId> {
        match &job.task {
            Task::Restore { .. } => Some(job.directory),
            Task::Clone { existing: Existing::Refuse, .. } => None,
            Task::Clone { name, .. } | Task::Remove { name, .. } => {
                Some(self.tables.dentry(job.directory, name)?.inode)
            }
        }
    }

    /// Whether a running job may change the entries of a directory.
    #[must_use]
    #[doc(hidden)]
    pub fn is_changed_by_job(self, directory: InodeId) -> bool {
        if self.running_jobs().is_empty() {
            return false;
        }
        let above: Vec<InodeId> = self.tables.accounts().ancestors(directory).collect();
        let mut jobs = self.running_jobs().values().map(|job| &job.wanted);
        jobs.any(|job| {
            job.directory == directory || self.job_root(job).is_some_and(|root| above.contains(&root))
        })
    }

    /// Returns a directory whose quota has no room for the result of a restore from this directory of a snapshot.
    #[must_use]
    #[doc(hidden)]
    pub fn quota_in_way_of_restore(self, source: InodeId, now: TimeNs) -> Option<InodeId> {
        let tables = self.tables;
        let (number, root) = tables.rows.trees.original(source)?;
        let enclosing = tables.accounts().quotas_around(root);
        let mut is_in_source = tables.trees().within(source);
        let mut is_in_live_tree = tables.trees().within(root);
        tables.quotas.limits.keys().find_map(|&account| {
            let Account::Directory(directory) = account else { return None };
            let snapshot = &tables.rows.trees.snapshots[&number];
            // `sides` is a live directory and the snapshot's directory that replaces it. A quota at or above the root
            // sees the whole tree replaced. One inside the tree sees only its own directory replaced, and any other is
            // unaffected.
            let sides = match enclosing.contains(&account) {
                true => (root, source),
                false => (
                    directory,
                    snapshot
                        .shown(directory)
                        .filter(|inode| is_in_source(*inode) && is_in_live_tree(directory))?,
                ),
            };
            (!tables.trees().has_room_for_restore(directory, sides, now)).then_some(directory)
        })
    }
}
