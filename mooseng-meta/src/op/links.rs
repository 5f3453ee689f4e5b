//! Changes of names that derive link counts and leave timestamps alone, for the installation of rounds.
//!
//! An object that loses its last name here is marked as *unnamed*. Unlike an orphan it is not reaped, and a directory
//! keeps its entries, because a later step of the same round may name it again.

use bytes::Bytes;
use mooseng_types::{FileName, InodeFlags, InodeId};

use super::places;
use crate::inode::{Dentry, InodeRow};
use crate::key;
use crate::tables::Tables;

pub(crate) fn is_unnamed(tables: &Tables, inode: InodeId) -> bool {
    tables.rows.contains(&key::install::unnamed(inode))
}

/// Marks an object that has no name. The caller stores the row.
pub(super) fn mark_unnamed(tables: &mut Tables, inode: InodeId, row: &mut InodeRow) {
    if row.is_dir() {
        // The former parent may move below this directory, which would form a cycle. Every chain of parents must end at
        // the root.
        row.parent = tables.cell.root();
        row.nlink = row.nlink.max(2);
    }
    tables.rows.put(&key::install::unnamed(inode), Bytes::from_static(&[1]));
}

/// Takes an object without links out of the trash or the orphans. The caller stores the row.
pub(super) fn revive(tables: &mut Tables, inode: InodeId, row: &mut InodeRow) {
    if row.flags.has(InodeFlags::LINKABLE) {
        super::unnamed::end(tables, inode, row);
    } else if let Some(trashed) = tables.trashed(inode) {
        super::trash::leave(tables, inode, &trashed);
    } else if tables.rows.contains(&key::orphan(inode)) {
        tables.rows.delete(&key::orphan(inode));
    }
    mark_unnamed(tables, inode, row);
}

/// Adds a name, which must be free, to a live directory. If `inode` is a directory, it must be unnamed.
pub(super) fn link(tables: &mut Tables, parent: InodeId, name: &FileName, inode: InodeId) {
    let Some(mut row) = tables.inode(inode) else { return };
    if is_unnamed(tables, inode) {
        tables.rows.delete(&key::install::unnamed(inode));
    }
    places::linked(tables, inode, &row, parent, name);
    row.nlink += u32::from(!row.is_dir());
    row.place_in(parent, tables.format_version);
    tables.put_inode(inode, &row);
    tables.put_dentry(parent, name, Dentry { inode, kind: row.kind });
    count_entry(tables, parent, &row, 1);
}

/// Removes a name, which leads to `inode`.
pub(super) fn unlink(tables: &mut Tables, parent: InodeId, name: &FileName, inode: InodeId) {
    tables.delete_dentry(parent, name);
    let Some(mut row) = tables.inode(inode) else { return };
    row.nlink = row.nlink.saturating_sub((!row.is_dir()).into());
    if row.is_dir() || row.nlink == 0 {
        places::deleted(tables, inode, parent);
        mark_unnamed(tables, inode, &mut row);
    }
    tables.put_inode(inode, &row);
    count_entry(tables, parent, &row, -1);
}

fn count_entry(tables: &mut Tables, parent: InodeId, target: &InodeRow, change: i32) {
    let Some(mut dir) = tables.inode(parent) else { return };
    dir.size = dir.size.saturating_add_signed(change.into());
    dir.nlink = dir.nlink.saturating_add_signed(if target.is_dir() { change } else { 0 });
    tables.put_inode(parent, &dir);
}

/// Parses a row of the table of directory entries into directory, name and target. The name follows 17 bytes of the
/// key: the table, the directory and the hash.
pub(super) fn parse_entry(key: &[u8], value: &[u8]) -> Option<(InodeId, FileName, Dentry)> {
    let name = FileName::parse(key.get(17..)?).ok()?;
    Some((InodeId::from_raw(key::number_at(key, 1)), name, crate::codec::v1::row::decode(key, value)))
}

/// Returns up to `limit` entries of a directory.
pub(super) fn entries(tables: &Tables, directory: InodeId, limit: usize) -> Vec<(FileName, Dentry)> {
    let entries = tables.rows.collect(&key::dentries(directory), &[], limit, parse_entry);
    entries.into_iter().flatten().map(|(_, name, dentry)| (name, dentry)).collect()
}
