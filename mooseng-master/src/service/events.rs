//! Handles the events of a group: applied commands, refused proposals and leader changes.

use std::time::Duration;

use mooseng_meta::command::{QuotaCommand, TreeCommand};
use mooseng_meta::{ClassCommand, ClusterCommand, Command, RepairCommand, Reply};
use mooseng_protocol::pb;
use mooseng_types::{CellId, ChunkId, FormatVersion};

use super::confine::confine_reply;
use super::dependencies::Inheritance;
use super::dispatch::Context;
use super::pending::Proposer;
use super::reply::{Applied, Replier};
use super::rounds::Failure;
use super::{Service, audit, eviction};
use crate::group::{Event, Group, Now, Proposal, Ticket, Unready};
use crate::lease::{Reservations, WaitingRequest, Waits, Written};
use crate::registry::lag::CommitHistory;
use crate::repair::{Inspector, Ledger, ReservedVersion, Scope};

impl Service {
    /// Handles an event of the group.
    pub(crate) fn handle_event(&mut self, group: &mut Group, now: Now, event: Event) {
        let is_root = group.cell() == CellId::ROOT;
        self.out.set_index(group.cell(), group.members().epoch, group.state().applied_index());
        match event {
            Event::ReadIndex { number, index } => {
                self.cell(group.cell()).follower_reads.confirmed(number, index)
            }
            Event::Applied { index, command, response, session, ticket, mut touched } => {
                self.touched(group, &touched.chunks, now.mono);
                let waits = match self.cells.led_mut(group.cell()) {
                    Some(cell) => {
                        if super::snapshots::trees::may_remove(group.state(), &command) {
                            touched.inodes.extend(cell.leases.in_removed_snapshots(group.state()));
                        }
                        let waits = cell.invalidator(&mut self.out).invalidate_changed(
                            &touched,
                            || Written::by(&command, &response),
                            session,
                            now.mono,
                        );
                        cell.recent.record(&command, &response, &touched);
                        let applied = (&command, &response);
                        cell.snapshots.note_unseen((group.state(), &cell.leases), applied, &waits, now.mono);
                        waits
                    }
                    None => Waits::default(),
                };
                // Applications have long seen a delegated operation, and its client waits for this reply before it
                // acknowledges any invalidation. Delaying the reply could deadlock two clients.
                let waits = if command.is_delegated() { Waits::default() } else { waits };
                if !matches!(response, Reply::Refused(_)) {
                    let is_served = session.is_some() && ticket.is_none();
                    self.timelines.follow(self.cells.state(group.cell()), group, index, &command, is_served);
                }
                self.announce_quotas(group, &command);
                self.applied(group, now, &command, &response, ticket.is_some());
                if let Some(ticket) = ticket {
                    let applied = Applied { response, session, changed: &touched.inodes };
                    self.complete(group, now, ticket, applied, waits);
                }
            }
            Event::Changed(ticket) => {
                let applied = Applied { response: Reply::Done, session: None, changed: &[] };
                self.complete(group, now, ticket, applied, Waits::default());
            }
            Event::Refused(ticket, why) => self.refuse(ticket, &why),
            // The registry follows the root group's rows.
            Event::Installed if is_root => {
                self.cluster.registry.set_topology(group.state().topology(), &group.state().servers());
                self.inheritance = Inheritance::changed(group.state(), now.mono);
                // The snapshot may cover the entry that raised the format version.
                self.disconnect_below(group.state().format_version());
            }
            Event::Flushed => self.scans.begin(group, now.mono, &mut self.out),
            Event::Installed => {}
            Event::BecameLeader => self.become_leader(group, now),
            Event::LostLeadership => {
                self.cluster.registry.end_leading(group.cell());
                let error = Unready::LeaderChanged.into();
                self.scans.refuse_waiting(group.cell(), &error, &mut self.out);
                self.discard_tables(group.cell());
                let cell = self.cell(group.cell());
                cell.leads = false;
                cell.snapshots = super::snapshots::SnapshotWork::default();
                cell.rounds = Default::default();
                cell.recalls.end();
                cell.arbiter.reset();
                let evictions = std::mem::take(&mut cell.evictions).into_iter().map(|mem| mem.caller);
                let waiters = cell.waiters.take_all().into_iter().chain(evictions);
                for ticket in cell.parked.take_all() {
                    self.pending.fail(&mut self.out, ticket, &error);
                }
                for (conn, to) in waiters {
                    self.out.reply(conn, to, Err(&error));
                }
            }
        }
        self.cells.state(group.cell()).follower_reads.poll(&mut self.out, &self.metrics, group, now.mono);
    }

