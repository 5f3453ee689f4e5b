//! Runs the leader's workers, carries out what they decide, and tells them what the chunkservers report.

use std::time::Duration;

use mooseng_types::{CellId, ServerId};

use super::chunkserver::ReportScope;
use super::{RepairProgress, Service};
use crate::group::{CellReports, Group, Now};
use crate::repair::{Availability, Urgency};
use crate::worker::{LocalRoot, Supervisor, Work, WorkerContext};

impl Service {
    /// Calls `run` with the workers of a group's cell, and submits their proposals and commands.
    pub(super) fn run_workers(
        &mut self,
        group: &mut Group,
        (root, reports): (Option<&Group>, &CellReports),
        now: Now,
        run: impl FnOnce(&mut Supervisor, &mut Group, WorkerContext<'_>) -> Work,
    ) {
        let Some(cell) = self.cells.get_mut(&group.cell()) else { return };
        let context = WorkerContext {
            root: root.map(|group| LocalRoot { group, unchanged_since: self.root_unchanged_since }),
            reports,
            versions: &self.versions,
            registry: &mut self.registry,
            sessions: &mut cell.sessions,
            awaited: &cell.leases.awaited(),
            ledger: &mut cell.ledger,
            imports: &mut cell.imports,
        };
        let work = run(&mut cell.workers, group, context);
        for (worker, command) in work.commands {
            self.propose_for_worker(group, worker, command, now);
        }
        for command in work.server_commands {
            self.send_command(now, command);
        }
    }

    /// Whether the workers of a group's cell have work that should not wait for their next round.
    pub(crate) fn has_spare_work(&self, group: &Group, now: Duration) -> bool {
        let cell = self.cells.get(&group.cell()).filter(|cell| cell.leads);
        cell.is_some_and(|cell| cell.workers.has_spare_work(now, group, &cell.ledger))
    }

    /// Takes one short step of that work.
    pub(crate) fn catch_up(
        &mut self,
        group: &mut Group,
        root: Option<&Group>,
        reports: &CellReports,
        now: Now,
    ) {
        self.run_workers(group, (root, reports), now, |workers, group, context| {
            workers.catch_up(now, group, context)
        });
    }

    /// Handles a chunkserver's report of its copies.
    pub(super) fn chunks_reported(&mut self, now: Duration, server: ServerId, scope: &ReportScope) {
        for cell in self.cells.values_mut().filter(|cell| cell.leads && scope.everything) {
            cell.ledger.sweeps.follow_server(server, Availability::Serving);
        }
        for &(owner, chunk) in &scope.chunks {
            if let Some(cell) = self.cells.get_mut(&owner).filter(|cell| cell.leads) {
                cell.ledger.mark(chunk, now);
            }
        }
        for &(chunk, bytes) in &scope.imported {
            if let Some(cell) = self.cells.get_mut(&chunk.cell()).filter(|cell| cell.leads) {
                cell.imports.received(server, chunk, bytes);
            }
        }
        for &(chunk, is_full) in &scope.failed {
            if let Some(cell) = self.cells.get_mut(&chunk.cell()).filter(|cell| cell.leads) {
                cell.snapshots.cloner.failed(chunk);
                cell.workers.failed(now, chunk);
                cell.parked.shortages.fetch_failed(chunk);
                cell.imports.failed(now, server, chunk, is_full);
            }
        }
    }

    /// Returns the repair progress of a cell, if this master leads it.
    pub(crate) fn repair_progress(&self, cell: CellId) -> Option<RepairProgress> {
        let ledger = &self.cells.get(&cell).filter(|cell| cell.leads)?.ledger;
        let busy = !ledger.is_complete() || ledger.is_due(Duration::MAX);
        let first = Urgency::ALL.into_iter().find_map(|urgency| ledger.todo(urgency, None).next());
        Some(RepairProgress { busy, todo: ledger.todo_len(), first, away: ledger.availabilities.away() })
    }
}
