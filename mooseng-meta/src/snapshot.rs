//! Snapshots of a cell, and the cells that subscribe to its changes (docs/design/mirrors.md).
//!
//! A subscriber receives the changes in *rounds*. A round sends the difference between the subscriber's *base*, the
//! snapshot that it already has, and a new snapshot. A *full* round has no base, and lists every object.
//!
//! Each snapshot has a table of before-images: the rows as they were before their first change after its *cut*, the
//! moment at which it was taken. The [`Record`]s of a round are read from these tables and the live rows.

mod record;

use std::collections::BTreeMap;
use std::fmt;

use mooseng_types::{CellId, TimeNs};

pub use self::record::{
    ContentTag, EXPORT_BYTES_MAX, EntryRecord, ExportCursor, ExportPage, Extent, ObjectId, ObjectRecord,
    RECORD_BYTES_MAX, Record, TrashRecord,
};

/// Maximum subscribers of a cell.
pub const SUBSCRIBERS_MAX: usize = 16;
/// Maximum snapshots of a cell, including released ones that are not merged yet.
pub const SNAPSHOTS_MAX: usize = 4 * SUBSCRIBERS_MAX;
/// The default of [`Snapshots::key_limit`].
pub const KEY_LIMIT_DEFAULT: u64 = 1 << 22;

/// The number of a snapshot in its cell. Numbers start at 1 and rise; forced recovery does not reuse them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SnapshotId(u64);

impl SnapshotId {
    /// Wraps a number from a message or a row.
    #[must_use]
    pub const fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the number.
    #[must_use]
    pub const fn raw(self) -> u64 {
        self.0
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "snapshot {}", self.0)
    }
}

/// What a snapshot is kept for. It only moves down this list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotPhase {
    /// A round is shipping it, so it can be read.
    Open,
    /// It only records which objects and names have changed since.
    Base,
    /// No subscriber needs it. Its table is being merged into the previous snapshot's.
    Released,
}

/// A snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// The stamp of its cut.
    pub cut_at: TimeNs,
    /// What it is kept for.
    pub phase: SnapshotPhase,
    /// The number of objects and names in its table.
    pub changes: u64,
    /// The key at which the merge of a released snapshot continues.
    pub(crate) merge_from: Vec<u8>,
}

/// A cell that receives this cell's changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Subscriber {
    /// The snapshot of its last acknowledged round. Without one, the open or next round is a full round. It does not
    /// change while a round is open.
    pub base: Option<SnapshotId>,
    /// The snapshot that is being shipped.
    pub open: Option<SnapshotId>,
    /// The last snapshot that the subscriber has acknowledged, and the stamp of its cut. Unlike `base`, it stays when
    /// the subscriber exceeds the key limit.
    pub acknowledged: Option<(SnapshotId, TimeNs)>,
    /// The backlog (the number of changed objects and names) at the last acknowledgement. It does not count against the
    /// key limit, or a long round would always be followed by a full one.
    pub(crate) allowance: u64,
}

/// The snapshots and subscribers of a cell.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshots {
    /// The snapshots, oldest first.
    pub snapshots: BTreeMap<SnapshotId, Snapshot>,
    /// The subscribers.
    pub subscribers: BTreeMap<CellId, Subscriber>,
    /// A subscriber without an open round loses its base when its backlog has grown by more than this.
    pub key_limit: u64,
    /// The highest number issued.
    pub(crate) last: u64,
}

impl Default for Snapshots {
    fn default() -> Self {
        Self {
            snapshots: BTreeMap::new(),
            subscribers: BTreeMap::new(),
            key_limit: KEY_LIMIT_DEFAULT,
            last: 0,
        }
    }
}

impl Snapshots {
    /// Returns a subscriber.
    #[must_use]
    pub fn subscriber(&self, cell: CellId) -> Option<Subscriber> {
        self.subscribers.get(&cell).copied()
    }

    /// Returns the stamp of a snapshot's cut.
    #[must_use]
    pub fn cut_at(&self, id: SnapshotId) -> Option<TimeNs> {
        self.snapshots.get(&id).map(|snapshot| snapshot.cut_at)
    }

    /// Whether a round is shipping the snapshot.
    #[must_use]
    pub fn is_open(&self, id: SnapshotId) -> bool {
        self.snapshots.get(&id).is_some_and(|snapshot| snapshot.phase == SnapshotPhase::Open)
    }

    /// Whether the changes since the snapshot are known.
    #[must_use]
    pub fn is_kept(&self, id: SnapshotId) -> bool {
        self.snapshots.get(&id).is_some_and(|snapshot| snapshot.phase != SnapshotPhase::Released)
    }

    /// Returns the open snapshots, oldest first.
    pub fn open(&self) -> impl Iterator<Item = SnapshotId> {
        self.in_phase(SnapshotPhase::Open)
    }

    /// Whether the leader should log [`Merge`](crate::SnapshotCommand::Merge).
    #[must_use]
    pub fn needs_merge(&self) -> bool {
        self.in_phase(SnapshotPhase::Released).next().is_some()
    }

    /// Returns the number of objects and names changed since a snapshot. One that changed between several cuts counts
    /// once for each.
    #[must_use]
    pub fn backlog(&self, since: SnapshotId) -> u64 {
        self.snapshots.range(since..).map(|(_, snapshot)| snapshot.changes).sum()
    }

    pub(crate) fn in_phase(&self, phase: SnapshotPhase) -> impl Iterator<Item = SnapshotId> {
        self.snapshots.iter().filter(move |(_, snapshot)| snapshot.phase == phase).map(|(&id, _)| id)
    }

    /// Returns the tables from `first` on, oldest first.
    pub(crate) fn tables_from(&self, first: SnapshotId) -> impl Iterator<Item = SnapshotId> {
        self.snapshots.range(first..).map(|(&id, _)| id)
    }

    /// Returns the phase that the subscribers require of a snapshot.
    pub(crate) fn required_phase(&self, id: SnapshotId) -> SnapshotPhase {
        if self.subscribers.values().any(|subscriber| subscriber.open == Some(id)) {
            SnapshotPhase::Open
        } else if self.subscribers.values().any(|subscriber| subscriber.base == Some(id)) {
            SnapshotPhase::Base
        } else {
            SnapshotPhase::Released
        }
    }
}

/// A row as it was before its first change after a cut.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Image {
    /// The row did not exist.
    Absent,
    /// The row existed, and no open snapshot needs its value.
    KeyOnly,
    /// The row's value.
    Value(bytes::Bytes),
}
