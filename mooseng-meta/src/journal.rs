//! Records what a client's command changes in a shared cell. [`crate::tables`] writes it, so no command can miss it.

use mooseng_types::{FileName, InodeId, SessionId, TimeNs};

use crate::chunk::ChunkRow;
use crate::confinement::Confinement;
use crate::inode::InodeRow;

/// A directory entry that the command has written or deleted.
#[derive(Debug)]
pub(crate) struct ChangedName {
    pub(crate) directory: InodeId,
    pub(crate) name: FileName,
    /// Its target before the command.
    pub(crate) before: Option<InodeId>,
}

/// The changes of the running command, in order.
#[derive(Debug, Default)]
pub(crate) enum Journal {
    /// Nothing is recorded.
    #[default]
    Off,
    /// A command on names. What it changes in inodes follows from the names.
    Names(Vec<ChangedName>),
    /// A command on objects, with their previous rows.
    Objects(Vec<(InodeId, InodeRow)>),
}

/// A chunk as it was before the running command changed it.
#[derive(Debug)]
pub(crate) struct PriorChunk {
    pub(crate) row: ChunkRow,
    /// Whether a snapshot needed its bytes.
    pub(crate) is_pinned: bool,
}

/// What the changes of a log entry take from it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EntryContext {
    /// The leader's stamp. It ranks the versions of a path in a shared directory, which a client's own timestamp never
    /// does.
    pub(crate) stamp: TimeNs,
    /// The entry's index.
    pub(crate) index: u64,
    /// The cell's epoch.
    pub(crate) epoch: u64,
    /// The requesting session, if it is confined to an export.
    pub(crate) confined: Option<(SessionId, Confinement)>,
    /// The requesting session.
    pub(crate) session: Option<SessionId>,
    /// Whether the system call behind the running command has already returned.
    pub(crate) is_write_back: bool,
}
