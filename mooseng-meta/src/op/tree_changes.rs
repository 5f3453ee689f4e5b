//! Finds what has changed since a snapshot, from the keys of the before-images.

use std::collections::BTreeSet;

use mooseng_types::{FsError, InodeId};

use super::create::LINKS_MAX;
use crate::key::{self, tree};
use crate::tables::Trees;

impl Trees<'_> {
    /// Implements `snapshot_changes`. It reads at most `page` images, and ends early once it has
    /// found as many objects. It omits what `is_known`, and the directories above that. It also returns the next
    /// cursor, which is empty at the end.
    pub(crate) fn changes_between(
        self,
        (from, to): (InodeId, InodeId),
        cursor: &[u8],
        page: usize,
        is_known: impl Fn(InodeId) -> bool,
    ) -> Result<(BTreeSet<InodeId>, Vec<u8>), FsError> {
        let rows = &self.tables.rows;
        let (number, _) = rows.trees.original(from).ok_or(FsError::NotFound)?;
        // If `to` is in no snapshot, it is the live tree, which counts as newer than all.
        let other = rows.trees.original(to).map_or(u64::MAX, |(number, _)| number);
        // A sweep moves images to earlier tables, so the tables are read from the newest on. A cursor is the key of an
        // image. This closure returns the newest table before `below` in the compared range, including those of removed
        // snapshots.
        let table_before = |below: u64| {
            let range = || number.min(other)..below.max(number.min(other));
            rows.trees
                .snapshots
                .range(range())
                .next_back()
                .map(|(table, _)| table)
                .max(rows.trees.removed.range(range()).next_back())
                .copied()
        };
        let first =
            if cursor.is_empty() { table_before(number.max(other)) } else { Some(tree::number(cursor)) };
        let images = |table: u64, kind: u8| {
            let from = if Some(table) == first { cursor } else { &[] };
            rows.collect(&tree::image(table, &[kind]), from, page + 1, |key, _| key.to_vec())
        };
        let mut found = BTreeSet::new();
        let mut is_within = self.within(from);
        // The images of files' chunks (`f`) and of inodes (`i`) show all changes. Each table also yields its bare
        // prefix, so that an empty one counts toward `page` too.
        let keys = std::iter::successors(first, |table| table_before(*table)).flat_map(|table| {
            [vec![tree::image(table, &[])], images(table, b'f'), images(table, b'i')].concat()
        });
        for (position, image) in keys.enumerate() {
            let key = key::imaged(&image);
            if position == page || found.len() >= page {
                return Ok((found, image));
            }
            let shown = tree::owner(key).and_then(|(inode, _)| rows.trees.snapshots[&number].shown(inode));
            let Some(inode) = shown.filter(|inode| is_within(*inode)) else { continue };
            // A file with changed chunks is itself a result, and so is a directory. Any other change yields only the
            // directories above the object.
            let is_listed = key[0] == b'f' || self.tables.need_dir(inode).is_ok();
            let mut pending =
                if is_listed { vec![inode] } else { rows.directories_of(inode, LINKS_MAX as usize) };
            while let Some(at) = pending.pop() {
                if !is_within(at) || is_known(at) {
                    continue;
                }
                let is_new = found.insert(at);
                if is_new {
                    pending.extend(rows.directories_of(at, LINKS_MAX as usize));
                }
            }
        }
        Ok((found, Vec::new()))
    }
}
