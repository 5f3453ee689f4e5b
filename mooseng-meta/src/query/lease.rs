//! Finds the lease that would block a command. The leader checks this before proposing, so that a refusal needs no log
//! entry.

use mooseng_types::{ChunkIndex, InodeId, SessionId};

use crate::chunk::ChunkRow;
use crate::command::Command;
use crate::state::MetaState;

/// A lease that blocks a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseInTheWay {
    /// The file.
    pub inode: InodeId,
    /// The chunk's index in the file.
    pub index: ChunkIndex,
    /// The lease holder.
    pub holder: SessionId,
}

impl LeaseInTheWay {
    /// Returns the chunk's lease if it conflicts with `asker`.
    pub(crate) fn of(row: &ChunkRow, asker: Option<SessionId>) -> Option<Self> {
        let holder = row.held_by_another(asker)?;
        Some(Self { inode: row.inode, index: row.index, holder })
    }
}

impl MetaState {
    /// Returns the lease for which the command would be [refused](mooseng_types::FsError::LeaseHeld) if applied now.
    /// Also returns `None` if it would be refused for another reason.
    #[must_use]
    pub fn lease_in_the_way(&self, command: &Command) -> Option<LeaseInTheWay> {
        command.lease_in_the_way(&self.tables)
    }
}
