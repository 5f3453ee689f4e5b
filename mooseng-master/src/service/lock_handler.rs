//! Acts for pending lock requests: wakes waiters, probes holders, recalls delegations, and revokes the locks of lapsed
//! sessions.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::event::Event;
use mooseng_meta::{Command, LockCommand, MetaState, Reply};
use mooseng_protocol::limits::LOCK_FILES_MAX;
use mooseng_protocol::pb;
use mooseng_types::lock::Lock;
use mooseng_types::{FormatVersion, InodeId, SessionId};

use super::action::Context;
use super::audit;
use super::outbox::Outbox;
use crate::group::{Group, Now, Proposal, Ticket};
use crate::lock::{Arbiter, Confirmation, Signal, Survey as LockSurvey};
use crate::registry::sessions::{Sessions, display_name};

/// Decides a cell's lock requests, and notifies the sessions that they concern.
pub(super) struct LockHandler<'a> {
    pub(super) arbiter: &'a mut Arbiter,
    pub(super) survey: &'a mut LockSurvey,
    pub(super) sessions: &'a mut Sessions,
    pub(super) out: &'a mut Outbox,
}

impl LockHandler<'_> {
    /// Pushes a notice to a session, if it is connected.
    pub(super) fn notify(&mut self, session: SessionId, notice: pb::LockNotice) {
        if let Some(conn) = self.sessions.conn(session) {
            self.out.push(conn, &pb::LockNotice { session: session.raw(), ..notice });
        }
    }

    /// Asks a holder to confirm that it still needs the lock that conflicts with `wanted`. Returns the request's ticket
    /// if the request must wait for the answer, and `None` if it can be decided now. `ticket` is the one from an
    /// earlier reply to this request, or 0 if it has none yet.
    pub(super) fn probe_holder(
        &mut self,
        state: &MetaState,
        inode: InodeId,
        wanted: Lock,
        ticket: u64,
        now: Now,
    ) -> Option<u64> {
        // Clients of earlier releases do not answer.
        if state.format_version() < FormatVersion::RESILIENCE {
            return None;
        }
        // One confirmed lock is enough to refuse the request, so only one holder is asked, however many share the file.
        let mut holders = state
            .session_table()
            .locks()
            .file(inode)?
            .table
            .conflicts(&wanted)
            .map(|held| held.owner.session);
        let holder = holders.find(|holder| state.session_table().session_lapsed_at(*holder).is_none())?;
        let arbiter = &mut *self.arbiter;
        let ticket = if ticket == 0 { arbiter.ticket(now.wall) } else { ticket };
        let confirmation = arbiter.probes.ask((inode, holder), wanted.owner.session, ticket, now.mono);
        if confirmation != Confirmation::Given {
            let probe = Some(pb::LockProbe { inode: inode.raw(), ticket });
            self.notify(holder, pb::LockNotice { probe, ..Default::default() });
        }
        (confirmation == Confirmation::Awaited).then_some(ticket)
    }

    /// Wakes the requests that wait for this answer.
    pub(super) fn probe_answered(&mut self, holder: SessionId, probe: pb::LockProbe) {
        let held = (InodeId::from_raw(probe.inode), holder);
        for caller in self.arbiter.probes.answered(held, probe.ticket) {
            self.notify(caller, pb::LockNotice { ready: vec![probe.inode], ..Default::default() });
        }
    }

    /// Sends the notices that are due for these files. With `may_propose`, also returns the revocations that are due.
    fn poll_locks(
        &mut self,
        state: &MetaState,
        inodes: impl IntoIterator<Item = InodeId>,
        may_propose: bool,
        now: Duration,
    ) -> Vec<LockCommand> {
        let mut notices = BTreeMap::<SessionId, pb::LockNotice>::new();
        let mut revocations = Vec::new();
        let arbiter = &mut *self.arbiter;
        for inode in inodes {
            for (session, signal) in arbiter.poll(state, inode, may_propose, now) {
                let list = match signal {
                    Signal::Ready => &mut notices.entry(session).or_default().ready,
                    Signal::Recall => &mut notices.entry(session).or_default().recalled,
                    Signal::Revoke => {
                        revocations.push(LockCommand::Revoke { inode, session, force: false });
                        continue;
                    }
                };
                // A file that does not fit into the notice is only delayed, because waiters poll and recalls are
                // repeated.
                if list.len() < LOCK_FILES_MAX && list.last() != Some(&inode.raw()) {
                    list.push(inode.raw());
                }
            }
        }
        for (session, notice) in notices {
            self.notify(session, notice);
        }
        revocations
    }

    /// Sends the notices that are due for a file.
    pub(super) fn poll_lock(&mut self, state: &MetaState, inode: InodeId, now: Duration) {
        self.poll_locks(state, [inode], false, now);
    }

    /// Advances the timers of lock requests.
    pub(crate) fn tick_locks(&mut self, group: &mut Group, now: Duration) {
        self.survey.expire(now);
        let contended = self.arbiter.sweep(now);
        for revocation in self.poll_locks(group.state(), contended, true, now) {
            group.enqueue(Proposal::own(revocation.into(), Ticket::UNAWAITED));
        }
    }

    /// Handles an applied lock command.
    pub(crate) fn lock_applied(
        &mut self,
        group: &mut Group,
        now: Duration,
        command: &LockCommand,
        response: &Reply,
    ) {
        match *command {
            LockCommand::Return { ref files, .. } => {
                self.poll_locks(group.state(), files.iter().map(|(inode, _)| *inode), false, now);
            }
            // The reply is `Changed(1)` if the command has revoked locks, and `Changed(0)` if it had no effect.
            LockCommand::Revoke { inode, session, force } if *response == Reply::Changed(1) => {
                tracing::warn!(%session, %inode, "revoked locks; their holder's unpublished changes are discarded");
                self.arbiter.counts.revocations += 1;
                self.notify(session, pb::LockNotice { revoked: true, ..Default::default() });
                self.poll_lock(group.state(), inode, now);
                if !force {
                    record_revocation(group, inode, session);
                }
            }
            _ => {}
        }
    }
}

