//! Identifiers. Each has its own type, so that an inode number can never be used as a chunk id.
//!
//! `from_raw` and `raw` are for codecs; everything else passes ids through unchanged.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($raw:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name($raw);

        impl $name {
            /// The id with this number; for codecs.
            #[must_use]
            pub const fn from_raw(raw: $raw) -> Self {
                Self(raw)
            }

            /// Returns the raw number; for codecs.
            #[must_use]
            pub const fn raw(self) -> $raw {
                self.0
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(self, f)
            }
        }
    };
}

id!(
    /// A file, directory or other object of the namespace. Never used again after the object is gone.
    InodeId(u64),
    "i"
);
id!(
    /// Up to 64 MiB of a file's content. Never used again after the chunk is gone.
    ChunkId(u64),
    "c"
);
id!(
    /// Counts a chunk's write leases. A copy older than the requested version is stale and fenced off.
    ChunkVersion(u32),
    "v"
);
id!(
    /// A chunkserver, as the masters have numbered it.
    ServerId(u32),
    "s"
);
id!(
    /// A client's registration with the masters. It owns leases, open files and stored replies.
    SessionId(u64),
    "n"
);
id!(
    /// A member of the masters' Raft group: the configured node number plus an incarnation. A master that lost its disk
    /// has lost its votes and log, so it rejoins as a different member. Never 0.
    MasterId(u64),
    "m"
);

id!(
    /// A storage class: the copy count or erasure code, and the placement, of an object's content. 0 is the cluster's
    /// default.
    ClassId(u16),
    "class"
);

id!(
    /// A master group that owns a part of the namespace. It forms the high bits of the ids that it allocates, so an id
    /// identifies its group.
    CellId(u16),
    "cell"
);

/// The highest number that a cell can allocate for one kind of id.
pub const ID_COUNT_MAX: u64 = (1 << COUNT_BITS) - 1;
const COUNT_BITS: u32 = 48;

macro_rules! of_cell {
    ($name:ident) => {
        impl $name {
            /// Returns the id with this number in a cell, or `None` above [`ID_COUNT_MAX`], where the cell's ids are
            /// exhausted.
            #[must_use]
            pub const fn of_cell(cell: CellId, count: u64) -> Option<Self> {
                if count > ID_COUNT_MAX { None } else { Some(Self((cell.0 as u64) << COUNT_BITS | count)) }
            }

            /// Returns the cell that allocated the id.
            #[must_use]
            pub const fn cell(self) -> CellId {
                CellId((self.0 >> COUNT_BITS) as u16)
            }

            /// Its number within its cell.
            #[must_use]
            pub const fn count(self) -> u64 {
                self.0 & ID_COUNT_MAX
            }
        }
    };
}

of_cell!(InodeId);
of_cell!(ChunkId);
of_cell!(SessionId);

impl CellId {
    /// The cell of the root directory.
    pub const ROOT: Self = Self(0);

    /// Returns the cell's root directory.
    #[must_use]
    pub const fn root(self) -> InodeId {
        InodeId((self.0 as u64) << COUNT_BITS | 1)
    }
}

impl MasterId {
    /// Returns the member with this configured number and the `incarnation` drawn when its directory was created.
    #[must_use]
    pub const fn new(number: u16, incarnation: u32) -> Self {
        Self(number as u64 | (incarnation as u64) << 16)
    }

    /// Returns the configured node number.
    #[must_use]
    pub const fn number(self) -> u64 {
        self.0 & 0xffff
    }
}

impl InodeId {
    /// The root directory.
    pub const ROOT: Self = CellId::ROOT.root();
    /// Stands for `lost+found` as the parent in a create, rename or unlink. No inode has this number.
    pub const LOST_AND_FOUND: Self = Self(0);
}

impl ChunkVersion {
    /// The version that the next write lease gets.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// A random id shared by all nodes of a cluster, so that nodes of different clusters never mix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId([u8; 16]);

impl ClusterId {
    /// The id with these bytes.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Returns the raw bytes.
    #[must_use]
    pub const fn bytes(self) -> [u8; 16] {
        self.0
    }

    /// Reads 32 hexadecimal digits; `None` for anything else.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() != 32 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
            return None;
        }
        u128::from_str_radix(text, 16).ok().map(|n| Self(n.to_be_bytes()))
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The window of request numbers that a session may use, from its lowest unacknowledged one. The masters may store a
/// reply for each until it is acknowledged.
pub const UNACKED_MAX: u64 = 4096;

/// Identifies a request within a session. The masters store the reply until the session acknowledges it, so a retried
/// request gets the same reply and executes exactly once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId {
    /// The session that numbers its requests.
    pub session: SessionId,
    /// The number, rising from 1.
    pub seq: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_encodes_its_cell() {
        let cell = CellId::from_raw(0xabcd);
        let last = ChunkId::of_cell(cell, ID_COUNT_MAX).unwrap();
        assert_eq!((last.raw(), last.cell(), last.count()), (0xabcd_ffff_ffff_ffff, cell, ID_COUNT_MAX));
        assert_eq!(ChunkId::of_cell(cell, ID_COUNT_MAX + 1), None);
        assert_eq!(SessionId::of_cell(CellId::ROOT, 7), Some(SessionId::from_raw(7)));
        assert_eq!((InodeId::ROOT.raw(), CellId::ROOT.root()), (1, InodeId::ROOT));
        assert_eq!(InodeId::of_cell(cell, 1), Some(cell.root()));
    }

    #[test]
    fn cluster_id_round_trips() {
        let id = ClusterId::from_bytes([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 255]);
        assert_eq!(ClusterId::parse(&id.to_string()), Some(id));
        assert_eq!(ClusterId::parse("00ff"), None);
        assert_eq!(ClusterId::parse(&"+".repeat(32)), None);
    }
}
