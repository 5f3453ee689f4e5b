//! Finds the lease that would block a command. The leader checks this before proposing, so that a refusal needs no log
//! entry.

use crate::lease_conflict::LeaseInTheWay;
use crate::command::Command;
use crate::state::MetaState;

impl MetaState {
    /// Returns the lease for which the command would be [refused](mooseng_types::FsError::LeaseHeld) if applied now.
    /// Also returns `None` if it would be refused for another reason.
    #[must_use]
    pub fn lease_in_the_way(&self, command: &Command) -> Option<LeaseInTheWay> {
        command.lease_in_the_way(&self.tables)
    }
}
