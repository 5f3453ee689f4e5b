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
    NewSnapshot, Origin, PER_DIRECTORY_MAX, Portal, Retention, SCHEDULES_MAX, SNAPSHOTS_MAX, Schedule,
    TEMPORARY_MAX, TreeSnapshot,
};
use crate::usage::Backfill;

impl Trees<'_> {
    /// Returns a test of whether an object is a directory, or has a name below it.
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
        let mut is_below = |directory| {
            let mut passed = Vec::new();
            let decides = |at| (at == root).then_some(true).or_else(|| known.get(&at).copied());
            let verdict = self
                .tables
                .accounts()
                .ancestors(directory)
                .inspect(|at| passed.push(*at))
                .find_map(decides)
                .unwrap_or(false);
            known.extend(passed.into_iter().map(|at| (at, verdict)));
            verdict
        };
        inode == root
            || self.tables.rows.directories_of(inode, LINKS_MAX as usize).into_iter().any(&mut is_below)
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

    /// Checks all but the leases. Returns the pages of inode numbers that have objects, and the first page for them.
    pub(crate) fn admit_snapshot(self, new: &NewSnapshot) -> Result<(Vec<u64>, u64), FsError> {
        self.check_snapshot_root(new.root)?;
        let trees = &self.tables.rows.trees;
        if trees.named(new.root, &new.name).is_some() {
            return Err(FsError::Exists);
        }
        let page_from = |page: u64| {
            let from = key::inode(InodeId::from_raw(page.checked_mul(1 << PAGE_BITS)?));
            self.tables.rows.collect(b"i", &from, 1, |key, _| key::number_at(key, 1) >> PAGE_BITS).pop()
        };
        let pages: Vec<u64> = std::iter::successors(page_from(0), |page| page_from(page + 1)).collect();
        let is_full = trees.snapshots.len() >= SNAPSHOTS_MAX
            || trees.of(new.root).count() >= PER_DIRECTORY_MAX
            || new.origin == Origin::Temporary && trees.temporary.len() >= TEMPORARY_MAX
            || self.tables.counters.next_inode >= FIRST_COUNT
            || pages.last().is_some_and(|page| snapshot::is_in_range(InodeId::from_raw(page << PAGE_BITS)));
        let first_page = trees.free_pages(pages.len() as u64).filter(|_| !is_full).ok_or(FsError::NoSpace)?;
        Ok((pages, first_page))
    }
}

fn put(tables: &mut Tables, number: u64, snapshot: TreeSnapshot) {
    tables.rows.put(&tree::numbered(tree::SNAPSHOTS, number), snapshot.to_row());
    tables.rows.trees.insert(number, snapshot);
}

pub(crate) fn create(tables: &mut Tables, stamp: TimeNs, new: &NewSnapshot) -> Result<Reply, FsError> {
    let new = &mut new.clone();
    if new.origin == Origin::Scheduled {
        // The cut may have waited for long, and the entry may be a repetition.
        tables
            .rows
            .trees
            .schedules
            .get(&new.root)
            .filter(|schedule| schedule.is_due(stamp))
            .ok_or(FsError::Stale)?;
        new.name = FileName::parse(snapshot::dated_name("auto-", stamp).as_bytes())?;
    }
    let (pages, first_page) = tables.trees().admit_snapshot(new)?;
    let substitutes = tables
        .trees()
        .tree_leases(new.root)
        .map(|(chunk, row)| tables.shared_chunks().substitute(chunk, &row));
    let substitutes: Vec<_> = substitutes.collect::<Option<_>>().ok_or(FsError::LeaseHeld)?;

    open_portal(tables, Portal { inherits: false, directory: new.root });
    if tables.cell != CellId::ROOT {
        // Once the cell is a mirror, a round may remove the directory. Its snapshots then appear here.
        open_portal(tables, Portal { inherits: false, directory: tables.cell.root() });
    }
    // Sessions from before the upgrade have none yet.
    for root in tables.confined.roots() {
        open_export(tables, root);
    }
    announce(tables, new.root, true);
    let counters = &mut tables.rows.trees.counters;
    counters.last_snapshot += 1;
    counters.next_page = first_page + pages.len() as u64;
    let counters = *counters;
    tables.rows.put(tree::COUNTERS, counters.to_row());
    put(
        tables,
        counters.last_snapshot,
        TreeSnapshot {
            wanted: new.clone(),
            created: stamp,
            renewed: tables.accounts().steady_now(),
            pages,
            first_page,
        },
    );
    tables.rows.trees.covers.clear();
    for extent in substitutes {
        let at = extent.1.position();
        if let Some(due) = tables.rows.image_due(&key::file_chunk(at.0, at.1), at.0) {
            tables.shared_chunks_mut().put_extent_image(at, due, Some(&extent));
        }
    }
    prune(tables, stamp, new);
    Ok(Reply::Done)
}

