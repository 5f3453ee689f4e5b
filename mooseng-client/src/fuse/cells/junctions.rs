//! Presents each junction as the root directory of a cell (docs/design/cells.md).
//!
//! The kernel locks a directory while it looks up or lists its names, so these replies never wait for the cell behind a
//! junction. They name its root with attributes that have expired already, and the kernel then asks the cell, unlocked.
//!
//! The *map* lists the cells, and the *pinned* directories: the junctions and their ancestors. It also has the
//! attributes that each cell last reported for its root.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mooseng_types::{Attributes, CellId, FsError, InodeFlags, InodeId};
use parking_lot::Mutex;

use crate::fuse::Root;
use crate::fuse::convert::is_cell_root;
use crate::pure::cell_map::{CellMap, PinnedDirectory};
use crate::{Namespace, Result};

/// How long the kernel caches a junction's name. No lease covers which cell it stands for.
pub(crate) const JUNCTION_TTL: Duration = Duration::from_secs(1);

/// By junction, its parent and the cell that it stands for.
type Links = BTreeMap<InodeId, (InodeId, CellId)>;

/// The junctions as a mount shows them.
#[derive(Debug)]
pub(crate) struct Junctions {
    namespace: Arc<Namespace>,
    root: Root,
    has_cells: AtomicBool,
    /// The map at the last call of `follow_map`.
    followed: Mutex<Arc<CellMap>>,
    /// The attributes of each cell's root that the kernel last got from that cell.
    roots: Mutex<BTreeMap<CellId, Attributes>>,
    /// For each cell that did not answer, the root from the cell map whose permissions the kernel got instead. The
    /// entry is removed when the kernel gets attributes from the cell itself.
    assumed: Mutex<BTreeMap<CellId, PinnedDirectory>>,
}

impl Junctions {
    pub(crate) fn new(namespace: Arc<Namespace>, root: Root) -> Self {
        let map = namespace.map();
        let has_cells = AtomicBool::new(map.has_cells());
        Self {
            namespace,
            root,
            has_cells,
            followed: Mutex::new(map),
            roots: Mutex::default(),
            assumed: Mutex::default(),
        }
    }

    /// Whether the cluster had cells at the last call of `follow_map`.
    pub(crate) fn has_cells(&self) -> bool {
        self.has_cells.load(Ordering::Relaxed)
    }

    /// Returns the cell that a pinned directory stands for, if it is a junction. A junction has its id in `rdev`.
    pub(crate) fn cell_at(&self, map: &CellMap, directory: &PinnedDirectory) -> Option<CellId> {
        let is_junction = directory.attr.flags().has(InodeFlags::JUNCTION);
        if is_junction { self.namespace.cell_at(map, directory.attr.rdev) } else { None }
    }

    /// Returns the attributes to send for a junction's name, and `None` for any other object. Waits only if the map
    /// lacks the junction.
    pub(crate) fn cross(&self, attr: &Attributes) -> Result<Option<Attributes>> {
        if !attr.flags().has(InodeFlags::JUNCTION | InodeFlags::PINNED) {
            return Ok(None);
        }
        Ok(self.namespace.cell_behind(attr)?.map(|cell| self.root_attr(cell, attr)))
    }

    /// Has the map read in the background if it lacks this pinned directory, since the map is needed in an outage.
    pub(crate) fn notice(&self, attr: &Attributes) {
        if attr.flags().has(InodeFlags::PINNED) && !attr.flags().has(InodeFlags::JUNCTION) {
            // This neither waits nor fails for a directory that is no junction.
            drop(self.namespace.cell_behind(attr));
        }
    }

    /// Returns the attributes to list for a directory, if the map has it as a junction.
    pub(crate) fn listed(&self, directory: InodeId) -> Option<Attributes> {
        if !self.has_cells() || directory.cell() != CellId::ROOT {
            return None;
        }
        let map = self.namespace.map();
        let junction = map.directory(directory)?;
        Some(self.root_attr(self.cell_at(&map, junction)?, &junction.attributes()))
    }

    /// Returns attributes for a cell's root without asking the cell. They must get no time in the kernel's cache. A
    /// concurrent permission check can still see them, so they are the latest known, or else permit nothing.
    pub(crate) fn root_attr(&self, cell: CellId, junction: &Attributes) -> Attributes {
        let sent = self.roots.lock().get(&cell).copied();
        let map = self.namespace.map();
        let reported = map.roots.get(&cell).map(|root| root.attributes());
        reported.into_iter().chain(sent).max_by_key(|attr| attr.ctime).unwrap_or_else(|| {
            // The kernel lets the owner change the mode without asking again. The owner of a silent cell's root may
            // have changed, so the kernel gets uid 0 instead.
            let uid = if map.is_silent(cell, self.namespace.clock().monotonic()) { 0 } else { junction.uid };
            junction.with(|attr| {
                attr.inode = cell.root();
                attr.generation = 0;
                attr.mode = 0;
                attr.rdev = 0;
                attr.uid = uid;
            })
        })
    }

