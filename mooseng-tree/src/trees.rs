//! Clones, restores and removes trees without a mount.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use mooseng_admin::{Masters, escape};
use mooseng_env::{Clock as _, Entropy as _, SystemClock, SystemEntropy};
use mooseng_protocol::pb;
use mooseng_protocol::schema::tree_job_request::Task;
use mooseng_protocol::schema::{self, TreeJobAction, TreeJobState};
use mooseng_protocol::status::CallError;
use mooseng_types::{FormatVersion, snapshot};

use crate::error::{Error, NeedsMount};
use crate::job::{self, Job, Route};
use crate::observer::Observer;

/// The trees of one cell, for an administrator. Paths start at the cell's root, or at that of the administrator's export.
/// Symbolic links are not followed.
///
/// The masters complete an operation even if its caller dies. The same call then waits for the one that is running.
#[derive(Clone, Debug)]
pub struct Trees {
    masters: Masters,
}

/// The result of a restore.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The objects that were brought back.
    pub objects: u64,
    /// The snapshot that has the previous state.
    pub safety: String,
}

impl Trees {
    /// Uses the cell to which these masters are bound.
    pub fn new(masters: Masters) -> Self {
        Self { masters }
    }

    /// Like [`crate::clone_tree`]. The copies keep their owners.
    pub fn clone_tree(
        &self,
        source: &[u8],
        destination: &[u8],
        observer: &dyn Observer,
    ) -> Result<u64, Error> {
        self.clone_tree_as(SystemEntropy.next_u64(), source, destination, observer)
    }

    /// Like [`Self::clone_tree`], under a random number that the caller has stored. A repeated call continues the first
    /// one at any stage, or returns its result.
    pub fn clone_tree_as(
        &self,
        token: u64,
        source: &[u8],
        destination: &[u8],
        observer: &dyn Observer,
    ) -> Result<u64, Error> {
        let clone = || {
            let (route, name) = self.route_to_parent(destination)?;
            let task = schema::CloneTask {
                source_directory: self.find(b"/")?,
                source_path: source.to_vec().into(),
                name: name.to_vec().into(),
                ..Default::default()
            };
            Ok(Job::with_token(route, Task::Clone(task), token).run(observer)?.objects)
        };
        clone().map_err(Error)
    }

    /// Like [`crate::remove_tree`].
    pub fn remove_tree(&self, path: &[u8], observer: &dyn Observer) -> Result<u64, Error> {
        let remove = || {
            let (route, name) = self.route_to_parent(path)?;
            job::require_all(&Job::new(route, job::removal(name, schema::RemoveScope::All)).run(observer)?)
        };
        remove().map_err(Error)
    }

    /// Whether a path is a directory that has a snapshot of this name itself.
    pub fn has_snapshot(&self, path: &[u8], snapshot: &str) -> Result<bool, Error> {
        let search = || {
            let directory =
                match self.masters.call_leader(&pb::FindDirectoryRequest { path: path.to_vec().into() }) {
                    Err(mooseng_admin::Error::Call(CallError::Refused(_))) => return Ok(false),
                    found => found?.inode,
                };
            let mut after = 0;
            loop {
                let page =
                    self.masters.call_leader(&pb::ListSnapshotsRequest { after, directory })?.snapshots;
                if page.iter().any(|status| status.name == snapshot.as_bytes()) {
                    return Ok(true);
                }
                let Some(last) = page.last() else { return Ok(false) };
                after = last.number;
            }
        };
        search().map_err(Error)
    }

    /// Checks that [`Self::restore`] would be accepted.
    pub fn check_restore(&self, directory: &[u8], snapshot: &str) -> Result<(), Error> {
        self.restore_job(directory, snapshot).map(drop).map_err(Error)
    }

