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
use crate::tables::Tables;
use crate::tree_snapshot::{
    NewSnapshot, Origin, PER_DIRECTORY_MAX, Portal, Retention, SCHEDULES_MAX, SNAPSHOTS_MAX, Schedule,
    TEMPORARY_MAX, TreeSnapshot,
};
use crate::usage::Backfill;

impl Tables {
    /// Returns a test of whether an object is a directory, or has a name below it.
    pub(crate) fn within(&self, root: InodeId) -> impl FnMut(InodeId) -> bool {
        let mut known = BTreeMap::new();
        move |inode| self.is_within(root, inode, &mut known)
    }

    /// The test of [`Self::within`]. `known` has the results for the directories that earlier tests have passed.
    pub(crate) fn is_within(
        &self,
        root: InodeId,
        inode: InodeId,
        known: &mut BTreeMap<InodeId, bool>,
    ) -> bool {
        let mut is_below = |directory| {
            let mut passed = Vec::new();
            let decides = |at| (at == root).then_some(true).or_else(|| known.get(&at).copied());
            let verdict =
                self.ancestors(directory).inspect(|at| passed.push(*at)).find_map(decides).unwrap_or(false);
            known.extend(passed.into_iter().map(|at| (at, verdict)));
            verdict
        };
        inode == root || self.rows.directories_of(inode, LINKS_MAX as usize).into_iter().any(&mut is_below)
    }

    /// Returns the leases under which the committed data of a tree may change. Those of lapsed sessions count.
    fn tree_leases(&self, root: InodeId) -> impl Iterator<Item = (ChunkId, ChunkRow)> {
        let mut is_within = self.within(root);
        self.leased_chunks(|_| true)
            .chain(self.other_tails(|_| true))
            .filter(move |(_, row)| (!row.is_uncommitted() || row.below.is_some()) && is_within(row.inode))
    }

    /// Returns those of [`Self::tree_leases`] that a snapshot must wait for.
    pub(crate) fn snapshot_blockers(&self, root: InodeId) -> impl Iterator<Item = (ChunkId, ChunkRow)> {
        self.tree_leases(root).filter(|(chunk, row)| self.substitute(*chunk, row).is_none())
    }

    /// Returns the chunks of a tree that need a stand-in before its next snapshot.
    pub(crate) fn missing_stand_ins(&self, root: InodeId) -> impl Iterator<Item = ChunkRow> {
        let mut is_within = self.within(root);
        let leased =
            (!self.lapsed.is_empty()).then(|| self.leased_chunks(|holder| self.lapsed.contains_key(&holder)));
        let lacking = leased.into_iter().flatten().filter(|(chunk, row)| self.lacks_stand_in(*chunk, row));
        lacking.map(|(_, row)| row).filter(move |row| is_within(row.inode))
    }

    /// Checks that a directory can have snapshots.
    pub(crate) fn check_snapshot_root(&self, root: InodeId) -> Result<(), FsError> {
        self.need_live_dir(root)?;
        if self.is_read_only() || self.rows.trees.shows(root) {
            Err(FsError::ReadOnly)
        } else if self.is_shared() || self.accounting.backfill != Backfill::Done {
            Err(FsError::NotSupported)
        } else {
            Ok(())
        }
    }

    /// Checks all but the leases. Returns the pages of inode numbers that have objects, and the first page for them.
    pub(crate) fn admit_snapshot(&self, new: &NewSnapshot) -> Result<(Vec<u64>, u64), FsError> {
        self.check_snapshot_root(new.root)?;
        let trees = &self.rows.trees;
        if trees.named(new.root, &new.name).is_some() {
            return Err(FsError::Exists);
        }
        let page_from = |page: u64| {
            let from = key::inode(InodeId::from_raw(page.checked_mul(1 << PAGE_BITS)?));
            self.rows.collect(b"i", &from, 1, |key, _| key::number_at(key, 1) >> PAGE_BITS).pop()
        };
        let pages: Vec<u64> = std::iter::successors(page_from(0), |page| page_from(page + 1)).collect();
        let is_full = trees.snapshots.len() >= SNAPSHOTS_MAX
            || trees.of(new.root).count() >= PER_DIRECTORY_MAX
            || new.origin == Origin::Temporary && trees.temporary.len() >= TEMPORARY_MAX
            || self.counters.next_inode >= FIRST_COUNT
            || pages.last().is_some_and(|page| snapshot::is_in_range(InodeId::from_raw(page << PAGE_BITS)));
        let first_page = trees.free_pages(pages.len() as u64).filter(|_| !is_full).ok_or(FsError::NoSpace)?;
        Ok((pages, first_page))
    }
}

