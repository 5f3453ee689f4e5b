//! The snapshots of a cell, in memory, with their indexes.
//!
//! A snapshot is known by its number, and newer ones have higher numbers. Its *root* is the directory of which it was
//! taken. An object's *cover* is the set of snapshots that may contain it: for each root, those up to some number.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::snapshot::{FIRST_COUNT, PAGE_BITS};
use mooseng_types::{FileName, InodeId};

use super::{Cover, Origin, PAGE_MASK, Schedule, TreeSnapshot, number_in_range};
use crate::tree_job::{Job, Task};

/// The objects of snapshots have inode numbers of their own, from `FIRST_COUNT` on. That range is divided into pages of
/// `1 << PAGE_BITS` numbers, and snapshots get the pages given here. Two are left out: page 0 holds the `.snapshots`
/// directories, and the last page contains a number that no object may have.
const PAGES: std::ops::Range<u64> = 1..(((1 << 48) - FIRST_COUNT) >> PAGE_BITS) - 1;

/// A `.snapshots` directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SnapshotsDir {
    /// Whether it also shows the snapshots of ancestors, as at the root of an export.
    pub(crate) inherits: bool,
    pub(crate) directory: InodeId,
}

/// Pages and `.snapshots` directories are allocated round-robin, so that stale inode numbers stay stale for long.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Counters {
    pub(crate) last_snapshot: u64,
    pub(crate) next_page: u64,
    pub(crate) next_snapshots_dir: u64,
}

impl Counters {
    /// Skips between an eighth and three eighths of the pages and of the `.snapshots` directories.
    pub(crate) fn skip(&mut self, random: u64) {
        let ahead = |next: u64, count: u64| (next + count / 8 + random % (count / 4)) % count;
        self.next_page = ahead(self.next_page, PAGES.end);
        self.next_snapshots_dir = ahead(self.next_snapshots_dir, PAGE_MASK + 1);
    }
}

/// Mirrors row `Vc`, and tables `Vs`, `Vd`, `Vp`, `Vt` and `Vj`.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    pub(crate) counters: Counters,
    pub(crate) snapshots: BTreeMap<u64, TreeSnapshot>,
    pub(crate) temporary: BTreeSet<u64>,
    /// The removed snapshots whose rows have not been swept yet.
    pub(crate) removed: BTreeSet<u64>,
    pub(crate) schedules: BTreeMap<InodeId, Schedule>,
    pub(crate) running_jobs: BTreeMap<u64, Job>,
    pub(crate) ended_jobs: BTreeMap<u64, Job>,
    /// For each `.snapshots` directory, the offset of its inode number in page 0. `by_snapshots_dir` is the inverse.
    pub(crate) snapshots_dirs: BTreeMap<SnapshotsDir, u64>,
    pub(crate) by_snapshots_dir: BTreeMap<u64, SnapshotsDir>,
    /// The covers that the running entry has computed. A move does not add an object to a snapshot, so they stay valid.
    pub(crate) covers: BTreeMap<InodeId, Cover>,
    by_root: BTreeSet<(InodeId, u64)>,
    by_name: BTreeMap<(InodeId, FileName), u64>,
    /// The number of each snapshot, by its first page.
    by_page: BTreeMap<u64, u64>,
}

impl Catalog {
    pub(crate) fn insert(&mut self, number: u64, snapshot: TreeSnapshot) {
        self.by_root.insert((snapshot.wanted.root, number));
        self.by_name.insert((snapshot.wanted.root, snapshot.wanted.name.clone()), number);
        self.by_page.insert(snapshot.first_page, number);
        if snapshot.wanted.origin == Origin::Temporary {
            self.temporary.insert(number);
        }
        self.snapshots.insert(number, snapshot);
    }

    pub(crate) fn remove(&mut self, number: u64) -> Option<TreeSnapshot> {
        let snapshot = self.snapshots.remove(&number)?;
        self.by_root.remove(&(snapshot.wanted.root, number));
        self.by_name.remove(&(snapshot.wanted.root, snapshot.wanted.name.clone()));
        self.by_page.remove(&snapshot.first_page);
        self.temporary.remove(&number);
        self.removed.insert(number);
        Some(snapshot)
    }

    pub(crate) fn insert_job(&mut self, job: Job) {
        let jobs = if job.outcome().is_some() { &mut self.ended_jobs } else { &mut self.running_jobs };
        jobs.insert(job.wanted.token, job);
    }

    /// Whether a running job reads a snapshot, which must then stay.
    pub(crate) fn is_in_use(&self, number: u64) -> bool {
        self.running_jobs.values().map(|job| &job.wanted.task).any(|task| {
            matches!(task, Task::Restore { safety, .. } if *safety == number)
                || task
                    .source()
                    .and_then(|source| self.original(source))
                    .is_some_and(|(snapshot, _)| snapshot == number)
        })
    }

