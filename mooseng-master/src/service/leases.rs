//! Connects requests to the lease table: checks accesses for conflicts, and defers requests until other sessions have
//! written back their changes. `grant` delegates after a change, and `invalidate` sends the recalls.

mod grant;
mod invalidate;

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{ClusterCommand, Command, MetaState};
use mooseng_protocol::frame::Header;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, FileKind, FormatVersion, SessionId};
use prost::Message;

use super::Service;
use super::dispatch::{Action, respond};
use super::metadata::changes;
use super::pending::Proposer;
use crate::conn::ConnId;
use crate::group::{Group, Now, Proposal};
use crate::lease::{Access, WaitingRequest, Waits, may_be_delegated};
use crate::worker::WorkerId;

/// The maximum number of requests that wait for write-back. Further ones are refused, and their senders retry.
const REQUESTS_MAX: usize = 4096;

impl Access<'_> {
    /// Defers the request until the buffered changes have reached the masters.
    pub(super) fn wait(self) -> Action {
        let (cell, waits) = self.finish();
        Action::Await(cell, waits)
    }

    /// Returns the reply, or defers the request if it must wait for write-back.
    pub(super) fn reply(self, reply: &impl Message) -> Result<Action, CallError> {
        if self.must_wait() { Ok(self.wait()) } else { respond(reply) }
    }
}

impl Service {
    /// Starts an access to a state, on behalf of this session if the caller may use it.
    pub(super) fn access<'a>(
        &'a mut self,
        state: &'a MetaState,
        from: &Principal,
        session: u64,
        now: Now,
    ) -> Access<'a> {
        let (cell, session) = (state.cell(), changes::session(session));
        let may = state.format_version() >= FormatVersion::LEASES
            && session.cell() == cell
            && self.may_use(from, session).is_ok();
        Access::new(&mut self.cell(cell).leases, state, may.then_some(session), now)
    }

    /// Returns what a command must wait for before it is proposed. Other sessions may have buffered file content or
    /// directory entries that it changes or removes.
    pub(super) fn delegation_conflicts(
        &mut self,
        state: &MetaState,
        command: &Command,
        by: Option<SessionId>,
        now: Now,
    ) -> Waits {
        let mut waits = Waits::default();
        // A request of an ended session is refused. Its client may hold the file's delegation under its next session
        // until it gets this reply.
        if state.format_version() < FormatVersion::DELEGATIONS
            || by.is_some_and(|by| state.session_has_ended(by) || state.session_lapsed_at(by).is_some())
        {
            return waits;
        }
        let leases = &mut self.cell(state.cell()).leases;
        // A delegated operation was permitted by an earlier leader. Clients send such operations before they resume, so
        // they would wait for each other.
        let awaits_inherited = leases.awaits_inherited(now.mono) && !command.is_delegated();
        let mut access = |inode| {
            let is_new = || {
                state.getattr(inode).is_ok_and(|attr| may_be_delegated(&attr, state.format_version(), now))
            };
            leases.check_conflict((inode, awaits_inherited && is_new()), by, now.mono, &mut waits);
        };
        command.each_object(&mut access);
        command.each_name(&mut |directory, name| {
            // The content of a file is irrelevant at this point.
            if let Ok(attr) = state.lookup(directory, name)
                && attr.kind == FileKind::Directory
            {
                access(attr.inode);
            }
        });
        waits
    }

    /// Proposes a worker's command. Of these, only the sealing of a cell depends on entries that sessions may have buffered.
    pub(super) fn propose_for_worker(
        &mut self,
        group: &mut Group,
        worker: WorkerId,
        command: Command,
        now: Now,
    ) {
        let is_about_cell = matches!(command, Command::Cluster(ClusterCommand::Cell(_)));
        if is_about_cell && !self.delegation_conflicts(group.state(), &command, None, now).is_empty() {
            return self.cell(group.cell()).workers.deferred(worker);
        }
        let ticket = self.pending.enter(Proposer::Worker(group.cell(), worker));
        if is_about_cell {
            self.pending.track(ticket, None, &command);
        }
        group.enqueue(Proposal { request: None, command, ticket });
    }

    /// Defers a request until no session has buffered changes that affect it.
    pub(super) fn defer_request(
        &mut self,
        cell: CellId,
        now: Duration,
        from: &Principal,
        (conn, header, body): (ConnId, Header, Bytes),
        waits: Waits,
    ) {
        self.send_invalidations(cell, now);
        let queue = &mut self.cell(cell).waiters.requests;
        if queue.len() >= REQUESTS_MAX {
            let message = "too many requests are waiting for delegation recalls".to_owned();
            return self.out.reply(conn, header, Err(&CallError::Unavailable { message }));
        }
        queue.push(WaitingRequest { conn, header, payload: (from.clone(), body), waits });
    }

    /// Removes and returns the requests that no longer need to wait.
    pub(crate) fn take_ready(&mut self, now: Duration) -> Vec<WaitingRequest> {
        let mut ready = Vec::new();
        for cell in self.cells.values_mut() {
            ready.extend(cell.waiters.requests.take_ready(&cell.leases, now));
        }
        ready
    }
}

#[cfg(test)]
mod tests;