    /// Handles an applied command, regardless of which master proposed it.
    fn applied(&mut self, group: &mut Group, now: Now, command: &Command, response: &Reply, mine: bool) {
        if group.cell() == CellId::ROOT && command.changes_inherited_rows() {
            self.inheritance = Inheritance::changed(group.state(), now.mono);
        }
        match command {
            // A follower may become leader before a server registered through another master contacts it. A copy on a
            // server without an address would be left out of the next write.
            Command::Cluster(
                ClusterCommand::RegisterServer { .. }
                | ClusterCommand::SetServerMode { .. }
                | ClusterCommand::ForgetServer { .. },
            ) => self.cluster.registry.sync_servers(&group.state().servers()),
            Command::Cluster(ClusterCommand::SetTopology { topology }) => {
                self.cluster.registry.set_topology(topology.clone(), &group.state().servers());
            }
            Command::Cluster(ClusterCommand::RaiseLevel { level }) => {
                self.disconnect_below(*level);
                // The new format version may enable more repair actions.
                self.cell(group.cell()).ledger.sweep_rows();
            }
            // Only a successful command counts. If it was refused, a writer may have taken the version meanwhile.
            Command::Repair(RepairCommand::BeginSettle { chunk, granted }) if *response == Reply::Done => {
                let state = group.state();
                let cell = self.cells.state(group.cell());
                if let Some(row) = state.chunk(*chunk).filter(|_| cell.leads) {
                    let inspector =
                        Inspector::new(state, &self.cluster.registry, &cell.ledger, now.wall, now.mono);
                    let code = inspector.demand(*chunk, &row).goal().code();
                    let length_bytes = state.copy_length(&row);
                    let version = state.next_version(*chunk, *granted);
                    let reserved = ReservedVersion { version, length_bytes, code, chosen: None };
                    cell.ledger.reserve_version(*chunk, reserved);
                }
            }
            Command::Cluster(ClusterCommand::CloseSession { session })
                if !group.state().session_exists(*session) =>
            {
                self.cell(group.cell()).session_closed(*session);
            }
            Command::Cluster(ClusterCommand::LapseSession { session }) => {
                let cell = self.cell(group.cell());
                cell.sessions.lapsed(*session, Duration::ZERO, now.mono);
                cell.leases.closed(*session);
            }
            Command::Cluster(ClusterCommand::OpenSession { .. }) => {
                if let Reply::Session(session) = response {
                    self.cell(group.cell()).sessions.reclaimed(*session, now.mono);
                }
            }
            Command::Lock(command) => {
                if let Some(cell) = self.cells.led_mut(group.cell()) {
                    cell.locks(&mut self.out).lock_applied(group, now.mono, command, response);
                }
            }
            _ => {}
        }
        // Track a session that an earlier leader opened and that was applied only now.
        let cell = self.cells.state(group.cell());
        if let (false, true, Reply::Session(session)) = (mine, cell.leads, response)
            && let Command::Cluster(ClusterCommand::OpenSession { client, .. }) = command
        {
            cell.sessions.known(*session, *client, now.mono);
            cell.leases.inherit(*session);
        }
        if cell.leads {
            follow_in_ledger(&mut cell.ledger, command, response, now.mono);
        }
        let mut snapshots = cell.snapshot_handler(&mut self.cluster, &mut self.out);
        snapshots.snapshot_applied(&self.timelines, group, now, command, response);
        cell.parking(&mut self.out).leases_moved(group, command.lease_changes(), now.mono);
    }

