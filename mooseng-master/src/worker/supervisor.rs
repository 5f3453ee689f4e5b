//! Schedules the workers and tracks their status.

use std::time::Duration;

use mooseng_meta::{Command, Response};
use mooseng_types::{ChunkId, ClusterId};

use super::balance::Balance;
use super::delete_dead_chunks::DeleteDeadChunks;
use super::empty_trash::EmptyTrash;
use super::end_maintenance::EndMaintenance;
use super::expire_sessions::ExpireSessions;
use super::found_state::FoundState;
use super::heal::Heal;
use super::index_chunks::IndexChunks;
use super::reap_orphans::ReapOrphans;
use super::{Jobs, Order, Round, Surroundings, Worker, refusal};
use crate::group::{Group, Now, Unready};
use crate::repair::Limits;

/// Interval between worker rounds.
const INTERVAL: Duration = Duration::from_millis(50);
/// Interval when the last round was idle and no entry has been applied since. The workers' other inputs, chunkserver
/// reports and time, tolerate this delay.
const INTERVAL_AT_REST: Duration = Duration::from_millis(500);

/// A worker's status, for display.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct WorkerStatus {
    pub(crate) name: &'static str,
    /// Proposals not yet applied.
    pub(crate) under_way: u64,
    /// Proposals applied since this process started.
    pub(crate) applied: u64,
    /// Commands sent to chunkservers.
    pub(crate) ordered: u64,
    /// Proposals that were refused or lost in a leader change.
    pub(crate) refused: u64,
    /// The reason for the last refusal.
    pub(crate) trouble: String,
}

#[derive(Debug)]
struct Hired {
    worker: Box<dyn Worker + Send>,
    status: WorkerStatus,
}

/// Identifies a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WorkerId(usize);

/// All workers of the leader.
#[derive(Debug)]
pub(crate) struct Supervisor {
    workers: Vec<Hired>,
    limits: Limits,
    last: Duration,
    /// The applied index at the last idle round.
    at_rest: Option<u64>,
    #[cfg(test)]
    pub(crate) turns: usize,
}

/// The output of one round of all workers.
#[derive(Debug, Default)]
pub(crate) struct Work {
    pub(crate) commands: Vec<(WorkerId, Command)>,
    pub(crate) orders: Vec<Order>,
}

impl Supervisor {
    /// Creates a supervisor with idle workers.
    pub(crate) fn new(cluster: ClusterId, copies: u8, session_timeout: Duration, limits: Limits) -> Self {
        let workers: Vec<Box<dyn Worker + Send>> = vec![
            Box::new(FoundState { cluster, copies }),
            Box::new(ExpireSessions { timeout: session_timeout }),
            Box::new(ReapOrphans::default()),
            Box::new(EmptyTrash::default()),
            Box::new(IndexChunks),
            Box::new(Heal::default()),
            Box::new(DeleteDeadChunks::default()),
            Box::new(EndMaintenance),
            Box::new(Balance::default()),
        ];
        let hired = |worker: Box<dyn Worker + Send>| {
            let status = WorkerStatus { name: worker.name(), ..WorkerStatus::default() };
            Hired { worker, status }
        };
        Self {
            workers: workers.into_iter().map(hired).collect(),
            limits,
            last: Duration::ZERO,
            at_rest: None,
            #[cfg(test)]
            turns: 0,
        }
    }

    /// Resets the workers when this master becomes leader.
    pub(crate) fn begin(&mut self) {
        (self.last, self.at_rest) = (Duration::ZERO, None);
        self.workers.iter_mut().for_each(|hired| hired.worker.begin());
    }

    /// Runs the workers that have no pending proposals. This leader must be allowed to read the state.
    pub(crate) fn turn(
        &mut self,
        Now { mono: now, wall }: Now,
        group: &mut Group,
        Surroundings { callers, registry, sessions, awaited, ledger }: Surroundings<'_>,
    ) -> Work {
        let mut work = Work::default();
        let applied = group.state().applied_index();
        let at_rest = self.at_rest == Some(applied) && !ledger.is_due(now);
        let interval = if at_rest { INTERVAL_AT_REST } else { INTERVAL };
        if now.saturating_sub(self.last) < interval {
            return work;
        }
        (self.last, self.at_rest) = (now, None);
        #[cfg(test)]
        {
            self.turns += 1;
        }
        // Restoring a missing master takes priority over all other work.
        if !group.node().may_serve_reads(now) || !group.mend(now) {
            return work;
        }
        let founded = group.state().settings().is_some();
        let limits = Limits { tuning: group.state().tuning(self.limits.tuning), ..self.limits };
        for (index, hired) in self.workers.iter_mut().enumerate() {
            if hired.status.under_way > 0 || (hired.worker.needs_state() && !founded) {
                continue;
            }
            let jobs = Jobs::default();
            let mut round =
                Round { now, wall, group, callers, registry, sessions, awaited, ledger, limits, jobs };
            hired.worker.work(&mut round);
            let Jobs { commands, orders } = round.jobs;
            hired.status.under_way = commands.len() as u64;
            hired.status.ordered += orders.len() as u64;
            work.commands.extend(commands.into_iter().map(|command| (WorkerId(index), command)));
            work.orders.extend(orders);
        }
        let under_way = self.workers.iter().any(|hired| hired.status.under_way > 0);
        let idle = founded && !under_way && work.orders.is_empty();
        self.at_rest = idle.then_some(applied);
        work
    }

    /// Records that a worker's proposal was applied.
    pub(crate) fn applied(&mut self, id: WorkerId, response: &Response) {
        let Some(hired) = self.workers.get_mut(id.0) else { return };
        match refusal(response) {
            None => {
                hired.status.under_way = hired.status.under_way.saturating_sub(1);
                hired.status.applied += 1;
            }
            Some(why) => hired.refused(why),
        }
    }

    /// Records that a worker's command was not proposed or was lost. The worker finds the work again.
    pub(crate) fn refused(&mut self, id: WorkerId, why: &Unready) {
        if let Some(hired) = self.workers.get_mut(id.0) {
            hired.refused(why.to_string());
        }
    }

    /// Reports that a chunkserver failed to execute a command for this chunk.
    pub(crate) fn failed(&mut self, now: Duration, chunk: ChunkId) {
        self.workers.iter_mut().for_each(|hired| hired.worker.failed(now, chunk));
    }

    /// Returns the status of each worker.
    pub(crate) fn status(&self) -> impl Iterator<Item = &WorkerStatus> {
        self.workers.iter().map(|hired| &hired.status)
    }
}

impl Hired {
    fn refused(&mut self, why: String) {
        self.status.under_way = self.status.under_way.saturating_sub(1);
        self.status.refused += 1;
        if self.status.trouble != why {
            tracing::warn!(
                worker = self.status.name,
                why,
                "a command of a worker was refused; it tries again"
            );
        }
        self.status.trouble = why;
    }
}
