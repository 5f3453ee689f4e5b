//! Tracks the clients and workers that wait for pending proposals.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_protocol::frame::Header;
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;

use super::dispatch::Context;
use crate::conn::ConnId;
use crate::group::{Ticket, Unready};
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
}

impl Proposer {
    /// Returns how long the originator waits, or zero if unspecified.
    pub(super) fn deadline(&self) -> Duration {
        match self {
            Self::Client { header, .. } => Duration::from_millis(header.deadline_ms.into()),
            Self::Worker(..) => Duration::ZERO,
        }
    }
}

/// The pending proposals, by ticket. Bounded by the groups' admission limits and the parked requests.
#[derive(Debug, Default)]
pub(crate) struct PendingProposals {
    waiting: BTreeMap<Ticket, Proposer>,
    last: u64,
}

impl PendingProposals {
    /// Registers a waiter and returns its ticket.
    pub(super) fn enter(&mut self, proposer: Proposer) -> Ticket {
        self.last += 1;
        let ticket = Ticket(self.last);
        self.waiting.insert(ticket, proposer);
        ticket
    }

    /// Removes and returns the waiter with this ticket.
    pub(super) fn leave(&mut self, ticket: Ticket) -> Option<Proposer> {
        self.waiting.remove(&ticket)
    }

    /// Removes the waiter with this ticket if it waits on `conn`. Returns whether it did.
    pub(super) fn remove_if_from(&mut self, ticket: Ticket, conn: ConnId) -> bool {
        matches!(self.waiting.get(&ticket), Some(Proposer::Client { conn: at, .. }) if *at == conn)
            && self.leave(ticket).is_some()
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