fn put(t: &mut Tables, number: u64, snapshot: TreeSnapshot) {
    t.rows.put(&tree::numbered(tree::SNAPSHOTS, number), snapshot.to_row());
    t.rows.trees.insert(number, snapshot);
}

pub(crate) fn create(t: &mut Tables, stamp: TimeNs, new: &NewSnapshot) -> Result<Reply, FsError> {
    let new = &mut new.clone();
    if new.origin == Origin::Scheduled {
        // The cut may have waited for long, and the entry may be a repetition.
        t.rows
            .trees
            .schedules
            .get(&new.root)
            .filter(|schedule| schedule.is_due(stamp))
            .ok_or(FsError::Stale)?;
        new.name = FileName::parse(snapshot::dated_name("auto-", stamp).as_bytes())?;
    }
    let (pages, first_page) = t.admit_snapshot(new)?;
    let substitutes = t.tree_leases(new.root).map(|(chunk, row)| t.substitute(chunk, &row));
    let substitutes: Vec<_> = substitutes.collect::<Option<_>>().ok_or(FsError::LeaseHeld)?;

    open_portal(t, Portal { inherits: false, directory: new.root });
    if t.cell != CellId::ROOT {
        // Once the cell is a mirror, a round may remove the directory. Its snapshots then appear here.
        open_portal(t, Portal { inherits: false, directory: t.cell.root() });
    }
    // Sessions from before the upgrade have none yet.
    for root in t.confined.roots() {
        open_export(t, root);
    }
    announce(t, new.root, true);
    let counters = &mut t.rows.trees.counters;
    counters.last_snapshot += 1;
    counters.next_page = first_page + pages.len() as u64;
    let counters = *counters;
    t.rows.put(tree::COUNTERS, counters.to_row());
    put(
        t,
        counters.last_snapshot,
        TreeSnapshot { wanted: new.clone(), created: stamp, renewed: t.steady_now(), pages, first_page },
    );
    t.rows.trees.covers.clear();
    for extent in substitutes {
        let at = extent.1.position();
        if let Some(due) = t.rows.image_due(&key::file_chunk(at.0, at.1), at.0) {
            t.put_extent_image(at, due, Some(&extent));
        }
    }
    prune(t, stamp, new);
    Ok(Reply::Done)
}

/// Skips the inode numbers of a lost history's snapshots, which mounts may still cache.
pub(super) fn skip_numbers(t: &mut Tables, random: u64) {
    t.rows.trees.counters.skip(random);
    t.rows.put(tree::COUNTERS, t.rows.trees.counters.to_row());
}

/// Removes the snapshots that a new one makes surplus. So nothing expires while snapshots fail.
fn prune(t: &mut Tables, stamp: TimeNs, new: &NewSnapshot) {
    let retention = match (new.origin, t.rows.trees.schedules.get(&new.root).cloned()) {
        (Origin::Backup(keep), _) => Retention([keep, 0, 0, 0, 0]),
        (Origin::Scheduled, Some(schedule)) => {
            put_schedule(t, new.root, Some(&Schedule { since: stamp, has_run: true, ..schedule.clone() }));
            schedule.retention
        }
        _ => return,
    };
    let kind = std::mem::discriminant(&new.origin);
    let alike = t
        .rows
        .trees
        .of(new.root)
        .rev()
        .filter(|(_, snapshot)| std::mem::discriminant(&snapshot.wanted.origin) == kind);
    for number in retention.surplus(alike.map(|(number, snapshot)| (number, snapshot.created))) {
        // The next snapshot removes one that a job still reads.
        if !t.rows.trees.is_in_use(number) {
            remove(t, number);
        }
    }
}

