//! The end of a run: faults stop, the cluster must make progress within a deadline, and the final state is checked.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use mooseng_master::core::Group;
use mooseng_meta::MetaState;
use mooseng_types::{CellId, ChunkId, ChunkVersion, FormatVersion, ReplicaId, TimeNs};

use super::{DISK, Event, Shape, World};
use crate::client;
use crate::invariants::{self, CopiesOnDisk};
use crate::net::NodeAddr;
use crate::oracle::Oracle;
use crate::server;
use crate::task::Task;

/// Deadline for progress once faults have stopped.
const HEALS_WITHIN: Duration = Duration::from_secs(20);
/// The deadline after bit rot: each writer of a chunk whose only copy is damaged waits a while for another copy.
const HEALS_WITH_DAMAGE: Duration = Duration::from_secs(30);
/// Operations of each client that count as progress.
const PROGRESS: u64 = 5;
/// The longest that a message stays in flight without faults.
const DRAIN: Duration = Duration::from_millis(300);
/// Deadline for client sessions to end, their leftovers to be reconciled, and every chunk to reach its goal.
const HEALS_CHUNKS_WITHIN: Duration = Duration::from_secs(60);
const AUDIT_WITHIN: Duration = Duration::from_secs(60);

impl World {
    pub(super) fn finish(&mut self) {
        if self.has_violation() {
            return;
        }
        self.stop_faults();
        let is_stretched = self.shape.geography().is_some();
        if self.shape != Shape::Outages && !is_stretched && self.rng.chance(300) {
            self.corrupt_copies();
        }
        let clients = self.shape.clients();
        let before: Vec<u64> = (0..clients).map(|number| self.progress(number)).collect();
        let healed = move |world: &Self| {
            (0..clients)
                .all(|number| world.progress(number) >= before.get(number).copied().unwrap_or(0) + PROGRESS)
        };
        let damaged = self.oracles.values().any(|oracle| oracle.borrow().damaged.is_some());
        let within = if damaged { HEALS_WITH_DAMAGE } else { HEALS_WITHIN } + self.wan_allowance();
        self.advance(self.time + within, &healed);
        if self.has_violation() {
            return;
        }
        if !healed(self) {
            self.describe();
            return self.report_violation(format!("heals: no progress within {within:?} after the faults"));
        }
        if self.shape == Shape::Mixed {
            self.advance(self.time + HEALS_WITHIN, Self::is_upgraded);
            if self.has_violation() {
                return;
            }
            if !self.is_upgraded() {
                self.describe();
                return self.report_violation(
                    "heals: the format version does not rise although all nodes support it".into(),
                );
            }
        }
        if is_stretched {
            self.recover_under_load();
        }
        if !self.has_violation() {
            self.check_final_state();
        }
    }

    /// Returns the time that a stretched cluster may take in addition, for some hundred round trips.
    fn wan_allowance(&self) -> Duration {
        200 * self.stretched.rtt_max
    }

    /// Ends the clients, waits for repair, and checks the files, the disks and the masters' rows.
    pub(super) fn check_final_state(&mut self) {
        while let Some((_, task)) = self.clients.pop_first() {
            self.end_task(task);
        }
        self.queue.retain(|_, event| !matches!(event, Event::StartClient { .. }));
        // The clients' last requests take effect before the audit, or never.
        self.advance(self.time + DRAIN, |_| false);
        if self.shape.geography().is_some() {
            self.settle_regions();
        }
        self.bring_to_goal();
        if self.has_violation() {
            return;
        }
        self.audit();
        if self.has_violation() {
            self.describe();
        } else {
            self.compare_masters();
        }
    }

    /// Returns a client's number of completed operations.
    pub(super) fn progress(&self, client: usize) -> u64 {
        let oracle = self.oracles.get(&self.cell_of(client));
        oracle.and_then(|oracle| oracle.borrow().progress.get(client).copied()).unwrap_or(0)
    }

