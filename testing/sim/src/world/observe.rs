//! Invariant checks that run after every step of a master.

use mooseng_master::raft::Role;
use mooseng_types::CellId;

use super::World;
use crate::invariants::{Appended, is_served, lease_is_exclusive};
use crate::net::NodeAddr;

impl World {
    /// Election safety, leader completeness, state machine safety, exclusive leases, format versions; for every group.
    pub(super) fn observe(&mut self, id: u64) {
        let Some(running) = self.masters.get(&id).and_then(|master| master.running.as_ref()) else { return };
        let mut problems = Vec::new();
        let mut elected = Vec::new();
        for group in running.core.groups().iter() {
            let Some(invariants) = self.invariants.get_mut(&group.cell()) else { continue };
            let node = group.node();
            let (term, commit) = (node.term(), node.commit_index());
            let term_of = |index| node.term_of(index);
            let latest = invariants.elections.latest();
            invariants.leader_completeness.committed(term, commit, term_of);
            if node.role() == Role::Leader {
                problems.extend(invariants.elections.observe(term, id));
                problems.extend(invariants.leader_completeness.leads(id, term, commit, term_of));
            }
            problems.extend(invariants.applied.observe(id, group.state().applied_index(), term_of));
            if let Some(oracle) = self.oracles.get(&group.cell()) {
                problems.extend(oracle.borrow_mut().documents.observe(group.state(), self.time));
            }
            if invariants.elections.latest() > latest {
                elected.push(group.cell());
            }
        }
        self.counter.observe(id, running.core.node(), running.core.state().membership());
        problems.extend(self.observe_level(id));
        problems.extend(self.observe_regions(id));
        problems.extend(self.invariants.keys().filter_map(|cell| self.lease(id, *cell)));
        for cell in elected {
            // Once a new leader is elected, no other master may still serve reads.
            let others = (1..=self.shape.masters()).filter(|other| *other != id);
            problems.extend(others.filter_map(|other| self.lease(other, cell)));
        }
        problems.into_iter().for_each(|problem| self.report_violation(problem));
    }

    /// Returns any violation by a master's leader lease. A suspended master serves nothing until it has read its clock.
    fn lease(&self, id: u64, cell: CellId) -> Option<String> {
        let master = self.masters.get(&id)?;
        let node = master.running.as_ref()?.core.groups().get(cell)?.node();
        if self.is_frozen(NodeAddr::Master(id)) || !node.may_serve_reads(master.now(self.time).mono) {
            return None;
        }
        let latest = self.invariants.get(&cell)?.elections.latest();
        let exclusive = lease_is_exclusive(id, node.term(), latest);
        exclusive.or_else(|| self.level.serves(id, master.levels))
    }

    /// Checks a connection whose request is about to be served.
    pub(super) fn observe_served(&mut self, conn: u64) {
        let Some(known) = self.conns.get(&conn) else { return };
        let Some(running) = self.masters.get(&known.master).and_then(|master| master.running.as_ref()) else {
            return;
        };
        let level = running.core.state().format_version();
        let problem = is_served(&format!("{:?}", known.addr), known.levels, level);
        problem.into_iter().for_each(|problem| self.report_violation(problem));
    }

    /// Checks log matching and the stamps as a master's entries reach its disk.
    pub(super) fn appended(&mut self, id: u64, entries: &[(CellId, Appended)]) {
        self.counted(entries);
        for (cell, entry) in entries {
            let Some(invariants) = self.invariants.get_mut(cell) else { continue };
            let problems =
                [invariants.log_matching.observe(id, *entry), invariants.stamps.observe(id, entry)];
            problems.into_iter().flatten().for_each(|problem| self.report_violation(problem));
        }
    }
}
