//! The accounts to which objects are charged, and their limits.

use std::fmt;

use crate::InodeId;

/// The `rdev` that marks an unnamed file as prepaid: no quota refuses it, because it takes over the content of files
/// that are about to be deleted. The file loses the mark when it gets its first name.
pub const PREPAID: u32 = 1;

/// A tree or an owner, within one cell.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Account {
    /// Everything below a directory.
    Directory(InodeId),
    /// The objects of a user.
    User(u32),
    /// The objects of a group.
    Group(u32),
}

/// Which bytes of a file a quota counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum ByteCount {
    /// Its length.
    #[default]
    Length,
    /// Its length without holes.
    Allocated,
}

impl ByteCount {
    /// Returns the one of two values that applies.
    pub fn choose<T>(self, length: T, allocated: T) -> T {
        match self {
            Self::Length => length,
            Self::Allocated => allocated,
        }
    }

    /// Converts the flag that messages have.
    #[must_use]
    pub fn of(counts_allocated: bool) -> Self {
        if counts_allocated { Self::Allocated } else { Self::Length }
    }
}

impl Account {
    /// Returns its kind and id, as keys and messages hold them.
    #[must_use]
    pub fn raw(self) -> (u8, u64) {
        match self {
            Self::Directory(inode) => (0, inode.raw()),
            Self::User(uid) => (1, uid.into()),
            Self::Group(gid) => (2, gid.into()),
        }
    }

    /// The inverse of [`Self::raw`].
    #[must_use]
    pub fn from_raw(kind: u8, id: u64) -> Option<Self> {
        match kind {
            0 => Some(Self::Directory(InodeId::from_raw(id))),
            1 => id.try_into().ok().map(Self::User),
            2 => id.try_into().ok().map(Self::Group),
            _ => None,
        }
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(inode) => write!(f, "directory {inode}"),
            Self::User(uid) => write!(f, "user {uid}"),
            Self::Group(gid) => write!(f, "group {gid}"),
        }
    }
}

/// The value of a limit that is not set.
pub const UNLIMITED: u64 = u64::MAX;

/// A quantity of both resources that quotas limit. Its arithmetic saturates.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Amount {
    /// Objects of any type.
    pub inodes: u64,
    /// The length of files.
    pub bytes: u64,
}

impl Amount {
    /// Nothing.
    pub const ZERO: Self = Self::of_bytes(0);
    /// No limit on either resource.
    pub const UNLIMITED: Self = Self { inodes: UNLIMITED, bytes: UNLIMITED };

    /// Returns the growth of a file.
    #[must_use]
    pub const fn of_bytes(bytes: u64) -> Self {
        Self { inodes: 0, bytes }
    }

    /// Returns one object of this length.
    #[must_use]
    pub const fn object(bytes: u64) -> Self {
        Self { inodes: 1, bytes }
    }

    /// Combines two amounts, resource by resource.
    #[must_use]
    pub fn zip(self, other: Self, with: impl Fn(u64, u64) -> u64) -> Self {
        Self { inodes: with(self.inodes, other.inodes), bytes: with(self.bytes, other.bytes) }
    }

    /// Whether neither resource exceeds that of `room`.
    #[must_use]
    pub fn fits(self, room: Self) -> bool {
        // The subtraction saturates, so only an excess remains.
        self - room == Self::ZERO
    }
}

impl std::ops::Add for Amount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.zip(other, u64::saturating_add)
    }
}

impl std::ops::Sub for Amount {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.zip(other, u64::saturating_sub)
    }
}

/// What every client of a cell must know about its quotas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuotaSummary {
    /// Changes with every quota.
    pub generation: u64,
    /// Whether any directory has a quota.
    pub has_directories: bool,
    /// Whether any user or group has one.
    pub has_owners: bool,
}