    /// Returns a directory to the state of a snapshot, after taking the snapshot `before-restore-TIME`. Objects that are
    /// created after that stay.
    ///
    /// The snapshot may be that of an ancestor. The directory then gets the state that it had there, under whatever name;
    /// [`crate::Snapshot::plan`] tells whether that was the same path.
    pub fn restore(
        &self,
        directory: &[u8],
        snapshot: &str,
        observer: &dyn Observer,
    ) -> Result<Restored, Error> {
        let restore = || {
            let (mut job, status) = self.restore_job(directory, snapshot)?;
            // A restore that is already running has taken its safety snapshot.
            let safety = match status.state() {
                TreeJobState::Running => String::from_utf8_lossy(&status.safety).into_owned(),
                _ => self.take_safety_snapshot(directory, observer)?,
            };
            job.task = Task::Restore(schema::RestoreTask {
                snapshot: snapshot.to_owned().into(),
                safety: safety.clone().into(),
            });
            let status =
                job.run(observer).with_context(|| format!("snapshot {safety} has the previous state"))?;
            if status.left > 0 {
                let left = status.left;
                let first = job::problem(&status);
                observer.notice(&format!(
                    "{left} objects stay, because they have snapshots or a cell, or are newer: {first:#}"
                ));
            }
            Ok(Restored { objects: status.objects, safety })
        };
        restore().map_err(Error)
    }

    fn restore_job(&self, directory: &[u8], snapshot: &str) -> Result<(Job<'_>, schema::TreeJobReply)> {
        let task = schema::RestoreTask { snapshot: snapshot.to_owned().into(), ..Default::default() };
        let job = Job::new(self.route(directory)?, Task::Restore(task));
        let status = job::require_success(job.ask(TreeJobAction::Check)?)?;
        Ok((job, status))
    }

    /// Takes a snapshot `before-restore-TIME`, and returns its name.
    fn take_safety_snapshot(&self, directory: &[u8], observer: &dyn Observer) -> Result<String> {
        /// Restores in the same second get names with this many `+` at most.
        const REPETITIONS_MAX: usize = 64;
        let mut name = snapshot::dated_name("before-restore-", SystemClock::default().wall());
        for _ in 1..REPETITIONS_MAX {
            // A name that the masters refuse, perhaps because it is taken, gets a `+`. Any lasting error is reported by
            // the creation below.
            if self.masters.check_snapshot(directory, &name).is_ok()
                && !self.is_used_above(directory, &name)?
            {
                break;
            }
            name.push('+');
        }
        self.masters.create_snapshot(directory, &name, |message| observer.notice(message))?;
        Ok(name)
    }

    /// Whether a directory above this one has a snapshot of this name. A new snapshot with the same name, being nearer,
    /// would hide that one from restores of paths.
    fn is_used_above(&self, directory: &[u8], name: &str) -> Result<bool> {
        for ancestor in Path::new(OsStr::from_bytes(directory)).ancestors().skip(1) {
            if self.has_snapshot(ancestor.as_os_str().as_bytes(), name).map_err(|Error(error)| error)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn route(&self, directory: &[u8]) -> Result<Route<'_>> {
        let level = self.masters.call_leader(&pb::ClusterStatusRequest {})?.level;
        ensure!(level >= FormatVersion::INTEGRITY.raw().into(), NeedsMount);
        Ok(Route::Masters { masters: &self.masters, directory: self.find(directory)? })
    }

    fn find(&self, directory: &[u8]) -> Result<u64> {
        let found = self.masters.call_leader(&pb::FindDirectoryRequest { path: directory.to_vec().into() });
        Ok(found.with_context(|| escape::raw_name(&self.masters.full_path(directory)))?.inode)
    }

    fn route_to_parent<'a>(&self, path: &'a [u8]) -> Result<(Route<'_>, &'a [u8])> {
        let path = path.strip_suffix(b"/").unwrap_or(path);
        let (parent, name) =
            path.split_at(path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1));
        ensure!(!name.is_empty(), "the root of a cell has no name");
        Ok((self.route(parent)?, name))
    }
}
