//! The snapshots that users take of directory trees (docs/design/snapshots.md).

mod catalog;

use std::collections::BTreeMap;

use bytes::Bytes;
use mooseng_types::snapshot::{FIRST_COUNT, PAGE_BITS};
use mooseng_types::{FileName, InodeId, TimeNs};

pub(crate) use self::catalog::{Catalog, Counters, SnapshotsDir};
pub use mooseng_types::snapshot::{Retention, Schedule, dated_name};

/// The most snapshots of a cell, and of one directory. The masters keep them in memory.
pub const SNAPSHOTS_MAX: usize = 65_536;
/// See [`SNAPSHOTS_MAX`].
pub const PER_DIRECTORY_MAX: usize = 4096;
/// The most temporary snapshots of a cell. Any owner of a directory can take them.
pub const TEMPORARY_MAX: usize = 256;
/// How long a temporary snapshot outlasts its last renewal.
pub const TEMPORARY_S: u64 = 600;
/// The most schedules of a cell.
pub const SCHEDULES_MAX: usize = 1024;

const PAGE_MASK: u64 = (1 << PAGE_BITS) - 1;

/// Why a snapshot was taken, which decides what removes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// An administrator asked for it.
    Manual,
    /// The directory's schedule.
    Scheduled,
    /// A metadata backup. This many of its kind are kept.
    Backup(u32),
    /// A clone is being made.
    Temporary,
}

/// A snapshot to take.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewSnapshot {
    /// The directory.
    pub root: InodeId,
    /// Its path from the cell's root, for display.
    pub path: Bytes,
    /// Unique within the directory.
    pub name: FileName,
    /// Why it is taken.
    pub origin: Origin,
    /// Distinguishes a repeated request from another one with the same name.
    pub token: u64,
}

/// A snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TreeSnapshot {
    /// What was asked for.
    pub wanted: NewSnapshot,
    /// The time of the cut.
    pub created: TimeNs,
    /// The steady time of its last renewal.
    pub renewed: TimeNs,
    /// The pages of inode numbers that had objects, ascending. A *page* is the numbers that differ only in their lowest
    /// `PAGE_BITS` bits. The snapshot's own inode numbers use consecutive pages from `first_page` on, one for each of
    /// these.
    pub(crate) pages: Vec<u64>,
    pub(crate) first_page: u64,
}

/// Returns an inode number in the range of snapshots, in the cell of another inode.
pub(crate) fn number_in_range(beside: InodeId, offset: u64) -> InodeId {
    InodeId::from_raw(beside.raw() - beside.count() + FIRST_COUNT + offset)
}

impl TreeSnapshot {
    /// Returns the number that an object has in the snapshot.
    #[must_use]
    pub fn shown(&self, original: InodeId) -> Option<InodeId> {
        let page = self.first_page + self.pages.binary_search(&(original.raw() >> PAGE_BITS)).ok()? as u64;
        Some(number_in_range(original, page << PAGE_BITS | original.raw() & PAGE_MASK))
    }
}

/// The snapshots that may contain an object: for each root directory, its snapshots up to a number. It may include too
/// many, but never too few.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Cover(pub(crate) BTreeMap<InodeId, u64>);

impl Cover {
    /// Stands for every root.
    pub(crate) const ANY: InodeId = InodeId::from_raw(0);
    /// With more roots, they are replaced by [`Self::ANY`].
    const ROOTS_MAX: usize = 16;

    pub(crate) fn extend(&mut self, more: impl IntoIterator<Item = (InodeId, u64)>) {
        for (root, last) in more {
            self.0.entry(root).and_modify(|known| *known = last.max(*known)).or_insert(last);
        }
        if self.0.len() > Self::ROOTS_MAX {
            self.0 = self.0.values().max().map(|last| (Self::ANY, *last)).into_iter().collect();
        }
    }
}

/// A row as it was at a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct TreeImage {
    /// The snapshots that may take over the image when the one that has it is removed.
    pub(crate) cover: Cover,
    /// `None` if the row did not exist.
    pub(crate) value: Option<Bytes>,
}

/// The tables that have an image of a row, ascending, each with whether the row existed. A *table* holds the images of
/// one snapshot, and has its number.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Head(pub(crate) Vec<(u64, bool)>);

impl Head {
    /// Returns the image that a snapshot reads; `None` if it reads the live row.
    pub(crate) fn as_of(&self, number: u64) -> Option<(u64, bool)> {
        self.0.get(self.0.partition_point(|(table, _)| *table < number)).copied()
    }
}
