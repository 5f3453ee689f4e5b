//! Schedules the workers and tracks their status.

use std::time::Duration;

use mooseng_meta::{Command, Response};
use mooseng_types::{ChunkId, ClusterId};

use super::balance::Balance;
use super::bootstrap::Bootstrap;
use super::cells::ManageCells;
use super::certificates::ManageCertificates;
use super::delete_dead_chunks::DeleteDeadChunks;
use super::empty_trash::EmptyTrash;
use super::end_maintenance::EndMaintenance;
use super::expire_sessions::ExpireSessions;
use super::failover::FollowRegions;
use super::heal::Heal;
use super::import_chunks::ImportChunks;
use super::index_chunks::IndexChunks;
use super::inherit::Inherit;
use super::members::FollowMembers;
use super::reap_orphans::ReapOrphans;
use super::record_events::RecordEvents;
use super::roles::FollowRoles;
use super::{Jobs, Round, ServerCommand, Worker, WorkerContext, refusal};
use crate::group::{Group, Now, Unready};
use crate::repair::Limits;

/// Interval between worker rounds.
const INTERVAL: Duration = Duration::from_millis(50);
/// Interval when the last round was idle and no entry has been applied since. The workers' other inputs, chunkserver
/// reports and time, tolerate this delay.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// A worker's status, for display.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct WorkerStatus {
    pub(crate) name: &'static str,
    /// Proposals not yet applied.
    pub(crate) pending: u64,
    /// Proposals applied since this process started.
    pub(crate) applied: u64,
    /// Commands sent to chunkservers.
    pub(crate) commands_sent: u64,
    /// Proposals that were refused or lost in a leader change.
    pub(crate) refused: u64,
    /// The reason for the last refusal.
    pub(crate) last_error: String,
}

#[derive(Debug)]
struct WorkerSlot {
    worker: Box<dyn Worker + Send>,
    status: WorkerStatus,
}

/// Identifies a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WorkerId(usize);

/// All workers of the leader.
#[derive(Debug)]
pub(crate) struct Supervisor {
    workers: Vec<WorkerSlot>,
    limits: Limits,
    last: Duration,
    /// The applied index at the last idle round.
    idle_at: Option<u64>,
    #[cfg(test)]
    pub(crate) turns: usize,
}

/// The output of one round of all workers.
#[derive(Debug, Default)]
pub(crate) struct Work {
    pub(crate) commands: Vec<(WorkerId, Command)>,
    pub(crate) server_commands: Vec<ServerCommand>,
}

impl Supervisor {
    /// Creates a supervisor with idle workers.
    pub(crate) fn new(cluster: ClusterId, copies: u8, session_timeout: Duration, limits: Limits) -> Self {
        let workers: Vec<Box<dyn Worker + Send>> = vec![
            Box::new(Bootstrap { cluster, copies, first_survey: None }),
            Box::new(Inherit::default()),
            Box::new(ExpireSessions { timeout: session_timeout }),
            Box::new(ReapOrphans::default()),
            Box::new(EmptyTrash::default()),
            Box::new(IndexChunks),
            Box::new(Heal::default()),
            Box::new(ImportChunks::default()),
            Box::new(DeleteDeadChunks::default()),
            Box::new(EndMaintenance),
            Box::new(Balance::default()),
            Box::new(FollowRegions::default()),
            Box::new(RecordEvents::default()),
            Box::new(ManageCells::default()),
            Box::new(FollowRoles),
            Box::new(FollowMembers),
            Box::new(ManageCertificates::default()),
        ];
        let slot = |worker: Box<dyn Worker + Send>| {
            let status = WorkerStatus { name: worker.name(), ..WorkerStatus::default() };
            WorkerSlot { worker, status }
        };
        Self {
            workers: workers.into_iter().map(slot).collect(),
            limits,
            last: Duration::ZERO,
            idle_at: None,
            #[cfg(test)]
            turns: 0,
        }
    }

