//! Schedules the workers and tracks their status.

use std::time::Duration;

use mooseng_meta::{Command, Reply};
use mooseng_types::{ChunkId, ClusterId, ServerId};

use super::balance::Balance;
use super::bootstrap::Bootstrap;
use super::cells::ManageCells;
use super::certificates::ManageCertificates;
use super::count_usage::CountUsage;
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
use super::sweep_snapshots::SweepSnapshots;
use super::{Jobs, Round, ServerCommand, Worker, WorkerContext, refusal};
use crate::group::{Group, Now, Unready};
use crate::repair::{Ledger, Limits};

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
    /// When the last round began.
    last: Duration,
    /// The applied index at the last round, if that round was idle: it left no proposal pending and sent no command.
    idle_at: Option<u64>,
    /// Whether the workers were allowed to run in the last round.
    is_running: bool,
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
            Box::new(CountUsage),
            Box::new(SweepSnapshots::default()),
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
            is_running: false,
            #[cfg(test)]
            turns: 0,
        }
    }

    /// Resets the workers when this master becomes leader.
    pub(crate) fn begin(&mut self) {
        self.last = Duration::ZERO;
        self.idle_at = None;
        self.is_running = false;
        for slot in &mut self.workers {
            slot.worker.begin();
        }
    }

    /// Runs a round of the workers that have no pending proposals, if one is due.
    pub(crate) fn turn(&mut self, now: Now, group: &mut Group, context: WorkerContext<'_>) -> Work {
        let applied = group.state().applied_index();
        let is_idle = !context.ledger.is_due(now.mono) && context.imports.is_idle();
        let interval = if is_idle && self.idle_at == Some(applied) { IDLE_INTERVAL } else { INTERVAL };
        if now.mono.saturating_sub(self.last) < interval {
            return Work::default();
        }
        self.last = now.mono;
        self.idle_at = None;
        self.is_running = false;
        #[cfg(test)]
        {
            self.turns += 1;
        }
        // The workers run only while this master may serve reads and the group's membership needs no change: restoring
        // a missing master takes priority over all other work.
        if !group.node().may_serve_reads(now.mono)
            || !group.reconcile_membership(context.root.map(|root| root.group), now.mono)
        {
            return Work::default();
        }
        let bootstrapped = group.state().settings().is_some();
        self.is_running = bootstrapped;
        let work = self.run(now, group, context, |slot, round| {
            if slot.status.pending == 0 && (bootstrapped || !slot.worker.needs_state()) {
                slot.worker.work(round);
            }
        });
        let pending = self.workers.iter().any(|slot| slot.status.pending > 0);
        let idle = bootstrapped && !pending && work.server_commands.is_empty();
        self.idle_at = idle.then_some(applied);
        work
    }

    /// Whether a worker has work that should not wait for the next round.
    pub(crate) fn has_spare_work(&self, now: Duration, group: &Group, ledger: &Ledger) -> bool {
        self.is_running
            && self.workers.iter().any(|slot| slot.worker.has_spare_work(ledger))
            && group.node().may_serve_reads(now)
    }

    /// Has each worker with such work take one short step.
    pub(crate) fn catch_up(&mut self, now: Now, group: &Group, context: WorkerContext<'_>) -> Work {
        self.idle_at = None;
        self.run(now, group, context, |slot, round| {
            if slot.worker.has_spare_work(round.ledger) {
                slot.worker.catch_up(round);
            }
        })
    }

    /// Calls `call` for each worker that may work, and collects their output.
    fn run(
        &mut self,
        Now { mono: now, wall }: Now,
        group: &Group,
        WorkerContext { imports, root, reports, versions, registry, sessions, awaited, ledger }: WorkerContext<'_>,
        call: impl Fn(&mut WorkerSlot, &mut Round<'_>),
    ) -> Work {
        let limits = Limits { tuning: group.state().tuning(self.limits.tuning), ..self.limits };
        let jobs = Jobs::default();
        let mut work = Work::default();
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
        for (index, slot) in self.workers.iter_mut().enumerate() {
            if round.ledger.holds_deletions && slot.worker.deletes() {
                continue;
            }
            call(slot, &mut round);
            debug_assert_eq!(round.jobs.validate(group.state(), round.sessions, round.ledger), Ok(()));
            let Jobs { commands, server_commands } = std::mem::take(&mut round.jobs);
            slot.status.pending += commands.len() as u64;
            slot.status.commands_sent += server_commands.len() as u64;
            work.commands.extend(commands.into_iter().map(|command| (WorkerId(index), command)));
            work.server_commands.extend(server_commands);
        }
        work
    }

    /// Records that a worker's proposal was applied.
    pub(crate) fn applied(&mut self, id: WorkerId, response: &Reply) {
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

    /// Reports that a chunkserver failed to execute a command for this chunk, possibly because of its `source`.
    pub(crate) fn failed(&mut self, now: Duration, chunk: ChunkId, source: Option<ServerId>) {
        for slot in &mut self.workers {
            slot.worker.failed(now, chunk, source);
        }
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
