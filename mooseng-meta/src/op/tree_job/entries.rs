//! The changes of directory entries that jobs make. The callers check permissions and flags.

use mooseng_types::{FileKind, InodeFlags, InodeId};

use super::walk::{CHANGE_COST, Walk};
use crate::inode::Dentry;
use crate::op::Place;
use crate::op::rename::put_moved;
use crate::op::{DirChange, change_dir, places, trash, unlink};

/// Where an object goes after its last name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Disposal {
    /// To the trash, if its class has one.
    Trash,
    Delete,
}

impl Walk<'_> {
    pub(super) fn has_flag(&self, inode: InodeId, flag: InodeFlags) -> bool {
        self.tables.inode(inode).is_some_and(|row| row.flags.has(flag))
    }

    fn count_entry(&mut self, directory: InodeId, kind: FileKind, change: i32) {
        let subdirs = if kind == FileKind::Directory { change } else { 0 };
        let stamp = self.stamp;
        let change = DirChange { entries: change.into(), subdirs };
        self.keeping_mark(directory, |tables| change_dir(tables, stamp, directory, change));
    }

    /// Gives a free name to a new object, whose row counts it already.
    pub(super) fn add_first_name(&mut self, place: Place<'_>, dentry: Dentry) {
        self.tables.put_dentry(place.dir, place.name, dentry);
        self.count_entry(place.dir, dentry.kind, 1);
    }

    /// Adds a hard link under a free name. The object has a name already, and is not a directory.
    pub(super) fn add_link(&mut self, place: Place<'_>, inode: InodeId) {
        let Some(mut row) = self.tables.inode(inode) else { return };
        self.spend(CHANGE_COST);
        places::linked(self.tables, inode, &row, place.dir, place.name);
        row.nlink += 1;
        row.ctime = self.stamp;
        row.place_in(place.dir, self.tables.format_version);
        self.tables.put_inode(inode, &row);
        self.add_first_name(place, Dentry { inode, kind: row.kind });
    }

    /// Moves an entry to a free name.
    pub(super) fn move_entry(&mut self, old: Place<'_>, new: Place<'_>) {
        let Some(dentry) = self.tables.dentry(old.dir, old.name) else { return };
        self.spend(CHANGE_COST);
        self.tables.delete_dentry(old.dir, old.name);
        self.count_entry(old.dir, dentry.kind, -1);
        self.count_entry(new.dir, dentry.kind, 1);
        put_moved(self.tables, self.stamp, dentry, new);
    }

    /// Removes a name, if it exists. A directory must be empty.
    pub(super) fn drop_entry(&mut self, place: Place<'_>, disposal: Disposal) {
        let Some(Dentry { inode, kind }) = self.tables.dentry(place.dir, place.name) else { return };
        let Some(row) = self.tables.inode(inode) else { return };
        self.spend(CHANGE_COST);
        self.tables.delete_dentry(place.dir, place.name);
        unlink::drop_name(self.tables, self.stamp, inode, row, place);
        self.count_entry(place.dir, kind, -1);
        if disposal == Disposal::Delete {
            trash::purge(self.tables, &[inode]);
        }
    }
}
