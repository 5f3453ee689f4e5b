//! Format versions: the formats that a cluster may write, which enable rolling upgrades (docs/design/masters.md).
//!
//! A cluster has one format version, which only rises. Each release supports a range of format versions. Its output depends on the
//! cluster's format version, so different releases write the same bytes.

use std::fmt;

/// A format version, from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FormatVersion(u16);

impl FormatVersion {
    /// The format of releases without format versions.
    pub const FIRST: Self = Self(1);
    /// Per-object storage classes, chunk layouts, and the chunks on each server.
    pub const IDENTITY: Self = Self(2);
    /// Storage classes; chunkserver labels and locations.
    pub const CLASSES: Self = Self(3);
    /// Runtime administration, and the trash.
    pub const ADMINISTRATION: Self = Self(4);
    /// Erasure-coded chunks, and storage classes that request them.
    pub const CODES: Self = Self(5);
    /// Chunks written directly as shards. Such a chunk is deleted if its lease ends with nothing committed.
    pub const DIRECT: Self = Self(6);
    /// Read leases. A leader must know that a predecessor may have granted some.
    pub const LEASES: Self = Self(7);
    /// Patches: writes to an erasure-coded chunk overlay it as full copies until they are merged.
    pub const PATCHES: Self = Self(8);
    /// New files are delegated to the client that creates them, and file changes may arrive late.
    pub const DELEGATIONS: Self = Self(9);
    /// Delegated namespace operations in directories that no other client accesses, using inode numbers reserved for
    /// the client.
    pub const DELEGATED_OPS: Self = Self(10);
    /// Delegated changes of file attributes, which the next leader must know about.
    pub const DELEGATED_ATTRS: Self = Self(11);
    /// A directory is delegated on request regardless of when it last changed, which the next leader must know about.
    pub const DELEGATED_DIRS: Self = Self(12);
    /// A session that times out lapses instead of ending, and its client may reclaim it. Rejected changes go to `lost+found`.
    pub const RECLAIM: Self = Self(13);
    /// Regions, and the replicated clock that stamps entries and measures retention times.
    pub const REGIONS: Self = Self(14);
    /// The event log, the eviction of sessions, and join tokens.
    pub const OPERATIONS: Self = Self(15);
    /// Cluster-wide locks, sparse files, ACLs, inode flags, unnamed files and whiteouts.
    pub const POSIX: Self = Self(16);
    /// Cells with their own Raft groups, snapshots, mirrors and shared directories.
    pub const CELLS: Self = Self(17);
    /// The certificate authority, the security policy and exports.
    pub const SECURITY: Self = Self(18);
    /// Chunk reservations, and small chunks in shared containers.
    pub const PACKED: Self = Self(19);
    /// Protection against restored, full and damaged masters, and against partial failures of other nodes.
    pub const RESILIENCE: Self = Self(20);
    /// A shared chunk never changes again, and a restore can follow the merge of a patch.
    pub const INTEGRITY: Self = Self(21);
    /// A sparse chunk keeps its holes when its writer dies, and cells purge their trash for each other's writers.
    pub const SITES: Self = Self(22);

    /// The format version with this number; for codecs.
    #[must_use]
    pub const fn from_raw(raw: u16) -> Self {
        Self(raw)
    }

    /// The number of the format version; for codecs.
    #[must_use]
    pub const fn raw(self) -> u16 {
        self.0
    }
}

impl fmt::Display for FormatVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Debug for FormatVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "format version {}", self.0)
    }
}

/// The inclusive range of format versions that a node can read and write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FormatVersions {
    lowest: FormatVersion,
    highest: FormatVersion,
}

/// The format versions of this release.
pub const SUPPORTED: FormatVersions =
    FormatVersions { lowest: FormatVersion::FIRST, highest: FormatVersion::SITES };

impl FormatVersions {
    /// A range; `None` if it is empty or holds the format version 0.
    #[must_use]
    pub const fn new(lowest: FormatVersion, highest: FormatVersion) -> Option<Self> {
        if lowest.0 == 0 || lowest.0 > highest.0 { None } else { Some(Self { lowest, highest }) }
    }

    /// Decodes the range in a Hello. Releases without format versions send (0, 0), which means format version 1. Returns `None`
    /// for an invalid range.
    #[must_use]
    pub const fn from_wire(lowest: u32, highest: u32) -> Option<Self> {
        match (lowest, highest) {
            (0, 0) => Some(Self { lowest: FormatVersion::FIRST, highest: FormatVersion::FIRST }),
            (1..=0xffff, 1..=0xffff) => {
                Self::new(FormatVersion(lowest as u16), FormatVersion(highest as u16))
            }
            _ => None,
        }
    }

    /// The lowest format version.
    #[must_use]
    pub const fn lowest(self) -> FormatVersion {
        self.lowest
    }

    /// The highest format version.
    #[must_use]
    pub const fn highest(self) -> FormatVersion {
        self.highest
    }

    /// Whether the format version is one of these.
    #[must_use]
    pub fn has(self, version: FormatVersion) -> bool {
        (self.lowest..=self.highest).contains(&version)
    }

    /// Whether some format version is in both ranges.
    #[must_use]
    pub fn overlap(self, other: Self) -> bool {
        self.lowest <= other.highest && other.lowest <= self.highest
    }

    /// These format versions without those above `highest`; `None` if none is left.
    #[must_use]
    pub fn up_to(self, highest: FormatVersion) -> Option<Self> {
        Self::new(self.lowest, self.highest.min(highest))
    }
}

impl fmt::Display for FormatVersions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.lowest == self.highest {
            write!(f, "format version {}", self.lowest)
        } else {
            write!(f, "format versions {} to {}", self.lowest, self.highest)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn versions(lowest: u16, highest: u16) -> FormatVersions {
        FormatVersions::new(FormatVersion(lowest), FormatVersion(highest)).unwrap()
    }

    #[test]
    fn empty_wire_range_means_first_version() {
        assert_eq!(FormatVersions::from_wire(0, 0), Some(versions(1, 1)));
        assert_eq!(FormatVersions::from_wire(2, 5), Some(versions(2, 5)));
        for (lowest, highest) in [(0, 1), (2, 1), (1, 0), (1, 0x1_0000), (u32::MAX, u32::MAX)] {
            assert_eq!(FormatVersions::from_wire(lowest, highest), None, "{lowest} to {highest}");
        }
    }

    #[test]
    fn ranges_overlap_on_shared_version() {
        assert!(versions(1, 3).overlap(versions(3, 4)) && versions(3, 4).overlap(versions(1, 3)));
        assert!(!versions(1, 2).overlap(versions(3, 4)) && !versions(3, 4).overlap(versions(1, 2)));
        assert!(versions(1, 3).has(FormatVersion(3)) && !versions(1, 3).has(FormatVersion(4)));
        assert_eq!(versions(2, 4).up_to(FormatVersion(3)), Some(versions(2, 3)));
        assert_eq!(versions(2, 4).up_to(FormatVersion(9)), Some(versions(2, 4)));
        assert_eq!(versions(2, 4).up_to(FormatVersion(1)), None);
        assert_eq!(
            versions(1, 1).to_string() + ", " + &versions(1, 2).to_string(),
            "format version 1, format versions 1 to 2"
        );
    }
}
