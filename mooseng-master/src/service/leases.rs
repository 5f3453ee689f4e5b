//! Connects requests to the lease table: checks accesses for conflicts, and defers requests until other sessions have
//! written back their changes. `grant` delegates after a change, and `invalidate` sends the recalls.

pub(super) mod grant;
pub(super) mod invalidate;
pub(super) mod tails;

use mooseng_meta::{Command, MetaState};
use mooseng_protocol::status::CallError;
use mooseng_types::{FileKind, FormatVersion, SessionId};
use prost::Message;

use super::action::{Action, respond};
use crate::group::Now;
use crate::lease::{Access, LeaseTable, Waits, may_be_delegated};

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

/// Returns what a command must wait for before it is proposed. Other sessions may have buffered file content or
/// directory entries that it changes or removes.
pub(super) fn delegation_conflicts(
    leases: &mut LeaseTable,
    state: &MetaState,
    command: &Command,
    by: Option<SessionId>,
    now: Now,
) -> Waits {
    let mut waits = Waits::default();
    // A request of an ended or lapsed session is refused, so it need not wait. It must not wait either: its own client
    // may hold the file's delegation under its next session until it gets this reply.
    if state.format_version() < FormatVersion::DELEGATIONS
        || by.is_some_and(|by| {
            state.session_table().session_has_ended(by)
                || state.session_table().session_lapsed_at(by).is_some()
        })
    {
        return waits;
    }
    // A new leader does not know which leases it has inherited from an earlier one, so commands wait for the sessions
    // to resume. A delegated operation is exempt: the earlier leader has permitted it, and clients send such operations
    // before they resume, so they would wait for each other.
    let awaits_inherited = leases.awaits_inherited(now.mono) && !command.is_delegated();
    let mut check_object = |inode| {
        let may_be_inherited = awaits_inherited
            && state
                .namespace()
                .attributes(inode)
                .is_ok_and(|attr| may_be_delegated(&attr, state.format_version(), now));
        leases.check_conflict(inode, may_be_inherited, by, now.mono, &mut waits);
        if !command.is_delegated() && !leases.tails.is_stalled(inode) {
            leases.tails.check(state, inode, by, &mut waits);
        }
    };
    command.each_object(&mut check_object);
    command.each_name(&mut |directory, name| {
        // Removing or moving a name does not depend on a file's content, so only a directory at that name is checked.
        if let Ok(attr) = state.namespace().attributes_at(directory, name)
            && attr.kind == FileKind::Directory
        {
            check_object(attr.inode);
        }
    });
    if let Some(inode) = state.session_table().awaited_tail(command) {
        leases.tails.check(state, inode, None, &mut waits);
    }
    waits
}

#[cfg(test)]
mod tests;