/// Records in the event log that a lapsed session has lost locks.
fn record_revocation(group: &mut Group, inode: InodeId, session: SessionId) {
    let state = group.state();
    // Only the session's first revoked file is recorded. An event for each further one would flood the event log.
    if state.session_table().locks().revoked(session).nth(1).is_some() {
        return;
    }
    let name = client_name(state, session);
    let id = session.raw();
    let inode = inode.raw();
    let message = format!("session {id} of {name} timed out, and its locks on inode {inode} were revoked");
    if let Some(command) = audit::command(state, Event::new("session", &name, &message)) {
        group.enqueue(Proposal::own(command, Ticket::UNAWAITED));
    }
}

/// Returns the host and mount point of a session.
pub(super) fn client_name(state: &MetaState, session: SessionId) -> String {
    let row = state.session_table().sessions().into_iter().find(|row| row.session == session);
    row.map(|row| display_name(&row.name).to_owned()).unwrap_or_default()
}

/// Whether the masters keep locks at this state's format version.
pub(super) fn are_supported(state: &MetaState) -> bool {
    state.format_version() >= FormatVersion::POSIX
}

/// Wraps a create or a batch so that it also delegates the locks of each new file for which the client has asked for
/// them.
pub(super) fn with_delegations(
    state: &MetaState,
    session: SessionId,
    command: Command,
    context: &Context,
) -> Command {
    let contexts =
        if let Context::Batch(contexts) = context { contexts } else { std::slice::from_ref(context) };
    let wants = |(_, context): &(u16, &Context)| matches!(context, Context::Creation(creation) if creation.wants_locks);
    let positions: Vec<u16> = (0..=u16::MAX).zip(contexts).filter(wants).map(|(at, _)| at).collect();
    if positions.is_empty() || !are_supported(state) {
        return command;
    }
    LockCommand::Create { session, positions, change: Box::new(command) }.into()
}