    /// Logs the state of every node.
    pub(super) fn describe(&mut self) {
        let mut lines = Vec::new();
        for (id, master) in &self.masters {
            for cell in self.cells() {
                let group = master.running.as_ref().and_then(|running| running.core.groups().get(cell));
                let state = group.map(|group| {
                    let (node, applied) = (group.node(), group.state().applied_index());
                    (node.role(), node.term(), node.commit_index(), applied)
                });
                let healing = master.running.as_ref().and_then(|running| running.core.repair_progress(cell));
                let stored = master.store_index(cell);
                lines.push(format!(
                    "master {id}, {cell}: role, term, committed, applied {state:?}, stored {stored}, {healing:?}"
                ));
            }
        }
        for (index, server) in &self.servers {
            lines.push(format!("server {index}: up {}", server.engine.is_some()));
        }
        let on_disk = self.copies_on_disk();
        for state in self.cells().into_iter().filter_map(|cell| self.state_of(cell)) {
            for (chunk, row) in state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX) {
                let of_chunk = |copies: &[(ReplicaId, ChunkVersion, bool)]| {
                    copies.iter().filter(|(part, ..)| part.chunk() == chunk).copied().collect::<Vec<_>>()
                };
                let copies: Vec<_> =
                    on_disk.iter().map(|(server, copies)| (*server, of_chunk(copies))).collect();
                lines.push(format!("{chunk}: {row:?}, on disk {copies:?}"));
            }
        }
        for (server, copies) in &on_disk {
            let has_row = |part: &ReplicaId| {
                let state = self.state_of(part.chunk().cell());
                state.is_some_and(|state| state.chunk(part.chunk()).is_some())
            };
            let strays: Vec<_> = copies.iter().filter(|(part, ..)| !has_row(part)).collect();
            lines.push(format!("{server} has copies without a row: {strays:?}"));
        }
        for incarnation in self.oracles.values().flat_map(|oracle| oracle.borrow().private.clone()) {
            lines.push(format!("{}: {:?}", incarnation.name, incarnation.pending));
        }
        for (number, task) in &self.clients {
            if let Some(slot) = self.tasks.get(task) {
                lines.push(format!("client {number}: {}", slot.task.port.last_failure()));
            }
        }
        lines.into_iter().for_each(|line| self.note(line));
    }

    pub(super) fn stop_faults(&mut self) {
        self.note("no more faults".into());
        self.faults_until = self.time;
        self.partitioned_until = self.time;
        self.net.heal();
        self.restore_regions();
        self.slowest_disk = DISK;
        self.thaw_all();
        for master in 1..=self.shape.masters() {
            if let Some(master) = self.masters.get_mut(&master) {
                master.disk.disarm();
                master.disk.set_full(false);
                master.stalled_until = Duration::ZERO;
            }
            self.after(Duration::ZERO, Event::StartMaster { master });
        }
        for index in 0..self.shape.servers() {
            // Power may have failed during a deletion, which no caller waits for.
            if self.servers.get(&index).is_some_and(|server| server.disk.blown()) {
                self.crash_server(index, true);
            }
            if let Some(server) = self.servers.get(&index) {
                server.disk.disarm();
                server.disk.set_full(false);
            }
            if let Some(server) = self.servers.get_mut(&index) {
                server.busy_until = Duration::ZERO;
                server.clock.borrow_mut().reset_wall();
            }
            self.after(Duration::ZERO, Event::StartServer { index });
        }
        self.finish_upgrade();
    }

    /// Waits until every chunk meets its goal and no orphans remain. The leader learns of recent server actions with a
    /// delay.
    fn bring_to_goal(&mut self) {
        let until = self.time + HEALS_CHUNKS_WITHIN;
        loop {
            self.advance(until, Self::has_healed);
            if self.has_violation() {
                return;
            }
            let problems = self.unhealed();
            if problems.is_empty() {
                self.check_contents(invariants::replicas_agree);
                let states = self.cells().into_iter().filter_map(|cell| self.state_of(cell));
                let whole = states
                    .into_iter()
                    .all(|state| invariants::all_copies_exist(state, &self.copies_on_disk()));
                return self.update_oracles(|oracle, _| oracle.copies_may_be_missing &= !whole);
            }
            if self.time >= until {
                self.describe();
                return problems.into_iter().for_each(|problem| self.report_violation(problem));
            }
            self.advance(self.time + DRAIN, |_| false);
        }
    }

    /// Returns the outstanding repair work.
    fn unhealed(&self) -> Vec<String> {
        if !self.has_healed() {
            return vec!["heals: repair work is outstanding".into()];
        }
        // Below that format version, copies without committed data are not moved.
        let drains =
            self.state_of(CellId::ROOT).is_some_and(|state| state.format_version() >= FormatVersion::DIRECT);
        let left = self.servers.values().filter(|server| drains && server.copies_to_drain() > 0);
        let left = left.map(|server| format!("heals: server {} has copies on a drained disk", server.index));
        let on_disk = self.copies_on_disk();
        let cells = self.cells().into_iter().filter_map(|cell| self.state_of(cell));
        let Some(now) = self.cluster_time() else {
            return vec!["heals: there is no leader".into()];
        };
        let problems = |state| {
            [invariants::heals(state, &on_disk, now), invariants::no_orphan_chunk(state, &on_disk)].concat()
        };
        left.chain(cells.flat_map(problems)).collect()
    }

    /// Returns the time by which the leader ages files: its own, unless most masters contradict it.
    pub(super) fn cluster_time(&self) -> Option<TimeNs> {
        let leader = self.masters.get(&self.leader()?)?;
        let (root, now) =
            (leader.running.as_ref()?.core.groups().get(CellId::ROOT)?, leader.clock.now(self.time));
        Some(root.region_manager().agreed_time(now.mono, now.wall))
    }

    fn has_healed(&self) -> bool {
        let statuses = |cell: CellId| {
            let leaders = self.masters.values().filter_map(|master| master.running.as_ref());
            let mut statuses = leaders.filter_map(|running| running.core.repair_progress(cell));
            statuses.any(|healing| !healing.busy && healing.todo == 0 && healing.away == 0)
        };
        self.cells().into_iter().all(statuses)
    }

    /// Returns the most up-to-date state of a cell that any master has applied.
    pub(super) fn state_of(&self, cell: CellId) -> Option<&MetaState> {
        let running = self.masters.values().filter_map(|master| master.running.as_ref());
        let groups = running.filter_map(|running| running.core.groups().get(cell));
        groups.map(Group::state).max_by_key(|state| state.applied_index())
    }

    /// Returns the copies on the running servers.
    pub(super) fn copies_on_disk(&self) -> CopiesOnDisk {
        // Servers register with the root cell's group.
        let servers = self.state_of(CellId::ROOT).map(MetaState::servers).unwrap_or_default();
        let known = servers.into_iter().filter_map(|row| {
            let server = self.servers.get(&server::index_of(&row.address)?)?;
            Some((row.server, server.engine.as_ref()?.copies()))
        });
        known.collect()
    }

    fn audit(&mut self) {
        for (at, (cell, oracle)) in self.oracles.clone().into_iter().enumerate() {
            self.audit_cell(cell, &oracle, self.shape.clients() + at);
        }
    }

    /// Has a new client with this number compare a cell with an oracle.
    pub(super) fn audit_cell(&mut self, cell: CellId, oracle: &Rc<RefCell<Oracle>>, client: usize) {
        let (masters, looked_at) = (self.shape.masters(), Rc::clone(oracle));
        let task = self.spawn(NodeAddr::Client(client as u64), cell, |port| {
            Task::new(port.clone(), client::audit(port, looked_at, cell, masters))
        });
        self.advance(self.time + AUDIT_WITHIN + 10 * self.wan_allowance(), |world| {
            !world.tasks.contains_key(&task)
        });
        if self.has_violation() {
            return;
        }
        if self.tasks.contains_key(&task) {
            self.report_violation(format!("heals: the audit of {cell} did not finish"));
        }
        let problems = oracle.borrow().histories();
        problems.into_iter().for_each(|problem| self.report_violation(problem));
    }

    /// Waits until all masters have applied the same entries, then compares their rows.
    pub(super) fn compare_masters(&mut self) {
        const ROUNDS: u32 = 40;
        for _ in 0..ROUNDS {
            for id in 1..=self.shape.masters() {
                self.with_core(id, |core, now| core.flush(now.mono));
            }
            self.advance(self.time + Duration::from_millis(300), |_| false);
            if self.cells().into_iter().all(|cell| self.has_converged(cell)) {
                return self.compare_rows();
            }
            if self.has_violation() {
                return;
            }
        }
        self.describe();
        self.report_violation("heals: the masters do not converge on one index".into());
    }

    /// Whether a group has one leader, and all its masters have applied and stored the same index.
    fn has_converged(&self, cell: CellId) -> bool {
        let running = self.hosts(cell).filter_map(|master| master.running.as_ref());
        let groups: Vec<_> = running.filter_map(|running| running.core.groups().get(cell)).collect();
        let stored: Vec<_> = self.hosts(cell).map(|master| master.store_index(cell)).collect();
        let current = groups.iter().map(|group| group.state().applied_index());
        groups.iter().filter(|group| group.leads()).count() == 1
            && groups.len() == stored.len()
            && current.zip(&stored).all(|(current, stored)| current == *stored)
            && stored.windows(2).all(|pair| pair[0] == pair[1])
    }

    fn compare_rows(&mut self) {
        let mut problems = Vec::new();
        for master in self.masters.values() {
            let Some(running) = &master.running else { continue };
            for group in running.core.groups().iter() {
                problems.extend(invariants::consistent(master.number, group.state()));
            }
            let level = running.core.state().format_version();
            if level != self.level.level() {
                problems.push(format!(
                    "format_is_supported: master {} ends with format version {level}",
                    master.number
                ));
            }
        }
        for cell in self.cells() {
            let rows = self.hosts(cell).map(|master| (master.number, master.rows.get(&cell)));
            let stores: Vec<_> = rows.filter_map(|(number, rows)| Some((number, rows?.store()))).collect();
            problems.extend(invariants::same_rows(&stores));
        }
        problems.into_iter().for_each(|problem| self.report_violation(problem));
    }
}
