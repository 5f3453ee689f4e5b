//! The flags of an inode.

use std::fmt;
use std::ops::BitOr;

/// The flags of an inode. All are clear below [`FormatVersion::POSIX`](crate::FormatVersion::POSIX).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct InodeFlags(u8);

impl InodeFlags {
    /// No flag.
    pub const NONE: Self = Self(0);
    /// The object cannot be changed, linked, renamed or removed (`chattr +i`).
    pub const IMMUTABLE: Self = Self(1);
    /// The object can only be appended to (`chattr +a`).
    pub const APPEND: Self = Self(1 << 1);
    /// The object has an access ACL.
    pub const ACCESS_ACL: Self = Self(1 << 2);
    /// The directory has a default ACL.
    pub const DEFAULT_ACL: Self = Self(1 << 3);
    /// The file has never had a name, and may be given one (`O_TMPFILE` without `O_EXCL`).
    pub const LINKABLE: Self = Self(1 << 4);
    /// The directory is a junction: it stands for the root of another cell, and its `rdev` is the junction's id.
    pub const JUNCTION: Self = Self(1 << 5);
    /// The directory is a junction or an ancestor of one, and cannot be renamed or removed.
    pub const PINNED: Self = Self(1 << 6);
    /// The object is in a snapshot, or is a directory that has snapshots and so cannot be removed.
    pub const SNAPSHOT: Self = Self(1 << 7);

    /// The flags with these bits; for codecs.
    #[must_use]
    pub const fn from_raw(raw: u8) -> Self {
        Self(raw)
    }

    /// The bits of the flags; for codecs.
    #[must_use]
    pub const fn raw(self) -> u8 {
        self.0
    }

    /// Whether no flag is set.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Whether at least one of these flags is set.
    #[must_use]
    pub const fn has(self, flags: Self) -> bool {
        self.0 & flags.0 != 0
    }

    /// Returns the flags with `flags` set or cleared.
    #[must_use]
    pub const fn with(self, flags: Self, is_set: bool) -> Self {
        Self(if is_set { self.0 | flags.0 } else { self.0 & !flags.0 })
    }
}

impl BitOr for InodeFlags {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        self.with(other, true)
    }
}

impl fmt::Debug for InodeFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "flags {:#04x}", self.0)
    }
}
