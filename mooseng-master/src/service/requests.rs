//! Takes in requests, join requests and cell messages, and carries out what their handlers decide.
//!
//! A change, such as a create, takes these steps:
//!
//! 1. [`Service::request`] has `dispatch` decode it into a command (for a create, in `metadata::names`).
//! 2. [`Service::submit_change`] defers it while another client holds a delegation that conflicts with it.
//! 3. [`Service::propose`] parks it while a write lease conflicts with it, and then queues it in the group.
//! 4. The group replicates and applies it.
//! 5. `events` invalidates the other clients' caches, and sends the reply that `reply` builds once they have acknowledged.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::history::Users;
use mooseng_meta::{Command, MetaState, Request};
use mooseng_protocol::attribution::users_in;
use mooseng_protocol::frame::Header;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::schema::cell_message::Body;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, FormatVersion, FsError, MasterId};
use prost::Message as _;

use super::action::{Action, Context, Envelope};
use super::leases::delegation_conflicts;
use super::pending::Proposer;
use super::restore::chunks::check_grant;
use super::trace::request_span;
use super::{Service, audit, audit_requests, confine, dispatch, join, security, storage};
use crate::conn::ConnId;
use crate::group::{AddressClaim, Group, Groups, Now, Proposal};
use crate::lease::{LeaseTable, WaitingRequest, Waits};
use crate::registry::sessions::stored_client_of;

/// Returns the users that a request names, if the cell's log can hold them.
fn users_of(state: &MetaState, body: &[u8]) -> Users {
    if state.format_version() >= FormatVersion::INTEGRITY {
        Users::new(users_in(body))
    } else {
        Users::default()
    }
}

impl Service {
    /// Handles a request from an authenticated sender. The reply is an effect, produced immediately or after commit.
    /// Returns the cell whose group is affected.
    pub(crate) fn request(
        &mut self,
        groups: &mut Groups,
        now: Now,
        from: &Principal,
        conn: ConnId,
        header: Header,
        body: Bytes,
    ) -> Option<CellId> {
        let envelope = Envelope { from, conn, header, cell: self.out.cell_of(conn), now };
        let span = request_span(envelope).entered();

        let result = self.decide(groups, envelope, &body);
        self.count_operations(envelope, result.as_ref().ok());
        self.record_contact(groups, envelope, result.as_ref().err());
        let action = match result {
            Ok(action) => action,
            Err(error) => {
                self.out.reply(conn, header, Err(&error));
                return None;
            }
        };

        if let Action::Await(cell, _) | Action::Propose { cell, .. } | Action::MembershipChange(cell, ..) =
            &action
        {
            self.out.unanswered.watch(*cell, envelope, &span);
        }
        match action {
            Action::Reply(body) => {
                self.out.reply(conn, header, Ok(&body));
                None
            }
            Action::Later(cell) => Some(cell),
            Action::Await(cell, waits) => {
                self.defer(cell, envelope, body, waits);
                None
            }
            Action::Propose { cell, request, command, context } => {
                self.submit_change(groups.get_mut(cell)?, envelope, body, request, *command, context)
            }
            Action::MembershipChange(cell, change, member, done) => {
                let group = groups.get_mut(cell)?;
                let context = audit_requests::changed_membership(from, cell, &member.name, done);
                let ticket = self.pending.enter(Proposer::Client { conn, header, context });
                if let Err(error) = group.propose_change(change, &member, Some(ticket)) {
                    self.refuse(ticket, &error);
                }
                Some(cell)
            }
        }
    }

    /// Refuses a client's command, defers it until conflicting delegations are back, or proposes it. Returns the cell
    /// if its group may have new work.
    fn submit_change(
        &mut self,
        group: &mut Group,
        envelope: Envelope<'_>,
        body: Bytes,
        request: Option<Request>,
        command: Command,
        context: Context,
    ) -> Option<CellId> {
        let Envelope { conn, header, now, .. } = envelope;
        let state = group.state();
        let cell = self.cells.state(group.cell());

        let checked = check_tail(&cell.leases, state, request, &command)
            .and_then(|()| check_grant(&self.cluster, &cell.ledger, state, now, &command));
        if let Err(error) = checked {
            self.out.reply(conn, header, Err(&CallError::Refused(error)));
            return None;
        }

        // Without this, a create could take a name that another client has already used under its delegation.
        let session = request.map(|request| request.id.session);
        let waits = delegation_conflicts(&mut cell.leases, state, &command, session, now);
        if !waits.is_empty() {
            self.defer(group.cell(), envelope, body, waits);
            return None;
        }

        let proposer = Proposer::Client { conn, header, context };
        let command = storage::admit(group, command);
        let numbered = request.map(|request| (request, users_of(state, &body)));
        self.propose(group, now.mono, proposer, numbered, command);
        Some(group.cell())
    }

