//! Schedules repair steps: the most urgent first, within each server's limits, and without starvation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_types::{ChunkId, ChunkVersion, ServerId};

use mooseng_meta::Layout;

use super::{Build, Ledger, Limits, Origin, Step, Urgency};

/// The maximum number of chunks of one urgency examined per round.
const EXAMINED_MAX: usize = 256;
/// The maximum number of row changes requested per round.
const CHANGES_MAX: usize = 256;
/// The retry delay after a chunk's job has failed.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of times that the timeout of a chunk's transfers doubles.
const DOUBLINGS_MAX: u32 = 4;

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
    Fetch { server: ServerId, source: ServerId, version: ChunkVersion, replace: bool },
    /// Have a server build a shard, or a full copy from shards, and in the same pass the shards of `others`.
    Build { server: ServerId, index: u8, build: Build, others: Vec<(u8, ServerId)> },
    /// Replace the row's layout with this one.
    Reshape { version: ChunkVersion, layout: Layout },
    /// Point the row at this server's shard.
    MoveShard { index: u8, server: ServerId, version: ChunkVersion },
    /// Have a server verify its copy or shard.
    Verify { server: ServerId, index: u8 },
    /// Have a server quarantine its copy or shard.
    Quarantine { server: ServerId, index: u8, version: ChunkVersion },
}

/// The planner's queries about the cluster.
pub(crate) trait ClusterView {
    /// Returns the current next step of a chunk and the approximate size of a copy, or `None` if no step is left.
    fn step(&mut self, chunk: ChunkId) -> Option<(Step, u64)>;

    /// Returns a server for a new copy of `chunk`: one without a copy, with free space, and accepted by `usable`.
    fn target(&mut self, chunk: ChunkId, usable: &dyn Fn(ServerId) -> bool) -> Option<ServerId>;

    /// Returns a server for each of these shards or full copies of `chunk`, excluding servers that already have one.
    /// Returns fewer if too few are available.
    fn places(
        &mut self,
        chunk: ChunkId,
        indexes: &[u8],
        usable: &dyn Fn(ServerId) -> bool,
    ) -> Vec<(u8, ServerId)>;

    /// Whether a server has a copy of `chunk` that is in doubt.
    fn has_in_doubt(&self, server: ServerId, chunk: ChunkId) -> bool;

    /// Returns the rank of the way between two servers, the nearest lowest.
    fn distance(&self, from: ServerId, to: ServerId) -> Duration {
        let _ = (from, to);
        Duration::ZERO
    }
}

/// The work assigned to a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Load {
    fetches: usize,
    fetch_bytes: u64,
    verifications: usize,
    removals: usize,
}

/// The jobs for a step, and the load they put on servers.
type Assigned = (Vec<Job>, Vec<(ServerId, Task)>);

/// A server's role in a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Task {
    Fetch(u64),
    Verification,
    Removal,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct RunningJob {
    step: Step,
    tasks: Vec<(ServerId, Task)>,
    until: Duration,
}

/// The result of a planning round.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Plan {
    /// The jobs to start now.
    pub(crate) jobs: Vec<(ChunkId, Job)>,
    /// Chunks to reassess because their step no longer applies. A full report does not name the copies that a server no
    /// longer has.
    pub(crate) stale: Vec<ChunkId>,
}

/// The running jobs, and the planner's position among the waiting chunks.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    running: BTreeMap<ChunkId, RunningJob>,
    by_time: BTreeSet<(Duration, ChunkId)>,
    loads: BTreeMap<ServerId, Load>,
    /// The last chunk examined for each urgency in this turn.
    cursors: BTreeMap<Urgency, ChunkId>,
    /// Chunks whose shard job timed out. Each server then builds its own shard, so that one cannot delay the others.
    apart: BTreeSet<ChunkId>,
    /// How often a transfer of each chunk has timed out. The next one gets twice the time, so that it can finish on a
    /// slow link.
    timeouts: BTreeMap<ChunkId, u32>,
}

fn is_transfer(tasks: &[(ServerId, Task)]) -> bool {
    tasks.iter().any(|(_, task)| matches!(task, Task::Fetch(_)))
}

impl Load {
    fn change(&mut self, task: Task, more: bool) {
        let count = |count: &mut usize| *count = if more { *count + 1 } else { count.saturating_sub(1) };
        match task {
            Task::Fetch(bytes) => {
                count(&mut self.fetches);
                let sum = &mut self.fetch_bytes;
                *sum = if more { sum.saturating_add(bytes) } else { sum.saturating_sub(bytes) };
            }
            Task::Verification => count(&mut self.verifications),
            Task::Removal => count(&mut self.removals),
        }
    }

