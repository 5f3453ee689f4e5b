//! Adds and removes the version that an inode holds at a path.

use mooseng_types::{FileName, InodeId};

use super::attributes::attributes_of;
use crate::crdt::PathKey;
use crate::shared::PlacedVersion;
use crate::snapshot::ObjectId;
use crate::tables::Tables;

/// Adds a version for an inode that has a name.
pub(super) fn add(tables: &mut Tables, key: &PathKey, inode: InodeId, conflict_name: Option<FileName>) {
    let Some(row) = tables.inode(inode) else { return };
    let mut path = tables.path_table().path_row(key);
    let named = path.files.iter().find(|file| file.conflict_name.is_none()).map(|file| file.inode);
    if let Some(former) = path.directory.or(named).filter(|holder| *holder != inode)
        && conflict_name.is_none()
        && tables.path_table().moves_in_steps()
    {
        // The map still gives the path's own name to another inode. That one has moved away with a renamed directory,
        // and awaits its new path.
        remove(tables, former);
        path = tables.path_table().path_row(key);
    }
    let change = tables.path_table_mut().next_change();
    path.entry.add(change, row.kind, ObjectId::of(inode), attributes_of(tables, inode, &row));
    if row.is_dir() {
        path.directory = Some(inode);
    } else {
        path.files.push(PlacedVersion { dot: change.dot, inode, conflict_name });
    }
    tables.path_table_mut().put_path_row(key, &path);
}

/// Removes the version that an inode holds.
pub(super) fn remove(tables: &mut Tables, inode: InodeId) {
    let Some(key) = tables.path_table().path_of(inode) else { return };
    let mut path = tables.path_table().path_row(&key);
    let dot = tables.path_table_mut().next_change().dot;
    if let Some(at) = path.files.iter().position(|file| file.inode == inode) {
        path.entry.remove(path.files.remove(at).dot, dot);
    } else {
        path.entry.remove_directory(dot);
        path.directory = None;
    }
    tables.path_table_mut().put_path_row(&key, &path);
}