    /// Tells the clients of a changed quota, before the administrator gets the reply.
    fn announce_quotas(&mut self, group: &Group, command: &Command) {
        if matches!(command, Command::Cluster(ClusterCommand::Quota(quota)) if matches!(**quota, QuotaCommand::Set(..)))
            && group.leads()
            && let Some(notice) = super::metadata::credit::notice(group.state(), [])
        {
            self.out.announce(group.cell(), &notice);
        }
    }

    /// Marks chunks whose rows changed. The servers' reports on them arrive later.
    fn touched(&mut self, group: &Group, chunks: &[ChunkId], now: Duration) {
        let report_lag = self.cluster.config.repair.report_lag;
        if let Some(cell) = self.cells.led_mut(group.cell()) {
            cell.leases.tails.chunks_changed(group.state(), chunks);
            cell.snapshots.voider.chunks_changed(chunks, now);
            for chunk in chunks {
                let is_encoded =
                    || group.state().chunk(*chunk).is_some_and(|row| row.layout.code().is_some());
                // Shard reports do not change with the row, and a request is waiting.
                let is_ready = cell.ledger.is_decode_wanted(*chunk) && is_encoded();
                // So is the next lock holder, until the chunk is reconciled.
                let is_ready = is_ready || group.state().is_unfenced(*chunk);
                cell.ledger.mark(*chunk, if is_ready { now } else { now + report_lag });
                // A recovery must not end before the chunk's assessment is due.
                if let Some(rule) = group.state().regions().protection().filter(|rule| !rule.is_protected())
                    && let Some(row) = group.state().chunk(*chunk)
                    && !self.cluster.registry.survives(rule, *chunk, &row.layout, |_, _| true)
                {
                    cell.ledger.dependent.insert(*chunk);
                }
            }
        }
    }

    /// Completes the applied proposal with this ticket.
    fn complete(
        &mut self,
        group: &mut Group,
        now: Now,
        ticket: Ticket,
        mut applied: Applied<'_>,
        waits: Waits,
    ) {
        match self.pending.leave(ticket) {
            Some(Proposer::Client { conn, header, context: Context::Again(request) }) => {
                let request = WaitingRequest { conn, header, payload: *request, waits: Waits::default() };
                self.cells.state(group.cell()).invalidator(&mut self.out).defer_request(now.mono, request);
            }
            Some(Proposer::Client { conn, header, mut context }) => {
                let _span = self.out.unanswered.span(conn, header).entered();
                confine_reply(
                    &self.metrics,
                    group.state(),
                    applied.session,
                    &mut context,
                    &mut applied.response,
                );
                let (record, context) = match context {
                    Context::Audited(audited) => (audit::command(group.state(), audited.0), audited.1),
                    context => (None, context),
                };
                let Self { cluster, cells, pending, out, .. } = self;
                let cell = cells.state(group.cell());
                let reply =
                    Replier { cluster, cell, pending, out, group, now, conn }.complete(context, applied);
                match (record, reply) {
                    (Some(command), Ok(body)) if waits.is_empty() => {
                        let ticket = self.pending.enter(Proposer::Client {
                            conn,
                            header,
                            context: Context::Recorded(body),
                        });
                        group.enqueue(Proposal::own(command, ticket));
                    }
                    (record, reply) => {
                        if let Some(command) = record.filter(|_| reply.is_ok()) {
                            group.enqueue(Proposal::own(command, Ticket::UNAWAITED));
                        }
                        cell.invalidator(out).reply_to_change(conn, header, reply, waits);
                    }
                }
            }
            Some(Proposer::Worker(cell, worker)) => {
                self.cell(cell).workers.applied(worker, &applied.response)
            }
            Some(Proposer::Round((cell, term), purpose)) => {
                let rounds = &mut self.cells.state(cell).rounds;
                rounds.proposal_ended(term, purpose, Failure::of(&applied.response), self.last_tick);
            }
            None => {}
        }
    }