    /// Returns what a request leads to, if its sender may make it.
    fn decide(
        &mut self,
        groups: &mut Groups,
        envelope: Envelope<'_>,
        body: &Bytes,
    ) -> Result<Action, CallError> {
        let Envelope { from, header, now, .. } = envelope;
        from.may_send(header.kind)
            .inspect_err(|error| self.metrics.rejections().forbidden(&from.name, error))?;
        let action = match from.export() {
            None => dispatch::dispatch(self, groups, envelope, body.clone()),
            Some(export) => confine::dispatch(self, groups, envelope, export, body.clone()),
        }?;
        // Masters that were restored from a backup could otherwise issue an id that is already in use.
        let action = self.timelines.in_timeline(groups, now.mono, action)?;
        Ok(self.audit.audited(groups, &mut self.cells, envelope, body, action))
    }

    /// Counts a request towards the load of its client. Keep-alives and reports of paths do not count, and a deferred
    /// request counts only when it is dispatched again.
    fn count_operations(&mut self, envelope: Envelope<'_>, action: Option<&Action>) {
        let Envelope { from, header, cell, now, .. } = envelope;
        let count = match action {
            _ if [pb::ResumeSessionRequest::KIND, schema::ExchangePathsRequest::KIND]
                .contains(&header.kind) =>
            {
                return;
            }
            Some(Action::Await(..)) => return,
            Some(Action::Propose { context: Context::Batch(changes), .. }) => changes.len(),
            _ => 1,
        };
        if let Some((cell, client)) = self.cells.led_mut(cell).zip(stored_client_of(from)) {
            cell.recent.load.count(client, count, now.mono);
        }
    }

    /// Dispatches a request again once other sessions have written back their changes.
    fn defer(&mut self, cell: CellId, envelope: Envelope<'_>, body: Bytes, waits: Waits) {
        let Envelope { from, conn, header, now, .. } = envelope;
        if waits.has_unreadable_tail() {
            return self.out.reply(conn, header, Err(&CallError::Refused(FsError::Io)));
        }
        let request = WaitingRequest { conn, header, payload: (from.clone(), body), waits };
        self.cells.state(cell).invalidator(&mut self.out).defer_request(now.mono, request);
    }

    /// Proposes a command to the group, immediately or once no lease conflicts with it.
    pub(super) fn propose(
        &mut self,
        group: &mut Group,
        now: Duration,
        proposer: Proposer,
        numbered: Option<(Request, Users)>,
        command: Command,
    ) {
        let (request, users) = numbered.unzip();
        let deadline = proposer.deadline();
        let ticket = self.pending.enter(proposer);
        // The command has passed the conflict check, so its objects must not be delegated before it is applied.
        self.pending.track(ticket, request.map(|request| request.id.session), &command);

        if let Err(error) = command.check() {
            return self.pending.fail(&mut self.out, ticket, &error.into());
        }
        // Masters of an earlier release could not decode a command above the cluster's format version.
        if command.format_version() > group.state().format_version() {
            return self.pending.fail(&mut self.out, ticket, &FsError::NotSupported.into());
        }

        let proposal = Proposal { request, command, users: users.unwrap_or_default(), ticket };
        let state = group.state();
        let cell = self.cells.state(group.cell());
        let Some(lease) = cell.parking(&mut self.out).blocking_lease(state, &proposal) else {
            return group.enqueue(proposal);
        };

        // The command would have to wait. If it waits for a merge that has no space, or for data that is lost, the wait
        // would not end and the writer would retry forever, so it fails instead.
        if cell.placer(&mut self.cluster, &mut self.out).cannot_merge_patch(state, lease, now) {
            return self.pending.fail(&mut self.out, ticket, &FsError::NoSpace.into());
        }
        if cell.parking(&mut self.out).awaits_lost_data(state, &self.cluster.registry, lease, now) {
            return self.pending.fail(&mut self.out, ticket, &FsError::Io.into());
        }

        // The command conflicts with a lease, or the leader holds new leases back. Parking it spares the client polling.
        cell.parking(&mut self.out).recall_blocking(state, lease, now);
        cell.snapshots.is_copy_due |= state.shared_chunks().needs_copy((lease.inode, lease.index));
        let is_parked = cell.parked.park(proposal, lease, now, deadline);
        // Too many requests are parked. `LeaseHeld` makes the client try again later.
        if !is_parked {
            self.pending.fail(&mut self.out, ticket, &CallError::Refused(FsError::LeaseHeld));
        }
    }

