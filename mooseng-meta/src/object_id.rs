//! The identity of an object in all cells of a junction.

use mooseng_types::{CellId, ID_COUNT_MAX, InodeId};

/// An object in every cell of a junction, such as a primary and its mirrors. It is the *count* of the inode id, the
/// part without the cell, which is the same in all of them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ObjectId(u64);

impl ObjectId {
    /// The root directory.
    pub const ROOT: Self = Self(1);

    /// Returns the object that an inode is.
    #[must_use]
    pub const fn of(inode: InodeId) -> Self {
        Self(inode.count())
    }

    /// Wraps a count; `None` if it is too large.
    #[must_use]
    pub const fn new(count: u64) -> Option<Self> {
        if count > ID_COUNT_MAX { None } else { Some(Self(count)) }
    }

    /// Returns the count.
    #[must_use]
    pub const fn count(self) -> u64 {
        self.0
    }

    /// Returns the object's inode id in a cell.
    #[must_use]
    pub const fn in_cell(self, cell: CellId) -> InodeId {
        InodeId::from_raw(cell.root().raw() & !ID_COUNT_MAX | self.0)
    }
}
