//! Appends an encoded command to the leader's log, within the limits on its size and on the *dirty rows*: those that
//! have changed and are not in the store yet.

use mooseng_meta::{Membership, MetaState};
use mooseng_types::MasterId;

use super::flush::UNFLUSHED_MAX;
use super::{Group, Unready, other_leader_address};
use crate::raft::{Node, ProposeError};

/// The maximum size of a command in the log. Request fields have far lower limits; this ensures that every proposal can
/// be sent to the other masters.
pub(crate) const ENTRY_MAX: usize = 256 << 10;

/// The log of a group, for appending.
pub(super) struct Appender<'a> {
    pub(super) node: &'a mut Node,
    pub(super) state: &'a MetaState,
    pub(super) members: &'a Membership,
    pub(super) own: MasterId,
}

impl Group {
    pub(super) fn appender(&mut self) -> Appender<'_> {
        Appender { node: &mut self.node, state: &self.state, members: &self.members, own: self.config.id }
    }
}

impl Appender<'_> {
    /// Appends an entry, and returns its index.
    pub(super) fn append(&mut self, entry: Vec<u8>) -> Result<u64, Unready> {
        if entry.len() > ENTRY_MAX {
            return Err(Unready::TooLong { bytes: entry.len() });
        }
        // Without this limit, the dirty rows would fill the memory while the store cannot keep up.
        if self.state.unflushed_bytes() > UNFLUSHED_MAX {
            return Err(Unready::Overloaded(ProposeError::Overloaded));
        }

        self.node.propose(entry).map_err(|error| match error {
            ProposeError::NotLeader => {
                Unready::NotLeader { leader: other_leader_address(self.node, self.members, self.own) }
            }
            ProposeError::Overloaded => Unready::Overloaded(error),
        })
    }
}
