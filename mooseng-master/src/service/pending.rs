//! Tracks the clients and workers that wait for pending proposals.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_meta::Command;
use mooseng_protocol::frame::Header;
use mooseng_protocol::status::CallError;
use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{CellId, InodeId, SessionId, invariant};

use super::action::Context;
use super::outbox::Outbox;
use crate::conn::ConnId;
use crate::group::{Ticket, Unready};
use crate::invariants::sample;
use crate::worker::WorkerId;

/// The originator of a pending proposal.
#[derive(Debug)]
pub(crate) enum Proposer {
    /// A client that waits for a reply over a connection.
    Client {
        /// The connection.
        conn: ConnId,
        /// The request header.
        header: Header,
        /// The data needed to build the reply.
        context: Context,
    },
    /// A worker of the leader of a cell's group.
    Worker(CellId, WorkerId),
    /// The replication rounds of a cell's leader in a term.
    Round((CellId, u64), Purpose),
}

impl Proposer {
    /// Returns how long the originator waits, or zero if unspecified.
    pub(super) fn deadline(&self) -> Duration {
        match self {
            Self::Client { header, .. } => Duration::from_millis(header.deadline_ms.into()),
            Self::Worker(..) | Self::Round(..) => Duration::ZERO,
        }
    }
}

/// An object that a pending proposal changes, the proposing session, and the proposal's ticket.
type Change = (InodeId, Option<SessionId>, Ticket);

/// The pending proposals, by ticket. Bounded by the groups' admission limits and the parked requests.
#[derive(Debug, Default)]
pub(crate) struct PendingProposals {
    /// Each waiter, with the entries that its proposal has in `changing`.
    waiting: BTreeMap<Ticket, (Proposer, Vec<Change>)>,
    changing: BTreeSet<Change>,
    /// The number of the last ticket.
    last: u64,
}

impl PendingProposals {
    /// Registers a waiter and returns its ticket.
    pub(super) fn enter(&mut self, proposer: Proposer) -> Ticket {
        self.last += 1;
        let ticket = Ticket(self.last);
        self.waiting.insert(ticket, (proposer, Vec::new()));
        ticket
    }

    /// Records the objects that the proposal with this ticket changes, until it leaves.
    pub(super) fn track(&mut self, ticket: Ticket, by: Option<SessionId>, command: &Command) {
        let Some((_, changes)) = self.waiting.get_mut(&ticket) else { return };
        command.each_object(&mut |inode| {
            if self.changing.insert((inode, by, ticket)) {
                changes.push((inode, by, ticket));
            }
        });
    }

    /// Like [`Self::track`], for a proposal of the leader whose objects depend on the state.
    pub(super) fn track_objects(&mut self, ticket: Ticket, inodes: &[InodeId]) {
        let Some((_, changes)) = self.waiting.get_mut(&ticket) else { return };
        changes.extend(
            inodes.iter().map(|inode| (*inode, None, ticket)).filter(|key| self.changing.insert(*key)),
        );
    }

    /// Whether a pending proposal of anyone but this session changes the object. It must then not be delegated: that
    /// change has passed the conflict check, and would void what the session does under the delegation.
    pub(super) fn is_changed_by_other(&self, inode: InodeId, session: SessionId) -> bool {
        let last = (inode, Some(SessionId::from_raw(u64::MAX)), Ticket(u64::MAX));
        let mut changes = self.changing.range((inode, None, Ticket(0))..=last);
        // The object's changes are sorted by session, so all are this session's if the first and the last are.
        [changes.next(), changes.next_back()].into_iter().flatten().any(|(_, by, _)| *by != Some(session))
    }

    /// Removes and returns the waiter with this ticket.
    pub(super) fn leave(&mut self, ticket: Ticket) -> Option<Proposer> {
        let (proposer, changes) = self.waiting.remove(&ticket)?;
        for change in &changes {
            self.changing.remove(change);
        }
        Some(proposer)
    }

