//! Finds the lease that would block a command. The leader checks this before proposing, so that a refusal needs no log
//! entry.

use std::collections::BTreeMap;

use mooseng_types::InodeId;

use crate::chunk::Tail;
use crate::command::Command;
use crate::lease_conflict::LeaseConflict;
use crate::tables::SessionTable;

impl<'a> SessionTable<'a> {
    /// Returns the lease for which the command would be [refused](mooseng_types::FsError::LeaseHeld) if applied now.
    /// Also returns `None` if it would be refused for another reason.
    #[must_use]
    pub fn lease_conflict(self, command: &Command) -> Option<LeaseConflict> {
        command.lease_conflict(self.tables)
    }

    /// Returns the open tails, by file.
    #[must_use]
    #[doc(hidden)]
    pub fn tails(self) -> &'a BTreeMap<InodeId, Tail> {
        &self.tables.tails
    }

    /// Returns the file because of whose open tail the command would be refused.
    #[must_use]
    #[doc(hidden)]
    pub fn awaited_tail(self, command: &Command) -> Option<InodeId> {
        command.awaited_tail(self.tables)
    }
}