    pub(crate) fn insert_snapshots_dir(&mut self, offset: u64, snapshots_dir: SnapshotsDir) {
        self.snapshots_dirs.insert(snapshots_dir, offset);
        self.by_snapshots_dir.insert(offset, snapshots_dir);
    }

    /// Returns a directory's snapshots, the oldest first.
    pub(crate) fn of(&self, root: InodeId) -> impl DoubleEndedIterator<Item = (u64, &TreeSnapshot)> {
        self.by_root.range((root, 0)..=(root, u64::MAX)).map(|(_, number)| (*number, &self.snapshots[number]))
    }

    pub(crate) fn named(&self, root: InodeId, name: &FileName) -> Option<(u64, &TreeSnapshot)> {
        self.by_name.get(&(root, name.clone())).map(|number| (*number, &self.snapshots[number]))
    }

    /// Returns the newest snapshot of a root, up to a number.
    pub(crate) fn newest_of(&self, root: InodeId, last: u64) -> Option<u64> {
        match root {
            Cover::ANY => self.snapshots.range(..=last).next_back().map(|(number, _)| *number),
            _ => self.by_root.range((root, 0)..=(root, last)).next_back().map(|(_, number)| *number),
        }
    }

    /// Returns the newest snapshot in a cover.
    pub(crate) fn newest(&self, cover: &Cover) -> Option<u64> {
        cover.0.iter().filter_map(|(root, last)| self.newest_of(*root, *last)).max()
    }

    /// Returns the snapshots in a cover up to `last`, the newest first.
    pub(crate) fn covered(&self, cover: &Cover, last: u64) -> impl Iterator<Item = u64> {
        let up_to = move |limit: u64| {
            cover.0.iter().filter_map(|(root, last)| self.newest_of(*root, limit.min(*last))).max()
        };
        std::iter::successors(up_to(last), move |number| up_to(number.checked_sub(1)?))
    }

    /// For an inode number within a snapshot, returns that snapshot's number and the inode number of the original
    /// object.
    pub(crate) fn original(&self, shown: InodeId) -> Option<(u64, InodeId)> {
        let page = shown.count().checked_sub(FIRST_COUNT)? >> PAGE_BITS;
        let (first, number) = self.by_page.range(..=page).next_back()?;
        // A snapshot has consecutive pages, and lists the page of original inode numbers for which each stands. The
        // offset within the page is the same in both.
        let original_page = self.snapshots[number].pages.get(usize::try_from(page - first).ok()?)?;
        let original = InodeId::from_raw(original_page << PAGE_BITS | shown.raw() & PAGE_MASK);
        (original.cell() == shown.cell()).then_some((*number, original))
    }

    pub(crate) fn snapshots_dir_at(&self, inode: InodeId) -> Option<SnapshotsDir> {
        let snapshots_dir = self.by_snapshots_dir.get(&inode.count().checked_sub(FIRST_COUNT)?)?;
        (snapshots_dir.directory.cell() == inode.cell()).then_some(*snapshots_dir)
    }

    pub(crate) fn inode_of(&self, snapshots_dir: SnapshotsDir) -> Option<InodeId> {
        self.snapshots_dirs
            .get(&snapshots_dir)
            .map(|offset| number_in_range(snapshots_dir.directory, *offset))
    }

    /// Whether an inode number belongs to a snapshot or a `.snapshots` directory.
    pub(crate) fn shows(&self, inode: InodeId) -> bool {
        self.counters.last_snapshot > 0
            && (self.original(inode).is_some() || self.snapshots_dir_at(inode).is_some())
    }

    /// Returns the first of this many free consecutive pages.
    pub(crate) fn free_pages(&self, count: u64) -> Option<u64> {
        let end_of = |(first, number): (&u64, &u64)| first + self.snapshots[number].pages.len() as u64;
        let next = self.counters.next_page.max(PAGES.start);
        // A gap is sought at the starting page and directly after each later snapshot, first from `next`, then from the
        // beginning.
        let from = |first: u64| std::iter::once(first).chain(self.by_page.range(first..).map(end_of));
        // The pages are free if the last snapshot that begins before their end also ends before their start.
        from(next).chain(from(PAGES.start)).find(|first| {
            first + count <= PAGES.end
                && self.by_page.range(..first + count).next_back().is_none_or(|entry| end_of(entry) <= *first)
        })
    }

    pub(crate) fn free_snapshots_dir(&self) -> Option<u64> {
        (0..=PAGE_MASK)
            .map(|step| (self.counters.next_snapshots_dir + step) & PAGE_MASK)
            .find(|offset| !self.by_snapshots_dir.contains_key(offset))
    }
}
