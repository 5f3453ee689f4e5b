//! Takes and removes the snapshots of trees.

use std::collections::BTreeMap;

use bytes::Bytes;
use mooseng_types::snapshot::{self, FIRST_COUNT, PAGE_BITS};
use mooseng_types::{CellId, ChunkId, FileName, FsError, InodeFlags, InodeId, TimeNs};

use super::create::LINKS_MAX;
use crate::chunk::ChunkRow;
use crate::codec::v1::row::tree::Fields as _;
use crate::inode::InodeRow;
use crate::key::{self, tree};
use crate::reply::Reply;
use crate::tables::{Tables, Trees};
use crate::tree_snapshot::{
    NewSnapshot, Origin, PER_DIRECTORY_MAX, Retention, SCHEDULES_MAX, SNAPSHOTS_MAX, Schedule, SnapshotsDir,
    TEMPORARY_MAX, TreeSnapshot,
};
use crate::usage::Backfill;

impl Trees<'_> {
    /// Returns a test of whether an object is the directory `root`, or has a name below it.
    #[doc(hidden)]
    pub fn within(self, root: InodeId) -> impl FnMut(InodeId) -> bool {
        let mut known = BTreeMap::new();
        move |inode| self.is_within(root, inode, &mut known)
    }

    /// The test of [`Self::within`]. `known` has the results for the directories that earlier tests have passed.
    pub(crate) fn is_within(
        self,
        root: InodeId,
        inode: InodeId,
        known: &mut BTreeMap<InodeId, bool>,
    ) -> bool {
        if inode == root {
            return true;
        }
        let directories = self.tables.rows.directories_of(inode, LINKS_MAX as usize);
        directories.into_iter().any(|directory| self.is_directory_within(root, directory, known))
    }

    fn is_directory_within(
        self,
        root: InodeId,
        directory: InodeId,
        known: &mut BTreeMap<InodeId, bool>,
    ) -> bool {
        let mut passed = Vec::new();
        let mut is_within = false;
        for ancestor in self.tables.accounts().ancestors(directory) {
            passed.push(ancestor);
            if ancestor == root {
                is_within = true;
                break;
            }
            if let Some(&verdict) = known.get(&ancestor) {
                is_within = verdict;
                break;
            }
        }
        known.extend(passed.into_iter().map(|ancestor| (ancestor, is_within)));
        is_within
    }

    /// Returns the leases under which the committed data of a tree may change. Those of lapsed sessions count.
    fn tree_leases(self, root: InodeId) -> impl Iterator<Item = (ChunkId, ChunkRow)> {
        let mut is_within = self.within(root);
        self.tables
            .session_table()
            .leased_chunks(|_| true)
            .chain(self.tables.session_table().other_tails(|_| true))
            .filter(move |(_, row)| (!row.is_uncommitted() || row.below.is_some()) && is_within(row.inode))
    }

    /// Returns those of [`Self::tree_leases`] that a snapshot must wait for.
    pub(crate) fn blocking_chunks(self, root: InodeId) -> impl Iterator<Item = (ChunkId, ChunkRow)> {
        self.tree_leases(root)
            .filter(|(chunk, row)| self.tables.shared_chunks().substitute(*chunk, row).is_none())
    }

    /// Returns the chunks of a tree that need a stand-in before its next snapshot.
    pub(crate) fn chunks_lacking_stand_in(self, root: InodeId) -> impl Iterator<Item = ChunkRow> {
        let mut is_within = self.within(root);
        let leased = (!self.tables.lapsed.is_empty()).then(|| {
            self.tables.session_table().leased_chunks(|holder| self.tables.lapsed.contains_key(&holder))
        });
        let lacking = leased
            .into_iter()
            .flatten()
            .filter(|(chunk, row)| self.tables.shared_chunks().lacks_stand_in(*chunk, row));
        lacking.map(|(_, row)| row).filter(move |row| is_within(row.inode))
    }

    /// Checks that a directory can have snapshots.
    pub(crate) fn check_snapshot_root(self, root: InodeId) -> Result<(), FsError> {
        self.tables.need_live_dir(root)?;
        if self.tables.cells().is_read_only() || self.tables.rows.trees.shows(root) {
            Err(FsError::ReadOnly)
        } else if self.tables.is_shared() || self.tables.accounting.backfill != Backfill::Done {
            Err(FsError::NotSupported)
        } else {
            Ok(())
        }
    }

    /// Makes all checks for a new snapshot except that of the leases. A snapshot shows its objects under inode numbers
    /// of its own, which are mapped in *pages* of consecutive numbers. Returns the pages that have objects, and the
    /// first of the free pages to which they will be mapped.
    pub(crate) fn admit_snapshot(self, new: &NewSnapshot) -> Result<(Vec<u64>, u64), FsError> {
        self.check_snapshot_root(new.root)?;
        let trees = &self.tables.rows.trees;
        if trees.named(new.root, &new.name).is_some() {
            return Err(FsError::Exists);
        }
        // This finds the first page from `page` on that has an inode.
        let page_from = |page: u64| {
            let from = key::inode(InodeId::from_raw(page.checked_mul(1 << PAGE_BITS)?));
            self.tables.rows.collect(b"i", &from, 1, |key, _| key::number_at(key, 1) >> PAGE_BITS).pop()
        };
        let pages: Vec<u64> = std::iter::successors(page_from(0), |page| page_from(page + 1)).collect();
        // There is no room at the limit of all snapshots, of this directory's or of the temporary ones. Nor is there
        // any if the numbers of live inodes have reached the range that is set aside for snapshots.
        let is_full = trees.snapshots.len() >= SNAPSHOTS_MAX
            || trees.of(new.root).count() >= PER_DIRECTORY_MAX
            || (new.origin == Origin::Temporary && trees.temporary.len() >= TEMPORARY_MAX)
            || self.tables.counters.next_inode >= FIRST_COUNT
            || pages.last().is_some_and(|page| snapshot::is_in_range(InodeId::from_raw(page << PAGE_BITS)));
        if is_full {
            return Err(FsError::NoSpace);
        }
        let first_page = trees.free_pages(pages.len() as u64).ok_or(FsError::NoSpace)?;
        Ok((pages, first_page))
    }
}

