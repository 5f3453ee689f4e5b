//! Timelines, by which masters notice that their state was restored from a backup (`docs/design/restore.md`).
//!
//! A restore looks like a restart, so every start of a whole group begins a timeline with a random id. Chunkservers
//! keep a [`Mark`] of the latest state that they have seen. A mark outside the state's history proves a *rollback*.
//!
//! The changes that a rollback has forgotten are the *lost history*. It may have issued ids and chunk versions, so a
//! new timeline skips ahead.

use mooseng_types::id::ID_COUNT_MAX;
use mooseng_types::{ChunkVersion, Export};

use crate::layout::Layout;
use crate::security::Security;

/// The number of entries in [`Issued`].
pub(crate) const ID_KINDS: usize = 8;

/// The counters that a rollback must not repeat: inodes, chunks, sessions, chunkservers, cells, exports, the security
/// policy, and the floor of chunk versions.
pub(crate) type Issued = [u64; ID_KINDS];

/// The highest value to which a timeline raises each counter.
pub(crate) const ISSUED_MAX: Issued =
    [ID_COUNT_MAX, ID_COUNT_MAX, ID_COUNT_MAX, 1 << 31, u16::MAX as u64, 1 << 31, 1 << 62, 1 << 31];

/// The entries between two starts of a group. The default is the timeline of a new cell.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Timeline {
    /// Counts the timelines of this history.
    pub number: u64,
    /// Distinguishes it from timelines with the same number in other histories.
    pub id: u64,
    /// Whether nothing may be deleted until an operator confirms a rollback or a forced recovery.
    pub holds_deletions: bool,
    /// The first index that does not belong to the previous timeline.
    pub(crate) first_index: u64,
    /// The chunk counts from this one to `first_chunk` were skipped.
    pub(crate) skipped_chunk: u64,
    pub(crate) first_chunk: u64,
    /// Each rollback raises this above the generation of the marks that proved it, so that those marks prove no second
    /// one.
    pub(crate) generation: u64,
    /// The number of the timeline that the last rollback began.
    pub(crate) last_rollback: u64,
    /// The next version of a chunk with a count below `floor_below` is at least this.
    pub(crate) version_floor: u64,
    pub(crate) floor_below: u64,
    pub(crate) restore: Restore,
}

/// The latest restore or forced recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Restore {
    /// The timeline that began to hold deletions; 0 if none has.
    pub(crate) number: u64,
    /// The number of the newest security policy from before the restore that the state has.
    pub(crate) known_policy: u64,
    /// The next export id of that policy.
    pub(crate) known_exports: u64,
    /// The policy's number after the last step of the restore. Higher ones are the administrators' changes.
    pub(crate) own_policy: u64,
    /// Whether such a change may have preceded that step.
    pub(crate) is_amended: bool,
}

/// A point in a cell's history. The default precedes every history.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Mark {
    pub(crate) timeline: u64,
    pub(crate) timeline_id: u64,
    pub(crate) index: u64,
    pub(crate) generation: u64,
    pub(crate) issued: Issued,
}

impl Mark {
    /// Raises the counters to those of `other`.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let issued = std::array::from_fn(|kind| self.issued[kind].max(other.issued[kind]));
        Self { generation: self.generation.max(other.generation), issued, ..self }
    }
}

/// What the leader knows when it begins a timeline. The less certain its state is, the more ids are skipped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Start {
    /// Most chunkservers have seen no later state.
    Witnessed,
    /// Too few chunkservers have connected to rule out a later state.
    Unwitnessed,
    /// Chunkservers have seen a later state, with these counters.
    Rollback(Mark),
    /// The same, proved only after the group had begun to serve.
    LateRollback(Mark),
}

impl Start {
    /// Whether chunkservers have seen a later state.
    #[must_use]
    pub fn is_rollback(self) -> bool {
        matches!(self, Self::Rollback(_) | Self::LateRollback(_))
    }
}

/// The security policy and the exports at a point in the root cell's history.
#[derive(Clone, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct PolicyRows {
    pub(crate) mark: Mark,
    pub(crate) security: Security,
    pub(crate) exports: Vec<Export>,
    pub(crate) s3_keys: Vec<crate::s3_key::S3Key>,
}

impl PolicyRows {
    /// The longest encoding, which leaves room for the rest of a log entry.
    pub const BYTES_MAX: usize = 250 << 10;
}

/// Chunk versions are divided into periods of this length. The last [`UNMERGED_COUNT`] versions of each are reserved:
/// they show that a chunk was shared underneath a patch, so its replicas lack the bytes of that patch. The period is
/// less than the versions that a rollback skips.
const VERSION_PERIOD: u32 = 1 << 22;
const UNMERGED_COUNT: u32 = 1 << 12;

/// Whether the replicas of this version were made without the chunk's patch (docs/design/restore.md).
#[doc(hidden)]
#[must_use]
pub fn is_unmerged(version: ChunkVersion) -> bool {
    version.raw() % VERSION_PERIOD >= VERSION_PERIOD - UNMERGED_COUNT
}

/// Returns the first reserved version from this one on.
pub(crate) fn next_unmerged(version: ChunkVersion) -> ChunkVersion {
    version.max(ChunkVersion::from_raw((version.raw() | (VERSION_PERIOD - 1)) - (UNMERGED_COUNT - 1)))
}

/// Moves a random floor of versions into the first half of a period, far from the reserved versions. A floor in the
/// second half has the tested bit set, and rises by half a period.
pub(crate) fn clear_of_unmerged(floor: u64) -> u64 {
    floor + (floor & u64::from(VERSION_PERIOD / 2))
}

/// The copies or shards that a lost history has made of a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct Adoption {
    /// Their version.
    pub version: ChunkVersion,
    /// Their servers.
    pub layout: Layout,
    /// Whether their bytes may differ from those at the time of the backup.
    pub is_changed: bool,
}
