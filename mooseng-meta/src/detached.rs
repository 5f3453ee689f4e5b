//! Chunks that belong to no file: those that a snapshot preserves, and those that a mirror has yet to install.
//!
//! They have ordinary rows, so repair, drains and reports treat them like any other chunk. The owner keeps a row of its
//! own that names the chunk. Since a detached chunk has no position, the `index` of its row holds its goal.

use mooseng_types::{ChunkIndex, ClassId, InodeId};

use crate::chunk::ChunkRow;

/// The `inode` of a detached chunk. No object has this id.
pub const NO_FILE: InodeId = InodeId::from_raw(0);
/// With [`NO_FILE`], the `index` of a [shared chunk](crate::sharing).
pub(crate) const SHARED: ChunkIndex = ChunkIndex::from_raw(u32::MAX - 1);

/// The redundancy of a detached chunk. Repair keeps it in its present form, as copies or as shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DetachedGoal {
    /// One copy, for data whose loss only causes work to be repeated.
    OneCopy,
    /// That of a storage class, or of the default class if it has been removed.
    Class(ClassId),
}

impl DetachedGoal {
    pub(crate) fn as_index(self) -> ChunkIndex {
        ChunkIndex::from_raw(match self {
            Self::OneCopy => u32::MAX,
            Self::Class(class) => class.raw().into(),
        })
    }

    pub(crate) fn from_index(index: ChunkIndex) -> Self {
        // A class id has 16 bits, so any greater index is the `u32::MAX` of `OneCopy`.
        u16::try_from(index.raw()).map_or(Self::OneCopy, |class| Self::Class(ClassId::from_raw(class)))
    }
}

impl ChunkRow {
    /// Whether the chunk belongs to no file.
    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.inode == NO_FILE && self.index != SHARED
    }

    /// Whether this is the stored row of a shared chunk, which names none of its files.
    #[must_use]
    #[doc(hidden)]
    pub fn is_shared(&self) -> bool {
        self.inode == NO_FILE && self.index == SHARED
    }

    /// Returns the file and the index.
    pub(crate) fn position(&self) -> (InodeId, ChunkIndex) {
        (self.inode, self.index)
    }

    /// Returns the goal of a detached chunk, or `None` for a file's chunk.
    #[must_use]
    pub fn detached_goal(&self) -> Option<DetachedGoal> {
        self.is_detached().then(|| DetachedGoal::from_index(self.index))
    }
}
