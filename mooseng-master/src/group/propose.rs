//! Queues commands and proposes them to the log.

use mooseng_meta::history::Users;
use mooseng_meta::{Command, Entry, Member, Request};

use super::ticket::Ticket;
use super::{Event, Group, Now, Unready};
use crate::raft::{MembershipChange, Role};

/// A command to be proposed with the next batch.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) request: Option<Request>,
    pub(crate) command: Command,
    pub(crate) users: Users,
    pub(crate) ticket: Ticket,
}

impl Proposal {
    /// Returns the proposal of a command that the masters initiate.
    pub(crate) fn own(command: Command, ticket: Ticket) -> Self {
        Self { request: None, command, users: Users::default(), ticket }
    }
}

impl Group {
    /// Queues a command. Its outcome is reported under its ticket.
    pub(crate) fn enqueue(&mut self, proposal: Proposal) {
        self.queued.push(proposal);
    }

    /// Proposes a membership change. Unless it is refused immediately, its outcome is reported under `ticket`.
    pub(crate) fn propose_change(
        &mut self,
        change: MembershipChange,
        member: &Member,
        ticket: Option<Ticket>,
    ) -> Result<(), Unready> {
        let index =
            self.node.propose_change(change, &super::membership::change::member_note(member).encode())?;
        self.waiting.insert(index, (self.node.term(), ticket));
        Ok(())
    }

    /// Proposes the queued commands once the log is idle.
    pub(super) fn propose_queued(&mut self, now: Now) {
        if self.queued.is_empty() && self.own_command.is_none() {
            return;
        }
        // The commands that arrive during a sync of the log share the next one.
        let is_syncing = self.node.role() == Role::Leader && self.node.is_persisting();
        if is_syncing || self.awaits_successor(now.mono) {
            return;
        }

        let prepared = self.clock_handler().prepare_stamps(now);
        if let Some(command) = self.own_command.take()
            && prepared.is_ok()
        {
            let entry = Entry { stamp: self.clock_handler().stamp(now), request: None, command }.encode();
            // An error is ignored: the group detects again that it needs the command, and queues it anew.
            drop(self.appender().append(entry));
        }

        for Proposal { request, command, users, ticket } in std::mem::take(&mut self.queued) {
            // The entry carries the time, so that all masters apply it with the same one.
            let stamp = self.clock_handler().stamp(now);
            let entry = Entry { stamp, request, command }.encode_with_users(&users);
            let appended = match &prepared {
                Ok(()) => self.appender().append(entry),
                Err(error) => Err(error.clone()),
            };
            match appended {
                Ok(index) => {
                    self.waiting.insert(index, (self.node.term(), Some(ticket)));
                }
                Err(error) => self.events.push(Event::Refused(ticket, error)),
            }
        }
    }
}
