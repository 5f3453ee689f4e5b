//! What the service does when this master begins or ceases to lead a cell.
//!
//! A new leader has the replicated state, but not what its predecessor kept in memory. It learns that again:
//!
//! - Clients resume their sessions, and report their open files and leases. Until all have done so, or the old leases
//!   have expired, requests that may conflict with those leases wait (`LeaseTable::awaits_inherited`).
//! - Chunkservers send full reports of their copies, a few at a time (`Registry::admit_reports`), and repair assesses
//!   every chunk from them. Clients do not wait for that.

use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_types::CellId;

use super::Service;
use super::rounds::Rounds;
use super::snapshots::SnapshotWork;
use crate::group::{Group, Now, Unready};
use crate::lease::Reservations;
use crate::multiregion::importer::Imports;
use crate::recent::Recent;
use crate::registry::lag::CommitHistory;
use crate::registry::log_probes::LogProbes;

impl Service {
    /// Takes a new leader's first steps.
    pub(super) fn become_leader(&mut self, group: &Group, now: Now) {
        let steady_time = group.steady_time(now);
        let state = group.state();
        self.cluster.registry.begin_leading(group.cell());
        self.discard_tables(group.cell());
        let cell = self.cell(group.cell());
        cell.leads = true;

        // Any active session may hold leases from the old leader. Without waiting for them, a change would be
        // acknowledged while a client still serves the old state from its cache. A lapsed session has no read leases.
        let sessions = state.session_table().sessions();
        let active =
            sessions.iter().map(|row| row.session).filter(|id| state.session_table().session_is_active(*id));
        cell.leases.begin(active, now.mono);

        // Each session gets a full timeout to find this leader and to report its open files.
        cell.sessions.begin(now.mono, sessions.iter().map(|row| (row.session, row.client)));
        for row in &sessions {
            if let Some(lapsed_at) = state.session_table().session_lapsed_at(row.session) {
                let lapsed_for = Duration::from_secs(steady_time.seconds_since(lapsed_at));
                cell.sessions.lapsed(row.session, lapsed_for, now.mono);
            }
        }

        // Work from an earlier term of this master may be outdated, so all of it is derived again.
        cell.reservations = Reservations::default();
        cell.snapshots = SnapshotWork::default();
        cell.workers.begin();
        cell.ledger.sweep_rows();
        cell.imports = Imports::default();
        cell.recalls.begin(group.node().term());
        cell.commits = CommitHistory::default();
        cell.log_probes = LogProbes::default();

        // This wakes the clients that still wait for a former leader which has stopped responding.
        let leader_address = group.config().address.clone();
        self.out.announce(group.cell(), &pb::LeaderChanged { leader_address });
    }

    /// Drops a former leader's state, and refuses every waiting request, so that its sender turns to the next leader.
    pub(super) fn end_leadership(&mut self, cell_id: CellId) {
        let error = Unready::LeaderChanged.into();
        self.cluster.registry.end_leading(cell_id);
        self.scans.refuse_waiting(cell_id, &error, &mut self.out);
        self.discard_tables(cell_id);

        let cell = self.cells.state(cell_id);
        cell.leads = false;
        cell.snapshots = SnapshotWork::default();
        cell.rounds = Rounds::default();
        cell.recalls.end();
        cell.arbiter.reset();

        for ticket in cell.parked.take_all() {
            self.pending.fail(&mut self.out, ticket, &error);
        }
        let evictions = std::mem::take(&mut cell.evictions).into_iter().map(|eviction| eviction.caller);
        for (conn, header) in cell.waiters.take_all().into_iter().chain(evictions) {
            self.out.reply(conn, header, Err(&error));
        }
    }

    /// Empties the tables that belong to one term and grow with the cell.
    fn discard_tables(&mut self, cell_id: CellId) {
        let cell = self.cell(cell_id);
        cell.recent = Recent::default();
        // They are freed gradually, since freeing them at once would stall the event loop.
        let entries = cell.ledger.reset().chain(cell.leases.discard_holders());
        self.cluster.registry.deferred_drops.add(entries);
    }
}
