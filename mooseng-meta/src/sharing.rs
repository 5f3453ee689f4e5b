//! Shared chunks: immutable chunks that files, snapshots and the pins of mirrors refer to (docs/design/snapshots.md).

use std::collections::BTreeSet;

use mooseng_types::{ByteRanges, ChunkId, ChunkIndex, ChunkVersion, ClassId, ClassState, InodeId};

use crate::chunk::ChunkRow;
use crate::key::{self, tree};

/// What refers to a shared chunk: a position in a file, now or in the past.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Holder {
    /// The kind of holder: [`Self::LIVE_FILE`], or the number of the snapshot whose table has a before-image of the
    /// position. The values from [`Self::PIN`] on are holders that users do not see.
    pub(crate) table: u64,
    pub(crate) at: (InodeId, ChunkIndex),
}

impl Holder {
    /// In place of a table: the file as it is now.
    pub(crate) const LIVE_FILE: u64 = 0;
    /// The pin of a round to a mirror is this plus the number of the round's snapshot.
    pub(crate) const PIN: u64 = 1 << 63;
    /// The [stand-in](crate::op::stand_in) of a leased chunk.
    pub(crate) const STAND_IN: u64 = Self::PIN | 1 << 61;
    /// A patch that is being imported holds its base as this plus the id of the source cell.
    pub(crate) const STAGED: u64 = Self::PIN | 1 << 62;

    pub(crate) fn file(at: (InodeId, ChunkIndex)) -> Self {
        Self { table: Self::LIVE_FILE, at }
    }

    pub(crate) fn is_live_file(self) -> bool {
        self.table == Self::LIVE_FILE
    }

    /// Returns the table, if the holder is a snapshot's image.
    pub(crate) fn image_table(self) -> Option<u64> {
        (!self.is_live_file() && self.table < Self::PIN).then_some(self.table)
    }

    pub(crate) fn key(self, chunk: ChunkId) -> Vec<u8> {
        tree::of_extent(&tree::numbered(&tree::numbered(tree::REFERENCES, chunk.raw()), self.table), self.at)
    }

    /// Parses the key of a reference: a prefix (2 bytes), the chunk (8), the table (8) and the position.
    pub(crate) fn in_key(key: &[u8]) -> Self {
        Self { table: key::number_at(key, 10), at: tree::extent(key) }
    }
}

/// What one holder sees of a shared chunk. A truncation changes only this.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Reference {
    pub(crate) valid_length: u32,
    pub(crate) holes: ByteRanges,
    /// The class that applies once the file is gone.
    pub(crate) class: ClassId,
}

impl Reference {
    /// Returns the row that the chunk would have if it were the position's own.
    pub(crate) fn view(self, mut row: ChunkRow, (inode, index): (InodeId, ChunkIndex)) -> ChunkRow {
        if let Some(below) = &mut row.below {
            below.patched.remove(self.valid_length..u32::MAX);
        }
        ChunkRow { inode, index, valid_length: self.valid_length, holes: self.holes, ..row }
    }
}

/// The storage classes of the files and snapshots that hold a chunk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[doc(hidden)]
pub struct HolderClasses {
    /// Each class, with the states in which its holders are.
    pub(crate) states: BTreeSet<(ClassId, ClassState)>,
    /// The class of a mirror's pin. It counts only if there is no other holder.
    pub(crate) pinned: Option<ClassId>,
}

impl HolderClasses {
    /// Adds the classes of further holders.
    pub fn extend(&mut self, other: &Self) {
        self.states.extend(&other.states);
        self.pinned = self.pinned.or(other.pinned);
    }
}

/// A private chunk that chunkservers are filling, to take the place of a patch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PendingCopy {
    /// The new, detached chunk.
    pub chunk: ChunkId,
    /// The patch, its version and its length. If one changes, the copy is worthless.
    pub source: (ChunkId, ChunkVersion, u32),
    /// Whether it becomes a whole chunk. Otherwise it is a patch that replaces only the newest ones.
    pub merges: bool,
}
