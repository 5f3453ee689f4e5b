//! Advances the timers of the service's parts, runs the leader's workers and carries out what they decide.

use std::time::Duration;

use mooseng_meta::{ClusterCommand, Command};

use super::cluster::Cluster;
use super::leases::delegation_conflicts;
use super::overview::Overview;
use super::pending::Proposer;
use super::server_commands::send_command;
use super::write_leases::Parking;
use super::{Service, roles};
use crate::group::{CellReports, Group, Groups, Now, Proposal};
use crate::registry::log_probes::LogProbes;
use crate::worker::{LocalRoot, Supervisor, Work, WorkerContext, WorkerId};

impl Service {
    /// Sends this master's reports on its storage, its fitness and the cells that it leads, if they are due.
    pub(crate) fn send_reports(&mut self, groups: &mut Groups, now: Now) {
        self.storage.tick(&mut self.cells, &mut self.cell_messages, groups, now.mono);
        self.poll_fitness(groups, now);
        self.send_trash_claims(groups, now.mono);
        if !groups.root().state().cell_map().is_empty() {
            let Self { cluster, cells, timelines, inheritance, .. } = self;
            let view = Overview { cluster, cells, timelines, inheritance };
            self.cell_messages.send_reports(view, groups, groups.root().agreed(now));
        }
    }

    /// Advances the timers for a group. `root` is the root group, or `None` if `group` is the root group itself, whose
    /// tick also runs the work that concerns the whole master.
    pub(crate) fn tick(&mut self, group: &mut Group, root: Option<&Group>, reports: &CellReports, now: Now) {
        self.last_tick = now.mono;
        self.cluster.tokens.observe(group.state().format_version());
        self.timelines.poll(&self.cluster, group, now.mono);
        let awaits_timeline = self.timelines.awaits_timeline(group, now.mono);
        let holds_deletions = awaits_timeline || self.timelines.holds_deletions(group, now.mono);
        let cell = self.cell(group.cell());
        cell.leases.rtt = group.rtt_max();
        cell.recalls.rtt = group.rtt_max();
        if cell.leads {
            cell.leases.tick(now.mono);
            cell.ledger.holds_deletions = holds_deletions;
            cell.ledger.awaits_timeline = awaits_timeline;
            self.run_workers(group, root, reports, now, |workers, group, context| {
                workers.turn(now, group, context)
            });
        }
        if let Some(root) = root {
            if !awaits_timeline {
                self.rounds(group.cell()).tick(group, root, reports, now);
            }
        } else {
            // No chunkserver can use this master before it has the cluster's state, so its start-up grace begins then.
            if group.state().settings().is_none() && !group.leads() {
                self.cluster.started = now.mono;
            }
            self.cluster.registry.deferred_drops.tick();
            let Cluster { security, registry, .. } = &mut self.cluster;
            security.tick(&mut registry.credentials, &mut self.cell_messages, group, now);
            self.audit.tick(&*self.cluster.entropy, &mut self.cell_messages, &mut self.out, group, now);
            probe_logs(&mut self.cell(group.cell()).log_probes, group, now.mono);
        }
        while let Some(due) =
            self.cell(group.cell()).evictions.pop_front_if(|eviction| eviction.is_due(now.mono))
        {
            let (proposer, command) = due.into_proposal();
            self.propose(group, now.mono, proposer, None, command);
        }
        roles::prompt_successor(&mut self.cell_messages, group);
        let cell = self.cells.state(group.cell());
        let out = &mut self.out;
        if cell.leads && !awaits_timeline && group.must_serve_reads(now.mono).is_ok() {
            super::leases::tails::poll(&mut cell.leases, &self.cluster.registry, out, group, now.mono);
        }
        cell.locks(out).tick_locks(group, now.mono);
        let Parking { mut recaller, ledger, .. } = cell.parking(out);
        recaller.recall_for_quiesce(&ledger.quiescer, group.state(), now.mono);
        cell.snapshot_handler(&mut self.cluster, out).poll_snapshots(&self.timelines, group, now);
        cell.parking(out).poll_parked(&mut self.pending, group, now.mono);
        cell.recaller(out).poll_recalls(now.mono);
        cell.invalidator(out).poll_invalidations(now.mono);
        cell.follower_reads.tick(out, &self.metrics, group, now.mono);
        if let Some(slow) = out.unanswered.poll(group, now.mono) {
            let peer = self.cluster.registry.credentials.peers.get(&slow.conn);
            slow.warn(group.cell(), peer, &slow.cause(group, cell, &self.pending, now.mono));
        }
        if group.leads() {
            cell.commits.sample(now.mono, group.node().commit_index());
        }
    }