fn put(tables: &mut Tables, number: u64, snapshot: TreeSnapshot) {
    tables.rows.put(&tree::numbered(tree::SNAPSHOTS, number), snapshot.to_row());
    tables.rows.trees.insert(number, snapshot);
}

/// Takes a snapshot. It copies nothing: from now on, the first change of a row in the tree saves the row's old value, its
/// *image*, for the snapshot.
pub(crate) fn create(tables: &mut Tables, stamp: TimeNs, new: &NewSnapshot) -> Result<Reply, FsError> {
    let mut new = new.clone();
    if new.origin == Origin::Scheduled {
        // The cut may have waited for long, and the entry may be a repetition.
        let schedule = tables.rows.trees.schedules.get(&new.root);
        if !schedule.is_some_and(|schedule| schedule.is_due(stamp)) {
            return Err(FsError::Stale);
        }
        new.name = FileName::parse(snapshot::dated_name("auto-", stamp).as_bytes())?;
    }
    let (pages, first_page) = tables.trees().admit_snapshot(&new)?;

    // The holder of a write lease changes a chunk in place, and would thereby change the snapshot. Unless the snapshot can
    // use another chunk instead, the leader must recall the lease first.
    let mut substitutes = Vec::new();
    for (chunk, row) in tables.trees().tree_leases(new.root) {
        let substitute = tables.shared_chunks().substitute(chunk, &row).ok_or(FsError::LeaseHeld)?;
        substitutes.push(substitute);
    }

    open_snapshots_dirs_for(tables, new.root);
    mark_listings_changed(tables, new.root, true);
    let number = take_number(tables, first_page + pages.len() as u64);
    let renewed = tables.accounts().steady_now();
    put(tables, number, TreeSnapshot { wanted: new.clone(), created: stamp, renewed, pages, first_page });
    // An object's *cover* lists the snapshots that may contain it. The cached covers lack the new snapshot, so with
    // them a change would save no image for it.
    tables.rows.trees.covers.clear();

    for substitute in substitutes {
        let (_, row) = &substitute;
        let (inode, index) = row.position();
        if let Some(due) = tables.rows.image_due(&key::file_chunk(inode, index), inode) {
            tables.shared_chunks_mut().put_extent_image((inode, index), due, Some(&substitute));
        }
    }
    prune(tables, stamp, &new);
    Ok(Reply::Done)
}

