//! Schedules repair steps: the most urgent first, within each server's limits, and without starvation.
//!
//! Planning runs in *rounds* of several *passes*. A pass examines a bounded number of chunks of each urgency, and a
//! cursor for each urgency records where the next pass continues. The *ledger* lists the chunks that need work.

mod assign;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_types::{ChunkId, ServerId};

use super::attempts::Attempts;
use super::job::{Job, RunningJob};
use super::load::{Load, Task, Work};
use super::{Ledger, Limits, Step, Urgency};

/// The maximum number of chunks of one urgency examined per pass.
const EXAMINED_MAX: usize = 256;
/// The maximum number of chunks of one urgency that a pass looks at to find those without a job.
const SKIPPED_MAX: usize = 4096;
/// The maximum number of placements computed for one urgency per pass. Each considers all servers.
const PLACEMENTS_MAX: usize = 32;
/// The maximum number of passes per round.
const PASSES_MAX: usize = 16;
/// The maximum number of row changes requested per pass.
const CHANGES_MAX: usize = 256;
/// The retry delay after a chunk's job has failed.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Whether a server can start another transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Occupancy {
    Free,
    /// It has as many as its limits allow.
    Busy,
    /// It is busy, and a recent transfer has failed slowly or timed out, so that waiting for it may take long.
    Late,
}

/// What the planner knows of the servers that could take a chunk's new replicas.
pub(crate) struct Targets<'a> {
    pub(crate) occupancy: &'a dyn Fn(ServerId) -> Occupancy,
    /// The servers that have failed to fetch this chunk, and are the last resort for this attempt.
    pub(crate) failing: Vec<ServerId>,
}

impl Targets<'_> {
    /// Returns targets that are all free.
    pub(crate) fn idle() -> Self {
        Self { occupancy: &|_| Occupancy::Free, failing: Vec::new() }
    }

    pub(crate) fn is_free(&self, server: ServerId) -> bool {
        (self.occupancy)(server) == Occupancy::Free
    }
}

/// The planner's queries about the cluster.
pub(crate) trait ClusterView {
    /// Returns the current next step of a chunk and the approximate size of a copy, or `None` if no step is left. A
    /// step that chooses its own target takes one of `failing` only as a last resort.
    fn step(&mut self, chunk: ChunkId, failing: &[ServerId]) -> Option<(Step, u64)>;

