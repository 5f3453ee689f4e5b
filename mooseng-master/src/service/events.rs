//! Handles the events of a group: applied commands, refused proposals and leader changes.

use std::time::Duration;

use mooseng_meta::command::{QuotaCommand, TreeCommand};
use mooseng_meta::{
    ChangeSet, ClassCommand, ClusterCommand, Command, MetaState, RepairCommand, Reply, TimelineCommand,
};
use mooseng_protocol::frame::Header;
use mooseng_types::{CellId, ChunkId, ChunkVersion, FormatVersion, SessionId};

use super::action::Context;
use super::admin::eviction;
use super::cells::CellState;
use super::confine::confine_reply;
use super::dependencies::Inheritance;
use super::pending::Proposer;
use super::reply::{Applied, Replier};
use super::rounds::Failure;
use super::{Service, audit};
use crate::conn::ConnId;
use crate::group::{Event, Group, Now, Proposal, Ticket, Unready};
use crate::lease::{WaitingRequest, Waits, Written};
use crate::repair::{Inspector, Ledger, ReservedVersion, Scope};

impl Service {
    /// Handles an event of the group.
    pub(crate) fn handle_event(&mut self, group: &mut Group, now: Now, event: Event) {
        self.out.set_index(group.cell(), group.members().epoch, group.state().applied_index());
        match event {
            Event::Applied { index, command, response, session, ticket, mut touched } => {
                self.mark_changed_chunks(group, &touched.chunks, now.mono);
                let waits =
                    self.invalidate_caches(group, now.mono, &command, &response, session, &mut touched);
                if !matches!(response, Reply::Refused(_)) {
                    let is_served_by_other = session.is_some() && ticket.is_none();
                    self.timelines.follow(group, index, &command, is_served_by_other);
                    follow_timeline(self.cells.state(group.cell()), &command);
                }
                self.announce_quotas(group, &command);
                self.follow_command(group, now, &command, &response, ticket);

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
            Event::ReadIndex { number, index } => {
                self.cell(group.cell()).follower_reads.confirmed(number, index)
            }
            // The registry follows the root group's rows.
            Event::Installed if group.cell() == CellId::ROOT => {
                self.cluster.registry.set_topology(group.state().topology(), &group.state().servers());
                self.inheritance = Inheritance::changed(group.state(), now.mono);
                // The snapshot may cover the entry that raised the format version.
                self.disconnect_below(group.state().format_version());
            }
            Event::Installed => {}
            Event::Flushed => self.scans.begin(group, now.mono, &mut self.out),
            Event::BecameLeader => self.become_leader(group, now),
            Event::LostLeadership => self.end_leadership(group.cell()),
        }
        self.cells.state(group.cell()).follower_reads.poll(&mut self.out, &self.metrics, group, now.mono);
    }

    /// As leader, sends the other sessions invalidations for an applied command. Returns what its reply must wait for.
    /// Without that wait, a client could read the old state from its cache after the change has returned.
    fn invalidate_caches(
        &mut self,
        group: &Group,
        now: Duration,
        command: &Command,
        response: &Reply,
        session: Option<SessionId>,
        touched: &mut ChangeSet,
    ) -> Waits {
        let Some(cell) = self.cells.led_mut(group.cell()) else { return Waits::default() };
        let state = group.state();
        if super::snapshots::trees::may_remove(state, command) {
            touched.inodes.extend(cell.leases.in_removed_snapshots(state));
        }

        let written = || Written::by(command, response);
        let waits = cell.invalidator(&mut self.out).invalidate_changed(touched, written, session, now);
        cell.recent.record(command, response, touched);
        if super::snapshots::trees::has_created(command, response) {
            cell.snapshots.record_new_snapshot(state, &cell.leases, &waits, now);
        }

        // Applications have long seen a delegated operation, and its client waits for this reply before it
        // acknowledges any invalidation. Delaying the reply could deadlock two clients.
        if command.is_delegated() { Waits::default() } else { waits }
    }

    /// Updates the unreplicated state after an applied command. That has a `ticket` if this master has proposed it.
    fn follow_command(
        &mut self,
        group: &mut Group,
        now: Now,
        command: &Command,
        response: &Reply,
        ticket: Option<Ticket>,
    ) {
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
                self.record_reserved_version(group.state(), now, *chunk, *granted);
            }
            Command::Cluster(ClusterCommand::CloseSession { session })
                if !group.state().session_table().session_exists(*session) =>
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
        if ticket.is_none()
            && cell.leads
            && let Reply::Session(session) = response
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

    /// As leader, records for repair the version that a reconciliation has reserved after `granted`.
    fn record_reserved_version(
        &mut self,
        state: &MetaState,
        now: Now,
        chunk: ChunkId,
        granted: ChunkVersion,
    ) {
        let Some(cell) = self.cells.led_mut(state.cell()) else { return };
        let Some(row) = state.chunk(chunk) else { return };
        let inspector = Inspector::new(state, &self.cluster.registry, &cell.ledger, now.wall, now.mono);
        let code = inspector.demand(chunk, &row).goal().code();
        let length_bytes = state.chunk_table().copy_length(&row);
        let version = state.timelines().next_version(chunk, granted);
        cell.ledger.reserve_version(chunk, ReservedVersion { version, length_bytes, code, chosen: None });
    }

    /// Sends the clients a notice of a changed quota, before the administrator gets the reply.
    fn announce_quotas(&mut self, group: &Group, command: &Command) {
        if matches!(command, Command::Cluster(ClusterCommand::Quota(quota)) if matches!(**quota, QuotaCommand::Set(..)))
            && group.leads()
            && let Some(notice) = super::reply_parts::quota_notice(group.state(), [])
        {
            self.out.announce(group.cell(), &notice);
        }
    }

    /// Schedules the assessment of chunks whose rows have changed. It normally waits `report_lag`, because the servers'
    /// reports on the change arrive later.
    fn mark_changed_chunks(&mut self, group: &Group, chunks: &[ChunkId], now: Duration) {
        let report_lag = self.cluster.config.repair.report_lag;
        if let Some(cell) = self.cells.led_mut(group.cell()) {
            cell.leases.tails.chunks_changed(group.state(), chunks);
            cell.snapshots.voider.chunks_changed(chunks, now);
            for chunk in chunks {
                let is_encoded =
                    || group.state().chunk(*chunk).is_some_and(|row| row.layout.code().is_some());
                // A request waits for this chunk to be decoded, and the reports of its shards do not change with the
                // row.
                let awaits_decoding = cell.ledger.is_decode_wanted(*chunk) && is_encoded();
                // While a former lock holder can still write an *unfenced* chunk, the next holder waits for its
                // reconciliation.
                let is_urgent = awaits_decoding || group.state().session_table().is_unfenced(*chunk);
                cell.ledger.mark(*chunk, if is_urgent { now } else { now + report_lag });
                // If the chunk depends on one region, record that at once. Otherwise the regions could be declared
                // protected again before its assessment is due.
                if let Some(rule) = group.state().regions().protection().filter(|rule| !rule.is_protected())
                    && let Some(row) = group.state().chunk(*chunk)
                    && !self.cluster.registry.survives(rule, *chunk, &row.layout, |_, _| true)
                {
                    cell.ledger.dependent.insert(*chunk);
                }
            }
        }
    }

    /// Passes the outcome of an applied proposal to its originator.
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
                self.reply_to_client(group, now, (conn, header), context, applied, waits);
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

    /// Builds the reply to an applied command, and sends it once `waits` are satisfied. An administrator's successful
    /// change is also recorded in the event log.
    fn reply_to_client(
        &mut self,
        group: &mut Group,
        now: Now,
        (conn, header): (ConnId, Header),
        context: Context,
        applied: Applied<'_>,
        waits: Waits,
    ) {
        let (audit_command, context) = match context {
            Context::Audited(audited) => {
                let (event, context) = *audited;
                (audit::command(group.state(), event), context)
            }
            context => (None, context),
        };
        let Self { cluster, cells, pending, out, .. } = self;
        let cell = cells.state(group.cell());
        let reply = Replier { cluster, cell, pending, out, group, now, conn }.complete(context, applied);

        match (audit_command, reply) {
            (Some(command), Ok(body)) if waits.is_empty() => {
                // The reply follows when the event is in the log.
                let ticket =
                    pending.enter(Proposer::Client { conn, header, context: Context::Recorded(body) });
                group.enqueue(Proposal::own(command, ticket));
            }
            (Some(command), Ok(body)) => {
                group.enqueue(Proposal::own(command, Ticket::UNAWAITED));
                cell.invalidator(out).reply_to_change(conn, header, Ok(body), waits);
            }
            (_, reply) => cell.invalidator(out).reply_to_change(conn, header, reply, waits),
        }
    }

    pub(super) fn refuse(&mut self, ticket: Ticket, why: &Unready) {
        match self.pending.leave(ticket) {
            // Only the event of this change was refused. The change itself has been applied, so it gets its reply.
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
}

/// Updates repair's ledger after an applied command that changes goals, or voids its work.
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

/// Applies the start or the confirmation of a timeline to the sessions and to repair.
fn follow_timeline(cell: &mut CellState, command: &Command) {
    let Command::Cluster(ClusterCommand::Timeline(command)) = command else { return };
    match &**command {
        TimelineCommand::Begin { ended, start, .. } => {
            if start.is_rollback() {
                // More versions now belong to the lost history.
                cell.ledger.sweep_rows();
            }
            for session in ended {
                cell.session_closed(*session);
            }
        }
        // Repair has deferred some of its work until this confirmation.
        TimelineCommand::Confirm => cell.ledger.sweep_rows(),
        _ => {}
    }
}