/// Creates the `.snapshots` directories in which a snapshot of `root` can appear.
fn open_snapshots_dirs_for(tables: &mut Tables, root: InodeId) {
    open_snapshots_dir(tables, SnapshotsDir { inherits: false, directory: root });
    if tables.cell != CellId::ROOT {
        // Once the cell is a mirror, a round may remove the directory. Its snapshots then appear here.
        open_snapshots_dir(tables, SnapshotsDir { inherits: false, directory: tables.cell.root() });
    }
    // Sessions from before the upgrade have none yet.
    for export_root in tables.confined.roots() {
        open_export(tables, export_root);
    }
}

/// Returns the number of a new snapshot, whose inode numbers end before `next_page`.
fn take_number(tables: &mut Tables, next_page: u64) -> u64 {
    let counters = &mut tables.rows.trees.counters;
    counters.last_snapshot += 1;
    counters.next_page = next_page;
    let counters = *counters;
    tables.rows.put(tree::COUNTERS, counters.to_row());
    counters.last_snapshot
}

/// Skips the inode numbers of a lost history's snapshots, which mounts may still cache.
pub(super) fn skip_numbers(tables: &mut Tables, random: u64) {
    tables.rows.trees.counters.skip(random);
    tables.rows.put(tree::COUNTERS, tables.rows.trees.counters.to_row());
}

/// Removes the snapshots that a new one makes surplus. Only a new snapshot causes this, so none expires while snapshots
/// fail.
fn prune(tables: &mut Tables, stamp: TimeNs, new: &NewSnapshot) {
    let retention = match (new.origin, tables.rows.trees.schedules.get(&new.root).cloned()) {
        // Only the latest `keep` stay, and none by hour, day, week or month.
        (Origin::Backup(keep), _) => Retention([keep, 0, 0, 0, 0]),
        (Origin::Scheduled, Some(schedule)) => {
            let restarted = Schedule { since: stamp, has_run: true, ..schedule.clone() };
            put_schedule(tables, new.root, Some(&restarted));
            schedule.retention
        }
        _ => return,
    };
    let kind = std::mem::discriminant(&new.origin);
    let newest_first = tables.rows.trees.of(new.root).rev();
    let same_kind =
        newest_first.filter(|(_, snapshot)| std::mem::discriminant(&snapshot.wanted.origin) == kind);
    for number in retention.surplus(same_kind.map(|(number, snapshot)| (number, snapshot.created))) {
        // A snapshot that a job still reads stays, until a later call finds it unused.
        if !tables.rows.trees.is_in_use(number) {
            remove(tables, number);
        }
    }
}

/// Hides a snapshot. Its images are [swept](super::tree_sweep) later.
pub(crate) fn remove(tables: &mut Tables, number: u64) -> Reply {
    let Some(snapshot) = tables.rows.trees.remove(number) else { return Reply::Done };
    tables.rows.delete(&tree::numbered(tree::SNAPSHOTS, number));
    tables.rows.put(&tree::numbered(tree::REMOVED, number), Bytes::from_static(&[1]));
    let directory = snapshot.wanted.root;
    let has_others = tables.rows.trees.of(directory).next().is_some();
    mark_listings_changed(tables, directory, has_others);
    // The root of any other cell than the root cell keeps its `.snapshots`, which also lists those of removed
    // directories.
    if !has_others && (tables.cell == CellId::ROOT || directory != tables.cell.root()) {
        close_snapshots_dir(tables, SnapshotsDir { inherits: false, directory });
    }
    Reply::Done
}

/// Postpones the expiry of a temporary snapshot.
pub(crate) fn renew(tables: &mut Tables, number: u64) -> Result<Reply, FsError> {
    let old = tables.rows.trees.snapshots.get(&number).cloned().ok_or(FsError::NotFound)?;
    put(tables, number, TreeSnapshot { renewed: tables.accounts().steady_now(), ..old });
    Ok(Reply::Done)
}

