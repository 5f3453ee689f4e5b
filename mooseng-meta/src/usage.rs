//! The totals of directories, users and groups (docs/design/usage.md).
//!
//! A *charge* is what one object adds to them. A *carry* is a change that has yet to reach the directories far above
//! the object.

use std::collections::BTreeMap;

use mooseng_types::quota::{Account, Amount, ByteCount};
use mooseng_types::{ClassId, INLINE_MAX, InodeId};

use crate::inode::InodeRow;

/// Totals, or a change of them. The lengths of a few sparse files can exceed 64 bits.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// Regular files.
    pub files: i128,
    /// Directories.
    pub directories: i128,
    /// Symbolic links, devices, pipes and sockets.
    pub others: i128,
    /// The sum of the files' lengths.
    pub length: i128,
    /// The same without holes.
    pub allocated: i128,
    /// The allocated bytes of the files that are too long to be inline. No value is 0.
    pub by_class: BTreeMap<ClassId, i128>,
}

impl Usage {
    /// Returns what one object adds.
    pub(crate) fn of(row: &InodeRow) -> Self {
        if !row.is_file() {
            return Self {
                directories: row.is_dir().into(),
                others: (!row.is_dir()).into(),
                ..Self::default()
            };
        }
        let allocated = row.allocated.unwrap_or(row.size).into();
        let by_class =
            (row.size > INLINE_MAX && allocated > 0).then_some((row.class, allocated)).into_iter().collect();
        Self { files: 1, length: row.size.into(), allocated, by_class, ..Self::default() }
    }

    /// Adds a multiple of other totals.
    pub(crate) fn add(&mut self, other: &Self, times: i128) {
        self.files += other.files * times;
        self.directories += other.directories * times;
        self.others += other.others * times;
        self.length += other.length * times;
        self.allocated += other.allocated * times;
        for (class, bytes) in &other.by_class {
            *self.by_class.entry(*class).or_default() += bytes * times;
        }
        self.by_class.retain(|_, bytes| *bytes != 0);
    }

    /// Returns what quotas count. Of a change, that is the growth.
    pub(crate) fn amount(&self, counts: ByteCount) -> Amount {
        let bytes = clamped(counts.choose(self.length, self.allocated));
        Amount { inodes: clamped(self.files + self.directories + self.others), bytes }
    }

    pub(crate) fn counts(&self) -> [i128; 5] {
        [self.files, self.directories, self.others, self.length, self.allocated]
    }

    pub(crate) fn is_zero(&self) -> bool {
        *self == Self::default()
    }
}

/// Limits a total to the range of replies.
#[must_use]
pub fn clamped(total: i128) -> u64 {
    u64::try_from(total.max(0)).unwrap_or(u64::MAX)
}

/// What an object with a name adds to which accounts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Charge {
    pub(crate) directory: InodeId,
    pub(crate) owners: [Account; 2],
    pub(crate) is_directory: bool,
    /// Zero until the backfill has reached the object.
    pub(crate) usage: Usage,
}

/// How far the objects from before format version 20 have been charged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Backfill {
    /// The directory entries below this key have their back-references. Nothing is charged yet.
    Links(Vec<u8>),
    /// The objects below this one are charged.
    Objects(InodeId),
    Done,
}

impl Default for Backfill {
    fn default() -> Self {
        Self::Links(Vec::new())
    }
}

/// The part of the accounting that is in memory.
#[derive(Debug, Default)]
pub(crate) struct Accounting {
    /// Mirrors its row.
    pub(crate) backfill: Backfill,
    /// False only if there are no carries, which saves their scan.
    pub(crate) has_carries: bool,
    /// The objects that the running entry has changed, with the charges that the totals still hold.
    pub(crate) noted: BTreeMap<InodeId, Option<Charge>>,
}
