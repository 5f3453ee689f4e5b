//! Makes the names of the tree follow the map, and deletes tombstones from the map.
//!
//! The *map* has the replicated entry of each path, with its concurrent versions. The *tree* is the directory entries
//! that clients see. A *tombstone* is an entry without versions.

use mooseng_types::{FileName, InodeId};

use crate::crdt::{PathKey, VersionVector};
use crate::inode::InodeRow;
use crate::key;
use crate::op::shared::make_directory;
use crate::op::{links, local};
use crate::shared::{self, PathRow, PlacedVersion};
use crate::tables::Tables;

/// Gives a path's inodes the names that its entry implies. Creates the missing directories above it, and removes those
/// that existed only for it. The map must have the rows above a path that has a version.
pub(crate) fn materialize(tables: &mut Tables, key: &PathKey) {
    let above = |tables: &Tables, key: &PathKey| {
        tables.path_table().path_by_hash(key.parent).filter(|parent| !shared::is_root(parent))
    };
    if shared::is_root(key) {
        return;
    }
    let has_version = !tables.path_table().path_row(key).entry.is_tombstone();
    if has_version {
        let missing = std::iter::successors(above(tables, key), |at| above(tables, at));
        let missing: Vec<_> =
            missing.take_while(|at| tables.path_table().path_row(at).directory.is_none()).collect();
        for at in missing.iter().rev() {
            arrange(tables, at, true);
        }
    }
    arrange(tables, key, false);
    if has_version {
        // A path with a version needs the directories above it, so none of them is removed.
        return;
    }
    // This loop removes the directories above that have no version of their own and have become empty.
    let mut at = key.clone();
    while let Some(parent) = above(tables, &at) {
        let row = tables.path_table().path_row(&parent);
        if row.directory.is_none() || is_directory(tables, &row) {
            break;
        }
        arrange(tables, &parent, false);
        at = parent;
    }
}

/// Returns the inodes that [`materialize`] may change for a path that has all its inodes.
pub(crate) fn touched_by(tables: &Tables, key: &PathKey) -> Vec<InodeId> {
    let mut inodes = tables.path_table().path_row(key).inodes().collect::<Vec<_>>();
    let mut at = key.clone();
    // Only a path without versions can leave its directory empty.
    while let Some(parent) = tables.path_table().path_by_hash(at.parent) {
        inodes.extend(tables.path_table().path_row(&parent).directory);
        if !tables.path_table().path_row(&at).entry.is_tombstone()
            || tables.path_table().path_row(&parent).entry.has_directory()
        {
            break;
        }
        inodes.extend(tables.path_table().path_row(&parent).inodes());
        at = parent;
    }
    inodes
}

/// Whether the path has a directory version, or a version below it.
fn is_directory(tables: &Tables, row: &PathRow) -> bool {
    row.entry.has_directory()
        || row.directory.and_then(|directory| tables.inode(directory)).is_some_and(|row| row.size > 0)
}

/// Changes the names of one path, within one log entry, so that a replaced file is never absent. With `gets_child`, the
/// path becomes a directory although nothing is below it yet.
fn arrange(tables: &mut Tables, key: &PathKey, gets_child: bool) {
    let Some(parent) = tables.path_table().directory_at(key.parent) else { return };
    let mut row = tables.path_table().path_row(key);
    let visible = row.entry.visible(&key.name, gets_child || is_directory(tables, &row));
    // The files that need another name, by their position in `row.files`. All lose their old names before any gets a
    // new one.
    let mut moves = Vec::new();
    for (at, file) in row.files.iter().enumerate() {
        let Some(wanted) = visible.files.iter().find(|shown| shown.version.dot == file.dot) else { continue };
        if !links::is_unnamed(tables, file.inode) {
            if *file.name(key) == wanted.name {
                continue;
            }
            links::unlink(tables, parent, file.name(key), file.inode);
        }
        moves.push((at, wanted.name.clone()));
    }
    match (row.directory, visible.is_directory) {
        (Some(directory), false) => {
            remove(tables, parent, &key.name, directory);
            row.directory = None;
        }
        (None, true) => {
            let attributes = row.entry.directory_attributes().cloned().unwrap_or_default();
            row.directory = make_directory(tables, parent, &key.name, &attributes).ok();
        }
        _ if moves.is_empty() => return,
        _ => {}
    }
    for (at, name) in moves {
        // The name is normally free. It is taken only if a damaged source has sent one conflict tag for two paths.
        let name = local::free_name(tables, parent, &name);
        let file = &mut row.files[at];
        links::link(tables, parent, &name, file.inode);
        file.conflict_name = Some(name).filter(|name| *name != key.name);
    }
    touch(tables, parent);
    tables.path_table_mut().put_path_row(key, &row);
}

/// Makes an orphan of a superseded version. Its bytes stay as they are for the clients that have it open.
pub(super) fn displace(tables: &mut Tables, key: &PathKey, file: &PlacedVersion) {
    let Some(parent) = tables.path_table().directory_at(key.parent) else { return };
    remove(tables, parent, file.name(key), file.inode);
    touch(tables, parent);
    if tables.inode(file.inode).is_some_and(|row| row.is_file()) {
        tables.path_table_mut().displace(file.inode, key);
    }
}

fn remove(tables: &mut Tables, parent: InodeId, name: &FileName, inode: InodeId) {
    links::unlink(tables, parent, name, inode);
    tables.rows.delete(&key::install::unnamed(inode));
    if let Some(row) = tables.inode(inode) {
        tables.put_inode(inode, &InodeRow { nlink: 0, ctime: tables.context.stamp, ..row });
        tables.add_orphan(inode);
    }
}

/// Dates a change of a directory's entries, for programs that cache listings.
fn touch(tables: &mut Tables, directory: InodeId) {
    if let Some(mut row) = tables.inode(directory) {
        row.touch(tables.context.stamp);
        tables.put_inode(directory, &row);
    }
}

/// Deletes a tombstone that `stable` covers and that has no row below it, and then such tombstones above it. `stable`
/// covers the changes that all members know.
pub(crate) fn collect(tables: &mut Tables, stable: &VersionVector, key: &PathKey) {
    let stable = stable.meet(&tables.path_table().known_vector());
    let mut next = Some(key.clone());
    while let Some(key) = next {
        let row = tables.path_table().path_row(&key);
        if row.directory.is_some()
            || !row.entry.is_collectable(&stable)
            || tables.path_table().has_rows_below(key.path_hash())
        {
            return;
        }
        tables.path_table_mut().put_path_row(&key, &PathRow::default());
        next = tables.path_table().path_by_hash(key.parent);
    }
}
