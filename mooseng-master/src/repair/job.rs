//! The jobs that carry out a repair step, and the record of those that are running. A *step* says what a chunk needs
//! next; a *job* is one command or row change for it, with its servers chosen. The *row* is the chunk's replicated
//! record. A *lost history* is what happened between a backup and its restore.

use std::time::Duration;

use mooseng_meta::Layout;
use mooseng_meta::timeline::Adoption;
use mooseng_types::{ChunkVersion, ServerId};

use super::load::Task;
use super::{Build, Step};

/// An action to perform on a chunk now.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Job {
    /// Add this server's copy to the row.
    Add { server: ServerId, version: ChunkVersion },
    /// Reserve a version for reconciling copies that may differ.
    BeginReconcile { granted: ChunkVersion },
    /// Have the chosen server's copy adopt this version.
    Reconcile { server: ServerId, version: ChunkVersion },
    /// Finish reconciliation: all copies match the chosen one.
    EndReconcile { version: ChunkVersion },
    /// Remove this server's copy from the row.
    Remove { server: ServerId },
    /// Have a server fetch a copy of this version. With `replace`, it replaces a copy in doubt of the same version.
    /// `small_bytes` is the size of a copy that the server should fetch in a batch with others.
    Fetch {
        server: ServerId,
        source: ServerId,
        version: ChunkVersion,
        replace: bool,
        small_bytes: Option<u32>,
    },
    /// Have a server build a shard, or a full copy from shards, and in the same pass the shards of `others`.
    Build { server: ServerId, index: u8, build: Build, others: Vec<(u8, ServerId)> },
    /// Replace the row's layout with this one.
    Reshape { version: ChunkVersion, layout: Layout },
    /// Point the row at this server's shard.
    MoveShard { index: u8, server: ServerId, version: ChunkVersion },
    /// Have a server report the encoding of its shard.
    Describe { server: ServerId, index: u8 },
    /// Point the row at the replicas of a lost history.
    Adopt(Adoption),
    /// Replace a patch by the successor that a lost history has left on these servers.
    FollowMerge(Vec<ServerId>),
    /// Keep the patch over a chunk, because a lost history may have converted the chunk without it.
    KeepPatch,
    /// Have a server verify its copy or shard.
    Verify { server: ServerId, index: u8 },
    /// Have a server quarantine its copy or shard.
    Quarantine { server: ServerId, index: u8, version: ChunkVersion },
}

impl Job {
    /// Returns the servers to which it transfers a replica, each with the replica's index.
    fn targets(&self) -> Vec<(u8, ServerId)> {
        match self {
            Self::Fetch { server, .. } => vec![(0, *server)],
            Self::Build { server, index, others, .. } => [&[(*index, *server)], others.as_slice()].concat(),
            _ => Vec::new(),
        }
    }
}

/// The jobs for a step, and the load they put on servers.
pub(super) type Assigned = (Vec<Job>, Vec<(ServerId, Task)>);

/// The commands that are outstanding for a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct RunningJob {
    pub(super) step: Step,
    pub(super) tasks: Vec<(ServerId, Task)>,
    /// The servers that receive a replica.
    pub(super) targets: Vec<ServerId>,
    /// The indexes of the step's replicas that found no free server.
    pub(super) deferred: Vec<u8>,
    pub(super) since: Duration,
    pub(super) until: Duration,
}

impl RunningJob {
    pub(super) fn new(step: Step, (jobs, tasks): &Assigned, since: Duration, timeout: Duration) -> Self {
        let (started, targets): (Vec<u8>, Vec<ServerId>) = jobs.iter().flat_map(Job::targets).unzip();
        let mut deferred = if let Step::Build(build) = &step { build.indexes.clone() } else { Vec::new() };
        for index in started {
            if let Some(at) = deferred.iter().position(|other| *other == index) {
                deferred.swap_remove(at);
            }
        }
        Self {
            step: step.limited_to(jobs),
            tasks: tasks.clone(),
            targets,
            deferred,
            since,
            until: since + timeout,
        }
    }

    /// Whether some of its commands are still at work on a chunk's current step. That is not so if only deferred
    /// replicas remain to be built, since no command was sent for those.
    pub(super) fn serves(&self, step: &Step) -> bool {
        let is_all_deferred = |left: &[u8]| {
            left.len() <= self.deferred.len() && left.iter().all(|index| self.deferred.contains(index))
        };
        self.step.covers(step) && !matches!(step, Step::Build(left) if is_all_deferred(&left.indexes))
    }
}

impl Step {
    /// Returns this step without the work that `jobs` deferred because a server is busy. A step that creates shards is
    /// kept intact, and its remainder waits for the job to end; otherwise other servers would create the same shards
    /// again.
    fn limited_to(mut self, jobs: &[Job]) -> Self {
        match &mut self {
            Self::Verify { copies } => {
                copies.retain(|&(server, index)| jobs.contains(&Job::Verify { server, index }))
            }
            Self::Describe { shards } => {
                shards.retain(|&(server, index)| jobs.contains(&Job::Describe { server, index }))
            }
            Self::Quarantine { copies } => copies.retain(|&(server, index, version)| {
                jobs.contains(&Job::Quarantine { server, index, version })
            }),
            _ => {}
        }
        self
    }
}
