//! Advances the jobs on trees in turn, one log entry at a time, so that other commands pass between their steps.
//!
//! A job clones, restores or removes a directory tree inside the masters. It is identified by its token.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use mooseng_meta::command::TreeCommand;
use mooseng_meta::tree_job::{Job, NewJob};
use mooseng_meta::{MetaState, Reply};
use mooseng_types::{FsError, InodeId};

use super::{SnapshotHandler, propose};
use crate::group::Group;
use crate::lease::{LeaseTable, Waits};
use crate::service::reply_parts::quota_notice;
use crate::write_lease::tree_cuts::Delegations as _;

/// After this time a step is proposed again. The group may have dropped it.
const REPEAT_AFTER: Duration = Duration::from_secs(5);
/// The pause of a job that waits for quota credit, or for the end of a switch of the primary.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct Running {
    /// The objects of its tree whose delegations are being recalled. No directory there gets another.
    delegated: Vec<InodeId>,
    not_before: Duration,
}

/// A leader's state of the jobs.
#[derive(Debug, Default)]
pub(crate) struct JobWork {
    running: BTreeMap<u64, Running>,
    /// The job that took the last step.
    last_token: u64,
    /// Until when that step is awaited.
    busy_until: Duration,
    /// The generation of the quotas before that step.
    quota_generation: u64,
    /// The clients that may not have seen the last changes of an ended job.
    unseen: BTreeMap<u64, Waits>,
}

/// Returns those of the delegated objects that a job may read or change.
fn delegated_in_job(
    state: &MetaState,
    job: &NewJob,
    delegated: impl Iterator<Item = InodeId>,
) -> Vec<InodeId> {
    let mut is_within = state.trees().job_root(job).map(|root| state.trees().within(root));
    let is_concerned = |inode: &InodeId| {
        *inode == job.directory
            || Some(*inode) == job.task.source()
            || is_within.as_mut().is_some_and(|is_within| is_within(*inode))
    };
    delegated.filter(is_concerned).collect()
}

impl JobWork {
    /// Returns what the report of a job's end must wait for.
    pub(crate) fn awaited(&self, leases: &LeaseTable, token: u64, now: Duration) -> Option<Waits> {
        let waits = self.unseen.get(&token).cloned().unwrap_or_else(|| leases.waits_for_inherited(now));
        if leases.is_satisfied(&waits, now) { None } else { Some(waits) }
    }

    /// Recalls the delegations in a job's tree. Returns whether all have come back, and the job's pause is over.
    fn is_ready(&mut self, state: &MetaState, leases: &mut LeaseTable, job: &NewJob, now: Duration) -> bool {
        let running = match self.running.entry(job.token) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let Some(known) = leases.known(now) else { return false };
                entry.insert(Running { delegated: delegated_in_job(state, job, known), not_before: now })
            }
        };
        // `is_awaited` recalls the delegation, and returns whether it has yet to come back. Without the recall, the job
        // would miss changes that clients have buffered in its tree.
        running.delegated.retain(|inode| leases.is_awaited(*inode, now));
        running.delegated.is_empty() && running.not_before <= now
    }
}

impl SnapshotHandler<'_> {
    /// Proposes the next step of one job. Only one step is in flight, so that jobs cannot crowd out other commands.
    pub(super) fn poll_jobs(&mut self, group: &mut Group, now: Duration) {
        let state = group.state();
        let work = &mut self.work.jobs;
        if now < work.busy_until {
            return;
        }

        // The jobs take turns by token, so that a long one does not starve the others.
        let (earlier, later): (Vec<&Job>, _) =
            state.trees().running_jobs().values().partition(|job| job.wanted.token <= work.last_token);
        let mut in_turn = later.into_iter().chain(earlier);
        let Some(job) = in_turn.find(|job| work.is_ready(state, self.leases, &job.wanted, now)) else {
            return;
        };

        let token = job.wanted.token;
        work.last_token = token;
        work.busy_until = now + REPEAT_AFTER;
        work.quota_generation = state.accounts().quota_summary().generation;
        let command = if group.storage().refuses_growth() && job.is_growing() {
            TreeCommand::StopJob(token, Some(FsError::NoSpace))
        } else {
            TreeCommand::AdvanceJob(token)
        };
        propose(group, command);
    }

    /// Handles an applied step: allows the next one, and records the end of a job or its wait for quota.
    pub(super) fn job_applied(
        &mut self,
        state: &MetaState,
        now: Duration,
        command: &TreeCommand,
        response: &Reply,
    ) {
        let (TreeCommand::AdvanceJob(token) | TreeCommand::StopJob(token, _)) = *command else { return };
        let work = &mut self.work.jobs;
        if token == work.last_token {
            work.busy_until = now;
        }
        let Some(job) = state.trees().job(token) else { return };
        if job.outcome().is_some() {
            work.running.remove(&token);
            work.unseen.retain(|_, waits| !self.leases.is_satisfied(waits, now));
            work.unseen.insert(token, self.leases.waits_for_retry(None, now));
        } else if job.short_of.is_some() || matches!(response, Reply::Refused(_)) {
            work.running.entry(token).and_modify(|job| job.not_before = now + PAUSE);
        }

        // Clients are notified of new quotas, and asked for the credit that the job lacks.
        let has_set_quotas = state.accounts().quota_summary().generation != work.quota_generation;
        let Some(notice) = quota_notice(state, job.short_of) else { return };
        if has_set_quotas {
            self.recaller.out.announce(state.cell(), &notice);
        } else if let Some(account) = job.short_of {
            let holders = state
                .accounts()
                .credit_holders(account)
                .filter_map(|(session, _)| self.recaller.sessions.conn(session));
            for conn in holders.collect::<Vec<_>>() {
                self.recaller.out.push(conn, &notice);
            }
        }
    }
}