    /// Advances the copying of a cell's shared chunks, if a writer has begun to wait for a copy or a server has
    /// completed one. Returns whether it did. A writer that needs many merges of patches in a row would otherwise wait
    /// for two ticks in each.
    pub(crate) fn poll_due_copies(&mut self, group: &mut Group, now: Now) -> bool {
        let Some(cell) = self.cells.led_mut(group.cell()) else { return false };
        let is_due = std::mem::take(&mut cell.snapshots.is_copy_due);
        if is_due {
            cell.snapshot_handler(&mut self.cluster, &mut self.out).poll_snapshots(
                &self.timelines,
                group,
                now,
            );
        }
        is_due
    }

    /// Calls `run` with the workers of a group's cell, and submits their proposals and commands.
    fn run_workers(
        &mut self,
        group: &mut Group,
        root: Option<&Group>,
        reports: &CellReports,
        now: Now,
        run: impl FnOnce(&mut Supervisor, &mut Group, WorkerContext<'_>) -> Work,
    ) {
        let Some(cell) = self.cells.get_mut(group.cell()) else { return };
        let context = WorkerContext {
            root: root.map(|group| LocalRoot { group, unchanged_since: self.inheritance.unchanged_since }),
            reports,
            versions: &self.cluster.versions,
            registry: &mut self.cluster.registry,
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
            send_command(&self.cluster, &mut self.out, now, command);
        }
    }

    /// Takes one short step of the workers' spare work.
    pub(crate) fn catch_up(
        &mut self,
        group: &mut Group,
        root: Option<&Group>,
        reports: &CellReports,
        now: Now,
    ) {
        self.run_workers(group, root, reports, now, |workers, group, context| {
            workers.catch_up(now, group, context)
        });
    }

    /// Proposes a worker's command. Among these commands, only the sealing of a cell depends on directory entries that
    /// sessions may have buffered. It is deferred while such delegations conflict with it.
    fn propose_for_worker(&mut self, group: &mut Group, worker: WorkerId, command: Command, now: Now) {
        let is_about_cell = matches!(command, Command::Cluster(ClusterCommand::Cell(_)));
        let cell = self.cell(group.cell());
        if is_about_cell
            && !delegation_conflicts(&mut cell.leases, group.state(), &command, None, now).is_empty()
        {
            return cell.workers.deferred(worker);
        }
        let ticket = self.pending.enter(Proposer::Worker(group.cell(), worker));
        if is_about_cell {
            self.pending.track(ticket, None, &command);
        }
        group.enqueue(Proposal::own(command, ticket));
    }
}

/// Measures how long the root group's members take to store its entries.
fn probe_logs(probes: &mut LogProbes, root: &Group, now: Duration) {
    if !root.leads() {
        return;
    }
    let links = root.region_manager();
    let node = root.node();
    let member = |member: &mooseng_meta::Member| {
        let rtt =
            links.stated_region(member.id.number(), now).and_then(|to| links.rtt(&root.config().region, to));
        // Allow two round trips, because an entry may wait for the acknowledgement of an earlier one.
        (member.id, node.matched(member.id), 2 * rtt.unwrap_or_default())
    };
    let members: Vec<_> = root.members().members.iter().map(member).collect();
    probes.sample(now, node.last_index(), &members);
}