    fn has_space(&self, task: Task, limits: &Limits) -> bool {
        match task {
            Task::Fetch(bytes) => {
                let fits = self.fetch_bytes.saturating_add(bytes) <= limits.fetch_bytes;
                self.fetches == 0 || (self.fetches < limits.fetches && fits)
            }
            Task::Verification => self.verifications < limits.verifications,
            Task::Removal => self.removals < limits.removals,
        }
    }
}

impl Jobs {
    /// Takes a reassessed chunk's next step, and ends a job that no longer serves it.
    pub(crate) fn follow(&mut self, chunk: ChunkId, step: Option<&Step>) {
        if step.is_none() {
            self.apart.remove(&chunk);
            self.timeouts.remove(&chunk);
        }
        let serves = |job: &RunningJob| step.is_some_and(|step| job.step.covers(step));
        if self.running.get(&chunk).is_some_and(|job| !serves(job)) {
            self.end(chunk);
        }
    }

    /// Handles a failed fetch: delays the chunk's retry and releases its load on the servers.
    pub(crate) fn failed(&mut self, chunk: ChunkId, now: Duration) {
        if let Some(RunningJob { step, .. }) = self.end(chunk) {
            self.begin(chunk, step, Vec::new(), now + RETRY_DELAY);
        }
    }

    /// Ends the jobs of a server that has restarted or changed its standing.
    pub(crate) fn forget_server(&mut self, server: ServerId) {
        let concerns = |job: &RunningJob| job.tasks.iter().any(|(other, _)| *other == server);
        let over: Vec<ChunkId> =
            self.running.iter().filter(|(_, job)| concerns(job)).map(|(chunk, _)| *chunk).collect();
        over.into_iter().for_each(|chunk| drop(self.end(chunk)));
    }

    /// Ends the jobs that have timed out.
    fn expire(&mut self, now: Duration) {
        while let Some(&(until, chunk)) = self.by_time.first()
            && until <= now
        {
            let Some(job) = self.end(chunk) else { continue };
            if matches!(job.step, Step::Build(_)) {
                self.apart.insert(chunk);
            }
            if is_transfer(&job.tasks) {
                let count = self.timeouts.entry(chunk).or_default();
                *count = DOUBLINGS_MAX.min(*count + 1);
            }
        }
    }

    fn begin(&mut self, chunk: ChunkId, step: Step, tasks: Vec<(ServerId, Task)>, until: Duration) {
        for &(server, task) in &tasks {
            self.loads.entry(server).or_default().change(task, true);
        }
        self.by_time.insert((until, chunk));
        self.running.insert(chunk, RunningJob { step, tasks, until });
    }

    fn end(&mut self, chunk: ChunkId) -> Option<RunningJob> {
        let job = self.running.remove(&chunk)?;
        self.by_time.remove(&(job.until, chunk));
        for &(server, task) in &job.tasks {
            if let Some(load) = self.loads.get_mut(&server) {
                load.change(task, false);
            }
        }
        Some(job)
    }

    fn has_space(&self, server: ServerId, task: Task, limits: &Limits) -> bool {
        self.loads.get(&server).copied().unwrap_or_default().has_space(task, limits)
    }

    /// Returns the jobs that can start now, and the chunks that the ledger wrongly lists as needing work. Quiesced
    /// chunks block their writers, so they come first and ignore the servers' limits; there are few of them.
    pub(crate) fn plan(
        &mut self,
        now: Duration,
        limits: &Limits,
        ledger: &Ledger,
        cluster: &mut dyn ClusterView,
    ) -> Plan {
        self.expire(now);
        let (mut plan, mut changes) = (Plan::default(), 0);
        let is_held = |step: &Step| ledger.holds_deletions && matches!(step, Step::Quarantine { .. });
        let most = usize::MAX;
        let unlimited =
            Limits { fetches: most, fetch_bytes: u64::MAX, verifications: most, removals: most, ..*limits };
        for chunk in
            ledger.quiescer.held().filter(|chunk| !self.running.contains_key(chunk)).collect::<Vec<_>>()
        {
            if let Some((step, bytes)) = cluster.step(chunk).filter(|(step, _)| !is_held(step)) {
                self.take(now, &unlimited, chunk, (step, bytes), cluster, &mut plan);
            }
        }
        for urgency in Urgency::ALL {
            let after = self.cursors.remove(&urgency);
            let list: Vec<ChunkId> = ledger.todo(urgency, after).take(EXAMINED_MAX).collect();
            if list.len() == EXAMINED_MAX {
                self.cursors.extend(list.last().map(|last| (urgency, *last)));
            }
            for chunk in list {
                if self.running.contains_key(&chunk) {
                    continue;
                }
                let Some((step, bytes)) = cluster.step(chunk) else {
                    plan.stale.push(chunk);
                    continue;
                };
                let is_change = step.is_change();
                if is_held(&step) || (is_change && changes == CHANGES_MAX) {
                    continue;
                }
                let taken = self.take(now, limits, chunk, (step, bytes), cluster, &mut plan);
                changes += usize::from(taken && is_change);
            }
        }
        plan
    }

