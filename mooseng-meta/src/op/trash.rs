//! Trash operations on deleted objects.

use mooseng_types::{FileKind, FormatVersion, FsError, InodeId, TimeNs};

use super::Place;
use super::places;
use super::{DirChange, change_dir};
use crate::codec::v1::row::class::TrashRetention;
use crate::history::Author;
use crate::inode::{Dentry, InodeRow};
use crate::key;
use crate::reply::Reply;
use crate::tables::{Namespace, Tables};
use crate::trash_row::TrashRow;

/// Moves an object that lost its last name to the trash, if its class has a trash retention. Returns whether it did.
pub(super) fn take(
    tables: &mut Tables,
    stamp: TimeNs,
    inode: InodeId,
    row: &InodeRow,
    name: Place<'_>,
) -> bool {
    let retention = tables.row(&key::class(row.class)).map_or(0, |TrashRetention(seconds)| seconds);
    // Overlayfs creates and removes whiteouts all the time, and they hold nothing.
    let is_whiteout = row.kind == FileKind::CharDevice && row.rdev == 0;
    if retention == 0 || (is_whiteout && tables.format_version >= FormatVersion::POSIX) {
        return false;
    }
    let end = stamp.plus_ms(u64::from(retention) * 1000);
    let offset_ns = tables.clock.offset_ns;
    let parent = name.dir;
    let deleter =
        if tables.shared_chunks().supports_integrity() { tables.author() } else { Author::default() };
    enter(
        tables,
        inode,
        &TrashRow { deleted: stamp, end, offset_ns, parent, name: name.name.clone(), deleter },
    );
    true
}

/// Restores an object under its last name or a new one.
pub(crate) fn restore(
    tables: &mut Tables,
    stamp: TimeNs,
    inode: InodeId,
    name: Place<'_>,
) -> Result<Reply, FsError> {
    let trashed = tables.trashed(inode).ok_or(FsError::NotFound)?;
    let mut row = tables.need(inode)?;
    let dir = tables.need_live_dir(name.dir)?;
    if tables.dentry(name.dir, name.name).is_some() {
        return Err(FsError::Exists);
    }
    dir.flags.check_mutable()?;
    let is_dir = row.is_dir();
    if is_dir && dir.nlink == u32::MAX {
        return Err(FsError::TooManyLinks);
    }

    leave(tables, inode, &trashed);
    places::end_deletion(tables, inode);
    row.nlink = if is_dir { 2 } else { 1 };
    row.ctime = stamp;
    row.place_in(name.dir, tables.format_version);
    tables.put_inode(inode, &row);
    tables.put_dentry(name.dir, name.name, Dentry { inode, kind: row.kind });
    change_dir(tables, stamp, name.dir, DirChange { entries: 1, subdirs: i32::from(is_dir) });
    Ok(Reply::Attr(row.attr(inode)))
}

/// Permanently deletes objects, skipping those not in the trash.
pub(crate) fn purge(tables: &mut Tables, inodes: &[InodeId]) -> Reply {
    let mut purged = 0;
    for &inode in inodes {
        let Some(trashed) = tables.trashed(inode) else { continue };
        leave(tables, inode, &trashed);
        tables.add_orphan(inode);
        purged += 1;
    }
    Reply::Changed(purged)
}

pub(super) fn enter(tables: &mut Tables, inode: InodeId, trashed: &TrashRow) {
    before_change(tables, inode);
    tables.add_trashed(inode, trashed);
}

pub(super) fn leave(tables: &mut Tables, inode: InodeId, trashed: &TrashRow) {
    before_change(tables, inode);
    tables.rows.delete(&key::trashed(inode));
    tables.rows.delete(&key::trash_end(trashed.due(), inode));
}

/// Makes the next round to a mirror include the object, and keeps its old trash row for the rounds in progress.
fn before_change(tables: &mut Tables, inode: InodeId) {
    if tables.namespace().is_trash_mirrored() {
        tables.rows.mark_changed(&key::inode(inode));
        tables.rows.keep_image(&key::trashed(inode));
    }
}

impl Namespace<'_> {
    /// Whether rounds carry the trash. Each member of a shared directory has its own.
    pub(crate) fn is_trash_mirrored(self) -> bool {
        self.tables.format_version >= FormatVersion::RESILIENCE && !self.tables.is_shared()
    }
}
