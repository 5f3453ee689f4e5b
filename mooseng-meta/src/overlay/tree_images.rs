//! Writes the before-images for snapshots of trees, below all commands. `op::sharing` writes those of extents.
//!
//! An *image* is the old value of a row, stored in the *table* of the newest snapshot that needs it. A row's *head*
//! lists the tables that have an image of it, each with whether the row existed. An object's *cover* is the set of
//! snapshots that may contain it.

use bytes::Bytes;
use mooseng_types::InodeId;

use super::Overlay;
use crate::codec::v1::row::tree::Fields as _;
use crate::codec::v1::row::{Number, decode};
use crate::inode::InodeRow;
use crate::key::{self, tree};
use crate::row::Row;
use crate::tree_snapshot::{Cover, Head, TreeImage};

/// An object with more names, or more directories above them, is taken to be in every snapshot.
const LINKS_MAX: usize = 64;
const VISITED_MAX: usize = 1024;

impl Overlay {
    pub(super) fn inode(&self, inode: InodeId) -> Option<InodeRow> {
        self.decoded(&key::inode(inode), Row::inode)
    }

    /// Returns the directories that have names of an object, up to one more than `limit`.
    pub(crate) fn directories_of(&self, inode: InodeId, limit: usize) -> Vec<InodeId> {
        match self.inode(inode).filter(|row| row.nlink > 0 && row.parent != inode) {
            None => Vec::new(),
            Some(row) if row.parent.raw() != 0 => vec![row.parent],
            Some(_) => self.collect(&tree::numbered(tree::LINKS, inode.raw()), &[], limit + 1, |key, _| {
                // The key of a back-reference is a prefix of two bytes, the object, the directory and the name.
                InodeId::from_raw(key::number_at(key, 10))
            }),
        }
    }

    /// Returns the snapshots that may contain an object.
    pub(crate) fn cover(&self, inode: InodeId) -> Cover {
        let mut cover = Cover::default();
        let mut pending = vec![inode];
        for _ in 0..VISITED_MAX {
            let Some(at) = pending.pop() else { return cover };
            if let Some(known) = self.trees.covers.get(&at) {
                cover.extend(known.0.clone());
                continue;
            }
            cover.extend(self.trees.newest_of(at, u64::MAX).map(|newest| (at, newest)));
            // An object that has lost a name stays in the snapshots that covered it then. `note_departure` records
            // them.
            cover.extend(self.row::<Cover>(&tree::numbered(tree::LEFT, at.raw())).unwrap_or_default().0);
            pending.extend(self.directories_of(at, LINKS_MAX));
            if pending.len() > LINKS_MAX {
                break;
            }
        }
        // The search has reached one of its limits, so the object counts as part of every snapshot.
        Cover([(Cover::ANY, self.trees.counters.last_snapshot)].into())
    }

    /// Like `cover`, and remembers the results for the object and its directory.
    fn note_cover(&mut self, inode: InodeId) -> Cover {
        if !self.trees.covers.contains_key(&inode) {
            let Some(row) = self.inode(inode) else { return Cover::default() };
            for at in [row.parent, inode].into_iter().filter(|at| at.raw() != 0) {
                self.trees.covers.insert(at, self.cover(at));
            }
        }
        self.trees.covers[&inode].clone()
    }

    pub(crate) fn head(&self, key: &[u8]) -> Head {
        self.row(&tree::head(key)).unwrap_or_default()
    }

    /// Whether an object is known to be younger than a snapshot.
    pub(crate) fn is_born_after(&self, inode: InodeId, number: u64) -> bool {
        matches!(self.head(&key::inode(inode)).as_of(number), Some((_, false)))
    }

    /// Returns the table that needs an image before this row of an object changes: that of the newest snapshot in its
    /// cover, unless the object is younger or the snapshot already reads an image.
    fn table_for(&self, key: &[u8], inode: InodeId, cover: &Cover) -> Option<u64> {
        self.trees
            .newest(cover)
            .filter(|number| !self.is_born_after(inode, *number) && self.head(key).as_of(*number).is_none())
    }