    /// Handles a join request from an unauthenticated peer.
    pub(crate) fn join(&mut self, group: &mut Group, now: Now, conn: ConnId, header: Header, body: Bytes) {
        // These masters may have been restored from a backup, and the lost entries may have spent the join token. So no
        // machine joins until the cell has begun a timeline, for which the chunkservers' reports show whether entries
        // were lost.
        let is_early = self.timelines.awaits_timeline(group, now.mono);
        let decided = join::decide(&mut self.cluster, group, now, body)
            .and_then(|decision| if is_early { Err(super::timelines::just_started()) } else { Ok(decision) });
        if let Some(error) = decided.as_ref().err().filter(|error| !error.is_retryable()) {
            self.metrics.rejections().unauthenticated(&"a joining machine", error);
        }
        match decided {
            Ok((Some(command), wanted)) => {
                let proposer = Proposer::Client { conn, header, context: Context::JoinToken(wanted) };
                self.propose(group, now.mono, proposer, None, command.into());
            }
            Ok((None, wanted)) => {
                let reply = join::reply(&self.cluster, group, now, &wanted);
                self.out.reply(conn, header, reply.as_deref());
            }
            Err(error) => self.out.reply(conn, header, Err(&error)),
        }
    }

    /// Handles a message from any master. Returns the cell to whose leader it was addressed.
    pub(crate) fn receive_cell_message(
        &mut self,
        groups: &mut Groups,
        now: Now,
        bytes: Bytes,
    ) -> Option<CellId> {
        // A later release may send messages that this one does not know.
        let schema::CellMessage { from, leader_of, body } = schema::CellMessage::decode(bytes).ok()?;
        let cell = leader_of.map(crate::wire::read_cell).transpose().ok()?;
        if cell.is_some_and(|cell| !groups.get(cell).is_some_and(crate::group::Group::leads)) {
            return None;
        }
        self.handle_cell_message(groups, now, MasterId::from_raw(from), cell, body?);
        cell
    }

    fn handle_cell_message(
        &mut self,
        groups: &mut Groups,
        now: Now,
        from: MasterId,
        cell: Option<CellId>,
        body: Body,
    ) {
        match body {
            Body::Round(message) => {
                if let Some(cell) = cell {
                    self.rounds(cell).receive(groups, cell, now, message);
                }
            }
            Body::Certificates(seen) => {
                security::certificates_forwarded(&mut self.cluster, groups.root().state(), &seen)
            }
            Body::Actions(batch) => {
                self.audit.record_actions(groups.root_mut(), now.mono, audit::master_subject(from), &batch);
            }
            Body::Address(pb::AddressClaim { address, last_index, follows, reached }) => groups
                .root_mut()
                .address_handler()
                .receive_claim(from, AddressClaim { address, last_index, follows, reached }, now.mono),
            Body::TrashClaim(claim) => self.answer_trash_claim(groups, from, &claim, now.mono),
            Body::TrashExhausted(answer) => self.record_trash_answer(groups, &answer, now.mono),
            Body::Paths(request) => self.cluster.record_master_paths(request, now.mono),
            Body::RelayedPaths(report) => self.cluster.record_relayed_paths(report, now.mono),
            Body::Storage(report) => self.storage.record(from, report, now.mono),
            Body::Fitness(report) => self.cluster.fitness.reports.record(from, report, now.mono),
            Body::Padding(_) => self.cluster.fitness.reports.record_padding(from, now.mono),
            Body::Report(report) => self.cell_messages.record_report(groups, now.mono, report),
        }
    }
}

/// Refuses a command that needs the length of an open tail whose servers do not answer.
fn check_tail(
    leases: &LeaseTable,
    state: &MetaState,
    request: Option<Request>,
    command: &Command,
) -> Result<(), FsError> {
    let Some(inode) = state.session_table().awaited_tail(command) else { return Ok(()) };
    if !leases.tails.is_stalled(inode) {
        return Ok(());
    }
    // A request that has been applied before must get its stored reply, and not a refusal.
    if request.is_some_and(|request| state.session_table().stored_reply(request.id).is_some()) {
        return Ok(());
    }
    // A length that only failed disks have is an I/O error. Otherwise `LeaseHeld` makes the client try again later.
    Err(if leases.tails.is_unreadable(inode) { FsError::Io } else { FsError::LeaseHeld })
}
