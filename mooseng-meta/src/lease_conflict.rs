//! The conflict between a command and another session's write lease.

use mooseng_types::{ChunkIndex, InodeId, SessionId};

use crate::chunk::ChunkRow;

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

