//! Chooses the servers that carry out a step, among those that have capacity.

use std::time::Duration;

use mooseng_types::{ChunkId, ChunkVersion, ServerId};

use super::{ClusterView, Jobs, Occupancy, Targets};
use crate::repair::job::{Assigned, Job};
use crate::repair::load::{Task, Work};
use crate::repair::{Build, Limits, Origin, Step};

impl Jobs {
    /// Whether a server's load leaves room for this task. Disk space is not meant.
    fn has_space(&self, server: ServerId, task: Task, limits: &Limits) -> bool {
        self.loads.get(&server).copied().unwrap_or_default().has_space(task, limits)
    }

    fn bytes_per_disk(&self, server: ServerId) -> u64 {
        self.loads.get(&server).map_or(0, |load| load.transfers.bytes_per_disk())
    }

    fn occupancy(&self, server: ServerId, task: Task, limits: &Limits, now: Duration) -> Occupancy {
        if self.has_space(server, task, limits) {
            Occupancy::Free
        } else if self.attempts.is_late(server, now) {
            Occupancy::Late
        } else {
            Occupancy::Busy
        }
    }

    /// Assigns the replicas to build to servers. One server rebuilds all lost shards, so that the others are read once
    /// (see `docs/design/repair.md`).
    fn assign_build(
        &self,
        now: Duration,
        chunk: ChunkId,
        build: &Build,
        bytes: u64,
        limits: &Limits,
        cluster: &mut dyn ClusterView,
    ) -> Option<Assigned> {
        let (bytes, is_repair) = match build.origin {
            // Each server fetches only its share of the chunk.
            Origin::Copies(_) => (bytes / u64::from(build.code.data()), false),
            // Index 0 is a full copy, so a build that includes it decodes the chunk and repairs no shard.
            Origin::Shards(_) => (bytes, !build.indexes.contains(&0)),
        };
        let task = Task::new(Work::Fetch, bytes, false);
        let occupancy = &|server| self.occupancy(server, task, limits, now);
        let targets = Targets { occupancy, failing: self.attempts.failing(chunk, now) };
        let mut places = match build.to {
            Some(server) => build.indexes.iter().map(|index| (*index, server)).collect(),
            None => cluster.places(chunk, &build.indexes, &targets),
        };
        places.retain(|(_, server)| targets.is_free(*server));
        let make = |&(index, server), others| Job::Build {
            server,
            index,
            build: self.with_sources(chunk, server, build),
            others,
        };
        let (first, others) = places.split_first()?;
        let jobs = if is_repair && !self.attempts.builds_apart(chunk) {
            vec![make(first, others.to_vec())]
        } else {
            places.iter().map(|place| make(place, Vec::new())).collect()
        };
        Some((jobs, places.iter().map(|(_, server)| (*server, task)).collect()))
    }

    /// Returns a build without the sources that have failed, as far as it has others. It needs one full copy, or as
    /// many shards as the code has data shards.
    fn with_sources(&self, chunk: ChunkId, target: ServerId, build: &Build) -> Build {
        let needed = build.code.data().into();
        let mut build = build.clone();
        match &mut build.origin {
            Origin::Copies(copies) => {
                self.attempts.retain_sources(chunk, target, copies, 1, |server| *server)
            }
            Origin::Shards(shards) => {
                self.attempts.retain_sources(chunk, target, shards, needed, |(server, _)| *server)
            }
        }
        build
    }