    /// Returns a server for a new copy of `chunk`: one without a copy, with space, and free to fetch it.
    fn target(&mut self, chunk: ChunkId, targets: &Targets<'_>) -> Option<ServerId>;

    /// Returns a server for each of these shards or full copies of `chunk`, excluding servers that already have one.
    /// Returns fewer if too few are available.
    fn places(&mut self, chunk: ChunkId, indexes: &[u8], targets: &Targets<'_>) -> Vec<(u8, ServerId)>;

    /// Whether a server has a copy of `chunk` that is in doubt.
    fn has_in_doubt(&self, server: ServerId, chunk: ChunkId) -> bool;

    /// Whether a server's fetch of `chunk` is progressing, and another target would be no faster.
    fn is_fetching(&self, _server: ServerId, _chunk: ChunkId) -> bool {
        false
    }

    /// Returns the number of a server's working disks.
    fn disks(&self, _server: ServerId) -> usize {
        1
    }

    /// Whether all servers handle small copies in batches.
    fn has_batches(&self) -> bool {
        false
    }

    /// Returns the number of placements computed so far.
    fn placements(&self) -> usize {
        0
    }

    /// Returns the rank of the way between two servers, the nearest lowest.
    fn distance(&self, from: ServerId, to: ServerId) -> Duration {
        let _ = (from, to);
        Duration::ZERO
    }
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
    /// The last chunk examined for each urgency. Without an entry, the next pass starts at the head of its list.
    cursors: BTreeMap<Urgency, ChunkId>,
    attempts: Attempts,
    /// Chunks whose job has ended and that have a next step. They do not wait for the cursor to come round.
    continued: BTreeSet<ChunkId>,
    /// Chunks with a row change of this round, which may not be applied yet. A second step planned from the same row
    /// could remove a second copy.
    proposed: BTreeSet<ChunkId>,
    /// The urgencies for which another pass in this round is worthwhile.
    open: Vec<Urgency>,
    passes_left: usize,
    /// The time and the limits of the last round.
    planned_at: Duration,
    limits: Limits,
}

fn is_transfer(tasks: &[(ServerId, Task)]) -> bool {
    tasks.iter().any(|(_, task)| task.work == Work::Fetch)
}

/// Whether a step must wait. A quarantine waits while the state may be behind the chunkservers, as after an unconfirmed
/// restore. A step that follows what happened after the backup waits for the servers' reports, which may show newer
/// replicas.
fn is_held(ledger: &Ledger, step: &Step) -> bool {
    match step {
        Step::Quarantine { .. } => ledger.holds_deletions,
        Step::Adopt(_) | Step::FollowMerge(_) | Step::KeepPatch | Step::Describe { .. } => {
            !ledger.has_reports
        }
        _ => false,
    }
}

impl Jobs {
    /// Takes a reassessed chunk's next step, and ends a job that no longer serves it.
    ///
    /// This is how a job completes: a report or an applied entry has the chunk assessed again, and its step has changed.
    pub(crate) fn follow(&mut self, chunk: ChunkId, step: Option<&Step>) {
        if step.is_none() {
            self.attempts.forget(chunk);
        }
        let serves = |job: &RunningJob| step.is_some_and(|step| job.serves(step));
        if self.running.get(&chunk).is_none_or(serves) {
            return;
        }
        self.adapt_loads(chunk);
        let ended = self.end(chunk);
        if ended.is_some_and(|job| is_transfer(&job.tasks)) {
            self.attempts.succeeded(chunk);
        }
        if step.is_some() {
            self.continued.insert(chunk);
        }
    }

    /// Adapts the limits of a job's servers to how long the job has taken.
    fn adapt_loads(&mut self, chunk: ChunkId) {
        let Some(job) = self.running.get(&chunk) else { return };
        let time = self.planned_at.saturating_sub(job.since);
        for (server, task) in &job.tasks {
            if let Some(load) = self.loads.get_mut(server) {
                load.adapt(*task, time, &self.limits);
            }
        }
    }

    /// Handles a failed fetch: delays the chunk's retry and releases its load on the servers. `source` is the server that was
    /// being read, if that may be the cause.
    pub(crate) fn failed(&mut self, chunk: ChunkId, source: Option<ServerId>, now: Duration) {
        if let Some(job) = self.end(chunk) {
            if is_transfer(&job.tasks) {
                self.attempts.failed(chunk, &job, source, now);
            }
            // A job without tasks loads no server, but keeps the chunk from being planned until it expires.
            let until = now + RETRY_DELAY;
            self.begin(chunk, RunningJob { tasks: Vec::new(), until, ..job });
        }
    }

    /// Ends a chunk's job, so that its step is planned anew.
    pub(crate) fn forget(&mut self, chunk: ChunkId) {
        self.end(chunk);
    }

    /// Records in the ledger the chunks whose transfers keep failing.
    pub(crate) fn note_failing(&mut self, ledger: &mut Ledger) {
        self.attempts.update(&mut ledger.failing);
    }

    /// Whether a server is fetching a replica of a chunk.
    pub(crate) fn is_fetching(&self, chunk: ChunkId) -> bool {
        self.running.get(&chunk).is_some_and(|job| is_transfer(&job.tasks))
    }

    /// Continues the round with all urgencies, because stuck chunks have used up its last pass.
    pub(crate) fn reopen(&mut self) {
        self.open = Urgency::ALL.to_vec();
    }

    /// Ends the jobs of a server that has restarted or whose availability has changed.
    pub(crate) fn forget_server(&mut self, server: ServerId) {
        self.attempts.forget_server(server);
        let concerns = |job: &RunningJob| job.tasks.iter().any(|(other, _)| *other == server);
        let ended: Vec<ChunkId> =
            self.running.iter().filter(|(_, job)| concerns(job)).map(|(chunk, _)| *chunk).collect();
        for chunk in ended {
            drop(self.end(chunk));
        }
    }

    /// Ends the jobs that have timed out without progress.
    fn expire(&mut self, now: Duration, limits: &Limits, cluster: &dyn ClusterView) {
        while let Some(&(until, chunk)) = self.by_time.first()
            && until <= now
        {
            self.adapt_loads(chunk);
            let Some(job) = self.end(chunk) else { continue };
            // A second transfer would only share the slow link with the first.
            if job.targets.iter().any(|server| cluster.is_fetching(*server, chunk)) {
                self.begin(chunk, RunningJob { until: now + limits.job_timeout, ..job });
                continue;
            }
            if matches!(job.step, Step::Build(_)) {
                self.attempts.build_failed(chunk);
            }
            if is_transfer(&job.tasks) {
                self.attempts.timed_out(chunk, &job, now);
            }
        }
    }

    fn begin(&mut self, chunk: ChunkId, job: RunningJob) {
        for &(server, task) in &job.tasks {
            self.loads.entry(server).or_default().add(task);
        }
        self.by_time.insert((job.until, chunk));
        self.running.insert(chunk, job);
    }

    fn end(&mut self, chunk: ChunkId) -> Option<RunningJob> {
        let job = self.running.remove(&chunk)?;
        self.by_time.remove(&(job.until, chunk));
        for &(server, task) in &job.tasks {
            if let Some(load) = self.loads.get_mut(&server) {
                load.remove(task);
            }
        }
        Some(job)
    }

    /// Begins a round, once the row changes of the last one are applied or refused.
    ///
    /// Returns the jobs that can start now, and the chunks that the ledger wrongly lists as needing work. Quiesced
    /// chunks block their writers, so they come first and ignore the servers' limits; there are few of them.
    pub(crate) fn plan(
        &mut self,
        now: Duration,
        limits: &Limits,
        ledger: &Ledger,
        cluster: &mut dyn ClusterView,
    ) -> Plan {
        self.planned_at = now;
        self.limits = *limits;
        self.expire(now, limits, cluster);
        self.proposed.clear();
        self.open = Urgency::ALL.to_vec();
        self.passes_left = PASSES_MAX;

        let mut plan = Plan::default();
        let most = usize::MAX;
        let unlimited =
            Limits { fetches: most, fetch_bytes: u64::MAX, verifications: most, removals: most, ..*limits };
        let quiesced: Vec<ChunkId> =
            ledger.quiescer.held().filter(|chunk| !self.running.contains_key(chunk)).collect();
        for chunk in quiesced {
            let next = cluster.step(chunk, &self.attempts.failing(chunk, now));
            if let Some((step, bytes)) = next.filter(|(step, _)| !is_held(ledger, step)) {
                self.try_start(now, &unlimited, chunk, (step, bytes), cluster, &mut plan);
            }
        }

        let more = self.plan_more(now, limits, ledger, cluster);
        plan.jobs.extend(more.jobs);
        Plan { stale: more.stale, ..plan }
    }

    /// Whether [`Self::plan_more`] is likely to find further jobs in this round.
    pub(crate) fn has_more(&self) -> bool {
        self.passes_left > 0 && !self.open.is_empty()
    }

    /// Continues the round that [`Self::plan`] began with another pass over the next chunks of each urgency.
    pub(crate) fn plan_more(
        &mut self,
        now: Duration,
        limits: &Limits,
        ledger: &Ledger,
        cluster: &mut dyn ClusterView,
    ) -> Plan {
        self.passes_left = self.passes_left.saturating_sub(1);
        let mut plan = Plan::default();
        let mut changes = 0;
        let continued: Vec<ChunkId> =
            std::iter::from_fn(|| self.continued.pop_first()).take(EXAMINED_MAX).collect();
        let open = std::mem::take(&mut self.open);
        for urgency in Urgency::ALL {
            let mut candidates: BTreeSet<ChunkId> =
                continued.iter().copied().filter(|chunk| ledger.needs(*chunk, urgency)).collect();
            let waiting =
                if open.contains(&urgency) { self.next_waiting(ledger, urgency) } else { Vec::new() };
            candidates.extend(&waiting);
            let jobs_before = plan.jobs.len();
            let placements_before = cluster.placements();
            for chunk in candidates {
                if self.running.contains_key(&chunk) || self.proposed.contains(&chunk) {
                    continue;
                }
                if cluster.placements() - placements_before >= PLACEMENTS_MAX {
                    if waiting.binary_search(&chunk).is_ok() {
                        // The next pass resumes at this chunk, which would otherwise lose its turn.
                        self.cursors.insert(urgency, ChunkId::from_raw(chunk.raw().saturating_sub(1)));
                        break;
                    }
                    continue;
                }
                let Some((step, bytes)) = cluster.step(chunk, &self.attempts.failing(chunk, now)) else {
                    plan.stale.push(chunk);
                    continue;
                };
                let is_change = step.is_change();
                if is_held(ledger, &step) || (is_change && changes == CHANGES_MAX) {
                    continue;
                }
                let has_started = self.try_start(now, limits, chunk, (step, bytes), cluster, &mut plan);
                if has_started && is_change {
                    changes += 1;
                }
            }
            // The urgency gets another pass if this one started a job or saw only chunks with jobs, and its list goes
            // on beyond the cursor. While continued chunks are left, every urgency gets one.
            let has_progressed =
                plan.jobs.len() > jobs_before || (waiting.is_empty() && open.contains(&urgency));
            if (has_progressed && self.cursors.contains_key(&urgency)) || !self.continued.is_empty() {
                self.open.push(urgency);
            }
        }
        plan
    }

    /// Returns the next chunks of an urgency that have no job, and moves its cursor past them.
    fn next_waiting(&mut self, ledger: &Ledger, urgency: Urgency) -> Vec<ChunkId> {
        let mut waiting = Vec::new();
        for (seen, chunk) in (1..).zip(ledger.todo(urgency, self.cursors.remove(&urgency))) {
            if !self.running.contains_key(&chunk) {
                waiting.push(chunk);
            }
            if waiting.len() == EXAMINED_MAX || seen == SKIPPED_MAX {
                self.cursors.insert(urgency, chunk);
                break;
            }
        }
        waiting
    }

    /// Starts a step if its servers have capacity. Returns whether it did.
    fn try_start(
        &mut self,
        now: Duration,
        limits: &Limits,
        chunk: ChunkId,
        (step, bytes): (Step, u64),
        cluster: &mut dyn ClusterView,
        plan: &mut Plan,
    ) -> bool {
        let Some(assigned) = self.assign(now, chunk, &step, bytes, limits, cluster) else { return false };
        let (_, tasks) = &assigned;
        let timeout_factor = if is_transfer(tasks) { self.attempts.timeout_factor(chunk) } else { 1 };
        if step.is_change() {
            self.proposed.insert(chunk);
        }

        let job = RunningJob::new(step, &assigned, now, limits.job_timeout * timeout_factor);
        if is_transfer(&job.tasks) {
            self.attempts.started(chunk, &job.targets, now);
        }
        for (server, _) in &job.tasks {
            self.loads.entry(*server).or_default().set_disks(cluster.disks(*server));
        }
        self.begin(chunk, job);

        let (jobs, _) = assigned;
        plan.jobs.extend(jobs.into_iter().map(|job| (chunk, job)));
        true
    }
}
