//! The rights that a lease gives a session on an inode.

use std::ops::BitOr;

/// A set of rights.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Rights(u8);

impl Rights {
    /// The empty set.
    pub(crate) const NONE: Self = Self(0);
    /// Serve the inode from the cache until an invalidation arrives: a read lease. Sessions can share this right.
    pub(crate) const CACHE: Self = Self(1);
    /// Buffer changes of a file's attributes: an attribute delegation.
    pub(crate) const BUFFER_ATTRIBUTES: Self = Self(1 << 1);
    /// Buffer changes of a directory's entries: a directory delegation.
    pub(crate) const BUFFER_ENTRIES: Self = Self(1 << 2);
    /// Buffer the content of a new file: a file delegation.
    pub(crate) const BUFFER_DATA: Self = Self(1 << 3);
    /// The rights to buffer what an inode contains, whether it is a directory or a file.
    pub(crate) const BUFFER_CONTENT: Self = Self(Self::BUFFER_ENTRIES.0 | Self::BUFFER_DATA.0);
    /// All buffer rights.
    pub(crate) const BUFFER: Self = Self(Self::BUFFER_CONTENT.0 | Self::BUFFER_ATTRIBUTES.0);

    /// Whether the set has at least one of these rights.
    pub(crate) fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// Returns this set if `condition` holds, and otherwise the empty set.
    pub(crate) fn when(self, condition: bool) -> Self {
        if condition { self } else { Self::NONE }
    }
}

impl BitOr for Rights {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}
