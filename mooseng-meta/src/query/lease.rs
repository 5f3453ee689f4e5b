//! Finds the lease that would block a command. The leader checks this before proposing, so that a refusal needs no log
//! entry.

use crate::command::Command;
use crate::lease_conflict::LeaseConflict;
use crate::state::MetaState;

impl MetaState {
    /// Returns the lease for which the command would be [refused](mooseng_types::FsError::LeaseHeld) if applied now.
    /// Also returns `None` if it would be refused for another reason.
    #[must_use]
    pub fn lease_conflict(&self, command: &Command) -> Option<LeaseConflict> {
        command.lease_conflict(&self.tables)
    }
}