    /// Chooses the target and the source of a step that fetches a full copy.
    fn assign_fetch(
        &self,
        now: Duration,
        chunk: ChunkId,
        step: &Step,
        task: Task,
        limits: &Limits,
        cluster: &mut dyn ClusterView,
    ) -> Option<Assigned> {
        let (Step::Fetch { sources } | Step::Refetch { sources, .. }) = step else { return None };
        let has_capacity = |server: ServerId| self.has_space(server, task, limits);
        // A placement considers all servers, which would be wasted while every source is busy.
        if !sources.iter().any(|(source, _)| has_capacity(*source)) {
            return None;
        }

        let (server, replace) = match *step {
            Step::Refetch { server, .. } if has_capacity(server) => (server, true),
            Step::Refetch { .. } => return None,
            _ => {
                let occupancy = &|server| self.occupancy(server, task, limits, now);
                let targets = Targets { occupancy, failing: self.attempts.failing(chunk, now) };
                let server = cluster.target(chunk, &targets)?;
                (server, cluster.has_in_doubt(server, chunk))
            }
        };

        let mut sources = sources.clone();
        self.attempts.retain_sources(chunk, server, &mut sources, 1, |(source, _)| *source);
        // Waiting for a near source is better than crossing another link.
        let nearest = sources.iter().map(|(source, _)| cluster.distance(server, *source)).min()?;
        sources.retain(|(source, _)| has_capacity(*source) && cluster.distance(server, *source) == nearest);
        let (source, version) = sources.into_iter().min_by_key(|(source, _)| self.bytes_per_disk(*source))?;

        let job = Job::Fetch { server, source, version, replace, small_bytes: task.batched_bytes() };
        Some((vec![job], vec![(server, task), (source, task)]))
    }

    /// Assigns a step to servers. Returns `None` if all eligible servers are busy.
    pub(super) fn assign(
        &self,
        now: Duration,
        chunk: ChunkId,
        step: &Step,
        bytes: u64,
        limits: &Limits,
        cluster: &mut dyn ClusterView,
    ) -> Option<Assigned> {
        let has_space = |server: ServerId, task: Task| self.has_space(server, task, limits);
        let may_batch = cluster.has_batches();
        let on_free_servers = |servers: Vec<(ServerId, Job)>, work: Work| {
            let task = Task::new(work, bytes, may_batch);
            let (servers, jobs): (Vec<ServerId>, Vec<Job>) =
                servers.into_iter().filter(|(server, _)| has_space(*server, task)).unzip();
            let tasks = servers.into_iter().map(|server| (server, task)).collect();
            (!jobs.is_empty()).then_some((jobs, tasks))
        };
        match step {
            &Step::Add { server, version } => Some((vec![Job::Add { server, version }], Vec::new())),
            &Step::Remove { server } => Some((vec![Job::Remove { server }], Vec::new())),
            &Step::BeginReconcile { granted } => Some((vec![Job::BeginReconcile { granted }], Vec::new())),
            &Step::EndReconcile { version } => Some((vec![Job::EndReconcile { version }], Vec::new())),
            &Step::Reconcile { server, version } => {
                let task = Task::new(Work::Removal, bytes, false);
                has_space(server, task)
                    .then(|| (vec![Job::Reconcile { server, version }], vec![(server, task)]))
            }
            Step::Reshape { version, layout } => {
                Some((vec![Job::Reshape { version: *version, layout: layout.clone() }], Vec::new()))
            }
            &Step::MoveShard { index, server, version } => {
                Some((vec![Job::MoveShard { index, server, version }], Vec::new()))
            }
            Step::Adopt(found) => Some((vec![Job::Adopt(found.clone())], Vec::new())),
            Step::KeepPatch => Some((vec![Job::KeepPatch], Vec::new())),
            Step::FollowMerge(servers) => Some((vec![Job::FollowMerge(servers.clone())], Vec::new())),
            Step::Describe { shards } => {
                let describe = |&(server, index): &(ServerId, u8)| (server, Job::Describe { server, index });
                on_free_servers(shards.iter().map(describe).collect(), Work::Verification)
            }
            Step::Build(build) => self.assign_build(now, chunk, build, bytes, limits, cluster),
            Step::Verify { copies } => {
                let verify = |&(server, index): &(ServerId, u8)| (server, Job::Verify { server, index });
                on_free_servers(copies.iter().map(verify).collect(), Work::Verification)
            }
            Step::Quarantine { copies } => {
                let quarantine = |&(server, index, version): &(ServerId, u8, ChunkVersion)| {
                    (server, Job::Quarantine { server, index, version })
                };
                on_free_servers(copies.iter().map(quarantine).collect(), Work::Removal)
            }
            Step::Fetch { .. } | Step::Refetch { .. } => {
                self.assign_fetch(now, chunk, step, Task::new(Work::Fetch, bytes, may_batch), limits, cluster)
            }
        }
    }
}
