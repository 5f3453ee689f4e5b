//! The conflict between a command and another session's write lease.

use mooseng_types::{ChunkIndex, InodeId, SessionId};

use crate::chunk::ChunkRow;

/// A lease that blocks a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseConflict {
    /// The file.
    pub inode: InodeId,
    /// The chunk's index in the file.
    pub index: ChunkIndex,
    /// The lease holder.
    pub holder: SessionId,
}

impl LeaseConflict {
    /// Returns the chunk's lease if it conflicts with `requester`.
    pub(crate) fn of(row: &ChunkRow, requester: Option<SessionId>) -> Option<Self> {
        let holder = row.held_by_another(requester)?;
        Some(Self { inode: row.inode, index: row.index, holder })
    }
}