/// Hides a snapshot. Its images are [swept](super::tree_sweep) later.
pub(crate) fn remove(t: &mut Tables, number: u64) -> Reply {
    let Some(snapshot) = t.rows.trees.remove(number) else { return Reply::Done };
    t.rows.delete(&tree::numbered(tree::SNAPSHOTS, number));
    t.rows.put(&tree::numbered(tree::REMOVED, number), Bytes::from_static(&[1]));
    let directory = snapshot.wanted.root;
    let has_others = t.rows.trees.of(directory).next().is_some();
    announce(t, directory, has_others);
    if !has_others && (t.cell == CellId::ROOT || directory != t.cell.root()) {
        close_portal(t, Portal { inherits: false, directory });
    }
    Reply::Done
}

/// Postpones the expiry of a temporary snapshot.
pub(crate) fn renew(t: &mut Tables, number: u64) -> Result<Reply, FsError> {
    let old = t.rows.trees.snapshots.get(&number).cloned().ok_or(FsError::NotFound)?;
    put(t, number, TreeSnapshot { renewed: t.steady_now(), ..old });
    Ok(Reply::Done)
}

/// Updates a directory's flag, and has clients list its snapshots again.
fn announce(t: &mut Tables, directory: InodeId, has_snapshots: bool) {
    if let Some(row) = t.inode(directory).filter(|row| row.flags.has(InodeFlags::SNAPSHOT) != has_snapshots) {
        t.put_inode(
            directory,
            &InodeRow { flags: row.flags.with(InodeFlags::SNAPSHOT, has_snapshots), ..row },
        );
    }
    let exports = t.rows.trees.portals.keys().rev().take_while(|portal| portal.inherits).copied();
    let portals =
        exports.chain([directory, t.cell.root()].map(|directory| Portal { inherits: false, directory }));
    t.touched.inodes.extend(portals.filter_map(|portal| t.rows.trees.inode_of(portal)));
}

/// Gives the root of an export a `.snapshots` that shows the snapshots above it too.
pub(super) fn open_export(t: &mut Tables, directory: InodeId) {
    let has_snapshots = !t.rows.trees.portals.is_empty();
    if has_snapshots && t.inode(directory).is_some() {
        open_portal(t, Portal { inherits: true, directory });
    }
}

fn open_portal(t: &mut Tables, portal: Portal) {
    if !t.rows.trees.portals.contains_key(&portal)
        && let Some(offset) = t.rows.trees.free_portal()
    {
        t.rows.trees.insert_portal(offset, portal);
        t.rows.trees.counters.next_portal = offset + 1;
        t.rows.put(&tree::numbered(tree::PORTALS, offset), portal.to_row());
        t.rows.put(tree::COUNTERS, t.rows.trees.counters.to_row());
    }
}

fn close_portal(t: &mut Tables, portal: Portal) {
    if let Some(offset) = t.rows.trees.portals.remove(&portal) {
        t.rows.trees.by_portal.remove(&offset);
        t.rows.delete(&tree::numbered(tree::PORTALS, offset));
    }
}

pub(crate) fn set_schedule(
    t: &mut Tables,
    root: InodeId,
    schedule: Option<&Schedule>,
) -> Result<Reply, FsError> {
    if schedule.is_some() {
        t.check_snapshot_root(root)?;
        if t.rows.trees.schedules.len() >= SCHEDULES_MAX && !t.rows.trees.schedules.contains_key(&root) {
            return Err(FsError::NoSpace);
        }
    }
    put_schedule(t, root, schedule);
    Ok(Reply::Done)
}

fn put_schedule(t: &mut Tables, root: InodeId, schedule: Option<&Schedule>) {
    let key = || tree::numbered(tree::SCHEDULES, root.raw());
    if let Some(schedule) = schedule {
        t.rows.put(&key(), schedule.to_row());
        t.rows.trees.schedules.insert(root, schedule.clone());
    } else if t.rows.trees.schedules.remove(&root).is_some() {
        t.rows.delete(&key());
    }
}

/// Drops what is recorded about an object that has been reaped.
pub(super) fn end_object(t: &mut Tables, inode: InodeId) {
    put_schedule(t, inode, None);
    if t.rows.trees.of(inode).next().is_some() {
        announce(t, inode, true);
    }
    if t.rows.trees.counters.last_snapshot > 0 {
        t.rows.discard(&tree::numbered(tree::LEFT, inode.raw()));
        close_portal(t, Portal { inherits: true, directory: inode });
    }
}