    pub(super) fn refuse(&mut self, ticket: Ticket, why: &Unready) {
        match self.pending.leave(ticket) {
            // The change itself has been applied.
            Some(Proposer::Client { conn, header, context: Context::Recorded(body) }) => {
                self.out.reply(conn, header, Ok(&body));
            }
            Some(Proposer::Client { conn, header, context }) => {
                eviction::cancel(&mut self.cells, &context);
                self.out.reply(conn, header, Err(&why.clone().into()));
            }
            Some(Proposer::Worker(cell, worker)) => self.cell(cell).workers.refused(worker, why),
            Some(Proposer::Round((cell, term), purpose)) => {
                let rounds = &mut self.cells.state(cell).rounds;
                rounds.proposal_ended(term, purpose, Some(Failure::Unready(why.clone())), self.last_tick);
            }
            None => {}
        }
    }

    /// Disconnects the nodes that do not support this format version.
    fn disconnect_below(&mut self, level: FormatVersion) {
        for conn in self.cluster.versions.take_below(level) {
            self.out.cut(conn);
        }
    }

    /// Empties the tables that belong to one term and grow with the cell.
    fn discard_tables(&mut self, cell: CellId) {
        let cell = self.cell(cell);
        cell.recent = Default::default();
        let pieces = cell.ledger.reset().chain(cell.leases.discard_holders());
        self.cluster.registry.debris.add(pieces);
    }

    fn become_leader(&mut self, group: &Group, Now { mono: now, wall }: Now) {
        let steady = group.steady_time(Now { mono: now, wall });
        self.cluster.registry.begin_leading(group.cell());
        self.discard_tables(group.cell());
        let cell = self.cell(group.cell());
        cell.leads = true;
        let sessions = group.state().sessions();
        let ids = sessions.iter().map(|row| row.session);
        // A lapsed session has no read leases, so no change waits for it.
        cell.leases.begin(ids.clone().filter(|id| group.state().session_is_active(*id)), now);
        cell.sessions.begin(now, sessions.iter().map(|row| (row.session, row.client)));
        for (id, at) in ids.filter_map(|id| Some((id, group.state().session_lapsed_at(id)?))) {
            cell.sessions.lapsed(id, Duration::from_secs(steady.seconds_since(at)), now);
        }
        cell.reservations = Reservations::default();
        cell.snapshots = super::snapshots::SnapshotWork::default();
        cell.workers.begin();
        cell.ledger.sweep_rows();
        cell.imports = Default::default();
        cell.recalls.begin(group.node().term());
        cell.commits = CommitHistory::default();
        cell.log_probes = Default::default();
        let leader_address = group.config().address.clone();
        self.out.announce(group.cell(), &pb::LeaderChanged { leader_address });
    }
}

/// Tells repair of an applied command that changes goals, or voids its work.
fn follow_in_ledger(ledger: &mut Ledger, command: &Command, response: &Reply, now: Duration) {
    match (command, response) {
        (_, Reply::Grant(grant)) => ledger.note_write(grant.chunk, now),
        (Command::Class(ClassCommand::Create { .. }), _) => {}
        (Command::Class(ClassCommand::Set { inodes, .. }), _) => ledger.sweeps.request_files(inodes),
        (Command::Class(_) | Command::Cluster(ClusterCommand::Inherit(_)), _) => ledger.sweep_rows(),
        // A class may have lost its last holder of some chunks.
        (Command::Cluster(ClusterCommand::Tree(tree_command)), _)
            if matches!(**tree_command, TreeCommand::Sweep(_)) && !ledger.mixed.is_empty() =>
        {
            ledger.sweeps.request(Scope::Mixed);
        }
        _ => {}
    }
}