    /// Removes the waiters for which `is_abandoned` holds.
    pub(super) fn abandon(&mut self, is_abandoned: impl Fn(&Proposer) -> bool) {
        let abandoned = self.waiting.extract_if(.., |_, (proposer, _)| is_abandoned(proposer));
        for change in abandoned.flat_map(|(_, (_, changes))| changes) {
            self.changing.remove(&change);
        }
    }

    /// Removes the waiter with this ticket if it waits on `conn`. Returns whether it did.
    pub(super) fn remove_if_from(&mut self, ticket: Ticket, conn: ConnId) -> bool {
        let is_from_conn =
            matches!(self.waiting.get(&ticket), Some((Proposer::Client { conn: at, .. }, _)) if *at == conn);
        if is_from_conn {
            self.leave(ticket);
        }
        is_from_conn
    }

    /// Replies to a client's request with an error. (Workers wait only for the group.)
    pub(super) fn fail(&mut self, out: &mut Outbox, ticket: Ticket, error: &CallError) {
        if let Some(Proposer::Client { conn, header, .. }) = self.leave(ticket) {
            out.reply(conn, header, Err(error));
        }
    }

    /// Whether a proposal stems from the request with this number on a connection.
    pub(super) fn is_request(&self, ticket: Ticket, on: ConnId, request: u64) -> bool {
        let Some((Proposer::Client { conn, header, .. }, _)) = self.waiting.get(&ticket) else {
            return false;
        };
        (*conn, header.request) == (on, request)
    }
}

impl From<Unready> for CallError {
    fn from(why: Unready) -> Self {
        match why {
            Unready::NotLeader { leader } => Self::NotLeader { leader },
            Unready::TooLong { .. } | Unready::OtherCell(_) => Self::Rejected { message: why.to_string() },
            Unready::Founding
            | Unready::NoMajority
            | Unready::LeaderChanged
            | Unready::Replaced
            | Unready::Overloaded(_)
            | Unready::MembershipChange(_) => Self::Unavailable { message: why.to_string() },
        }
    }
}

impl Validate for PendingProposals {
    fn validate(&self) -> Result<(), Violation> {
        for (inode, _, ticket) in sample(&self.changing) {
            invariant!(
                self.waiting.contains_key(ticket),
                "an ended proposal keeps {inode} from being delegated"
            );
        }
        Ok(())
    }
}

/// The purpose of a proposal for the replication rounds between cells. A source is a cell from which this one pulls
/// rounds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// It releases or merges snapshots.
    Release,
    /// It advances the round from this source.
    Step(CellId),
    /// It publishes the round from this source.
    Publish(CellId),
    /// It ends the round of a former source.
    Retire,
    /// It merges a part of the round from this member, which may be a former one.
    Merge(CellId),
    /// It updates outdated names.
    Materialize,
    /// It collects tombstones.
    Collect,
}

#[cfg(test)]
mod tests {
    use mooseng_meta::AttrCommand;
    use mooseng_types::SetAttr;

    use super::*;
    use crate::invariants::assert_violates;

    #[test]
    fn object_is_changed_by_other_until_the_proposal_leaves() {
        let mut pending = PendingProposals::default();
        let [file, other] = [5, 6].map(InodeId::from_raw);
        let [one, two] = [1, 2].map(SessionId::from_raw);
        let command = AttrCommand::SetAttr { inode: file, change: SetAttr::default(), session: None }.into();
        let tickets = [one, two, one].map(|by| {
            let conn = ConnId::Framed(1);
            let header = Header::default();
            let ticket = pending.enter(Proposer::Client { conn, header, context: Context::Empty });
            pending.track(ticket, Some(by), &command);
            ticket
        });
        assert!(pending.is_changed_by_other(file, one) && !pending.is_changed_by_other(other, one));
        pending.leave(tickets[1]);
        assert!(!pending.is_changed_by_other(file, one) && pending.is_changed_by_other(file, two));
        pending.leave(tickets[0]);
        pending.leave(tickets[2]);
        assert!(pending.changing.is_empty());
    }

    #[test]
    fn change_without_a_proposal_is_detected() {
        let mut pending = PendingProposals::default();
        pending.changing.insert((InodeId::from_raw(2), None, Ticket(1)));
        assert_violates(pending.validate(), "an ended proposal");
    }
}