    /// Like `table_for`, with the object's cover.
    pub(crate) fn image_due(&self, key: &[u8], inode: InodeId) -> Option<(u64, Cover)> {
        if self.trees.snapshots.is_empty() {
            return None;
        }
        let cover = self.cover(inode);
        Some((self.table_for(key, inode, &cover)?, cover))
    }

    /// Stores what snapshots need of a row that is about to get this value.
    pub(super) fn keep_for_trees(&mut self, key: &[u8], new: Option<&Bytes>) {
        debug_assert!(!self.is_shown(key), "a snapshot is written to");
        // The writers of a file's chunks (`f`) and of quotas (`Q`) store their images themselves.
        if !self.trees.snapshots.is_empty() && !matches!(key[0], b'f' | b'Q') {
            self.keep_tree_image(key, new);
        }
    }

    /// The same for a quota, which snapshots keep only from format version 21 on.
    pub(crate) fn keep_tree_image(&mut self, key: &[u8], new: Option<&Bytes>) {
        if self.trees.snapshots.is_empty() {
            return;
        }
        let Some((inode, _)) = tree::owner(key) else { return };
        let cover = match new {
            // A new inode has no row yet, so it takes the cover of its directory.
            Some(value) if key[0] == b'i' && !self.contains(key) => {
                self.note_cover(decode::<InodeRow>(key, value).parent)
            }
            _ => self.note_cover(inode),
        };
        if let Some(table) = self.table_for(key, inode, &cover) {
            self.put_tree_image(table, key, &TreeImage { cover, value: self.get(key) });
        } else if new.is_none()
            && let Some(&(table, false)) = self.head(key).0.last()
        {
            // The newest image says that the row did not exist, and the row is now deleted again. Dropping that image
            // lets a temporary file leave nothing behind.
            self.delete_tree_image(table, key, None);
        }
    }

    /// Must precede the removal of an object's name: it stays in the snapshots that cover it now.
    pub(crate) fn note_departure(&mut self, inode: InodeId) {
        let cover = self.note_cover(inode);
        if self.trees.newest(&cover).is_some_and(|newest| !self.is_born_after(inode, newest)) {
            self.put(&tree::numbered(tree::LEFT, inode.raw()), cover.to_row());
        }
    }

    /// Adds an image that the table does not have.
    pub(crate) fn put_tree_image(&mut self, table: u64, key: &[u8], image: &TreeImage) {
        let mut head = self.head(key);
        head.0.insert(head.0.partition_point(|(other, _)| *other < table), (table, image.value.is_some()));
        self.put(&tree::head(key), head.to_row());
        self.put(&tree::image(table, key), image.to_row());
        self.count_class(key, image.value.as_ref(), 1);
    }

    /// Counts the image of an inode for its class, which it keeps in use. The default class, 0, is not counted.
    fn count_class(&mut self, key: &[u8], value: Option<&Bytes>, change: i64) {
        let class = match value {
            Some(value) if key[0] == b'i' => decode::<InodeRow>(key, value).class.raw(),
            _ => 0,
        };
        if class != 0 {
            let key = tree::numbered(tree::CLASSES, class.into());
            match self.row(&key).map_or(0, |Number(count)| count).saturating_add_signed(change) {
                0 => self.delete(&key),
                count => self.put(&key, Number(count).encode().into()),
            }
        }
    }

    pub(crate) fn delete_tree_image(&mut self, table: u64, key: &[u8], value: Option<&Bytes>) {
        self.count_class(key, value, -1);
        let mut head = self.head(key);
        head.0.retain(|(other, _)| *other != table);
        if head.0.is_empty() {
            self.delete(&tree::head(key))
        } else {
            self.put(&tree::head(key), head.to_row())
        }
        self.delete(&tree::image(table, key));
    }
}