    /// Resets the workers when this master becomes leader.
    pub(crate) fn begin(&mut self) {
        (self.last, self.idle_at) = (Duration::ZERO, None);
        self.workers.iter_mut().for_each(|slot| slot.worker.begin());
    }

    /// Runs the workers that have no pending proposals. This leader must be allowed to read the state.
    pub(crate) fn turn(
        &mut self,
        Now { mono: now, wall }: Now,
        group: &mut Group,
        WorkerContext { imports, root, reports, versions, registry, sessions, awaited, ledger }: WorkerContext<'_>,
    ) -> Work {
        let mut work = Work::default();
        let applied = group.state().applied_index();
        let idle_at = self.idle_at == Some(applied) && !ledger.is_due(now) && imports.is_idle();
        let interval = if idle_at { IDLE_INTERVAL } else { INTERVAL };
        if now.saturating_sub(self.last) < interval {
            return work;
        }
        (self.last, self.idle_at) = (now, None);
        #[cfg(test)]
        {
            self.turns += 1;
        }
        // Restoring a missing master takes priority over all other work.
        if !group.node().may_serve_reads(now) || !group.reconcile_membership(now) {
            return work;
        }
        let bootstrapped = group.state().settings().is_some();
        let limits = Limits { tuning: group.state().tuning(self.limits.tuning), ..self.limits };
        for (index, slot) in self.workers.iter_mut().enumerate() {
            let is_held = ledger.holds_deletions && slot.worker.deletes();
            if slot.status.pending > 0 || is_held || (slot.worker.needs_state() && !bootstrapped) {
                continue;
            }
            let jobs = Jobs::default();
            let mut round = Round {
                root,
                reports,
                now,
                wall,
                group,
                versions,
                registry,
                sessions,
                awaited,
                ledger,
                imports,
                limits,
                jobs,
            };
            slot.worker.work(&mut round);
            let Jobs { commands, server_commands } = round.jobs;
            slot.status.pending = commands.len() as u64;
            slot.status.commands_sent += server_commands.len() as u64;
            work.commands.extend(commands.into_iter().map(|command| (WorkerId(index), command)));
            work.server_commands.extend(server_commands);
        }
        let pending = self.workers.iter().any(|slot| slot.status.pending > 0);
        let idle = bootstrapped && !pending && work.server_commands.is_empty();
        self.idle_at = idle.then_some(applied);
        work
    }

    /// Records that a worker's proposal was applied.
    pub(crate) fn applied(&mut self, id: WorkerId, response: &Response) {
        let Some(slot) = self.workers.get_mut(id.0) else { return };
        match refusal(response) {
            None => {
                slot.status.pending = slot.status.pending.saturating_sub(1);
                slot.status.applied += 1;
            }
            Some(why) => slot.refused(why),
        }
    }

    /// Records that a worker's command was not proposed or was lost. The worker finds the work again.
    pub(crate) fn refused(&mut self, id: WorkerId, why: &Unready) {
        if let Some(slot) = self.workers.get_mut(id.0) {
            slot.refused(why.to_string());
        }
    }

    /// Records that a worker's command must wait for a recall. The worker finds the work again.
    pub(crate) fn deferred(&mut self, id: WorkerId) {
        if let Some(slot) = self.workers.get_mut(id.0) {
            slot.status.pending = slot.status.pending.saturating_sub(1);
        }
    }

    /// Reports that a chunkserver failed to execute a command for this chunk.
    pub(crate) fn failed(&mut self, now: Duration, chunk: ChunkId) {
        self.workers.iter_mut().for_each(|slot| slot.worker.failed(now, chunk));
    }

    /// Returns the status of each worker.
    pub(crate) fn status(&self) -> impl Iterator<Item = &WorkerStatus> {
        self.workers.iter().map(|slot| &slot.status)
    }
}

impl WorkerSlot {
    fn refused(&mut self, why: String) {
        self.status.pending = self.status.pending.saturating_sub(1);
        self.status.refused += 1;
        if self.status.last_error != why {
            tracing::warn!(worker = self.status.name, why, "a worker's proposal was refused; it will retry");
        }
        self.status.last_error = why;
    }
}