    /// Records that the kernel gets the reported permissions of a cell's root.
    pub(crate) fn assume(&self, map: &CellMap, cell: CellId) {
        if let Some(root) = map.roots.get(&cell) {
            self.assumed.lock().entry(cell).or_insert_with(|| root.clone());
        }
    }

    /// Returns the reported permissions of a cell's root, if the kernel has got none from the cell since.
    pub(crate) fn assumed(&self, root: InodeId) -> Option<PinnedDirectory> {
        if is_cell_root(root) { self.assumed.lock().get(&root.cell()).cloned() } else { None }
    }

    /// Records attributes from a cell that are sent to the kernel.
    pub(crate) fn record_attr(&self, attr: &Attributes) {
        if is_cell_root(attr.inode) {
            self.roots.lock().insert(attr.inode.cell(), *attr);
            self.assumed.lock().remove(&attr.inode.cell());
        }
    }

    /// Fails for the directory under a junction, which the kernel can know from before. After `ESTALE` it looks the name
    /// up again.
    pub(crate) fn check_uncovered(&self, attr: &Attributes) -> Result<()> {
        let is_covered = attr.flags().has(InodeFlags::JUNCTION) && attr.inode != self.root.0;
        if is_covered { Err(FsError::Stale.into()) } else { Ok(()) }
    }

    /// Returns the junction at which this mount shows a cell.
    pub(crate) fn shown_junction<'a>(&self, map: &'a CellMap, cell: CellId) -> Option<&'a PinnedDirectory> {
        let junction = map.directory(map.junction_of(cell)?.inode)?;
        (self.cell_at(map, junction) == Some(cell) && self.shows(map, junction.parent)).then_some(junction)
    }

    /// Returns the directory above a cell's root, if this mount shows that cell at a junction.
    pub(crate) fn parent_of(&self, cell: CellId) -> Option<Attributes> {
        let map = self.namespace.map();
        let parent = map.directory(self.shown_junction(&map, cell)?.parent)?.attributes();
        let cached =
            self.namespace.open_client(CellId::ROOT).and_then(|root| root.inodes.cached_attr(parent.inode));
        Some(cached.map_or(parent, |(attr, _)| attr))
    }

    /// Whether a pinned directory is the mount's root or below it.
    pub(crate) fn shows(&self, map: &CellMap, directory: InodeId) -> bool {
        // Parents come first in a map, so the walk ends.
        let parent = |inode: &InodeId| {
            let parent = map.directory(*inode)?.parent;
            if *inode == InodeId::ROOT || parent == *inode { None } else { Some(parent) }
        };
        std::iter::successors(Some(directory), parent).any(|inode| inode == self.root.0)
    }

    /// Invalidates the names and listings of junctions that have appeared, gone, or come to stand for another cell.
    pub(crate) fn follow_map(&self) {
        let map = self.namespace.map();
        let previous = std::mem::replace(&mut *self.followed.lock(), Arc::clone(&map));
        if Arc::ptr_eq(&previous, &map) {
            return;
        }
        self.has_cells.store(map.has_cells(), Ordering::Relaxed);
        self.roots.lock().retain(|cell, _| map.junction_of(*cell).is_some());
        self.assumed.lock().retain(|cell, _| map.junction_of(*cell).is_some());
        let changed = changed_directories(&self.links(&previous), &self.links(&map));
        // Without a client of the root cell, the kernel has no lease on any of them.
        if let Some(client) = self.namespace.open_client(CellId::ROOT)
            && !changed.is_empty()
        {
            client.meta_cache.invalidate(changed);
        }
    }

    fn links(&self, map: &CellMap) -> Links {
        // The map of a confined client begins at the export's root.
        let top = self.namespace.export().map_or(InodeId::ROOT, |export| export.root);
        let mut links = Links::new();
        let mut parents = vec![top];
        while let Some(parent) = parents.pop() {
            for child in map.children(parent).filter(|child| child.attr.inode != InodeId::ROOT) {
                links.extend(self.cell_at(map, child).map(|cell| (child.attr.inode, (parent, cell))));
                parents.push(child.attr.inode);
            }
        }
        links
    }
}

/// Returns the junctions whose link differs, and their parents.
fn changed_directories(before: &Links, after: &Links) -> Vec<InodeId> {
    let changed = before.iter().chain(after).filter(|(inode, _)| before.get(inode) != after.get(inode));
    changed.flat_map(|(inode, (parent, _))| [*inode, *parent]).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn links(rows: &[(u64, u64, u16)]) -> Links {
        let inode = InodeId::from_raw;
        rows.iter().map(|row| (inode(row.0), (inode(row.1), CellId::from_raw(row.2)))).collect()
    }

    #[test]
    fn new_removed_and_switched_junctions_are_invalidated_with_their_parents() {
        let before = links(&[(10, 2, 1), (11, 3, 2), (12, 4, 3)]);
        let after = links(&[(10, 2, 1), (11, 3, 7), (13, 5, 4)]);
        let changed: BTreeSet<u64> = changed_directories(&before, &after).iter().map(|id| id.raw()).collect();
        assert_eq!(changed, [3, 4, 5, 11, 12, 13].into());
        assert!(changed_directories(&after, &after).is_empty());
    }
}