    /// Starts a step if its servers have capacity. Returns whether it did.
    fn take(
        &mut self,
        now: Duration,
        limits: &Limits,
        chunk: ChunkId,
        (step, bytes): (Step, u64),
        cluster: &mut dyn ClusterView,
        plan: &mut Plan,
    ) -> bool {
        let Some((jobs, tasks)) = self.assign(chunk, &step, bytes, limits, cluster) else { return false };
        let doublings = self.timeouts.get(&chunk).copied().filter(|_| is_transfer(&tasks)).unwrap_or(0);
        self.begin(chunk, step.given(&jobs), tasks, now + limits.job_timeout * 2u32.pow(doublings));
        plan.jobs.extend(jobs.into_iter().map(|job| (chunk, job)));
        true
    }

    /// Assigns the replicas to build to servers. One server rebuilds all lost shards, so that the others are read once
    /// (see `docs/design/repair.md`).
    fn assign_build(
        &self,
        chunk: ChunkId,
        build: &Build,
        bytes: u64,
        limits: &Limits,
        cluster: &mut dyn ClusterView,
    ) -> Option<Assigned> {
        let (task, is_repair) = match build.origin {
            // Each server fetches only its share of the chunk.
            Origin::Copies(_) => (Task::Fetch(bytes / u64::from(build.code.data())), false),
            Origin::Shards(_) => (Task::Fetch(bytes), !build.indexes.contains(&0)),
        };
        let has_space = |server| self.has_space(server, task, limits);
        let mut places = match build.to {
            Some(server) => build.indexes.iter().map(|index| (*index, server)).collect(),
            None => cluster.places(chunk, &build.indexes, &has_space),
        };
        places.retain(|(_, server)| has_space(*server));
        let make = |&(index, server), others| Job::Build { server, index, build: build.clone(), others };
        let (first, others) = places.split_first()?;
        let jobs = if is_repair && !self.apart.contains(&chunk) {
            vec![make(first, others.to_vec())]
        } else {
            places.iter().map(|place| make(place, Vec::new())).collect()
        };
        Some((jobs, places.iter().map(|(_, server)| (*server, task)).collect()))
    }

    /// Assigns a step to servers. Returns `None` if all eligible servers are busy.
    fn assign(
        &self,
        chunk: ChunkId,
        step: &Step,
        bytes: u64,
        limits: &Limits,
        cluster: &mut dyn ClusterView,
    ) -> Option<Assigned> {
        let has_space = |server: ServerId, task: Task| self.has_space(server, task, limits);
        let all = |servers: Vec<(ServerId, Job)>, task: Task| {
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
                all(vec![(server, Job::Reconcile { server, version })], Task::Removal)
            }
            Step::Reshape { version, layout } => {
                Some((vec![Job::Reshape { version: *version, layout: layout.clone() }], Vec::new()))
            }
            &Step::MoveShard { index, server, version } => {
                Some((vec![Job::MoveShard { index, server, version }], Vec::new()))
            }
            Step::Build(build) => self.assign_build(chunk, build, bytes, limits, cluster),
            Step::Verify { copies } => {
                let verify = |&(server, index): &(ServerId, u8)| (server, Job::Verify { server, index });
                all(copies.iter().map(verify).collect(), Task::Verification)
            }
            Step::Quarantine { copies } => {
                let condemn = |&(server, index, version): &(ServerId, u8, ChunkVersion)| {
                    (server, Job::Quarantine { server, index, version })
                };
                all(copies.iter().map(condemn).collect(), Task::Removal)
            }
            Step::Fetch { sources } | Step::Refetch { sources, .. } => {
                let task = Task::Fetch(bytes);
                let busy = |server: ServerId| self.loads.get(&server).map_or(0, |load| load.fetch_bytes);
                let with_time = || sources.iter().filter(|(server, _)| has_space(*server, task));
                with_time().next()?;
                let (server, replace) = match step {
                    Step::Refetch { server, .. } => (has_space(*server, task).then_some(*server)?, true),
                    _ => {
                        let server = cluster.target(chunk, &|server| has_space(server, task))?;
                        (server, cluster.has_in_doubt(server, chunk))
                    }
                };
                // Waiting for a near source is better than crossing another link.
                let nearest = sources.iter().map(|(source, _)| cluster.distance(server, *source)).min()?;
                let near = with_time().filter(|(source, _)| cluster.distance(server, *source) == nearest);
                let &(source, version) = near.min_by_key(|(source, _)| busy(*source))?;
                let tasks = vec![(server, task), (source, task)];
                Some((vec![Job::Fetch { server, source, version, replace }], tasks))
            }
        }
    }
}
