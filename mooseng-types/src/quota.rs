//! The accounts to which objects are charged.

use std::fmt;

use crate::InodeId;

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
