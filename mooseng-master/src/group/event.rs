//! The events that a group reports to the service.

use mooseng_meta::{ChangeSet, Command, Reply};
use mooseng_types::SessionId;

#[cfg(doc)]
use super::Group;
use super::{Ticket, Unready};

/// An event of the state or of a proposal. Events are reported in order.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all events are of the large kind, and none is kept")]
pub(crate) enum Event {
    /// A command was applied.
    Applied {
        /// Its index in the log.
        index: u64,
        /// The command.
        command: Command,
        /// The state's response.
        response: Reply,
        /// The requesting session.
        session: Option<SessionId>,
        /// The ticket, if this master proposed the command.
        ticket: Option<Ticket>,
        /// The objects that the command changed.
        touched: ChangeSet,
    },
    /// A membership change proposed by this master was applied.
    Changed(Ticket),
    /// The proposal with this ticket was not applied, or its outcome is unknown.
    Refused(Ticket, Unready),
    /// A snapshot has replaced the state.
    Installed,
    /// The leaseholder has replied to this master's request for its commit index.
    ReadIndex {
        /// The number of the request.
        number: u64,
        /// The commit index.
        index: u64,
    },
    /// A flush has completed.
    Flushed,
    /// This master has become the leader.
    BecameLeader,
    /// This master has lost leadership.
    LostLeadership,
}