/// Updates a directory's flag, and has clients list its snapshots again.
fn mark_listings_changed(tables: &mut Tables, directory: InodeId, has_snapshots: bool) {
    if let Some(row) = tables.inode(directory)
        && row.flags.has(InodeFlags::SNAPSHOT) != has_snapshots
    {
        let flags = row.flags.with(InodeFlags::SNAPSHOT, has_snapshots);
        tables.put_inode(directory, &InodeRow { flags, ..row });
    }
    // The `.snapshots` directories of exports, which have `inherits` set, sort last.
    let exports = tables
        .rows
        .trees
        .snapshots_dirs
        .keys()
        .rev()
        .take_while(|snapshots_dir| snapshots_dir.inherits)
        .copied();
    let snapshots_dirs = exports
        .chain([directory, tables.cell.root()].map(|directory| SnapshotsDir { inherits: false, directory }));
    tables
        .touched
        .inodes
        .extend(snapshots_dirs.filter_map(|snapshots_dir| tables.rows.trees.inode_of(snapshots_dir)));
}

/// Gives the root of an export a `.snapshots` that shows the snapshots above it too.
pub(super) fn open_export(tables: &mut Tables, directory: InodeId) {
    let has_snapshots = !tables.rows.trees.snapshots_dirs.is_empty();
    if has_snapshots && tables.inode(directory).is_some() {
        open_snapshots_dir(tables, SnapshotsDir { inherits: true, directory });
    }
}

fn open_snapshots_dir(tables: &mut Tables, snapshots_dir: SnapshotsDir) {
    if !tables.rows.trees.snapshots_dirs.contains_key(&snapshots_dir)
        && let Some(offset) = tables.rows.trees.free_snapshots_dir()
    {
        tables.rows.trees.insert_snapshots_dir(offset, snapshots_dir);
        tables.rows.trees.counters.next_snapshots_dir = offset + 1;
        tables.rows.put(&tree::numbered(tree::SNAPSHOTS_DIRS, offset), snapshots_dir.to_row());
        tables.rows.put(tree::COUNTERS, tables.rows.trees.counters.to_row());
    }
}

fn close_snapshots_dir(tables: &mut Tables, snapshots_dir: SnapshotsDir) {
    if let Some(offset) = tables.rows.trees.snapshots_dirs.remove(&snapshots_dir) {
        tables.rows.trees.by_snapshots_dir.remove(&offset);
        tables.rows.delete(&tree::numbered(tree::SNAPSHOTS_DIRS, offset));
    }
}

pub(crate) fn set_schedule(
    tables: &mut Tables,
    root: InodeId,
    schedule: Option<&Schedule>,
) -> Result<Reply, FsError> {
    if schedule.is_some() {
        tables.trees().check_snapshot_root(root)?;
        if tables.rows.trees.schedules.len() >= SCHEDULES_MAX
            && !tables.rows.trees.schedules.contains_key(&root)
        {
            return Err(FsError::NoSpace);
        }
    }
    put_schedule(tables, root, schedule);
    Ok(Reply::Done)
}

fn put_schedule(tables: &mut Tables, root: InodeId, schedule: Option<&Schedule>) {
    let key = || tree::numbered(tree::SCHEDULES, root.raw());
    if let Some(schedule) = schedule {
        tables.rows.put(&key(), schedule.to_row());
        tables.rows.trees.schedules.insert(root, schedule.clone());
    } else if tables.rows.trees.schedules.remove(&root).is_some() {
        tables.rows.delete(&key());
    }
}

/// Drops what is recorded about an object that has been reaped.
pub(super) fn end_object(tables: &mut Tables, inode: InodeId) {
    put_schedule(tables, inode, None);
    if tables.rows.trees.of(inode).next().is_some() {
        mark_listings_changed(tables, inode, true);
    }
    if tables.rows.trees.counters.last_snapshot > 0 {
        tables.rows.discard(&tree::numbered(tree::LEFT, inode.raw()));
        close_snapshots_dir(tables, SnapshotsDir { inherits: true, directory: inode });
    }
}