/// Skips the inode numbers of a lost history's snapshots, which mounts may still cache.
pub(super) fn skip_numbers(tables: &mut Tables, random: u64) {
    tables.rows.trees.counters.skip(random);
    tables.rows.put(tree::COUNTERS, tables.rows.trees.counters.to_row());
}

/// Removes the snapshots that a new one makes surplus. So nothing expires while snapshots fail.
fn prune(tables: &mut Tables, stamp: TimeNs, new: &NewSnapshot) {
    let retention = match (new.origin, tables.rows.trees.schedules.get(&new.root).cloned()) {
        (Origin::Backup(keep), _) => Retention([keep, 0, 0, 0, 0]),
        (Origin::Scheduled, Some(schedule)) => {
            put_schedule(
                tables,
                new.root,
                Some(&Schedule { since: stamp, has_run: true, ..schedule.clone() }),
            );
            schedule.retention
        }
        _ => return,
    };
    let kind = std::mem::discriminant(&new.origin);
    let alike = tables
        .rows
        .trees
        .of(new.root)
        .rev()
        .filter(|(_, snapshot)| std::mem::discriminant(&snapshot.wanted.origin) == kind);
    for number in retention.surplus(alike.map(|(number, snapshot)| (number, snapshot.created))) {
        // The next snapshot removes one that a job still reads.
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
    announce(tables, directory, has_others);
    if !has_others && (tables.cell == CellId::ROOT || directory != tables.cell.root()) {
        close_portal(tables, Portal { inherits: false, directory });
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
fn announce(tables: &mut Tables, directory: InodeId, has_snapshots: bool) {
    if let Some(row) =
        tables.inode(directory).filter(|row| row.flags.has(InodeFlags::SNAPSHOT) != has_snapshots)
    {
        tables.put_inode(
            directory,
            &InodeRow { flags: row.flags.with(InodeFlags::SNAPSHOT, has_snapshots), ..row },
        );
    }
    let exports = tables.rows.trees.portals.keys().rev().take_while(|portal| portal.inherits).copied();
    let portals =
        exports.chain([directory, tables.cell.root()].map(|directory| Portal { inherits: false, directory }));
    tables.touched.inodes.extend(portals.filter_map(|portal| tables.rows.trees.inode_of(portal)));
}

/// Gives the root of an export a `.snapshots` that shows the snapshots above it too.
pub(super) fn open_export(tables: &mut Tables, directory: InodeId) {
    let has_snapshots = !tables.rows.trees.portals.is_empty();
    if has_snapshots && tables.inode(directory).is_some() {
        open_portal(tables, Portal { inherits: true, directory });
    }
}

fn open_portal(tables: &mut Tables, portal: Portal) {
    if !tables.rows.trees.portals.contains_key(&portal)
        && let Some(offset) = tables.rows.trees.free_portal()
    {
        tables.rows.trees.insert_portal(offset, portal);
        tables.rows.trees.counters.next_portal = offset + 1;
        tables.rows.put(&tree::numbered(tree::PORTALS, offset), portal.to_row());
        tables.rows.put(tree::COUNTERS, tables.rows.trees.counters.to_row());
    }
}

fn close_portal(tables: &mut Tables, portal: Portal) {
    if let Some(offset) = tables.rows.trees.portals.remove(&portal) {
        tables.rows.trees.by_portal.remove(&offset);
        tables.rows.delete(&tree::numbered(tree::PORTALS, offset));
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
        announce(tables, inode, true);
    }
    if tables.rows.trees.counters.last_snapshot > 0 {
        tables.rows.discard(&tree::numbered(tree::LEFT, inode.raw()));
        close_portal(tables, Portal { inherits: true, directory: inode });
    }
}
